"""Measure what the links between all servers cost an idle cluster, by its numbers of nodes and routers."""

from __future__ import annotations

import time
from statistics import mean

import msgspec
from rich.table import Table

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.routers import routers_of
from loadtests.harness.tables import numbers, table_of

from .nodes import TIMEOUT_S
from .usage import Idle

SETTLE_S = 12.0
"""The time after which the controller has spread the leaders, and new leaders no longer write early ticks."""


class Row(msgspec.Struct, frozen=True):
    nodes: int
    routers: int
    messages_per_s: list[float]
    """The messages that the mean node and the mean router receive."""
    idle: Idle


class Links(msgspec.Struct, frozen=True):
    rows: list[Row]

    @property
    def table(self) -> Table:
        table = table_of("An idle cluster with as many groups as nodes", [])
        numbers(table, ("nodes", "routers", "messages/s to a node", "to a router"), Idle.COLUMNS)
        for row in self.rows:
            counts = (f"{each:.0f}" for each in (row.nodes, row.routers, *row.messages_per_s))
            table.add_row(*counts, *(f"{each:.2f}" for each in row.idle.figures))
        return table


def _received(cluster: LocalCluster) -> tuple[float, float, float]:
    """Return the time, and the messages that the mean node and the mean router have received."""
    status = cluster.status(TIMEOUT_S)
    nodes, routers = (mean(each.received for each in tier if each.up) for tier in (status.nodes, status.routers))
    return time.monotonic(), nodes, routers


def _measure(cluster: LocalCluster, routers: list[int], seconds: float) -> Row:
    before, idle = _received(cluster), Idle.measure(cluster, routers, seconds)
    took_s, *messages = (late - early for early, late in zip(before, _received(cluster), strict=True))
    return Row(len(cluster.nodes), len(routers), [each / took_s for each in messages], idle)


def links(nodes: list[int], routers: list[int], seconds: float) -> Links:
    """Measure every combination of the numbers of nodes and routers."""
    rows = []
    for size in nodes:
        cluster = LocalCluster(shape=Shape(size, size, 3))
        cluster.start(TIMEOUT_S)
        try:
            for count in routers:
                with routers_of(cluster, count) as started:
                    time.sleep(SETTLE_S)
                    rows.append(_measure(cluster, [router.pid for router in started], seconds))
        finally:
            cluster.stop()
    return Links(rows)
