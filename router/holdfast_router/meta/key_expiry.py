"""The clock and the schedule by which a router expires API keys. Neither needs a running meta group."""

from __future__ import annotations

import math
import time
from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Final

from holdfast_common.protocol.key_expiry import NO_EXPIRY, KeyExpiry
from holdfast_common.protocol.messages import MetaHeartbeat

EXPIRY_METRIC_TEXT: Final = "Unix time at which a valid `key` of a `tenant` expires; `replaced` marks a rotated key"
CLOCK_TOLERANCE_MS: Final = 5000
"""The deviation up to which a router relies on its own wall clock. It covers the delay of a heartbeat."""


class ClusterClock:
    """Provides a Unix time that no single wrong clock can move by more than ``CLOCK_TOLERANCE_MS``.

    It compares the router's wall clock, that of the meta group's leader, and the median of the nodes' clocks. The
    median alone would not do, because it cannot decide between two machines.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._offsets_ms: list[float] = []
        """The two times of the last heartbeat, minus the monotonic time of its arrival."""
        self._arrived_ms = math.inf
        self._backlog_until_ms = -math.inf
        """The monotonic times of the last heartbeat, and until which further ones may have waited in the socket."""

    def follow(self, beat: MetaHeartbeat) -> None:
        """Store the leader's wall time and the nodes' median wall time from a heartbeat, as monotonic offsets.

        The first heartbeats after a long silence can only set the clock forward. The router itself may have been
        paused, and their times would then be too early by the length of the pause.
        """
        arrived_ms = self._monotonic() * 1000
        if arrived_ms - self._arrived_ms > CLOCK_TOLERANCE_MS:
            self._backlog_until_ms = arrived_ms + CLOCK_TOLERANCE_MS
        self._arrived_ms = arrived_ms
        offsets_ms = [beat.wall_ms - arrived_ms, beat.median_wall_ms - arrived_ms]
        if arrived_ms < self._backlog_until_ms:
            offsets_ms = list(map(max, offsets_ms, self._offsets_ms))
        self._offsets_ms = offsets_ms

    def now_ms(self) -> int:
        """Return this router's Unix time, or the median of the known clocks if it deviates too far from that."""
        own_ms, monotonic_ms = time.time() * 1000, self._monotonic() * 1000
        times_ms = sorted([own_ms, *(monotonic_ms + offset_ms for offset_ms in self._offsets_ms)])
        middle_ms = times_ms[len(times_ms) // 2]
        return int(own_ms if abs(own_ms - middle_ms) <= CLOCK_TOLERANCE_MS else middle_ms)


class ExpirySchedule:
    """Keeps API keys in the order of their expiry, so that no check has to read all keys."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._by_key: dict[str, KeyExpiry] = {}
        self._by_expiry: list[tuple[int, str]] = []
        self._checked_until_ms = 0
        """The time up to which :meth:`take_expired` has returned the expired keys."""

    def of(self, key: str) -> KeyExpiry:
        return self._by_key.get(key, NO_EXPIRY)

    def add(self, key: str, expiry: KeyExpiry) -> None:
        self._by_key[key] = expiry
        if expiry.expires_ms is not None:
            insort(self._by_expiry, (expiry.expires_ms, key))

    def discard(self, key: str) -> None:
        expires_ms = self._by_key.pop(key, NO_EXPIRY).expires_ms
        if expires_ms is not None:
            del self._by_expiry[bisect_left(self._by_expiry, (expires_ms, key))]

    def has_expired(self, key: str) -> bool:
        if key not in self._by_key:
            return False
        now_ms = self._now_ms()
        # A key that is accepted again after the clock was set back must expire again too.
        self._checked_until_ms = min(self._checked_until_ms, now_ms)
        return self._by_key[key].has_passed(now_ms)

    def take_expired(self) -> list[str]:
        """Return the keys that have expired since the last call."""
        start = self._first_after(self._checked_until_ms)
        self._checked_until_ms = self._now_ms()
        return [key for _, key in self._by_expiry[start : self._first_after(self._checked_until_ms)]]

    def upcoming(self, limit: int) -> list[tuple[int, str]]:
        """Return the expiry time and id of the valid keys that expire next. Any thread may call this."""
        ordered = self._by_expiry.copy()
        start = bisect_left(ordered, (self._now_ms() + 1,))
        return ordered[start : start + limit]

    def metric_labels(self, key: str) -> dict[str, str]:
        return {"key": key, "replaced": str(self.of(key).is_replaced).lower()}

    @property
    def is_empty(self) -> bool:
        return not self._by_expiry

    @property
    def next_in_s(self) -> float:
        """The time from the last :meth:`take_expired` to the next expiry."""
        at = self._first_after(self._checked_until_ms)
        return (self._by_expiry[at][0] - self._checked_until_ms) / 1000 if at < len(self._by_expiry) else math.inf

    def _first_after(self, when_ms: int) -> int:
        return bisect_left(self._by_expiry, (when_ms + 1,))
