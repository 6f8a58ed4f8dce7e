"""Measure the worst restart of a used node, beside a new node and etcd.

Each build gets a cluster of one node, because every replica has the same log and state.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import msgspec
import uvloop
from rich.table import Table

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.tables import numbers, table_of
from loadtests.harness.used import NODE, TIMEOUT_S, WorstMoments, data_of, held_locks, hold_locks
from loadtests.harness.workers import RunFailed

from .etcd_restart import etcd_row
from .long_logs import Lengths, journal_bytes, lengthen, longest_logs
from .restart_costs import MIB, Cost, Row, median_cost, peak_mib

REAL_CALLS_MAX = 150_000
"""The real calls that must bring every group to a snapshot. Otherwise their entries are appended instead."""


class Restarts(msgspec.Struct, frozen=True):
    rows: list[Row]

    @property
    def table(self) -> Table:
        table = table_of("Worst restart of a node", ["build", "calls"])
        numbers(table, ("held locks", "groups", "entries after snapshots", "journal MiB"))
        numbers(table, ("CPU s: new", "used", "used / new", "s until ready: new", "used"))
        numbers(table, ("peak MiB: running", "restarting"))
        for row in self.rows:
            new, used = row.new, row.used
            sizes = row.locks, row.groups, row.entries, row.journal_mib
            times = new.cpu_s, used.cpu_s, used.cpu_s / new.cpu_s, new.ready_s, used.ready_s
            table.add_row(
                row.build,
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


def _row(build: str, groups: int, locks: int, log_mib: int, repetitions: int) -> Row:
    with (
        mock.patch.dict(os.environ, {"PYTHONPATH": build} if build else {}),
        LocalCluster(shape=Shape(1, groups, 1)) as cluster,
    ):
        new = _save(cluster, "new")
        uvloop.run(hold_locks(cluster, locks))
        worst = None if log_mib else uvloop.run(WorstMoments().reach(cluster, REAL_CALLS_MAX))
        used, running_mib = _save(cluster, "used"), peak_mib(cluster.nodes[NODE].pid)
        if worst:
            entries = worst.backlog
        else:
            lengths = Lengths(groups * log_mib * MIB) if log_mib else uvloop.run(longest_logs(cluster))
            cluster.kill(NODE)
            entries = lengthen(used, lengths)
        return Row(
            Path(build).name or "this build",
            locks,
            groups,
            entries,
            journal_bytes(used) / MIB,
            running_mib,
            used=median_cost(lambda: _restart(cluster, used, locks), repetitions),
            new=median_cost(lambda: _restart(cluster, new, 0), repetitions),
            is_appended=not worst,
        )


def restart(
    builds: Sequence[str], groups: Sequence[int], counts: Sequence[int], log_mib: int, repetitions: int, *, etcd: bool
) -> Restarts:
    """Measure each count of locks with the first number of groups, and the first count with the other numbers."""
    rows = []

    def add(row: Row) -> None:
        rows.append(row)
        print(row, file=sys.stderr, flush=True)

    for at, locks in enumerate(counts):
        for number in groups[:1] if at else groups:
            for build in builds:
                add(_row(build, number, locks, log_mib, repetitions))
        if etcd:
            add(etcd_row(locks, repetitions))
    return Restarts(rows)
