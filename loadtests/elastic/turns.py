"""The periods in which a cluster is quiet or changing, and the latency of the cycles in them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import nan
from typing import NamedTuple

from loadtests.harness.mixed_load import Cycle


class Turn(NamedTuple):
    began: float
    seconds: float


def times_ms(turns: Sequence[Turn], cycles: Sequence[Cycle]) -> list[float]:
    """Return the times of the cycles that began in these turns."""
    return [each.took_ms for began, seconds in turns for each in cycles if began <= each.began < began + seconds]


def p99(times: Iterable[float]) -> float:
    ordered = sorted(times)
    return ordered[int(0.99 * len(ordered))] if ordered else nan
