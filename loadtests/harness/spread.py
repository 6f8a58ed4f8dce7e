"""The median, the range and the confidence interval of a measurement over several repetitions."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable

import msgspec

INTERVAL_SAMPLES_MIN = 5


class Spread(msgspec.Struct, frozen=True):
    median: float
    min: float
    max: float

    @classmethod
    def of(cls, values: Iterable[float | None]) -> Spread | None:
        """Summarise the values that are not None. Return None if there are none."""
        known = [value for value in values if value is not None]
        return cls(statistics.median(known), min(known), max(known)) if known else None


def interval(ratios: list[float]) -> tuple[float, float, float]:
    """Return the geometric mean of the ratios, and the bounds of its 95 % confidence interval."""
    logs, freedom = [math.log(ratio) for ratio in ratios], len(ratios) - 1
    student = 1.96 + 2.37 / freedom + 3.6 / freedom**2  # Student's t, within 0.3 % from 4 degrees of freedom.
    mean, half = statistics.fmean(logs), student * statistics.stdev(logs) / math.sqrt(len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)
