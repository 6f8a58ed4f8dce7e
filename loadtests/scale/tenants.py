"""Measure what tenants cost the servers: while they are unused, and while some of them keep making calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack

import msgspec
from rich.table import Table

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast_cli.bench.work import OPERATIONS_PER_CYCLE
from loadtests.harness.cycles import lock_names
from loadtests.harness.tables import columns_with_spans, numbers, table_of

from .nodes import run_wave
from .usage import Idle, memory_mib

AT_ONCE = 16
"""The number of tenants that are created, or make their calls, at the same time."""
METADATA = bytes(1000)
"""The metadata of each lock. It fills the Raft logs in a million operations, which would otherwise take ten."""
TIMEOUT_S = 60.0
MB_PER_MIB = 2**20 / 1e6


class Row(msgspec.Struct, frozen=True):
    stage: str
    operations: int
    """The number of operations so far."""
    memory_mb: list[float]
    """The resident memory of the largest node and of the router."""
    idle: Idle
    """The CPU usage in a pause after the stage."""


class Tenants(msgspec.Struct, frozen=True):
    groups: int
    rows: list[Row]
    """The samples of all repetitions, in the order in which they were taken."""

    @property
    def table(self) -> Table:
        table = table_of(f"Three nodes that each have the meta group and {self.groups} shard groups", ["tenants"])
        numbers(table, ("operations", "MB: largest node", "MB: router"), Idle.COLUMNS)
        for stage, operations in dict.fromkeys((row.stage, row.operations) for row in self.rows):
            samples = [row for row in self.rows if (row.stage, row.operations) == (stage, operations)]
            figures = ([*row.memory_mb, *row.idle.figures] for row in samples)
            table.add_row(stage, f"{operations:,}", *columns_with_spans(figures, (0, 0, 2, 2, 2, 2)))
        return table


async def _observe(cluster: LocalCluster, stage: str, operations: int, seconds: float) -> Row:
    await asyncio.sleep(seconds / 2)
    idle = await asyncio.to_thread(Idle.measure, cluster, [cluster.router.pid], seconds)
    memory = memory_mib(cluster)
    router = memory.pop(cluster.router.name)
    return Row(stage, operations, [MB_PER_MIB * max(memory.values()), MB_PER_MIB * router], idle)


async def _for_each(numbers: Iterable[int], work: Callable[[int], Awaitable[object]]) -> None:
    left = iter(numbers)

    async def worker() -> None:
        for number in left:
            await work(number)

    await asyncio.gather(*(worker() for _ in range(AT_ONCE)))


async def _stages(count: int, active: int, groups: int, rounds: int, wave: int, seconds: float) -> list[Row]:
    """Create ``count`` tenants. In each round, ``active`` of them then acquire and release ``wave`` new names."""
    with LocalCluster(shape=Shape(groups=groups)) as cluster:
        async with AsyncExitStack() as stack:
            admin, keys, names = await stack.enter_async_context(cluster.admin()), [], lock_names("orders")

            async def create(number: int) -> None:
                keys.append((await admin.create_tenant(f"t{number}", plan="standard")).api_key)

            rows = [await _observe(cluster, "none", 0, seconds)]
            await _for_each(range(count), create)
            rows.append(await _observe(cluster, f"{count:,} unused", 0, seconds))
            clients = [
                await stack.enter_async_context(holdfast.connect(cluster.url, key, timeout=TIMEOUT_S))
                for key in keys[:active]
            ]
            for done in range(1, rounds + 1):
                await _for_each(range(active), lambda number: run_wave(clients[number], names, wave, METADATA))
                operations = OPERATIONS_PER_CYCLE * done * active * wave
                rows.append(await _observe(cluster, f"{active:,} of them active", operations, seconds))
    return rows


async def tenants(
    count: int, active: int, groups: int, rounds: int, wave: int, seconds: float, repetitions: int
) -> Tenants:
    """Measure all stages on a new cluster in each repetition."""
    runs = [await _stages(count, active, groups, rounds, wave, seconds) for _ in range(repetitions)]
    return Tenants(groups, [row for rows in runs for row in rows])
