"""Decides which new work a router rejects because it has waited too long (docs/internals/overload.md). No I/O.

A long wait alone does not show an overload: it also follows a pause or a burst, and then the backlog soon shrinks. So
nothing is rejected until the waits stay long and the backlog does not shrink.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from holdfast_common.protocol.errors import Overloaded

SUSPECT_S: Final = 1.0
"""The wait from which the router checks whether it is overloaded."""
WAIT_S_MAX: Final = 0.25
"""The longest wait of new work during an overload."""
WINDOW_S: Final = 0.75
"""The period over which backlogs and the tenants' operations are compared."""
SHRUNK: Final = 0.95
"""The part of a backlog that may remain after one window, if that is to count as draining."""
BURST_OPERATIONS: Final = 5000
"""The work that is never an overload, however slowly it arrives. It exceeds the default plan's burst."""
PROTECTED: Final = 0.8
"""The part of the throughput that fair shares may claim. The rest lets the backlog drain."""
ADMITTED_MIN: Final = 100
"""The operations that any router can admit in a window. Fair shares assume these if it was busy with other work."""
REJECTION_WEIGHT: Final = 0.25
"""The rough cost of a rejection, as a fraction of that of an admitted operation."""
LOAD_STEP: Final = 0.125
"""The weight of the latest window in the mean load. An overload ends when that has halved."""
RETRY_S_PER_RATIO: Final = 2.0
"""The mean retry delay for each rejected operation per admitted one."""
RETRY_S_MIN: Final = 0.2
RETRY_S_FIRST: Final = 1.0
RETRY_S_MAX: Final = 5.0
RETRY_STEP: Final = 0.25
"""The most by which the mean delay changes in a window. The first rejections clear a whole backlog, and a delay in
proportion to them would leave the router idle."""
REPORTED_S: Final = 60.0
_GOLDEN_RATIO: Final = 0.6180339887
"""The step between two delays. It spreads any number of consecutive ones evenly, so retries do not come in waves."""


class Overload:
    """The state of one bottleneck. ``server`` names it in errors, and ``backlog`` counts its waiting operations.

    Up to ``burst`` operations are never an overload. Times are seconds on the event loop's clock.
    """

    def __init__(self, server: str, backlog: Callable[[], int], burst: int = BURST_OPERATIONS) -> None:
        self._burst = burst
        self._server = server
        self._backlog = backlog
        self._last_backlog = 0
        self._is_rejecting = False
        self._late_at = self._window_ends_at = -inf
        self._ends_at = -inf
        """The time at which the overload, or the suspicion of one, ends."""
        self._requested: dict[int, int] = {}
        self._requested_before: dict[int, int] = {}
        """The operations of each tenant in the current window and in the previous one, admitted or not."""
        self._fair_share = 0.0
        self._admitted = self._admitted_in_window = 0
        self._first_load = self._mean_load = 0.0
        """The operations per second at the start of the overload, and recently."""
        self._retry_s = self._spread = 0.0
        self.rejected = 0
        """The number of operations that were rejected since the router started."""
        self._rejected_at = -inf

    def is_recent(self, now: float) -> bool:
        """Return whether the operator must still be warned of the latest rejection."""
        return now < self._rejected_at + REPORTED_S

    def is_watching(self, waited_s: float, now: float) -> bool:
        """Return whether :meth:`admit` must see new work with this wait. Below capacity, it need not."""
        return waited_s >= SUSPECT_S or now < self._ends_at

    def is_active(self, now: float) -> bool:
        return self._is_rejecting and now < self._ends_at

    def rejects(self, tenant: int, waited_s: float, now: float) -> bool:
        """Return whether the tenant's new work must be rejected, without counting it."""
        return (
            waited_s >= WAIT_S_MAX
            and self.is_active(now)
            and max(self._requested.get(tenant, 0) + 1, self._requested_before.get(tenant, 0)) > self._fair_share
        )

    def admit(self, tenant: int, operations: int, waited_s: float, now: float) -> Overloaded | None:
        """Count new work, and return the error with which to reject it, or None."""
        if not self.is_watching(waited_s, now):
            return None
        self.observe(waited_s, now)
        is_rejected = self.rejects(tenant, waited_s, now)
        self._requested[tenant] = self._requested.get(tenant, 0) + operations
        if is_rejected:
            return self._reject(operations, now)
        self._admitted_in_window += operations
        return None

    def observe(self, waited_s: float, now: float) -> None:
        """Record the wait of a tenant's work. Call this directly for a login, which is never rejected."""
        if waited_s >= SUSPECT_S:
            if now >= self._ends_at:
                self._suspect(now)
            # A very slow router may need as long again to reach its next late request.
            self._late_at, self._ends_at = now, max(self._ends_at, now + waited_s)
        if self._window_ends_at <= now < self._ends_at:
            self._next_window(now)

    def _suspect(self, now: float) -> None:
        self._is_rejecting, self._last_backlog, self._retry_s = False, self._backlog(), RETRY_S_FIRST
        self._requested, self._admitted, self._admitted_in_window = {}, 0, 0
        self._window_ends_at = now + WINDOW_S

    def _next_window(self, now: float) -> None:
        admitted = self._admitted_in_window
        rejected = sum(self._requested.values()) - admitted
        load = (admitted + REJECTION_WEIGHT * rejected) / (now - self._window_ends_at + WINDOW_S)
        if self._is_rejecting:
            # Occasional bursts would otherwise prolong the overload for ever, by being rejected.
            self._mean_load += LOAD_STEP * (load - self._mean_load)
            if self._mean_load < self._first_load / 2:
                self._ends_at = -inf
            wanted_s = RETRY_S_PER_RATIO * rejected / (admitted + 1)
            self._retry_s += RETRY_STEP * min(wanted_s - self._retry_s, self._retry_s)
            self._retry_s = min(max(self._retry_s, RETRY_S_MIN), RETRY_S_MAX)
        else:
            before, backlog = self._last_backlog, self._backlog()
            self._last_backlog, self._admitted = backlog, self._admitted + admitted
            self._first_load = self._mean_load = load
            is_still_late = now - self._late_at < WINDOW_S / 2
            self._is_rejecting = is_still_late and backlog > SHRUNK * before and self._admitted + backlog > self._burst
        self._fair_share = fair_share(self._requested.values(), PROTECTED * max(admitted, ADMITTED_MIN))
        self._requested_before, self._requested, self._admitted_in_window = self._requested, {}, 0
        self._window_ends_at = now + WINDOW_S

    def _reject(self, operations: int, now: float) -> Overloaded:
        self.rejected += operations
        self._rejected_at = now
        # The overload lasts until the rejected callers have returned.
        self._ends_at = max(self._ends_at, now + 2 * self._retry_s + WINDOW_S)
        self._spread = (self._spread + _GOLDEN_RATIO) % 1.0
        # With few different delays, the interfaces can reuse their encoded responses.
        retry_ms = 100 * round(10 * self._retry_s * (0.5 + self._spread))
        return Overloaded(f"{self._server} is too busy to respond in time: try again in {retry_ms} ms", retry_ms)


def fair_share(demands: Iterable[int], total: float) -> float:
    """Return the max-min fair share: the limit at which the demands, each cut down to it, add up to ``total``."""
    ascending = sorted(demands)
    for index, demand in enumerate(ascending):
        if demand > (share := total / (len(ascending) - index)):
            return share
        total -= demand
    return inf
