"""Finds the highest rate that one group carries while its leader has a core to itself."""

from __future__ import annotations

import os

from rich.table import Table

from loadtests.harness.cpu import pinned
from loadtests.harness.tables import numbers, table_of

from .cases import Case
from .results import Measured, is_overloaded, latency_s
from .stage import Schedule, Stage

TITLE = "A leader with a core of its own"
FIRST_LOADS = (Case(2_000, routers=1), Case(6_000, 10, routers=1))
STEP = 1.3
"""The factor by which the rate rises."""


async def leader_table(stage: Stage, schedule: Schedule) -> Table:
    """Raise each load until the group is overloaded, and return the last turns before that. It needs two cores."""
    table = table_of(TITLE, [])
    numbers(table, ("at once", "operations/s", "per entry", "p99 ms", "cores: leader", "all other processes"))
    numbers(table, ["extrapolated: operations/s with the whole core"])
    usual = os.sched_getaffinity(0)
    own, *others = sorted(usual)
    if not others:
        return table
    cores = {pid: set(others) for pid in (os.getpid(), *stage.pids)} | {pid: {own} for pid in stage.leader()}
    with pinned(cores, usual):
        for first in FIRST_LOADS:
            case, row = first, []
            while not is_overloaded([turn := await stage.take_turn(case, schedule)]):
                means, rate = Measured.of(case, 1, [turn]), case.operations_per_s
                others_us = means.clients_us + means.servers_us - means.leader_us
                row = [
                    str(case.at_once), f"{rate:,}", f"{means.per_entry:.0f}", f"{1e3 * latency_s([turn], 99):.0f}",
                    *(f"{rate * each / 1e6:.2f}" for each in (means.leader_us, others_us)),
                    f"{round(1e6 / means.leader_us, -3):,.0f}",
                ]  # fmt: skip
                case = case._replace(operations_per_s=int(round(rate * STEP, -2)))
            if row:
                table.add_row(*row)
    return table
