"""Charges renewals against the tenants' rates, for all interfaces (``docs/internals/quotas.md``).

Only the response shows whether a renewal has extended a lease, so admission leaves renewals uncharged. A due renewal is
then paid in instalments until the lease's next one. Leases that renew together would otherwise empty the bucket.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from math import ceil
from typing import Final

from holdfast_common.protocol.limits import TTL_MS_MIN
from holdfast_common.protocol.tenants import RENEWALS_PER_OPERATION, Quotas

from ..peers import Peers
from .limiter import LocalLimiter, RateLimiter
from .notices import RENEWAL_RATES
from .priority import RENEWALS_PER_TTL

COUNTED_TTL_MS_MAX: Final = 60_000
"""A longer TTL counts as this one, because SDKs renew a session as often as if it had this TTL."""
PAID_PER_TTL: Final = 3
"""A due renewal is paid within the TTL divided by this number, which is when clients send the next one."""
STEP_S: Final = 0.25
"""The interval between two instalments."""
SMOOTHING_STEPS: Final = 8
REPORT_STEPS: Final = 4
REPORT_VALID_S: Final = 3.0
UNREPORTED_FRACTION: Final = 0.02
"""The part of a tenant's rate that all routers together may leave out of their reports."""
_OPERATION: Final = 10**9
"""The cost of an operation in the unit of the instalments. Sums of integers return to exactly 0."""
_RATE_MIN: Final = 0.01


class _Account:
    def __init__(self) -> None:
        self.instalment = 0
        self.unpaid = 0
        """The sum of the past instalments that is less than one operation."""
        self.rate = 0.0
        """The smoothed instalments, in operations per second."""


class Renewals:
    """Charges a due renewal as a part of an operation, and any other renewal as a whole one."""

    def __init__(
        self,
        quotas: Mapping[int, Quotas],
        limiter: RateLimiter,
        local: LocalLimiter,
        peers: Peers,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
    ) -> None:
        self._quotas = quotas
        self._limiter = limiter
        self._local = local
        self._peers = peers
        self._clock = clock
        self._call_later = call_later
        self._due_at: dict[int, float] = {}
        self._earlier_due_at: dict[int, float] = {}
        """The time from which each lease is due, in two generations. A lease that is in neither is due."""
        self._generation_ends_at = 0.0
        self._accounts: defaultdict[int, _Account] = defaultdict(_Account)
        self._last_instalments: defaultdict[int, Counter[int]] = defaultdict(Counter)
        """The instalments that end with each step, by tenant."""
        self._step = 0
        self._timer: asyncio.TimerHandle | None = None
        self._reports: dict[str, tuple[float, dict[int, float]]] = {}
        """The time and the content of each other router's last report."""
        limiter.renewal_rate = self.rate
        peers.listen(RENEWAL_RATES, self._on_report)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def charge(
        self, tenant: int, count: int, results: Iterable[tuple[int, int]], arrived_at: float, *, priority: bool = True
    ) -> None:
        """Charge the ``count`` renewals of a request. ``priority`` is false if it also had new work.

        ``results`` has the lease key and the result (see ``admission.priority``) of each renewal that got a response.
        """
        not_due = count - sum(self.charge_if_due(tenant, lease, ttl_ms, arrived_at) for lease, ttl_ms in results)
        if not_due and tenant in self._quotas:
            # The priority budget limits only requests without new work. For the others, the debt must be unlimited.
            (self._limiter.charge if priority else self._limiter.charge_in_full)(tenant, not_due)

    def charge_if_due(self, tenant: int, lease: int, ttl_ms: int, arrived_at: float) -> bool:
        """Return whether a renewal that has left ``ttl_ms`` on a lease was due, and charge it only in that case."""
        if arrived_at >= self._generation_ends_at:
            self._earlier_due_at, self._due_at = self._due_at, {}
            self._generation_ends_at = self._clock() + COUNTED_TTL_MS_MAX / 1000 / RENEWALS_PER_TTL
        key = hash((tenant, lease))
        is_extended = 2 * ttl_ms >= TTL_MS_MIN  # Responses subtract a little from the shortest TTL.
        if not is_extended or arrived_at < (self._due_at.get(key) or self._earlier_due_at.get(key, 0.0)):
            return False
        self._due_at[key] = arrived_at + min(ttl_ms, COUNTED_TTL_MS_MAX) / 1000 / RENEWALS_PER_TTL
        self.charge_due(tenant, ttl_ms)
        return True

    def charge_due(self, tenant: int, ttl_ms: int) -> None:
        """Charge a renewal that is known to be due."""
        steps = max(int(min(ttl_ms, COUNTED_TTL_MS_MAX) / 1000 / PAID_PER_TTL / STEP_S), 1)
        instalment = ceil(_OPERATION / RENEWALS_PER_OPERATION / steps)
        self._accounts[tenant].instalment += instalment
        self._last_instalments[self._step + steps][tenant] += instalment
        if self._timer is None:
            self._schedule(self._clock() + STEP_S)

    def _schedule(self, step_at: float) -> None:
        self._timer = self._call_later(max(step_at - self._clock(), 0.0), lambda: self._pay(step_at))

    def _pay(self, step_at: float) -> None:
        """Charge every tenant its next instalment."""
        self._step, self._timer = self._step + 1, None
        ending = self._last_instalments.pop(self._step, Counter())
        for tenant, account in list(self._accounts.items()):
            operations, account.unpaid = divmod(account.unpaid + account.instalment, _OPERATION)
            if operations:
                self._limiter.charge_afterwards(tenant, operations)
            account.rate += (account.instalment / _OPERATION / STEP_S - account.rate) / SMOOTHING_STEPS
            account.instalment -= ending.get(tenant, 0)
            if not account.instalment and account.rate < _RATE_MIN:
                del self._accounts[tenant]
        if not self._step % REPORT_STEPS:
            self._report()
        if self._accounts:
            self._schedule(step_at + STEP_S)

    # The part of a tenant's rate that renewals use.

    def rate(self, tenant: int) -> float:
        """Return the operations per second that a tenant's due renewals cost at all routers."""
        since = self._clock() - REPORT_VALID_S
        own = self._accounts[tenant].rate if tenant in self._accounts else 0.0
        return own + sum(rates.get(tenant, 0.0) for at, rates in self._reports.values() if at > since)

    def _report(self) -> None:
        fraction = UNREPORTED_FRACTION / self._local.routers
        rates = {
            tenant: account.rate
            for tenant, account in self._accounts.items()
            if tenant in self._quotas and account.rate > fraction * self._quotas[tenant].rate
        }
        if rates:
            self._peers.publish(RENEWAL_RATES, rates)

    def _on_report(self, router: str, rates: dict[int, float]) -> None:
        now = self._clock()
        if router not in self._reports:
            self._reports = {each: last for each, last in self._reports.items() if last[0] > now - REPORT_VALID_S}
        self._reports[router] = now, rates
