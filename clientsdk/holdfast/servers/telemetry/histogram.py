"""How long things took, counted so cheaply that a server may do it for every entry of its log."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
"""Upper bounds: from an entry that changes one lock to a disk that hangs."""
RECENT_MAX: Final = 256


class Exemplar(NamedTuple):
    """One duration, and the span that shows it."""

    seconds: float
    trace_id: int
    span_id: int
    unix_s: float


class Durations:
    """A histogram. One thread adds, any may read."""

    __slots__ = ("bounds_s", "counts", "exemplars", "sum_s")

    def __init__(self, bounds_s: Sequence[float] = BOUNDS_S) -> None:
        self.bounds_s = bounds_s
        self.counts = [0] * (len(bounds_s) + 1)
        """Of each bucket alone; the last has no bound."""
        self.sum_s = 0.0
        self.exemplars: dict[int, Exemplar] = {}
        """The latest of each bucket."""

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(self.bounds_s, seconds)] += 1
        self.sum_s += seconds

    def keep(self, exemplar: Exemplar) -> None:
        """Of a duration that is added, too."""
        self.exemplars[bisect_left(self.bounds_s, exemplar.seconds)] = exemplar


def recent_durations() -> deque[float]:
    """Append seconds to it."""
    return deque(maxlen=RECENT_MAX)


def percentiles_ms(recent: deque[float]) -> tuple[float, float] | None:
    """The median and the 99th percentile, or None if nothing was measured yet."""
    if not recent:
        return None
    ordered = sorted(recent)
    return round(ordered[len(ordered) // 2] * 1000, 3), round(ordered[len(ordered) * 99 // 100] * 1000, 3)
