"""The asyncio client for administration. It manages tenants, API keys, locks and sessions, and reads the audit log.

Connect with ``async with holdfast.admin.connect(url, key) as admin``. The operator's key gives access to all tenants. A
tenant's key with the role ``admin`` gives access to that tenant's keys, locks, sessions and audit records.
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
from typing import Any, Final, Literal, TypeVar

from ._client.reprs import client_repr
from ._transport import confinement
from ._transport.diagnosis import why_not_connected, why_not_greeted
from ._transport.forgotten import warn_of_forgotten_client
from ._transport.url import Address, key_of, parse_url, warn_of_unknown_variables
from ._util.arguments import admin_timeout_s_of
from ._util.throttling import when_admitted
from .protocol import administration
from .protocol.addresses import join_address
from .protocol.admin_input import understood
from .protocol.administration import (
    AddressUse,
    AdminCall,
    AdminRequest,
    ClusterHealth,
    ClusterLevel,
    ContendedList,
    ContendedLock,
    Done,
    HolderDetail,
    KeyInfo,
    KeyMade,
    KeyUsage,
    LockDetail,
    LockHistory,
    MarkDetail,
    PastHoldDetail,
    Percentiles,
    QuotaUse,
    ServerHealth,
    SessionDetail,
    TenantInfo,
    TenantMade,
    TenantUsage,
    WaiterDetail,
    decode_result,
)
from .protocol.backup import BackupRequest
from .protocol.changes import CHANGE_ID_BYTES, DeleteTenant, ResumeTenant, RevokeKey, SuspendTenant
from .protocol.deadlocks import DeadlockInfo, DeadlockWaiter
from .protocol.errors import BadMessage, Conflict, HoldfastError, InvalidArgument, OutcomeUnknown, Unavailable
from .protocol.frames import UNREADABLE, encode
from .protocol.limits import PROTOCOL_VERSION
from .protocol.messages import Hello, Msg, Role, decode_refusal
from .protocol.redact import quoted
from .protocol.stream import Connection, open_connection
from .protocol.tenants import DEFAULT_PLAN, KeyRole
from .protocol.tls import trust_of

__all__ = [
    "connect",
    "Admin",
    "Connecting",
    "KeyRole",
    "AddressUse",
    "ClusterHealth",
    "ClusterLevel",
    "ContendedList",
    "ContendedLock",
    "DeadlockInfo",
    "DeadlockWaiter",
    "HolderDetail",
    "KeyInfo",
    "KeyMade",
    "KeyUsage",
    "LockDetail",
    "LockHistory",
    "MarkDetail",
    "PastHoldDetail",
    "Percentiles",
    "QuotaUse",
    "ServerHealth",
    "SessionDetail",
    "TenantInfo",
    "TenantMade",
    "TenantUsage",
    "WaiterDetail",
]

DIAL_S: Final = 2.0
"""The time limit for connecting to one router, after which the client tries the next."""
PAGE: Final = 100
"""The number of entries that a listing fetches with each request."""

T = TypeVar("T")


class Admin:
    """A client for administrative requests. Create it with :func:`holdfast.admin.connect`.

    The client uses one connection to one router, and reconnects when necessary. Several tasks can use it concurrently.

    Besides the errors that a method lists, every request can raise ``Forbidden`` (the API key does not allow it),
    ``InvalidArgument``, ``Unavailable`` (the request had no effect) or ``OutcomeUnknown`` (it may have had an effect).
    A tenant's request raises ``Throttled`` if it exceeds the rate limit for administration. Iterators instead wait for
    the limit, up to the client's timeout for each page.
    """

    def __init__(self, address: Address, api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        self._address = address
        self._key = api_key
        self._timeout_s = timeout_s
        self._tls = trust_of(tls) if address.tls else None
        self._connection: Connection | None = None
        self._greeted: asyncio.Future[None] | None = None
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._next = 1
        self._opening = asyncio.Lock()

    def __repr__(self) -> str:
        is_connected = self._connection is not None and not self._connection.closed
        return client_repr("holdfast.admin.Admin", self._address, "connected" if is_connected else "disconnected")

    # Tenants.

    async def create_tenant(
        self, tenant: str, *, display: str = "", plan: str = DEFAULT_PLAN, weight: int | None = None, **quotas: int
    ) -> TenantMade:
        """Create a tenant and its first API key. This requires the operator's key.

        Args:
            tenant: The id of the new tenant.
            display: A name for the tenant that is meant for people.
            plan: The plan that provides the default weight and quotas: ``free``, ``standard`` or ``unlimited``.
            weight: The tenant's share of a busy shard group relative to other tenants, from 1 to 1,000. The default
                comes from the plan.
            **quotas: The quotas that differ from the plan, such as ``rate=500``. The names are the fields of
                ``holdfast.protocol.tenants.Quotas``.

        Returns:
            The tenant and its first API key, which has the role ``admin``. The key cannot be retrieved again.

        Raises:
            Conflict: If a tenant with this id already exists.
        """
        return await self._request(administration.CreateTenant(tenant, display, plan, weight, quotas), TenantMade)

    async def tenants(self) -> AsyncIterator[TenantInfo]:
        """Iterate over all tenants in the order of their ids. This requires the operator's key.

        Yields:
            The settings, quotas and keys of each tenant.
        """
        cursor = ""
        while True:
            page = await self._page(administration.ListTenants(cursor, PAGE), administration.TenantPage)
            for tenant in page.tenants:
                yield tenant
            if not (cursor := page.cursor):
                return

    async def tenant(self, tenant: str = "") -> TenantInfo:
        """Return one tenant.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.

        Returns:
            The settings, quotas and keys of the tenant.

        Raises:
            NotFound: If the tenant does not exist.
        """
        return await self._request(administration.ShowTenant(tenant), TenantInfo)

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
        """Change the settings of a tenant. Settings that are not passed keep their values, unless the plan changes.

        Args:
            tenant: The id of the tenant.
            display: The new display name.
            plan: The new plan. It replaces the weight and all quotas, except for those passed in the same call.
            weight: The new weight, from 1 to 1,000.
            version: The ``version`` that the tenant must still have for the change to be made. With 0 it is not
                checked.
            **quotas: The quotas to change, such as ``rate=500``.

        Returns:
            The tenant after the change.

        Raises:
            NotFound: If the tenant does not exist.
            Conflict: If the tenant no longer has the given ``version``.
        """
        return await self._request(administration.SetTenant(tenant, display, plan, weight, quotas, version), TenantInfo)

    async def suspend_tenant(self, tenant: str) -> TenantInfo:
        """Suspend a tenant. Routers close its connections and reject its requests, so its leases expire.

        Args:
            tenant: The id of the tenant.

        Returns:
            The tenant after the change.

        Raises:
            NotFound: If the tenant does not exist.
        """
        return await self._request(SuspendTenant(tenant), TenantInfo)

    async def resume_tenant(self, tenant: str) -> TenantInfo:
        """Let a suspended tenant use the service again.

        Args:
            tenant: The id of the tenant.

        Returns:
            The tenant after the change.

        Raises:
            NotFound: If the tenant does not exist.
        """
        return await self._request(ResumeTenant(tenant), TenantInfo)

    async def delete_tenant(self, tenant: str) -> None:
        """Delete a tenant, which must have been suspended first.

        Args:
            tenant: The id of the tenant.

        Raises:
            NotFound: If the tenant does not exist.
            Conflict: If the tenant is not suspended.
        """
        await self._request(DeleteTenant(tenant), Done)

    # Keys.

    async def create_key(
        self, tenant: str = "", *, name: str = "", role: KeyRole | str = KeyRole.LOCKS, prefix: str = ""
    ) -> KeyMade:
        """Create an API key.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.
            name: A label that helps people to recognise the key.
            role: The role of the key: ``read``, ``locks`` or ``admin``.
            prefix: The prefix of the lock names that the key may use. By default it may use all names.

        Returns:
            The key's description and its secret value. The secret cannot be retrieved again.

        Raises:
            NotFound: If the tenant does not exist.
            InvalidArgument: If ``role`` is not a known role.
        """
        if role not in tuple(KeyRole):
            raise InvalidArgument(f"role must be one of {', '.join(KeyRole)}, got {quoted(role)}")
        return await self._request(administration.CreateKey(tenant, name, KeyRole(role), prefix), KeyMade)

    async def rotate_key(self, key: str) -> KeyMade:
        """Replace an API key with a new one that has the same name, role and prefix. The old key is revoked at once.

        Args:
            key: The id of the key to replace, or the whole key.

        Returns:
            The new key's description and its secret value. The secret cannot be retrieved again.

        Raises:
            NotFound: If the key does not exist.
        """
        return await self._request(administration.RotateKey(key), KeyMade)

    async def revoke_key(self, key: str) -> None:
        """Revoke an API key. Within a second, all routers reject it and close the connections that use it.

        Args:
            key: The id of the key, or the whole key.

        Raises:
            NotFound: If the key does not exist.
        """
        await self._request(RevokeKey(key), Done)

    # Usage.

    async def usage(self, tenant: str = "") -> AsyncIterator[TenantUsage]:
        """Iterate over the usage counters of tenants.

        Args:
            tenant: The id of one tenant. By default, the operator gets all tenants, and a tenant gets itself.

        Yields:
            The usage of each tenant.

        Raises:
            Unavailable: If a shard group does not respond.
            Conflict: If the cluster has not been upgraded to level 4.
        """
        cursor = ""
        while True:
            page = await self._page(administration.ListUsage(tenant, cursor, PAGE), administration.UsageList)
            for each in page.tenants:
                yield each
            if not (cursor := page.cursor):
                return

    async def status(self) -> ClusterHealth:
        """Check the whole cluster, as ``holdfast status`` does, but without waiting to see whether a replica lags.

        Returns:
            The routers, the nodes and the problems that were found. A tenant's key does not see the routers.

        Raises:
            Unavailable: If no router responds.
        """
        return await self._request_newer(administration.ShowStatus(), ClusterHealth)

    async def key_usage(self, tenant: str = "") -> list[KeyUsage]:
        """Return how often, when and from which addresses API keys were used.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.

        Returns:
            One entry for the caller's own key, and one for each key that it manages.

        Raises:
            Conflict: If the cluster has not been upgraded to level 4.
        """
        return (await self._request_newer(administration.ListKeyUsage(tenant), administration.KeyUsageList)).keys

    # Locks and sessions.

    async def locks(
        self, tenant: str = "", prefix: str = "", *, order: Literal["", "name", "age"] = ""
    ) -> AsyncIterator[LockDetail]:
        """Iterate over the locks of a tenant that are in use.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.
            prefix: The prefix that the lock names must have. By default all locks are listed.
            order: With ``"name"``, the locks are sorted by name. With ``"age"``, the held locks are listed with the
                oldest first. Each lock then shows only its oldest holder. Every page scans all the tenant's names, so
                use an order to find the first locks, not to read them all.

        Yields:
            The state of each lock.

        Raises:
            NotFound: If the tenant does not exist.
            Unavailable: If a sorted list would be incomplete.
        """
        cursor = ""
        while True:
            request = administration.ListLocks(tenant, prefix, cursor, PAGE, order)
            page = await self._page(request, administration.LockList)
            if page.incomplete_groups:
                raise Unavailable(
                    f"groups {page.incomplete_groups} could not be read completely: see 'holdfast status'"
                )
            for lock in page.locks:
                yield lock
            if not (cursor := page.cursor):
                return

    async def lock(self, name: str, tenant: str = "") -> LockDetail:
        """Return the current state of one lock.

        Args:
            name: The lock name.
            tenant: The id of the tenant. The default is the tenant of the API key.

        Returns:
            The holders, the number of waiters and the marks of the name.

        Raises:
            NotFound: If the tenant does not exist.
        """
        return await self._request(administration.ShowLock(name, tenant), LockDetail)

    async def history(self, name: str, tenant: str = "", *, limit: int = 20) -> LockHistory:
        """Return the current holders, the waiters and the recent holders of a lock.

        Args:
            name: The lock name.
            tenant: The id of the tenant. The default is the tenant of the API key.
            limit: The maximum number of past holds to return.

        Returns:
            The history of the lock. Each past hold includes the reason why it ended.

        Raises:
            Conflict: If the cluster has not been upgraded to level 4.
        """
        return await self._request_newer(administration.ShowHistory(name, tenant, limit), LockHistory)

    async def contended(self, tenant: str = "", prefix: str = "", *, limit: int = 20) -> ContendedList:
        """Return the locks that callers waited for most in the last minute. The figures are based on a sample.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.
            prefix: The prefix that the lock names must have. By default all names are considered.
            limit: The maximum number of locks to return.

        Returns:
            The locks with their waiting times, and the shard groups that did not respond.

        Raises:
            Conflict: If the cluster has not been upgraded to level 4.
        """
        return await self._request_newer(administration.ListContended(tenant, prefix, limit), ContendedList)

    async def deadlocks(self, tenant: str = "") -> list[DeadlockInfo]:
        """Return the current deadlocks and those of the last hour.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.

        Returns:
            Up to 100 deadlocks: the current ones first, and otherwise the newest first.

        Raises:
            NotFound: If the tenant does not exist.
        """
        return (await self._request_newer(administration.ListDeadlocks(tenant), administration.DeadlockList)).deadlocks

    async def unmark(self, name: str, tenant: str = "", *, reason: str = "") -> None:
        """Remove the gate, window and offer marks of a name.

        Args:
            name: The lock name.
            tenant: The id of the tenant. The default is the tenant of the API key.
            reason: An explanation, which is recorded in the audit log.

        Raises:
            NotFound: If the name has no marks.
            Conflict: If the cluster has not been upgraded to level 4.
        """
        await self._request_newer(administration.UnmarkLock(name, tenant, reason), Done)

    async def break_lock(
        self, name: str, tenant: str = "", *, token: int = 0, reason: str = "", now: bool = False
    ) -> None:
        """Take a lock from its holders, so that the next waiter gets it.

        Args:
            name: The lock name.
            tenant: The id of the tenant. The default is the tenant of the API key.
            token: The fencing token of the only holder to remove. With 0, all holders are removed.
            reason: An explanation for the holder and the audit log.
            now: Whether to pass the lock on at once, without waiting for the holder to stop. Two clients can then rely
                on the lock at the same time, and only the fencing token protects the resource.

        Raises:
            NotFound: If the lock is not held, or not under ``token``.
        """
        await self._request(administration.BreakLock(name, tenant, token, reason, now), Done)

    async def sessions(self, tenant: str = "") -> AsyncIterator[SessionDetail]:
        """Iterate over the sessions of a tenant.

        Args:
            tenant: The id of the tenant. The default is the tenant of the API key.

        Yields:
            One entry for each session and each shard group in which it has a lease.

        Raises:
            NotFound: If the tenant does not exist.
        """
        cursor = ""
        while True:
            page = await self._page(administration.ListSessions(tenant, cursor, PAGE), administration.SessionList)
            for session in page.sessions:
                yield session
            if not (cursor := page.cursor):
                return

    async def end_session(self, session: str, tenant: str = "", *, reason: str = "") -> None:
        """End a session and release all its locks.

        Args:
            session: The id of the session, 32 hexadecimal digits.
            tenant: The id of the tenant. The default is the tenant of the API key.
            reason: An explanation for the session's client and the audit log.

        Raises:
            NotFound: If the session does not exist.
        """
        await self._request(administration.EndSession(session, tenant, reason), Done)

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
        """Iterate over the audit records that match all the given filters, newest first.

        Only the cluster's last 4,096 records are searched. A tenant's key sees only the records of that tenant.

        Args:
            tenant: The id of the tenant that the action concerned, or whose key performed it. The tenant may have been
                deleted.
            action: An action such as ``key.revoke``, or its first part, such as ``key`` for all actions on keys.
            target: The object of the action: a lock name, or the id of a session, tenant or key.
            key: The id of the API key that performed the action.
            since_ms: The start of the period in Unix milliseconds, inclusive. With 0 there is no lower bound.
            until_ms: The end of the period in Unix milliseconds, exclusive. With 0 there is no upper bound.

        Yields:
            Each record as a dictionary.

        Raises:
            InvalidArgument: If an id is malformed, the action is unknown, or a filter exceeds 1,024 characters.
        """
        cursor = 0
        while True:
            request = administration.ListAudit(cursor, PAGE, tenant, action, target, key, since_ms, until_ms)
            page = await self._page(request, administration.AuditList)
            for record in page.records:
                yield record
            if not (cursor := page.cursor):
                return

    # The cluster.

    async def upgrade(self) -> ClusterLevel:
        """Raise the cluster to the newest level that its servers support. This requires the operator's key.

        Afterwards, servers of older releases can no longer join. If the upgrade is interrupted, call this method again
        to continue it.

        Returns:
            The level of the cluster before and after the upgrade.

        Raises:
            Conflict: If a node or router runs a release that is too old.
        """
        return await self._request_newer(administration.UpgradeCluster(), ClusterLevel)

    # The connection.

    async def open(self) -> None:
        """Connect to the first router that responds. :func:`connect` and the requests call this automatically.

        Raises:
            Unavailable: If no router responds in time.
            Unauthenticated: If the API key is unknown.
            Forbidden: If the tenant is suspended.
        """
        confinement.check(self._address, self._key)
        trouble: HoldfastError | None = None
        for host, port in self._address.ways:
            try:
                await self._dial(host, port)
            except (OSError, TimeoutError, Unavailable) as error:
                silent = "timed out; the router may be cut off from the meta group: see 'holdfast status'"
                why = silent if isinstance(error, TimeoutError) else why_not_connected(error, self._tls)
                trouble = Unavailable(f"{join_address(host, port)}: {why}")
            else:
                return
        assert trouble is not None, "an address has at least one host"
        raise trouble

    async def close(self) -> None:
        """Close the connection. Requests that are still in flight raise ``OutcomeUnknown``."""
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
        tls = self._tls.current() if self._tls else None
        async with asyncio.timeout(min(DIAL_S, self._timeout_s)):
            connection = await open_connection(
                lambda: Connection(_weakly(self._message), _weakly(self._closed)), host, port, tls, host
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
            why = why_not_greeted(str(error or "the router closed the connection"), self._tls)
            self._greeted.set_exception(Unavailable(why))
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(OutcomeUnknown("the connection was lost: check whether the request took effect"))

    async def _page(self, request: AdminRequest, kind: type[T]) -> T:
        """Fetch one page of a listing, and wait if necessary: a long listing exceeds the tenant's rate by itself."""
        return await when_admitted(lambda: self._request_newer(request, kind), self._timeout_s)

    async def _request_newer(self, request: AdminRequest | BackupRequest, kind: type[T]) -> T:
        """Send a request that routers of earlier releases do not know, and raise ``Conflict`` if the router is one."""
        try:
            return await self._request(request, kind)
        except BadMessage as error:
            if "$.request.type" not in str(error):
                raise
            text = "this router runs an older release: update every router, then run 'holdfast upgrade'"
            raise Conflict(text) from error

    async def _connected(self) -> Connection:
        """Return the connection. If it is closed, one caller opens a new one while the other callers wait."""
        confinement.check(self._address, self._key)  # a test may have begun since the connection was opened
        try:
            async with asyncio.timeout(self._timeout_s), self._opening:
                if self._connection is None or self._connection.closed:
                    await self.open()
        except TimeoutError:
            raise Unavailable(f"no router responded within {self._timeout_s:g} s") from None
        assert self._connection is not None
        return self._connection

    async def _request(self, request: AdminRequest | BackupRequest, kind: type[T]) -> T:
        if not isinstance(request, BackupRequest):
            request = understood(request)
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
            text = f"no response within {self._timeout_s:g} s: check whether the request took effect"
            raise OutcomeUnknown(text) from None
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
    """The result of :func:`connect`. Await it, or use it in ``async with``, to get the connected :class:`Admin`."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    def __repr__(self) -> str:
        return f"<holdfast.admin.Connecting for {self._admin!r}>"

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
    """Connect to a router for administration.

    Write ``async with connect(url, key) as admin``, or ``admin = await connect(url, key)`` and close the client later.

    Args:
        url: The addresses of one or more routers, as ``holdfast://host:port[,host:port]``. Use ``holdfasts://`` for
            TLS.
        api_key: The operator's key, or a tenant's key with the role ``admin``. The default is ``HOLDFAST_API_KEY``.
        timeout: The longest time to wait for a response, in seconds.
        tls: The TLS context for a ``holdfasts://`` URL. By default the client trusts the certificates in the file
            ``HOLDFAST_CA``, or else those of the system.

    Returns:
        An awaitable and asynchronous context manager that gives the :class:`Admin`.

    Raises:
        InvalidArgument: If the URL is invalid, or the API key is missing.
        Unavailable: If no router responds in time.
        Unauthenticated: If the API key is unknown.
        Forbidden: If the tenant is suspended.
    """
    warn_of_unknown_variables()
    return Connecting(Admin(parse_url(url), key_of(api_key), admin_timeout_s_of(timeout), tls))
