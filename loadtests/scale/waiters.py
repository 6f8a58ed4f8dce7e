"""Measure the cost, latency and fairness of hand-overs with few and with many waiters for one lock."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable

import msgspec
from rich.table import Table

import holdfast
from holdfast.cluster import LocalCluster
from holdfast_cli.bench.report import Quantiles, quantiles
from loadtests.harness.spread import Spread
from loadtests.harness.tables import facts, with_span

from .usage import Usage

NAME = "one"
CONNECTIONS = 10
"""The number of connections that the waiters share, however many waiters there are."""
TIMEOUT_S = 30.0


class Turns(msgspec.Struct, frozen=True):
    """The results of one run. ``cpu_us`` is the CPU time of all processes per hand-over, including the requeueing."""

    waiters: int
    hand_offs_per_s: float
    cpu_us: float
    hand_off_ms: Quantiles | None
    grants_min: int
    grants_max: int


class Waiters(msgspec.Struct, frozen=True):
    few: list[Turns]
    many: list[Turns]
    cost_of_many: Spread | None
    """The CPU time of a hand-over with many waiters, divided by the time with few in the same repetition."""
    long: Turns
    """The results of a long run in which each client has its own connection."""

    @property
    def table(self) -> Table:
        few, many, long = self.few[0].waiters, self.many[0].waiters, self.long
        return facts(
            "Many waiters for one lock",
            {
                f"CPU µs per hand-over with {few:,} waiters": with_span(Spread.of(each.cpu_us for each in self.few)),
                f"the cost with {many:,} waiters, as a multiple of that": with_span(self.cost_of_many, 2),
                f"grants to each of {long.waiters} clients": f"{long.grants_min:,} to {long.grants_max:,}",
            },
        )


class _Crowd:
    """Clients that queue for the lock again as soon as they have released it."""

    def __init__(self, count: int) -> None:
        self.grants = [0] * count
        self.hand_offs: list[float] = []
        self._released_at = 0.0
        self._over = False

    async def take_turns(self, lock: holdfast.Lock, number: int) -> None:
        clock = time.perf_counter
        while not self._over:
            await lock.acquire()
            if self._released_at:
                self.hand_offs.append(clock() - self._released_at)
            self.grants[number] += 1
            self._released_at = clock()
            await lock.release()

    async def leave(self, tasks: list[asyncio.Task[None]]) -> None:
        self._over = True
        await asyncio.gather(*tasks)


async def turns(cluster: LocalCluster, count: int, seconds: float, connections: int) -> Turns:
    """Measure ``count`` waiters that share ``connections``. Timing starts when all of them are queued."""
    opened = [
        await holdfast.connect(cluster.url, cluster.api_key, timeout=TIMEOUT_S) for _ in range(min(connections, count))
    ]
    crowd = _Crowd(count)
    locks = [opened[number % len(opened)].lock(NAME, ttl=60) for number in range(count)]
    tasks = [asyncio.create_task(crowd.take_turns(lock, number)) for number, lock in enumerate(locks)]
    await _until(opened[0], lambda waiters: waiters >= count - 2)
    crowd.grants, crowd.hand_offs = [0] * count, []
    usage, began = Usage(cluster, [os.getpid()]), time.monotonic()
    await asyncio.sleep(seconds)
    took, grants, seen = time.monotonic() - began, list(crowd.grants), sorted(crowd.hand_offs)
    cpu_us = usage.us_per(sum(grants))
    await crowd.leave(tasks)
    await asyncio.gather(*(client.close() for client in opened))
    return Turns(count, round(sum(grants) / took, 1), cpu_us, quantiles(seen), min(grants), max(grants))


async def _until(client: holdfast.Client, enough: Callable[[int], bool]) -> None:
    while not enough((await client.get(NAME)).waiters):
        await asyncio.sleep(0.05)


async def waiters(
    cluster: LocalCluster, few: int, many: int, repetitions: int, seconds: float, long: int, long_s: float
) -> Waiters:
    """Measure few and many waiters alternately, and then do one long run."""
    of_few, of_many = [], []
    for _ in range(repetitions):
        of_few.append(await turns(cluster, few, seconds, CONNECTIONS))
        of_many.append(await turns(cluster, many, seconds, CONNECTIONS))
    ratios = [many.cpu_us / few.cpu_us for few, many in zip(of_few, of_many, strict=True) if few.cpu_us]
    return Waiters(of_few, of_many, Spread.of(ratios), await turns(cluster, long, long_s, long))
