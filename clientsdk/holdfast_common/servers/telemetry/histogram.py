"""Duration histograms and recent samples, cheap enough to update for every Raft log entry."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

# mypyc fails to read a final tuple of floats whose type has a fixed length.
BOUNDS_S: Final[tuple[float, ...]] = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
)  # fmt: skip
"""The default upper bounds of the buckets. They range from the time to apply one operation to that of a hung disk.

The history stores counts by the index of their bucket, and servers exchange them by position, so these never change.
"""
RECENT_MAX: Final = 256


class Exemplar(NamedTuple):
    """One measured duration and the span that recorded it."""

    seconds: float
    trace_id: int
    span_id: int
    unix_s: float


class Durations:
    """A histogram of durations. One thread may add values, and any thread may read them."""

    __slots__ = ("bounds_s", "counts", "exemplars", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = BOUNDS_S) -> None:
        self.bounds_s = bounds_s
        self.counts = [0] * (len(bounds_s) + 1)
        """The count of each bucket, not cumulative. The last bucket has no upper bound."""
        self.sum_s = 0.0
        self.exemplars: dict[int, Exemplar] = {}
        """The latest exemplar of each bucket."""

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(self.bounds_s, seconds)] += 1
        self.sum_s += seconds

    def set_exemplar(self, exemplar: Exemplar) -> None:
        """Store an exemplar for its bucket. Only :meth:`add` counts a duration."""
        self.exemplars[bisect_left(self.bounds_s, exemplar.seconds)] = exemplar


def recent_durations() -> deque[float]:
    """Return an empty buffer for the latest durations, in seconds, which ``holdfast status`` summarizes."""
    return deque(maxlen=RECENT_MAX)


def percentiles_ms(recent: deque[float]) -> tuple[float, float] | None:
    """Return the median and the 99th percentile in milliseconds, or None if there are no samples."""
    if not recent:
        return None
    ordered = sorted(recent)
    return round(ordered[len(ordered) // 2] * 1000, 3), round(ordered[len(ordered) * 99 // 100] * 1000, 3)
