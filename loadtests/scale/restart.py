"""Measure the worst restart of a used node, beside a new node and etcd.

The cluster has one node, because every replica has the same log and state.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import uvloop
from rich.table import Table

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.tables import numbers, table_of
from loadtests.harness.used import NODE, TIMEOUT_S, WorstMoments, data_of, held_locks, hold_locks
from loadtests.harness.workers import RunFailed

from .etcd_restart import etcd_row
from .long_logs import journal_bytes, lengthen, longest_logs
from .restart_costs import MIB, Cost, Row, median_cost, peak_mib

REAL_CALLS_LOCKS_MAX = 100_000
"""The most locks with which real calls reach the worst moment in a minute. With more, their entries are appended."""


class Restarts(msgspec.Struct, frozen=True):
    rows: list[Row]

    @property
    def table(self) -> Table:
        table = table_of("Worst restart of a node", ["service", "calls"])
        numbers(table, ("held locks", "groups", "entries after snapshots", "journal MiB"))
        numbers(table, ("CPU s: new", "used", "used / new", "s until ready: new", "used"))
        numbers(table, ("peak MiB: running", "restarting"))
        for row in self.rows:
            new, used = row.new, row.used
            sizes = row.locks, row.groups, row.entries, row.journal_mib
            times = new.cpu_s, used.cpu_s, used.cpu_s / new.cpu_s, new.ready_s, used.ready_s
            table.add_row(
                row.service,
                "appended" if row.is_appended else "real",
                *(f"{size:,.0f}" for size in sizes),
                *(f"{each:.2f}" for each in times),
                *(f"{mib:,.0f}" for mib in (row.running_mib, used.peak_mib)),
            )
        return table


def _save(cluster: LocalCluster, name: str) -> Path:
    """Copy the files that a crash of the node would leave now."""
    cluster.kill(NODE, signal.SIGSTOP)
    try:
        return Path(shutil.copytree(data_of(cluster), cluster.directory / name, ignore=_history))
    finally:
        cluster.kill(NODE, signal.SIGCONT)


def _history(folder: str, names: list[str]) -> list[str]:
    """Return the recorder's files, which keep changing while the node is suspended."""
    return [name for name in names if name.startswith("history")]


def _restart(cluster: LocalCluster, saved: Path, locks: int) -> Cost:
    """Kill the node, and start it on a copy of ``saved``, because a start may take snapshots that help the next."""
    cluster.kill(NODE)
    shutil.rmtree(data_of(cluster))
    shutil.copytree(saved, data_of(cluster))
    os.sync()
    cluster.restart_router(TIMEOUT_S)  # The old one knows later terms, and has backed off from the node.
    began = time.monotonic()
    cluster.restart(NODE, TIMEOUT_S)
    cluster.ready(TIMEOUT_S)
    cost = Cost.of(cluster.nodes[NODE].pid, began)
    if (held := held_locks(cluster)) != locks:
        raise RunFailed(f"the restarted node must hold {locks:,} locks, got {held:,}")
    return cost


def _row(groups: int, locks: int, repetitions: int) -> Row:
    with LocalCluster(shape=Shape(1, groups, 1)) as cluster:
        new = _save(cluster, "new")
        uvloop.run(hold_locks(cluster, locks))
        worst = uvloop.run(WorstMoments().reach(cluster)) if locks <= REAL_CALLS_LOCKS_MAX else None
        used, running_mib = _save(cluster, "used"), peak_mib(cluster.nodes[NODE].pid)
        return Row(
            "Holdfast",
            locks,
            groups,
            worst.backlog if worst else lengthen(used, uvloop.run(longest_logs(cluster))),
            journal_bytes(used) / MIB,
            running_mib,
            used=median_cost(lambda: _restart(cluster, used, locks), repetitions),
            new=median_cost(lambda: _restart(cluster, new, 0), repetitions),
            is_appended=not worst,
        )


def restart(groups: Sequence[int], counts: Sequence[int], repetitions: int, *, etcd: bool) -> Restarts:
    """Measure each count of locks with the first number of groups, and the last count with the other numbers too."""
    rows = []

    def add(row: Row) -> None:
        rows.append(row)
        print(row, file=sys.stderr, flush=True)

    for locks in counts:
        for number in groups if locks == counts[-1] else groups[:1]:
            add(_row(number, locks, repetitions))
        if etcd:
            add(etcd_row(locks, repetitions))
    return Restarts(rows)
