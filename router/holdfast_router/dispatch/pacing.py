"""Sans-io rules for briefly delaying small writes, so that they share a log entry or a node's sync (ADR 8)."""

from __future__ import annotations

from math import inf
from typing import Final

DELAY_S_MAX: Final = 0.006
DELAY_FRACTION: Final = 1 / 8
"""The longest delay of a write, as a fraction of the usual interval between the writes of its connection."""
ROUND_TRIPS_MIN: Final = 6
"""A connection with fewer round trips than this between its writes is limited by the round trip, and is not delayed."""
BUSY_INTERVAL_S: Final = 0.004
"""The longest mean interval between the writes to a group at which the group counts as busy."""
CONTENDED_S: Final = 1.0
"""How long after a sign of a tenant's waiters a group delays none of that tenant's writes."""

ROUND_GROUPS_MIN: Final = 4
"""The number of groups that must be sent small writes at once for a round to begin. A router with time to spare sends
each write as it arrives."""
ROUND_TRIPS_PER_ROUND: Final = 2
"""The longest time for which a round delays a group's writes, in round trips of that group."""

_INTERVAL_S_MAX: Final = 0.1
"""The limit on a measured interval. It keeps the mean from staying high for long after an idle period."""
_SMOOTHING: Final = 1 / 16


class Arrivals:
    """The smoothed interval between the writes of a connection, or between the writes to a group."""

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self._last_at = -inf

    def add(self, now: float) -> None:
        """Record a write."""
        interval_s = min(max(now - self._last_at, 0.0), _INTERVAL_S_MAX)
        self.interval_s += (interval_s - self.interval_s) * _SMOOTHING
        self._last_at = now


class Pacer:
    """Decides until when the queued writes of one group may wait for further writes."""

    def __init__(self) -> None:
        self.send_by = 0.0
        """The earliest time at which the patience of a queued write ends."""
        self.is_urgent = False
        """Whether a queued write must not wait for other groups."""
        self._arrivals = Arrivals(_INTERVAL_S_MAX)
        self._contended_until: dict[int, float] = {}
        """The time until which each tenant counts as having waiters."""
        self._prune_at = -inf

    def on_queued(self, now: float, interval_s: float, round_trip_s: float, *, tenant: int, is_first: bool) -> None:
        """Record a new write of a connection that writes every ``interval_s``.

        ``is_first`` is true if no other write is queued.
        """
        self._arrivals.add(now)
        is_contended = now < self._contended_until.get(tenant, now)
        self.is_urgent = is_contended or (self.is_urgent and not is_first)
        may_delay = interval_s >= ROUND_TRIPS_MIN * round_trip_s and not is_contended
        delay_s = min(interval_s * DELAY_FRACTION, DELAY_S_MAX) if may_delay else 0.0
        if is_first or now + delay_s < self.send_by:
            self.send_by = now + delay_s

    def end_delay(self) -> None:
        """End the delay of the writes that are queued now."""
        self.send_by, self.is_urgent = -inf, True

    def on_contention(self, now: float, tenant: int) -> None:
        """Record that clients of a tenant wait for locks in this group. A delay would slow down every hand-over."""
        if now >= self._prune_at:
            self._contended_until = {each: until for each, until in self._contended_until.items() if until > now}
            self._prune_at = now + CONTENDED_S
        self._contended_until[tenant] = now + CONTENDED_S

    def is_delaying(self, now: float, queueing_s: float) -> bool:
        """Return whether the queued writes should wait.

        ``queueing_s`` is the time by which the group's round trip exceeds its unloaded round trip.
        """
        return now < self.send_by and self._arrivals.interval_s <= min(BUSY_INTERVAL_S, 2 * queueing_s)
