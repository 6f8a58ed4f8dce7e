"""A sans-io cache of the tokens that this router has taken from Redis, and of the usage that it has yet to report.

Tokens are prefetched, about as many as the tenant uses in :data:`PREFETCH_S`, so that most batches are decided
immediately. If no tokens are cached, a batch waits at most for the Redis call in flight and the next call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from holdfast_common.protocol.tenants import Quotas

from .decision import LATER, RATE, Decision, DecisionCallback, Denied, Later
from .limiter import BOOKED_S_MAX, RATE_MIN

PREFETCH_S: Final = 0.1
"""The period for which tokens are prefetched, at the tenant's recent rate.

This bounds the tokens that one router withholds from the other routers.
"""
PAUSE_S: Final = 0.01
"""The minimum delay before the next fetch after a bucket had fewer tokens than requested."""
PAUSE_S_MAX: Final = 0.25
"""The maximum delay before the next fetch. It is limited because other routers may return tokens."""
IDLE_S: Final = 0.5
"""The idle time after which unused tokens are returned to Redis."""
WAITING_MAX: Final = 1024
"""The maximum number of batches per tenant that may wait for Redis."""


@dataclass(frozen=True, slots=True)
class Row:
    """The arguments for one tenant in a call of ``bucket.lua``, which documents the fields."""

    tenant: int
    rate: float
    burst: float
    start: float
    ceiling: float
    spent: int
    exempt: int
    refused: int
    want: int


@dataclass(frozen=True, slots=True)
class Granted:
    tokens: int
    tokens_left: float
    booked_s: float


class _Account:
    __slots__ = (
        "cached_tokens",
        "demand_per_s",
        "empty_until",
        "last_synced_at",
        "limit",
        "measured_at",
        "next_token_at",
        "priority_operations",
        "quotas",
        "rate",
        "refused",
        "requested",
        "requested_at",
        "retries_booked_until",
        "token_cap",
        "waiting",
        "waiting_since",
    )  # fmt: skip

    def __init__(self, quotas: Quotas, now: float) -> None:
        self.quotas = quotas
        self.limit = quotas.rate
        self.rate = max(float(quotas.rate), RATE_MIN)
        self.cached_tokens = 0
        """The number of cached tokens. It is negative if batches have taken more tokens than were cached."""
        self.priority_operations = 0
        self.refused = 0
        """The operation counts since the last Redis call: ``priority_operations`` counts priority operations, and
        ``refused`` counts rejected ones."""
        self.token_cap = -1.0
        self.waiting: deque[tuple[int, DecisionCallback]] = deque()
        self.waiting_since = 0.0
        self.requested = 0
        self.requested_at = self.last_synced_at = self.measured_at = now
        self.demand_per_s = 0.0
        """The smoothed number of operations that the tenant requests per second."""
        self.empty_until = now
        self.next_token_at = now
        self.retries_booked_until = now

    def update_demand(self, now: float) -> None:
        elapsed = now - self.measured_at
        if elapsed >= PAUSE_S:
            self.demand_per_s += (self.requested / elapsed - self.demand_per_s) * min(elapsed / PREFETCH_S, 1.0)
            self.requested = 0
            self.measured_at = now

    @property
    def prefetch_count(self) -> int:
        return int(min(self.demand_per_s, self.rate) * PREFETCH_S)

    def deny(self, operations: int, now: float) -> Denied:
        """Reject a batch, with a retry time that follows those given to the batches rejected before it."""
        self.refused += operations
        retry_at = max(self.retries_booked_until, self.next_token_at, now)
        self.retries_booked_until = min(retry_at + operations / self.rate, max(self.next_token_at, now) + BOOKED_S_MAX)
        return Denied(RATE, self.limit, retry_at - now)

    def decide_waiting(self, now: float, *, has_more: bool) -> None:
        """Admit waiting batches for as long as there are cached tokens.

        If the shared bucket has more tokens (``has_more``), the remaining batches arrived during the Redis call, and
        they wait for the next call. Otherwise they are rejected.
        """
        waiting, self.waiting, self.waiting_since = self.waiting, deque(), self.last_synced_at
        for operations, on_decision in waiting:
            if self.cached_tokens > 0:
                self.cached_tokens -= operations
                on_decision(None)
            elif has_more:
                self.waiting.append((operations, on_decision))
            else:
                on_decision(self.deny(operations, now))


class RateTokenCache:
    """Admits batches from cached tokens, and prepares the Redis calls that refill the cache.

    Args:
        clock: Returns the current time in seconds.
        estimate: Returns the initial number of tokens for a tenant's bucket that does not exist in Redis yet.
        on_tokens_left: Receives the tenant, its quotas and the number of tokens that Redis reports as left.
        wake: Called when the owner of the cache should call :meth:`take_rows`.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        estimate: Callable[[int, Quotas], float],
        on_tokens_left: Callable[[int, Quotas, float], None],
        wake: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._estimate = estimate
        self._on_tokens_left = on_tokens_left
        self._wake = wake
        self._accounts: dict[int, _Account] = {}
        self._tenants_to_sync: dict[int, None] = {}
        """The tenants that need a Redis call now, because batches are waiting or their tokens are low or overdrawn."""

    # Admission.

    def _account(self, tenant: int, quotas: Quotas, now: float) -> _Account:
        account = self._accounts.get(tenant)
        if account is None:
            account = self._accounts[tenant] = _Account(quotas, now)
            self._wake()
        elif account.quotas is not quotas:
            account.quotas, account.limit, account.rate = quotas, quotas.rate, max(float(quotas.rate), RATE_MIN)
            account.empty_until = account.next_token_at = account.retries_booked_until = now
        return account

    def ask(self, tenant: int, quotas: Quotas, operations: int) -> Decision | Later:
        """Decide whether to admit a batch. If the result is :data:`LATER`, call :meth:`wait`."""
        now = self._clock()
        account = self._account(tenant, quotas, now)
        account.requested += operations
        account.requested_at = now
        if account.cached_tokens > 0 and not account.waiting:
            account.cached_tokens -= operations
            if account.cached_tokens < 0 or (
                2 * account.cached_tokens <= account.prefetch_count and now >= account.empty_until
            ):
                self._request_sync(tenant)
            return None
        if now < account.empty_until or len(account.waiting) >= WAITING_MAX:
            return account.deny(operations, now)
        return LATER

    def wait(self, tenant: int, operations: int, on_decision: DecisionCallback) -> None:
        """Queue a batch until Redis responds, and then call ``on_decision`` with the decision."""
        account = self._accounts[tenant]
        if not account.waiting:
            account.waiting_since = account.requested_at
        account.waiting.append((operations, on_decision))
        self._request_sync(tenant)

    def charge(self, tenant: int, quotas: Quotas, operations: int) -> None:
        """Count operations that are never rejected, so that a later Redis call deducts them from the shared bucket."""
        self._account(tenant, quotas, self._clock()).priority_operations += operations

    def cached(self, tenant: int) -> int:
        account = self._accounts.get(tenant)
        return account.cached_tokens if account is not None else 0

    def _request_sync(self, tenant: int) -> None:
        self._tenants_to_sync[tenant] = None
        self._wake()

    # Redis calls.

    @property
    def idle(self) -> bool:
        """Whether there is nothing to request from Redis and nothing to report to it."""
        return not self._accounts

    def waiting_since(self, rows: list[Row], now: float) -> float:
        """Return when the oldest waiting batch of the tenants in ``rows`` began to wait, or ``now`` if no batch is
        waiting."""
        accounts = [self._accounts[row.tenant] for row in rows]
        return min((account.waiting_since for account in accounts if account.waiting), default=now)

    def take_rows(self, all_tenants: bool) -> list[Row]:
        """Return the arguments of the next Redis call, one row per tenant, and record that this usage has been sent.

        Unless ``all_tenants`` is true, the rows cover only the tenants whose tokens must be synchronized now.
        """
        now = self._clock()
        if all_tenants:
            self._drop_idle(now)
        tenants = list(self._accounts) if all_tenants else list(self._tenants_to_sync)
        rows: list[Row] = []
        self._tenants_to_sync.clear()
        for tenant in tenants:
            row = self._take_row(tenant, self._accounts[tenant], now)
            if row is not None:
                rows.append(row)
        return rows

    def _take_row(self, tenant: int, account: _Account, now: float) -> Row | None:
        """Return a tenant's arguments for the Redis script and reset its counters, or None if it needs no call.

        ``want`` is the number of tokens to fetch. ``spent`` repays an overdraft or, if negative, returns unused tokens.
        """
        account.update_demand(now)
        is_idle = now - account.requested_at >= IDLE_S
        want = sum(operations for operations, _ in account.waiting)
        if now >= account.empty_until and not is_idle:
            want = max(want + account.prefetch_count - max(account.cached_tokens, 0), 0)
        spent = -account.cached_tokens if account.cached_tokens < 0 or is_idle else 0
        if not (want or spent or account.priority_operations or account.refused or account.token_cap >= 0):
            return None
        quotas = account.quotas
        start = self._estimate(tenant, quotas)
        row = Row(
            tenant, account.rate, max(quotas.burst, 1), start, account.token_cap, spent, account.priority_operations,
            account.refused,
            want,
        )  # fmt: skip
        account.last_synced_at = now
        account.cached_tokens += spent
        account.priority_operations = account.refused = 0
        account.token_cap = -1.0
        return row

    def on_response(self, rows: list[Row], grants: list[Granted]) -> None:
        """Cache the rate limit tokens that Redis has granted to each tenant, and decide on the waiting batches.

        ``booked_s`` is how far ahead tokens are reserved for the retries of rejected operations.
        """
        now = self._clock()
        for row, granted in zip(rows, grants, strict=True):
            account = self._accounts[row.tenant]
            account.cached_tokens += granted.tokens
            account.next_token_at = now + max(1.0 - granted.tokens_left, 0.0) / account.rate
            account.retries_booked_until = now + granted.booked_s
            if granted.tokens < row.want:
                account.empty_until = min(max(account.next_token_at, now + PAUSE_S), now + PAUSE_S_MAX)
            self._on_tokens_left(row.tenant, account.quotas, granted.tokens_left)
            account.decide_waiting(now, has_more=granted.tokens >= row.want and granted.tokens_left >= 1)
            if account.cached_tokens < 0:
                self._request_sync(row.tenant)

    # Redis outages.

    def close(self) -> list[tuple[int, Quotas, int, DecisionCallback]]:
        """Clear the cache, and return the waiting batches as tuples of tenant, quotas, operations and callback."""
        waiting = [
            (tenant, account.quotas, operations, on_decision)
            for tenant, account in self._accounts.items()
            for operations, on_decision in account.waiting
        ]
        self._accounts.clear()
        self._tenants_to_sync.clear()
        return waiting

    def reopen(self, ceilings: list[tuple[int, Quotas, float]]) -> None:
        """Resume after a Redis outage. Each tenant's shared bucket is capped at the token count in ``ceilings``,
        because the tenant kept using its quota during the outage."""
        now = self._clock()
        for tenant, quotas, tokens in ceilings:
            self._account(tenant, quotas, now).token_cap = max(tokens, 0.0)

    def _drop_idle(self, now: float) -> None:
        """Drop the accounts of idle tenants that have nothing to request from Redis or report to it. No information is
        lost, because a new account starts in the same state."""
        for tenant, account in list(self._accounts.items()):
            is_synced = not (
                account.cached_tokens
                or account.priority_operations
                or account.refused
                or account.waiting
                or account.token_cap >= 0
            )
            if is_synced and now - account.requested_at >= 2 * IDLE_S and now >= account.retries_booked_until:
                del self._accounts[tenant]
