"""The result of one flood, its checks, and the tables."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.table import Table

from loadtests.harness.tables import columns_with_spans, numbers, table_of

from .catalogue import INTERFACES, KINDS, Flood
from .line import Tally
from .quiet import Report

TITLE = "A quiet tenant during floods"
LABELS = ["flood", "interface", "tenants"]
DECIMALS = {
    "served/s": 0,
    "refused/s": 0,
    "router cores": 2,
    **{f"{name} read, CPU ms": 1 for name in INTERFACES},
    "slowest call, ms": 0,
}
"""The number of decimals in each column that has a median and a range."""


@dataclass(frozen=True)
class Result:
    """The measurements of a flood, or of a period without one.

    ``report`` also covers the time in which the flood's connections opened and closed. The other fields cover only the
    time from ``began`` to ``ended``.
    """

    flood: Flood | None
    began: float
    ended: float
    tally: Tally
    router_cores: float
    report: Report

    @property
    def labels(self) -> list[str]:
        return ["none", "", "0"] if self.flood is None else [*map(str, self.flood)]

    def read_cpu_ms(self, interface: str) -> float:
        """Return the router's mean CPU time during the reads that overlap the flood, or infinity if none has ended."""
        reads = [read for read in self.report.reads if read.began < self.ended and read.ended > self.began]
        return 1000 * statistics.fmean(
            [read.router_cpu_s for read in reads if read.interface == interface] or [math.inf]
        )

    def failures(self) -> list[str]:
        """Return a message for each failed check."""
        found = [f"errors of the quiet tenant's {error} ({count})" for error, count in self.report.errors.items()]
        found += [f"lost locks over {interface} ({count})" for interface, count in self.report.losses.items()]
        if self.flood is not None:
            found += KINDS[self.flood.kind].shortfalls(self.tally, self.ended - self.began)
            found += self._slow_reads() if self.flood.tenants == 1 else []
        return found

    def _slow_reads(self) -> list[str]:
        return [
            f"the router's CPU time during a read over {name} must be at most {limit:g} ms, got {cpu_ms:.1f}"
            for name, interface in INTERFACES.items()
            if (cpu_ms := self.read_cpu_ms(name)) > (limit := interface.read_cpu_ms_max)
        ]

    def figures(self) -> list[float]:
        """Return the values of the columns in ``DECIMALS``."""
        rates = (count / (self.ended - self.began) for count in (self.tally.served, self.tally.refused))
        return [*rates, self.router_cores, *map(self.read_cpu_ms, INTERFACES), 1000 * self.report.slowest_s]


def cells_of(samples: Sequence[Result]) -> list[str]:
    """Return the row of one flood. It has the sums of the errors and losses, because a median would hide them."""
    return [
        *samples[0].labels,
        *columns_with_spans((each.figures() for each in samples), DECIMALS.values()),
        f"{sum(each.report.errors.total() for each in samples):,}",
        f"{sum(each.report.losses.total() for each in samples):,}",
    ]


def results_table(results: Sequence[Result]) -> Table:
    table = table_of(TITLE, LABELS)
    numbers(table, DECIMALS, ["errors", "lost locks"])
    for flood in dict.fromkeys(result.flood for result in results):
        table.add_row(*cells_of([result for result in results if result.flood == flood]))
    return table


def failures_table(results: Sequence[Result]) -> Table:
    table = table_of("Failed checks", [*LABELS, "failure"])
    for result in results:
        for failure in result.failures():
            table.add_row(*result.labels, failure)
    return table
