"""Limits on requests over HTTP and gRPC: the tenant's rate, and how many are served at a time.

A request is decided on when it comes, and refused at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, Final, TypeVar

from msgspec import Struct

from holdfast.protocol import frames
from holdfast.protocol.errors import Overloaded
from holdfast.protocol.frames import Kind
from holdfast.protocol.limits import BUSY_RETRY_MS

from ..admission.decision import RateLimitStatus
from ..admission.limiter import RateLimiter
from .requests import (
    Acquire,
    Batch,
    Break,
    Check,
    CreateSession,
    EndSession,
    Get,
    KeepSession,
    ListLocks,
    ListSessions,
    Release,
    Renew,
    Resume,
    Watch,
)

T = TypeVar("T")

IN_FLIGHT_S: Final = 1.0
"""Longest that an operation counts as in flight: what takes longer waits for a lock, and waiters have a quota."""

_KINDS: Final[dict[type[Struct], Kind]] = {
    Acquire: Kind.ACQUIRE,
    Release: Kind.RELEASE,
    Renew: Kind.RENEW,
    Resume: Kind.RENEW,
    Get: Kind.GET,
    Check: Kind.CHECK,
    Break: Kind.FORCE,
    ListLocks: Kind.LIST,
    CreateSession: Kind.OPEN,
    KeepSession: Kind.KEEPALIVE,
    EndSession: Kind.END,
    ListSessions: Kind.SESSIONS,
    Watch: Kind.GET,
}


class _Admitted:
    """One operation, or those of a batch, that count as in flight."""

    __slots__ = ("began", "operations", "tenant")

    def __init__(self, tenant: int, operations: int, began: float) -> None:
        self.tenant = tenant
        self.operations = operations
        self.began = began


class AdmissionGuard:
    """Asks the rate limiter once for each request. The batches that the router sends for it are not charged again."""

    def __init__(self, limiter: RateLimiter) -> None:
        self._limiter = limiter
        self._in_flight: dict[_Admitted, None] = {}
        """Oldest first. One timer looks after all of them: most have ended long before it is due."""
        self._timer: asyncio.TimerHandle | None = None

    async def admitted(self, tenant: int, asked: Struct, carry_out: Callable[[], Awaitable[T]]) -> T:
        """What ``carry_out`` comes to. Raises ``Throttled`` when a rate is used up."""
        operations, priority = charge_of(asked)
        denied = await self._limiter.admit(tenant, operations, priority=priority)
        if denied is not None:
            raise denied.error()
        loop = asyncio.get_running_loop()
        admitted = _Admitted(tenant, operations, loop.time())
        self._in_flight[admitted] = None
        if self._timer is None:
            self._timer = loop.call_later(IN_FLIGHT_S, self._end_overdue, loop)
        try:
            return await carry_out()
        finally:
            if admitted in self._in_flight:
                self._end(admitted, loop.time())

    def _end(self, admitted: _Admitted, now: float) -> None:
        del self._in_flight[admitted]
        self._limiter.ended(admitted.tenant, admitted.operations, now - admitted.began)

    def _end_overdue(self, loop: asyncio.AbstractEventLoop) -> None:
        """End what has been in flight for as long as counts."""
        self._timer = None
        now = loop.time()
        while self._in_flight:
            first = next(iter(self._in_flight))
            left_s = first.began + IN_FLIGHT_S - now
            if left_s > 0:
                self._timer = loop.call_later(left_s, self._end_overdue, loop)
                return
            self._end(first, now)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def told(self, tenant: int) -> None:
        """A watcher was shown how a lock looks."""
        self._limiter.told(tenant, 1)

    def rate_limit_status(self, tenant: int) -> RateLimitStatus:
        return self._limiter.rate_limit_status(tenant)


def has_priority(asked: Any) -> bool:
    """Whether all requests of this type are priority operations. Of a batch that is known only when it was read."""
    return _KINDS.get(asked, Kind.GET) in frames.PRIORITY


def is_read(asked: Struct) -> bool:
    """Tell whether a request only reads."""
    if isinstance(asked, Batch):
        return all(map(is_read, asked.operations))
    return kind_of(type(asked)) >= frames.FIRST_READ


def charge_of(asked: Struct) -> tuple[int, bool]:
    """How many operations a request is charged as, and whether all are priority operations."""
    if not isinstance(asked, Batch):
        return _charge_of_one(type(asked))
    charges = [_charge_of_one(type(one)) for one in asked.operations]
    return len(charges), all(one for _, one in charges)


@cache
def _charge_of_one(asked: type[Struct]) -> tuple[int, bool]:
    # Sessions are said by what only their callers have.
    return 1, frames.is_priority(kind_of(asked), None, vouched=True)


@cache
def kind_of(asked: type[Struct]) -> Kind:
    return next(_KINDS[base] for base in asked.__mro__ if base in _KINDS)


RESERVE_PART: Final = 8
"""One slot in so many is kept for priority operations (``holdfast.protocol.frames``)."""


class _Slots:
    """A tenant may have at most as many slots as are free (dynamic thresholds: Choudhury and Hahne, 1998). One alone
    gets half of them, and the next tenant finds as many free again as it may have."""

    def __init__(self, slots: int) -> None:
        self._free = slots
        self._of: dict[int, int] = {}
        """Slots in use, by tenant."""

    def enter(self, tenant: int) -> bool:
        """Take a slot until :meth:`leave`. Returns whether there was one."""
        mine = self._of.get(tenant, 0)
        if mine >= self._free:
            return False
        self._free -= 1
        self._of[tenant] = mine + 1
        return True

    def leave(self, tenant: int) -> None:
        self._free += 1
        mine = self._of[tenant] - 1
        if mine:
            self._of[tenant] = mine
        else:
            del self._of[tenant]


class CallLimit:
    """How many calls an interface serves at a time. No tenant keeps another's calls out, nor what holders need.

    ``total_max``: of all tenants. Waiting and watching calls count for as long as they last."""

    def __init__(self, total_max: int) -> None:
        reserved = total_max // RESERVE_PART
        self._open = _Slots(total_max - reserved)
        self._reserve = _Slots(reserved)

    def of(self, tenant: int, *, priority: bool) -> CallSlot:
        """A slot for one call: a context to be entered at once. A priority operation may use the reserve. Raises
        :class:`Overloaded`."""
        if self._open.enter(tenant):
            return CallSlot(self._open, tenant)
        if priority and self._reserve.enter(tenant):
            return CallSlot(self._reserve, tenant)
        raise Overloaded("too many calls are in flight at this router, in all or of this tenant", BUSY_RETRY_MS)


class CallSlot:
    """A class, because a context made from a generator costs three times as much."""

    __slots__ = ("_slots", "_tenant")

    def __init__(self, slots: _Slots, tenant: int) -> None:
        self._slots = slots
        self._tenant = tenant

    def __enter__(self) -> None: ...

    def __exit__(self, *_: object) -> None:
        self._slots.leave(self._tenant)
