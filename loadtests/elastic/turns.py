"""The periods in which a cluster is quiet or changing, and the latency of the cycles in them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from math import nan
from typing import NamedTuple

from loadtests.harness.mixed_load import Cycle


class Turn(NamedTuple):
    began: float
    seconds: float

    def times_ms(self, cycles: Iterable[Cycle]) -> list[float]:
        """Return the times of the cycles that began in this turn."""
        return [each.took_ms for each in cycles if self.began <= each.began < self.began + self.seconds]


def p99(times: Iterable[float]) -> float:
    ordered = sorted(times)
    return ordered[int(0.99 * len(ordered))] if ordered else nan


def recurring_p99(turns: Sequence[Sequence[float]]) -> float:
    """Return the p99 of the turns' times, without the turn that raises it most. A single turn counts in full.

    One pause of the machine delays all cycles that begin during it, which can be over 1 % of thousands. A delay that
    a change causes returns in its other turns.
    """
    turns = [times for times in turns if times]
    if len(turns) < 2:
        return p99(chain(*turns))
    return min(p99(chain(*turns[:omitted], *turns[omitted + 1 :])) for omitted in range(len(turns)))
