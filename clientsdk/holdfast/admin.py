"""Administration of a cluster: tenants, keys, locks and sessions of any tenant, the audit log.

``async with holdfast.admin.connect(url, key) as admin:``, with the operator's key for everything, or with a tenant's
key of role ``admin`` for its own keys, locks, sessions and audit records.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Generator
from types import TracebackType
from typing import Any, Final, TypeVar

from ._transport import confinement
from ._transport.forgotten import warn_of_forgotten_client
from ._transport.url import Address, key_of, parse_url, warn_of_unknown_variables
from .protocol import administration as asked
from .protocol.administration import (
    AdminCall,
    AdminRequest,
    ClusterLevel,
    Done,
    KeyMade,
    LockDetail,
    SessionDetail,
    TenantInfo,
    TenantMade,
    decode_result,
)
from .protocol.changes import CHANGE_ID_BYTES, DeleteTenant, ResumeTenant, RevokeKey, SuspendTenant
from .protocol.errors import BadMessage, Conflict, HoldfastError, OutcomeUnknown, Unavailable
from .protocol.frames import UNREADABLE, encode
from .protocol.limits import PROTOCOL_VERSION
from .protocol.messages import Hello, Msg, Role, decode_refusal
from .protocol.stream import Connection, open_connection
from .protocol.tenants import DEFAULT_PLAN, KeyRole
from .protocol.tls import client_context

DIAL_S: Final = 2.0
PAGE: Final = 100

T = TypeVar("T")


class Admin:
    """One connection to one router; requests may be made side by side.

    Every method raises :class:`Forbidden`, :class:`NotFound`, :class:`Conflict`, :class:`InvalidArgument`,
    :class:`Unavailable` when certainly nothing was done, and :class:`OutcomeUnknown` when something may have been.
    """

    def __init__(self, address: Address, api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        self._address = address
        self._key = api_key
        self._timeout_s = timeout_s
        self._tls = (tls or client_context()) if address.tls else None
        self._connection: Connection | None = None
        self._greeted: asyncio.Future[None] | None = None
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._next = 1
        self._opening = asyncio.Lock()

    # Tenants.

    async def create_tenant(
        self, tenant: str, *, display: str = "", plan: str = DEFAULT_PLAN, weight: int | None = None, **quotas: int
    ) -> TenantMade:
        """``quotas``: those that differ from the plan's, by their names in ``holdfast.protocol.tenants.Quotas``."""
        return await self._ask(asked.CreateTenant(tenant, display, plan, weight, quotas), TenantMade)

    async def tenants(self) -> AsyncIterator[TenantInfo]:
        """By id."""
        cursor = ""
        while True:
            page = await self._ask(asked.ListTenants(cursor, PAGE), asked.TenantPage)
            for tenant in page.tenants:
                yield tenant
            if not (cursor := page.cursor):
                return

    async def tenant(self, tenant: str = "") -> TenantInfo:
        """One's own when it is not named, as everywhere."""
        return await self._ask(asked.ShowTenant(tenant), TenantInfo)

    async def set_tenant(
        self,
        tenant: str,
        *,
        display: str | None = None,
        plan: str | None = None,
        weight: int | None = None,
        version: int = 0,
        **quotas: int,
    ) -> TenantInfo:
        """What is not named stays; a plan brings its weight and quotas. ``version``: as it was looked at, else
        :class:`Conflict`."""
        return await self._ask(asked.SetTenant(tenant, display, plan, weight, quotas, version), TenantInfo)

    async def suspend_tenant(self, tenant: str) -> TenantInfo:
        """Nothing of it is admitted any more and its connections are closed; what it holds runs out."""
        return await self._ask(SuspendTenant(tenant), TenantInfo)

    async def resume_tenant(self, tenant: str) -> TenantInfo:
        return await self._ask(ResumeTenant(tenant), TenantInfo)

    async def delete_tenant(self, tenant: str) -> None:
        """A suspended one."""
        await self._ask(DeleteTenant(tenant), Done)

    # Keys.

    async def create_key(
        self, tenant: str = "", *, name: str = "", role: KeyRole | str = KeyRole.LOCKS, prefix: str = ""
    ) -> KeyMade:
        """The only time that the key is shown."""
        return await self._ask(asked.CreateKey(tenant, name, KeyRole(role), prefix), KeyMade)

    async def rotate_key(self, key: str) -> KeyMade:
        """Another with the same name, role and prefix in the place of the one with this id, which ends at once."""
        return await self._ask(asked.RotateKey(key), KeyMade)

    async def revoke_key(self, key: str) -> None:
        """By its id. It is accepted nowhere a second later; connections that use it are closed."""
        await self._ask(RevokeKey(key), Done)

    # Usage. Like history, contention and marks it raises Conflict in a cluster below level 4.

    async def usage(self, tenant: str = "") -> AsyncIterator[asked.TenantUsage]:
        """Of one tenant; for the operator of all, unless one is named. Raises :class:`Unavailable` when a group does
        not answer."""
        cursor = ""
        while True:
            page = await self._ask_newer(asked.ListUsage(tenant, cursor, PAGE), asked.UsageList)
            for each in page.tenants:
                yield each
            if not (cursor := page.cursor):
                return

    async def key_usage(self, tenant: str = "") -> list[asked.KeyUsage]:
        """What this key and those that it manages did, when and from where."""
        return (await self._ask_newer(asked.ListKeyUsage(tenant), asked.KeyUsageList)).keys

    # Locks and sessions.

    async def locks(self, tenant: str = "", prefix: str = "") -> AsyncIterator[LockDetail]:
        cursor = ""
        while True:
            page = await self._ask(asked.ListLocks(tenant, prefix, cursor, PAGE), asked.LockList)
            for lock in page.locks:
                yield lock
            if not (cursor := page.cursor):
                return

    async def lock(self, name: str, tenant: str = "") -> LockDetail:
        return await self._ask(asked.ShowLock(name, tenant), LockDetail)

    async def history(self, name: str, tenant: str = "", *, limit: int = 20) -> asked.LockHistory:
        """Who holds it, who waits, and its last ``limit`` holders with the reason that each ended."""
        return await self._ask_newer(asked.ShowHistory(name, tenant, limit), asked.LockHistory)

    async def contended(self, tenant: str = "", prefix: str = "", *, limit: int = 20) -> asked.ContendedList:
        """The names that callers waited for most in the last minute, from a sample."""
        return await self._ask_newer(asked.ListContended(tenant, prefix, limit), asked.ContendedList)

    async def unmark(self, name: str, tenant: str = "", *, reason: str = "") -> None:
        """Remove its gate, window and offer marks. Raises :class:`NotFound` when it has none."""
        await self._ask_newer(asked.UnmarkLock(name, tenant, reason), Done)

    async def break_lock(
        self, name: str, tenant: str = "", *, token: int = 0, reason: str = "", now: bool = False
    ) -> None:
        """Take it from its holder (of that token). Raises :class:`NotFound` when nobody holds it."""
        await self._ask(asked.BreakLock(name, tenant, token, reason, now), Done)

    async def sessions(self, tenant: str = "") -> AsyncIterator[SessionDetail]:
        """One for each group in which a session was used."""
        cursor = ""
        while True:
            page = await self._ask(asked.ListSessions(tenant, cursor, PAGE), asked.SessionList)
            for session in page.sessions:
                yield session
            if not (cursor := page.cursor):
                return

    async def end_session(self, session: str, tenant: str = "", *, reason: str = "") -> None:
        await self._ask(asked.EndSession(session, tenant, reason), Done)

    async def audit(
        self,
        *,
        tenant: str = "",
        action: str = "",
        target: str = "",
        key: str = "",
        since_ms: int = 0,
        until_ms: int = 0,
    ) -> AsyncIterator[dict[str, Any]]:
        """Newest first; of the last 4,096 of the cluster, those that fit all that is given.

        ``tenant``: about it or done with its keys, also when it was deleted; a tenant's own key sees no other.
        ``action``: such as ``key.revoke``, or ``key`` for all that is done to keys. ``target``: a lock's name, a
        session, the id of a tenant or key. ``key``: id of the key with which it was done. From ``since_ms`` on and
        before ``until_ms``, in Unix time; 0 for no bound. Raises :class:`InvalidArgument` for a text of more than
        1,024 characters.
        """
        cursor = 0
        while True:
            request = asked.ListAudit(cursor, PAGE, tenant, action, target, key, since_ms, until_ms)
            page = await self._ask(request, asked.AuditList)
            for record in page.records:
                yield record
            if not (cursor := page.cursor):
                return

    # The cluster.

    async def upgrade(self) -> ClusterLevel:
        """Raise the cluster to the newest level that its servers know; older releases take part no more.

        Asked again, it goes on where it was broken off. Raises :class:`Conflict` while a node or router is too old."""
        return await self._ask_newer(asked.UpgradeCluster(), ClusterLevel)

    # The connection.

    async def open(self) -> None:
        """Connect to the first router that answers. Raises :class:`Unavailable`, :class:`Unauthenticated`,
        :class:`Forbidden`."""
        confinement.check(self._address, self._key)
        trouble: HoldfastError | None = None
        for host, port in self._address.ways:
            try:
                await self._dial(host, port)
            except (OSError, TimeoutError, Unavailable) as error:
                why = str(error) or "no answer in time; the router may have lost the meta group: see 'holdfast status'"
                trouble = Unavailable(f"{host}:{port}: {why}")
            else:
                return
        assert trouble is not None, "an address has at least one host"
        raise trouble

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection.abort()  # TLS would wait for the router's response, and the event loop may end first
            self._connection = None

    def __del__(self) -> None:
        connection = getattr(self, "_connection", None)
        if connection is None or connection.closed or self._greeted is None or sys.is_finalizing():
            return
        with contextlib.suppress(RuntimeError):  # the event loop is closed, and the transport is collected with it
            self._greeted.get_loop().call_soon_threadsafe(connection.abort)
        warn_of_forgotten_client()

    async def _dial(self, host: str, port: int) -> None:
        greeted = self._greeted = asyncio.get_running_loop().create_future()
        async with asyncio.timeout(min(DIAL_S, self._timeout_s)):
            connection = await open_connection(
                lambda: Connection(_weakly(self._message), _weakly(self._closed)), host, port, self._tls, host
            )
            self._connection = connection
            connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, self._key, agent="admin")))
            try:
                await greeted
            except BaseException:
                connection.abort()
                raise

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if connection is not self._connection or body is None:
            return
        waiting = self._waiting.get(request)
        if kind == Msg.WELCOME and self._greeted is not None and not self._greeted.done():
            self._greeted.set_result(None)
        elif kind == Msg.ADMIN and waiting is not None and not waiting.done():
            waiting.set_result(body)
        elif kind == Msg.REFUSED:
            self._refused(waiting if request else None, body)

    def _refused(self, waiting: asyncio.Future[bytes] | None, body: bytes) -> None:
        try:
            error = decode_refusal(body).error()
        except UNREADABLE as reason:
            error = BadMessage(f"the router's refusal cannot be read: {reason}")
        if waiting is not None:
            if not waiting.done():
                waiting.set_exception(error)
        elif self._greeted is not None and not self._greeted.done():
            self._greeted.set_exception(error)

    def _closed(self, connection: Connection, error: Exception | None) -> None:
        if connection is not self._connection:
            return
        if self._greeted is not None and not self._greeted.done():
            self._greeted.set_exception(Unavailable(str(error or "the router closed the connection")))
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(OutcomeUnknown("the connection was lost: check whether it was done"))

    async def _ask_newer(self, request: AdminRequest, kind: type[T]) -> T:
        """A request that routers of earlier releases do not know."""
        try:
            return await self._ask(request, kind)
        except BadMessage as error:
            if "$.request.type" not in str(error):
                raise
            text = "this router is of an older release: update every router, then run 'holdfast upgrade'"
            raise Conflict(text) from error

    async def _connected(self) -> Connection:
        """Return the connection. Of the calls that find it closed, one opens the next while the others wait."""
        confinement.check(self._address, self._key)  # a test may have begun since the connection was opened
        try:
            async with asyncio.timeout(self._timeout_s), self._opening:
                if self._connection is None or self._connection.closed:
                    await self.open()
        except TimeoutError:
            raise Unavailable(f"no router answered within {self._timeout_s:g} s") from None
        assert self._connection is not None
        return self._connection

    async def _ask(self, request: AdminRequest, kind: type[T]) -> T:
        connection = await self._connected()
        number, self._next = self._next, self._next % 0xFFFFFFFF + 1
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        connection.send(Msg.ADMIN, 0, number, encode(AdminCall(os.urandom(CHANGE_ID_BYTES), request)))
        try:
            async with asyncio.timeout(self._timeout_s):
                body = await answer
            result: T = decode_result(body, kind)
            return result
        except TimeoutError:
            raise OutcomeUnknown(f"no answer within {self._timeout_s:g} s: check whether it was done") from None
        except UNREADABLE as error:
            raise BadMessage(f"the router sent an invalid result: {error}") from None
        finally:
            del self._waiting[number]


def _weakly(method: Callable[..., None]) -> Callable[..., None]:
    """Return a callback that does not keep the method's object alive. The event loop keeps every open connection."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: object) -> None:
        if (found := reference()) is not None:
            found(*arguments)

    return call


class Connecting:
    """What :func:`connect` returns: to be awaited, or used in ``async with``."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    def __await__(self) -> Generator[Any, None, Admin]:
        return self._opened().__await__()

    async def _opened(self) -> Admin:
        await self._admin.open()
        return self._admin

    async def __aenter__(self) -> Admin:
        return await self._opened()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._admin.close()


def connect(
    url: str, api_key: str | None = None, *, timeout: float = 15.0, tls: ssl.SSLContext | None = None
) -> Connecting:
    """``url`` and ``tls`` as of :func:`holdfast.connect`; ``api_key`` is else ``HOLDFAST_API_KEY``. ``timeout``: how
    long a request is waited for, in seconds."""
    warn_of_unknown_variables()
    return Connecting(Admin(parse_url(url), key_of(api_key), timeout, tls))
