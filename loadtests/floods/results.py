"""The result of one flood, its checks, and the tables."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.table import Table

from loadtests.harness.tables import numbers, table_of

from .catalogue import INTERFACES, KINDS, Flood
from .line import Tally
from .quiet import Report

TITLE = "A quiet tenant during floods"
LABELS = ["flood", "interface", "tenants"]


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

    def cells(self) -> list[str]:
        seconds, report = self.ended - self.began, self.report
        return [
            *self.labels,
            *(f"{count / seconds:,.0f}" for count in (self.tally.served, self.tally.refused)),
            f"{self.router_cores:.2f}",
            *(f"{self.read_cpu_ms(name):,.1f}" for name in INTERFACES),
            *(f"{value:,.0f}" for value in (1000 * report.slowest_s, report.errors.total(), report.losses.total())),
        ]


def results_table(results: Sequence[Result]) -> Table:
    table = table_of(TITLE, LABELS)
    numbers(table, ["served/s", "refused/s", "router cores"], (f"{name} read, CPU ms" for name in INTERFACES))
    numbers(table, ["slowest call, ms", "errors", "lost locks"])
    for result in results:
        table.add_row(*result.cells())
    return table


def failures_table(results: Sequence[Result]) -> Table:
    table = table_of("Failed checks", [*LABELS, "failure"])
    for result in results:
        for failure in result.failures():
            table.add_row(*result.labels, failure)
    return table
