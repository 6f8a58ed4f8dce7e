"""An in-process transport for the SDK core, which lets the router act as a client of its own service."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from random import SystemRandom
from typing import Final, Protocol, TypeVar

import msgspec

from holdfast._util.clock import boottime_ms
from holdfast.core.call import LeaseAnswer, LeaseCall
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient
from holdfast.core.refusals import refusal
from holdfast.core.trace import TraceContext
from holdfast.errors import Unavailable
from holdfast.protocol.frames import Kind, Options, Status, encode
from holdfast.protocol.messages import GroupRole, Msg, SlotTable
from holdfast.protocol.stream import Connection
from holdfast.protocol.tenants import KeyRole, Principal

from ..sdk.listener import ClientListener
from ..traces.tracer import TRACEPARENT
from .signed_text import Cursor

TIMEOUT_MS: Final = 5_000.0
"""The timeout of an operation, excluding the time that it waits for a lock."""
Answer = LeaseAnswer
FAREWELL_S: Final = 0.5
"""The time that ``close`` waits for the groups to cancel waiting requests."""


class LocalConnection(Connection):
    """An in-process connection. Like a socket, it delivers messages in a later iteration of the event loop, so the core
    is never re-entered."""

    def __init__(self, core: ClientCore) -> None:
        super().__init__(lambda *_: None, lambda *_: None)
        self._core = core
        self._inbox: list[tuple[int, int, int, bytes]] = []
        self.peer = "local:0"

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        if self.closed:
            return
        if not self._inbox:
            self._loop.call_soon(self._deliver)
        self._inbox.append((kind, group, request, body))

    def _deliver(self) -> None:
        inbox, self._inbox = self._inbox, []
        for kind, group, request, body in inbox:
            if not self._core.closed:
                self._core.message(kind, group, request, body)

    def flush(self) -> None:
        """Do nothing, because this connection does not buffer messages."""

    def close(self, error: Exception | None = None) -> None:
        """Do nothing. Pending requests end when they time out."""

    def keep_alive(self) -> None:
        """Do nothing, because there is no remote peer to monitor."""


class LocalLink:
    """Drives a :class:`ClientCore` for one tenant. It has admin permissions, so callers must be authorized
    beforehand."""

    def __init__(self, tenant: int, listener: ClientListener, table: SlotTable, roles: list[GroupRole]) -> None:
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.core = ClientCore(self, boottime_ms, TIMEOUT_MS, SystemRandom())
        self.core.vouched = True  # Session handles are signed, so a caller can only use its own sessions.
        self._connection = LocalConnection(self.core)
        listener.admit(self._connection, Principal(tenant, "", KeyRole.ADMIN))
        self.core.start(tenant)
        self.core.message(Msg.TABLE, 0, 0, encode(table))
        self.core.message(Msg.ROLES, 0, 0, encode(roles))

    async def close(self) -> None:
        """Cancel the requests that are still waiting. Callers keep the grants that they have received."""
        self.core.release_all()
        self.core.flush()
        try:
            async with asyncio.timeout(FAREWELL_S):
                while self.core.busy:  # noqa: ASYNC110 - polls only once, at shutdown
                    await asyncio.sleep(0.001)
        except TimeoutError:
            pass  # The remaining leases will expire.
        self.core.close()
        self._connection.closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._listener.dismiss(self._connection)

    # The driver interface that the core calls.

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self._listener.receive(self._connection, kind, group, request, body)

    def flush_soon(self) -> None:
        self._loop.call_soon(self.core.flush)

    def wake(self, due_ms: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(max(due_ms - boottime_ms(), 0.0) / 1000, self._advance)

    def _advance(self) -> None:
        self._timer = None
        self.core.advance()

    def drop(self, why: str) -> None:
        """Restart the core as if it had reconnected. The core requests this after a timeout or a connection-level
        error."""
        self.core.stop(why)
        self._loop.call_soon(self._again)

    def _again(self) -> None:
        if not self.core.closed and not self.core.connected:
            self.core.start(self.core.tenant)


class Links:
    """The :class:`LocalLink` of each tenant, which is created on the tenant's first request."""

    def __init__(
        self, listener: ClientListener, table: Callable[[], SlotTable | None], roles: Callable[[], list[GroupRole]]
    ) -> None:
        self._listener = listener
        self._table = table
        self._roles = roles
        self._links: dict[int, LocalLink] = {}
        self._leaving: set[asyncio.Task[None]] = set()
        self._closed = False

    def core(self, tenant: int) -> ClientCore:
        if self._closed:
            raise Unavailable("this router is stopping: try another one")
        found = self._links.get(tenant)
        if found is None:
            table = self._table()
            if table is None:
                raise Unavailable("this router has not reached the meta group yet: try another one")
            found = self._links[tenant] = LocalLink(tenant, self._listener, table, self._roles())
        return found.core

    def forget(self, tenants: Iterable[int]) -> None:
        """Close the links of tenants that were deleted."""
        for link in [self._links.pop(tenant) for tenant in tenants if tenant in self._links]:
            leaving = asyncio.ensure_future(link.close())
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)

    async def close(self) -> None:
        self._closed = True
        await asyncio.gather(*self._leaving, *(link.close() for link in self._links.values()))
        self._links.clear()


def trace_context() -> TraceContext | None:
    """Return the trace context of the request that the current task serves, or None if the request is not traced."""
    traceparent = TRACEPARENT.get()
    return TraceContext(traceparent) if traceparent else None


async def ask(
    core: ClientCore,
    kind: Kind,
    name: str = "",
    token: int = 0,
    options: Options | None = None,
    *,
    group: GroupClient | None = None,
    ttl_ms: int = 0,
    lease: int = 0,
) -> Answer:
    """Send one operation and return its response. Raises an error if no response arrives."""
    core.check_open()
    waiter: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    LeaseCall(core, waiter, int(kind), name, token, options, group, ttl_ms, lease, trace=trace_context())
    return await waiter


class Page(Protocol):
    cursor: str


P = TypeVar("P", bound=Page)
V = TypeVar("V")


async def gather_page(
    core: ClientCore, kind: Kind, start: Cursor, limit: int, shape: type[P], rows_of: Callable[[P], list[V]]
) -> tuple[list[tuple[int, V]], Cursor | None]:
    """Return up to ``limit`` rows from ``start``, each with its group number. Also return the cursor of the next page,
    if there is one.

    Each group is read at most once, because a page is charged as a single read and a group may scan many rows to return
    a few.
    """
    found: list[tuple[int, V]] = []
    groups = [group for group in core.all_groups() if group.number >= start.group]
    for at, group in enumerate(groups):
        inner = start.inner if group.number == start.group else ""
        options = Options(cursor=inner, limit=limit - len(found))
        answer = await ask(core, kind, start.prefix, 0, options, group=group)
        if answer.status != Status.OK:
            raise refusal(answer.status, answer.detail, start.prefix, None)
        page = msgspec.convert(answer.detail, shape)
        found += [(group.number, row) for row in rows_of(page)]
        if page.cursor:
            return found, Cursor(start.what, start.prefix, group.number, page.cursor)
        if len(found) >= limit:
            later = groups[at + 1 :]
            return found, Cursor(start.what, start.prefix, later[0].number, "") if later else None
    return found, None
