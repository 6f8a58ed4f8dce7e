"""Limits on what a tenant may ask: operations per second, operations in flight, and administrators' requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from math import ceil
from typing import Final, Protocol

from holdfast.protocol.errors import Throttled
from holdfast.protocol.tenants import OPERATOR, Quotas

from .decision import IN_FLIGHT, LATER, RATE, Decided, Decision, Denied, Later, RateLimitStatus

ADMITTED: Final = "admitted"
OVERLOADED: Final = "overloaded"
OUTCOMES: Final = (ADMITTED, RATE, IN_FLIGHT, OVERLOADED)
ROWS_PER_OPERATION: Final = 64
"""Rows that a list may look at for the price of one operation. An empty slot costs a sixteenth of a row."""
TELLINGS_PER_OPERATION: Final = 16
"""Watchers told of a change for the price of one operation: all get the same encoded message."""
RETRY_S_MIN: Final = 0.01
_SMOOTHING: Final = 8


class _Rates(Protocol):
    def ask(self, tenant: int, quotas: Quotas, operations: int) -> Decision | Later: ...
    def charge(self, tenant: int, quotas: Quotas, operations: int) -> None: ...
    def rate_limit_status(self, tenant: int, quotas: Quotas) -> RateLimitStatus: ...


class SharedLimiter(Protocol):
    """Rates that all routers count together (``redis_buckets``)."""

    def start(self) -> None: ...
    def close(self) -> Awaitable[None]: ...
    def ask(self, tenant: int, quotas: Quotas, operations: int) -> Decision | Later: ...
    def wait(self, tenant: int, operations: int, decided: Decided) -> None: ...
    def charge(self, tenant: int, quotas: Quotas, operations: int) -> None: ...
    def rate_limit_status(self, tenant: int, quotas: Quotas) -> RateLimitStatus: ...
    def status(self) -> dict[str, object]: ...


class RateLimiter:
    """Admits batches of every tenant, for all interfaces of a router.

    ``quotas``: by tenant, the same object while they do not change. ``local``: the limiter without Redis, ``shared``:
    the one with it. While a tenant has less than its limit in flight, a batch of any size is admitted. Call
    :meth:`ended` once for whatever was admitted.
    """

    def __init__(self, quotas: Mapping[int, Quotas], local: LocalLimiter, shared: SharedLimiter | None = None) -> None:
        self._quotas = quotas
        self._local = local
        self._shared = shared
        self._rates: _Rates = local if shared is None else shared
        self._in_flight: dict[int, int] = {}
        """Operations, by tenant."""
        self._took_s = RETRY_S_MIN
        """Smoothed time of a batch, from which Retry-After is estimated."""
        self.counts: dict[int, dict[str, int]] = {}
        """By tenant, since the start: operations admitted, refused by each quota, and refused for load."""
        self._of_deleted = dict.fromkeys(OUTCOMES, 0)
        self._rows: dict[int, int] = {}
        """By tenant, rows that do not make up a whole operation yet."""

    def start(self) -> None:
        if self._shared is not None:
            self._shared.start()

    async def close(self) -> None:
        """Batches that wait for Redis are decided by the local limiter."""
        if self._shared is not None:
            await self._shared.close()

    def follow(self, routers: int) -> None:
        """So many routers are alive, this one included."""
        self._local.follow(routers)

    # Asking.

    def ask(self, tenant: int, operations: int, *, priority: bool = False) -> Decision | Later:
        """Ask for a batch of so many operations. ``priority``: all are priority operations
        (:mod:`holdfast.protocol.frames`). After :data:`LATER`, call :meth:`wait`."""
        quotas = self._quotas[tenant]
        decision: Decision | Later = None
        if priority:
            self._rates.charge(tenant, quotas, operations)
        else:
            in_flight = self._in_flight.get(tenant, 0)
            limit = max(quotas.in_flight // self._local.routers, 1)
            if in_flight >= limit:
                # The time of a batch, and more the further the tenant is over its limit.
                decision = Denied(IN_FLIGHT, quotas.in_flight, max(self._took_s, RETRY_S_MIN) * in_flight / limit)
            else:
                decision = self._rates.ask(tenant, quotas, operations)
        if decision is not LATER:
            self._count(tenant, ADMITTED if decision is None else decision.quota, operations)
        return decision

    def wait(self, tenant: int, operations: int, decided: Decided) -> None:
        """``decided`` is called once, within :data:`ANSWER_S_MAX`."""
        assert self._shared is not None, "only Redis is waited for"
        self._shared.wait(tenant, operations, partial(self._decided, tenant, operations, decided))

    def _decided(self, tenant: int, operations: int, decided: Decided, decision: Decision) -> None:
        self._count(tenant, ADMITTED if decision is None else decision.quota, operations)
        decided(decision)

    def charge(self, tenant: int, operations: int) -> None:
        """For requests that are never refused, and that are limited elsewhere while in flight."""
        self._rates.charge(tenant, self._quotas[tenant], operations)

    def told(self, tenant: int, watchers: int) -> None:
        """So many watchers were told of a change. They always are; the tenant pays with its next operations."""
        self.looked(tenant, watchers * (ROWS_PER_OPERATION // TELLINGS_PER_OPERATION))

    def looked(self, tenant: int, rows: int) -> None:
        """Its reads looked at so many rows. That is known only afterwards, so the tenant pays with its next
        operations."""
        operations, self._rows[tenant] = divmod(self._rows.get(tenant, 0) + rows, ROWS_PER_OPERATION)
        if operations:
            self.charge(tenant, operations)

    async def admit(self, tenant: int, operations: int, *, priority: bool = False) -> Decision:
        """As :meth:`ask`, for tasks. Nothing stays in flight when the task is cancelled."""
        decision = self.ask(tenant, operations, priority=priority)
        if decision is not LATER:
            return decision
        waiter: asyncio.Future[Decision] = asyncio.get_running_loop().create_future()

        def decided(decision: Decision) -> None:
            if not waiter.done():
                waiter.set_result(decision)
            elif decision is None:
                self.ended(tenant, operations, 0.0)

        self.wait(tenant, operations, decided)
        try:
            return await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled() and waiter.result() is None:
                self.ended(tenant, operations, 0.0)
            raise

    def overloaded(self, tenant: int, operations: int) -> None:
        """Operations refused for load are counted and not charged."""
        self._count(tenant, OVERLOADED, operations)

    def _count(self, tenant: int, outcome: str, operations: int) -> None:
        """Count a decision. Admitted operations are in flight from now on."""
        counts = self.counts.get(tenant)
        if counts is None:
            counts = self.counts[tenant] = dict.fromkeys(OUTCOMES, 0)
        counts[outcome] += operations
        if outcome == ADMITTED:
            self._in_flight[tenant] = self._in_flight.get(tenant, 0) + operations

    def ended(self, tenant: int, operations: int, took_s: float) -> None:
        """An admitted batch is no longer in flight. ``took_s`` is 0 when it was not answered."""
        left = self._in_flight[tenant] - operations
        if left:
            self._in_flight[tenant] = left
        else:
            del self._in_flight[tenant]
        if took_s:
            self._took_s += (took_s - self._took_s) / _SMOOTHING

    def forget(self, tenants: Iterable[int]) -> None:
        """These tenants were deleted. Their counts remain in the totals."""
        for tenant in tenants:
            self._rows.pop(tenant, None)
            for outcome, operations in self.counts.pop(tenant, {}).items():
                self._of_deleted[outcome] += operations

    # Looking.

    def rate_limit_status(self, tenant: int) -> RateLimitStatus:
        return self._rates.rate_limit_status(tenant, self._quotas[tenant])

    def status(self) -> dict[str, object]:
        """Of all tenants, in operations."""
        found: dict[str, object] = {
            "admitted": self._sum(ADMITTED),
            "throttled": {quota: self._sum(quota) for quota in (RATE, IN_FLIGHT)},
            "under_way": sum(self._in_flight.values()),
        }
        if self._shared is not None:
            found.update(self._shared.status())
        return found

    def _sum(self, outcome: str) -> int:
        return sum((counts[outcome] for counts in self.counts.values()), self._of_deleted[outcome])


RATE_MIN: Final = 0.001
"""For a tenant with a rate of 0, so that Retry-After stays finite."""
FORGET_EVERY_S: Final = 60.0
"""How often full buckets are dropped. A new one would be the same."""


class LocalLimiter:
    """Rates without Redis: each router that is alive admits an even share of each tenant's quota."""

    def __init__(self, clock: Callable[[], float], routers: int = 1) -> None:
        self._clock = clock
        self.routers = routers
        """Routers alive, this one included."""
        self._buckets: dict[int, TokenBucket] = {}
        self._quotas: dict[int, Quotas] = {}
        """By tenant, what its bucket was made from."""
        self._forget_at = clock() + FORGET_EVERY_S

    def follow(self, routers: int) -> None:
        """So many routers are alive now."""
        if routers != self.routers:
            self.routers = routers
            now = self._clock()
            for tenant, quotas in self._quotas.items():
                self._buckets[tenant].resize(*self._share(quotas), now)

    def bucket(self, tenant: int, quotas: Quotas, now: float) -> TokenBucket:
        """The tenant's bucket, in its present size."""
        if now >= self._forget_at:
            self._forget(now)
        rate, burst = self._share(quotas)
        bucket = self._buckets.get(tenant)
        if bucket is None:
            bucket = self._buckets[tenant] = TokenBucket(rate, burst, now)
        else:
            bucket.resize(rate, burst, now)
        self._quotas[tenant] = quotas
        return bucket

    def _share(self, quotas: Quotas) -> tuple[float, float]:
        """Rate and burst."""
        return max(quotas.rate / self.routers, RATE_MIN), max(quotas.burst / self.routers, 1.0)

    def used(self) -> list[tuple[int, Quotas]]:
        """Tenants whose buckets may not be full, with their quotas."""
        return list(self._quotas.items())

    def _forget(self, now: float) -> None:
        self._forget_at = now + FORGET_EVERY_S
        for tenant in [tenant for tenant, bucket in self._buckets.items() if bucket.full_after_s(now) <= 0.0]:
            del self._buckets[tenant], self._quotas[tenant]

    def ask(self, tenant: int, quotas: Quotas, operations: int) -> Decision:
        now = self._clock()
        is_known = self._quotas.get(tenant) is quotas and now < self._forget_at
        bucket = self._buckets[tenant] if is_known else self.bucket(tenant, quotas, now)
        if bucket.take(operations, now):
            return None
        return Denied(RATE, quotas.rate, bucket.book_retry_after_s(operations, now))

    def charge(self, tenant: int, quotas: Quotas, operations: int) -> None:
        now = self._clock()
        self.bucket(tenant, quotas, now).charge(operations, now)

    def rate_limit_status(self, tenant: int, quotas: Quotas) -> RateLimitStatus:
        """Of this router's share, because it admits no more."""
        now = self._clock()
        bucket = self.bucket(tenant, quotas, now)
        reset_s = bucket.full_after_s(now)
        return RateLimitStatus(quotas.rate / self.routers, int(bucket.burst), max(int(bucket.tokens), 0), reset_s)


BOOKED_S_MAX: Final = 5.0
"""How far ahead tokens are booked for refused operations. So clients that never retry cannot make Retry-After grow for
ever."""
_WHOLE: Final = 1.0 - 1e-6
"""One token, but for rounding errors."""


class TokenBucket:
    """A token bucket, one token per operation. Callers pass the time, in seconds.

    A batch is admitted while the bucket has one token, and takes as many as it has operations, so that small batches
    cannot starve a large one. The next batches wait until the debt is paid. So no more than ``rate`` is admitted in the
    long run, and no more than ``burst`` and one batch at once.

    ``rate`` is positive, ``burst`` at least 1, and ``tokens`` never more than ``burst``.
    """

    __slots__ = ("_at", "_booked_until", "burst", "rate", "tokens")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self.rate = rate
        self.burst = burst
        self.tokens = burst
        self._at = now
        self._booked_until = now

    def resize(self, rate: float, burst: float, now: float) -> None:
        """Tokens are kept, as far as they fit."""
        self.refill(now)
        self.rate = rate
        self.burst = burst
        self.tokens = min(self.tokens, self.burst)

    def set(self, tokens: float, now: float) -> None:
        self.tokens = min(tokens, self.burst)
        self._at = now

    def refill(self, now: float) -> None:
        """Add the tokens that have accrued since the last refill."""
        if now > self._at:
            self.tokens = min(self.tokens + (now - self._at) * self.rate, self.burst)
            self._at = now

    def take(self, operations: int, now: float) -> bool:
        """Take one token per operation and return True, or return False if the bucket is empty."""
        self.refill(now)
        if self.tokens < _WHOLE:
            return False
        self.tokens -= operations
        return True

    def charge(self, operations: int, now: float) -> None:
        """For operations that are never refused. They overdraw the bucket by one burst at most."""
        self.refill(now)
        self.tokens = max(self.tokens - operations, min(self.tokens, -self.burst))

    def book_retry_after_s(self, operations: int, now: float) -> float:
        """Book a retry for refused operations. Returns the seconds until they would be admitted, if all that were
        refused before retry when they may."""
        self.refill(now)
        free_at = now + max(1.0 - self.tokens, 0.0) / self.rate
        booked = max(self._booked_until, free_at)
        self._booked_until = min(booked + operations / self.rate, free_at + BOOKED_S_MAX)
        return booked - now

    def full_after_s(self, now: float) -> float:
        self.refill(now)
        return (self.burst - self.tokens) / self.rate


ADMIN_PART: Final = 100
"""Administrators may send one request for so many operations of the tenant's rate and burst, per router, ..."""
ADMIN_RATE_MIN: Final = 1.0
ADMIN_BURST_MIN: Final = 20.0
"""... and at least this."""
BUCKETS_KEPT: Final = 1024
"""Beyond, full buckets are dropped."""


class AdminLimiter:
    """Limits requests of a tenant's administrators, because all tenants share the meta group and its audit log.

    It has buckets of its own, so that a tenant that has used up its rate can still revoke a key.
    """

    def __init__(self, quotas: Mapping[int, Quotas], clock: Callable[[], float]) -> None:
        """``clock``: seconds, monotonic."""
        self._quotas = quotas
        self._clock = clock
        self._buckets: dict[int, TokenBucket] = {}

    def check(self, tenant: int) -> None:
        """Count one request. Raises :class:`Throttled`, but never for the operator."""
        if tenant == OPERATOR:
            return
        now = self._clock()
        quotas = self._quotas[tenant]
        rate, burst = max(quotas.rate / ADMIN_PART, ADMIN_RATE_MIN), max(quotas.burst / ADMIN_PART, ADMIN_BURST_MIN)
        bucket = self._buckets.get(tenant)
        if bucket is None:
            if len(self._buckets) >= BUCKETS_KEPT:
                self._forget(now)
            bucket = self._buckets[tenant] = TokenBucket(rate, burst, now)
        elif (bucket.rate, bucket.burst) != (rate, burst):
            bucket.resize(rate, burst, now)
        if not bucket.take(1, now):
            wait_ms = max(ceil(1000 * bucket.book_retry_after_s(1, now)), 1)
            told = f"{rate:g} administrators' requests per second are used up: try again in {wait_ms} ms"
            raise Throttled(told, wait_ms, "administration", int(rate))

    def _forget(self, now: float) -> None:
        for tenant in [tenant for tenant, bucket in self._buckets.items() if bucket.full_after_s(now) <= 0.0]:
            del self._buckets[tenant]
