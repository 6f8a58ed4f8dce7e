"""Adds up the turns of the steady load, and converts the sums to tables and back."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rich.table import Table

from loadtests.harness.spread import Spread
from loadtests.harness.tables import Recorded, number_in, numbers, table_of, with_span

from .cases import Case, Interface
from .lines import Tally

TITLE = "Steady load"
REJECTED_MAX = 0.01
MEDIAN_S_MAX = 0.05
"""The median latency above which a load counts as not carried."""
CASE_COLUMNS = ("groups", "routers", "operations/s", "at once")
SIZE_COLUMNS = ("per batch", "per request", "per entry", "per sync")
BURST_COLUMNS = ("requests", "entries", "CPU µs: leader", "both followers")
"""The results of the benchmark ``requests``, which the capacity model reads."""
CPU_COLUMNS = ("clients", "agent", "CPU µs: routers", "nodes", "the leader")


class Turn(NamedTuple):
    """One turn of one load. The times are CPU times, and ``nodes_s`` includes ``leader_s``."""

    tally: Tally
    held: int
    requests: float
    entries: float
    syncs: float
    clients_s: float
    agent_s: float
    routers_s: float
    nodes_s: float
    leader_s: float


class Measured(NamedTuple):
    """The means of one load: the operations in each unit of work, and each role's CPU time per operation.

    ``per_batch`` describes the clients' messages. ``leader_us`` is 0 in a cluster with several groups.
    """

    case: Case
    groups: int
    per_batch: float
    per_request: float
    per_entry: float
    per_sync: float
    clients_us: float
    agent_us: float
    routers_us: float
    nodes_us: float
    leader_us: float

    @classmethod
    def of(cls, case: Case, groups: int, turns: Sequence[Turn]) -> Measured:
        """Return the means of the turns. A median would leave out the snapshots."""
        operations = max(sum(turn.tally.operations for turn in turns), 1)
        totals = [sum(each) for each in zip(*((turn.tally.messages, *turn[2:]) for turn in turns), strict=True)]
        sizes = [operations / max(count, 1) for count in totals[: len(SIZE_COLUMNS)]]
        return cls(case, groups, *sizes, *(1e6 * used_s / operations for used_s in totals[len(SIZE_COLUMNS) :]))

    @property
    def servers_us(self) -> float:
        return self.routers_us + self.nodes_us


def latency_s(turns: Sequence[Turn], percent: int) -> float:
    latencies_s = sorted(each for turn in turns for each in turn.tally.latencies_s) or [0.0]
    return latencies_s[len(latencies_s) * percent // 100]


def is_overloaded(turns: Sequence[Turn]) -> bool:
    rejected, done = sum(turn.tally.rejected for turn in turns), sum(turn.tally.operations for turn in turns)
    return rejected > REJECTED_MAX * done or latency_s(turns, 50) > MEDIAN_S_MAX


Turns = Mapping[tuple[int, Case], Sequence[Turn]]
"""The turns of each load, by the number of groups in its cluster."""


def _case_table(title: str) -> Table:
    table = table_of(title, ["interface", "waiters"])
    numbers(table, CASE_COLUMNS)
    return table


def _case_cells(groups: int, case: Case) -> list[str]:
    counts = groups, case.routers, case.operations_per_s, case.at_once
    return [case.interface, "yes" if case.has_waiters else "no", *(f"{each:,}" for each in counts)]


def cost_table(turns: Turns, title: str = TITLE) -> Table:
    held = statistics.median(turn.held for each in turns.values() for turn in each)
    table = _case_table(f"{title} on three nodes that hold {round(held, -3):,.0f} locks")
    numbers(table, SIZE_COLUMNS, CPU_COLUMNS, ("servers, by turn", "p50 ms", "p99 ms", "rejected"))
    for (groups, case), each in turns.items():
        means = Measured.of(case, groups, each)[2:]
        table.add_row(
            *_case_cells(groups, case),
            *(f"{size:.2f}" for size in means[: len(SIZE_COLUMNS)]),
            *(f"{used_us:,.1f}" if used_us else "" for used_us in means[len(SIZE_COLUMNS) :]),
            with_span(Spread.of(Measured.of(case, groups, [turn]).servers_us for turn in each)),
            *(f"{1e3 * latency_s(each, percent):.1f}" for percent in (50, 99)),
            f"{sum(turn.tally.rejected for turn in each):,}",
        )
    return table


def measured_in(table: Recorded) -> list[Measured]:
    """Return the rows of a recorded :func:`cost_table`."""
    found = []
    for interface, waiters, *cells in table.rows:
        values = dict(zip(table.columns[2:], (number_in(cell or "0") for cell in cells), strict=True))
        groups, routers, rate, at_once = (int(values[column]) for column in CASE_COLUMNS)
        is_split = at_once > 1 and values["per batch"] == 1
        case = Case(rate, at_once, waiters == "yes", Interface(interface), routers, is_split)
        found.append(Measured(case, groups, *(values[column] for column in (*SIZE_COLUMNS, *CPU_COLUMNS))))
    return found


def ratio_table(turns: Turns, baseline: Turns) -> Table:
    table = _case_table("CPU time per operation, divided by the baseline's")
    numbers(table, ("servers", "median of the turns", "routers", "nodes"))
    for (groups, case), ours in turns.items():
        theirs = baseline[groups, case]
        new, old = (Measured.of(case, groups, each) for each in (ours, theirs))
        by_turn = statistics.median(
            Measured.of(case, groups, [one]).servers_us / Measured.of(case, groups, [other]).servers_us
            for one, other in zip(ours, theirs, strict=True)
        )
        ratios = new.servers_us / old.servers_us, by_turn, new.routers_us / old.routers_us, new.nodes_us / old.nodes_us
        table.add_row(*_case_cells(groups, case), *(f"{ratio:.2f}" for ratio in ratios))
    return table
