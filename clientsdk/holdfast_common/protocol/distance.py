"""Decides from response times whether a peer is distant or merely busy (``docs/internals/adr/0008-batching.md``).

A sender should pipeline its requests to a distant peer, but collect larger batches for a busy one. Distance delays all
responses equally. The delay of a busy peer varies, and grows with the number of operations in flight.
"""

from __future__ import annotations

from math import inf
from typing import Final

DISTANT_ROUND_TRIP_S: Final = 0.01
"""The shortest round trip for which pipelining is worth the smaller batches."""
SERVICE_TIME_PER_OPERATION_S: Final = 0.00005
"""The part of a response time that is attributed to each operation in flight, and not to distance."""
WINDOW_S: Final = 0.5
"""The period whose response times are compared with each other."""
SPREAD_MAX: Final = 1.5
"""The highest ratio of the upper quartile of the response times to the distance. Beyond it, the peer counts as busy."""
FIRST_SPREAD_MAX: Final = 1.2
"""The highest ratio of the upper quartile to the shortest response time at which a peer starts to count as distant."""


class RoundTripEstimator:
    """An estimate of the network's share of the response times of one peer."""

    __slots__ = ("_shortest_s", "_times_s", "_window_ends_at", "round_trip_s")

    def __init__(self) -> None:
        self.round_trip_s = 0.0
        """The round trip to a distant peer, or 0 if the peer is near, is busy or has not responded yet."""
        self._times_s: list[float] = []
        self._shortest_s = inf
        self._window_ends_at = -inf

    def add(self, now: float, response_time_s: float, operations: int) -> None:
        """Record the response time of a request that was in flight with ``operations``, including its own."""
        network_time_s = response_time_s - operations * SERVICE_TIME_PER_OPERATION_S
        if network_time_s < DISTANT_ROUND_TRIP_S:
            self._start_window(now, 0.0)
            return
        self._times_s.append(response_time_s)
        self._shortest_s = min(self._shortest_s, network_time_s)
        if now >= self._window_ends_at:
            times_s = sorted(self._times_s)
            upper_quartile_s = times_s[len(times_s) * 3 // 4]
            is_steady = self.round_trip_s > 0 or upper_quartile_s <= FIRST_SPREAD_MAX * times_s[0]
            self._start_window(
                now, self._shortest_s if is_steady and upper_quartile_s <= SPREAD_MAX * self._shortest_s else 0.0
            )

    def _start_window(self, now: float, round_trip_s: float) -> None:
        """Publish a round-trip estimate, and start a new period of collecting response times."""
        self.round_trip_s = round_trip_s
        self._window_ends_at = now + WINDOW_S
        if self._times_s:
            self._times_s, self._shortest_s = [], inf
