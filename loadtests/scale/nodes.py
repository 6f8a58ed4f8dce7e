"""Measure how the work of a fixed load spreads over the nodes while nodes join one cluster.

The client acquires many names at once and then releases them. The size of these waves is fixed, so that the log entries
have about the same size however many nodes share the machine's cores.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator

import msgspec
from rich.table import Table

import holdfast
from holdfast.admin import Admin
from holdfast.cluster import LocalCluster, Shape
from holdfast_cli.bench.work import OPERATIONS_PER_CYCLE
from loadtests.harness.cpu import CpuMeter, with_children
from loadtests.harness.spread import Spread
from loadtests.harness.tables import numbers, table_of, with_span

NAMES_PER_GROUP = 100
"""The names of one wave in each group."""
TIMEOUT_S = 300.0
LOOK_S = 0.5
MILLION = 1e6


class Level(msgspec.Struct, frozen=True):
    nodes: int
    leaders: list[int]
    """The number of shard groups that each node leads."""
    cpu_us: list[float]
    """The CPU time of each node beyond its idle use, divided by the operations of the whole cluster."""
    operations_per_s: int
    operations_per_entry: float
    idle_cores: float
    """The cores that one idle node uses."""


COLUMNS: dict[str, tuple[Callable[[Level], float], int]] = {
    "busiest node, µs": (lambda level: max(level.cpu_us), 2),
    "its share, %": (lambda level: 100 * max(level.cpu_us) / sum(level.cpu_us), 1),
    "all nodes, µs": (lambda level: sum(level.cpu_us), 1),
    "operations/s": (lambda level: level.operations_per_s, 0),
    "operations per entry": (lambda level: level.operations_per_entry, 0),
    "idle node, % of a core": (lambda level: 100 * level.idle_cores, 1),
}
"""The value of each column, and its number of decimals."""


class Spreading(msgspec.Struct, frozen=True):
    groups: int
    levels: list[Level]
    """The samples of all repetitions, in the order in which they were taken."""

    @property
    def table(self) -> Table:
        table = table_of(f"Each node's CPU time per operation of a cluster with {self.groups} groups", [])
        numbers(table, ["nodes"], COLUMNS)
        for nodes in sorted({level.nodes for level in self.levels}):
            samples = [level for level in self.levels if level.nodes == nodes]
            cells = (with_span(Spread.of(map(value, samples)), digits) for value, digits in COLUMNS.values())
            table.add_row(str(nodes), *cells)
        return table


async def leaders_once_even(admin: Admin, limit_s: float) -> list[int]:
    """Wait for the wanted replicas, and up to ``limit_s`` for even leaders. Return the shard groups led per node."""
    deadline = time.monotonic() + limit_s
    while True:
        state = await admin.wait_until_settled(TIMEOUT_S)
        if not state.settled:
            raise TimeoutError(f"the cluster has not settled: {state.waiting}")
        leads = [node.leads for node in state.nodes]
        if max(leads) - min(leads) <= 1 or time.monotonic() >= deadline:
            led = Counter(group.leader for group in state.groups[1:])
            return [led[node.node] for node in state.nodes]
        await asyncio.sleep(LOOK_S)


async def run_wave(client: holdfast.Client, names: Iterator[str], size: int, metadata: bytes = b"") -> None:
    """Acquire the next ``size`` names at once, and then release them."""
    locks = await asyncio.gather(*(client.lock(next(names), ttl=60, metadata=metadata).acquire() for _ in range(size)))
    await asyncio.gather(*(lock.release() for lock in locks))


async def run_waves(client: holdfast.Client, size: int, seconds: float) -> int:
    """Acquire and release ``size`` new names at a time, and return the number of operations."""
    names, deadline = map(f"wave/{time.monotonic_ns():x}/{{}}".format, itertools.count()), time.monotonic() + seconds
    operations = 0
    while not operations or time.monotonic() < deadline:
        await run_wave(client, names, size)
        operations += OPERATIONS_PER_CYCLE * size
    return operations


def entries_of(cluster: LocalCluster) -> int:
    """Return the sum of the shard groups' commit indexes."""
    replicas = [each for node in cluster.status(TIMEOUT_S).nodes for each in node.groups if each.group]
    return sum({each.group: each.commit for each in sorted(replicas, key=lambda each: each.commit)}.values())


def meters_of(cluster: LocalCluster) -> list[CpuMeter]:
    return [CpuMeter(with_children([node.pid])) for node in cluster.nodes.values()]


async def measure(cluster: LocalCluster, client: holdfast.Client, leaders: list[int], seconds: float) -> Level:
    size = NAMES_PER_GROUP * cluster.shape.groups
    await run_waves(client, size, seconds / 4)  # to warm up
    entries, meters, began = entries_of(cluster), meters_of(cluster), time.monotonic()
    operations = await run_waves(client, size, seconds)
    rate, busy = operations / (time.monotonic() - began), [meter.cores() for meter in meters]
    per_entry, meters = operations / (entries_of(cluster) - entries), meters_of(cluster)
    await asyncio.sleep(seconds / 2)
    idle = [meter.cores() for meter in meters]
    cpu_us = [round(MILLION * (cores - base) / rate, 3) for cores, base in zip(busy, idle, strict=True)]
    return Level(len(leaders), leaders, cpu_us, round(rate), round(per_entry, 1), round(statistics.mean(idle), 4))


async def grow(levels: list[int], groups: int, seconds: float, even_s: float) -> list[Level]:
    """Form a cluster with the first number of nodes in ``levels``, and let nodes join it for each of the others."""
    done = []
    with LocalCluster(shape=Shape(levels[0], groups, 3)) as cluster:
        async with cluster.admin() as admin, holdfast.connect(cluster.url, cluster.api_key) as client:
            token = (await admin.create_join_token()).token
            for level in levels:
                while len(cluster.nodes) < level:
                    await asyncio.to_thread(cluster.add_node, token, timeout_s=TIMEOUT_S)
                done.append(await measure(cluster, client, await leaders_once_even(admin, even_s), seconds))
    return done


async def by_nodes(levels: list[int], groups: int, repetitions: int, seconds: float, even_s: float) -> Spreading:
    """Grow a new cluster in each repetition, so that a slow minute of the machine cannot decide a whole row."""
    return Spreading(
        groups, [level for _ in range(repetitions) for level in await grow(levels, groups, seconds, even_s)]
    )
