"""Runs a cluster with several routers, and measures it under the steady load."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.cpu import CpuMeter, with_children
from loadtests.harness.leaders import BALANCED_S, leader_of, log_entries
from loadtests.harness.local_agent import local_agent
from loadtests.harness.routers import Router, routers_of
from loadtests.harness.workers import RunFailed

from .cases import Case, Interface
from .lines import Tally
from .load import Load
from .results import Turn

TIMEOUT_S = 120.0


class Schedule(NamedTuple):
    held: int = 120_000
    turns: int = 10
    seconds: float = 3.0
    warm_up: float = 1.0


class _Cluster(LocalCluster):
    def node_arguments(self, number: int) -> list[str]:
        return ["--keep-leaders"] if self.shape.groups == 1 else []


class Stage:
    """A cluster whose lock table is full."""

    def __init__(self, cluster: LocalCluster, routers: Sequence[Router], agents: list[int], load: Load) -> None:
        self._cluster, self._routers, self._agents, self._load = cluster, routers, agents, load

    @property
    def pids(self) -> list[int]:
        """The ids of all servers."""
        return [*self._nodes(), *(router.pid for router in self._routers), *self._agents]

    def leader(self) -> list[int]:
        """Return the id of the leader's process if the cluster has one group, or else nothing."""
        cluster = self._cluster
        return [cluster.nodes[leader_of(cluster, 1)].pid] if cluster.shape.groups == 1 else []

    async def take_turn(self, case: Case, schedule: Schedule) -> Turn:
        async with self._load.connected(case.interface):
            await self._load.run(case, schedule.warm_up)
            return await self._measure(case, lambda: self._load.run(case, schedule.seconds))

    async def take_bursts(self, routers: int, operations: int, bursts: int) -> Turn:
        """Measure bursts of single operations, each of which reaches the only group's leader while that is paused."""
        [leader], case = self.leader(), Case(operations, routers=routers)
        return await self._measure(case, lambda: self._load.burst(routers, operations, bursts, leader))

    async def _measure(self, case: Case, run: Callable[[], Awaitable[Tally]]) -> Turn:
        routers = [router.pid for router in self._routers[: case.routers]]
        agents = self._agents if case.interface is Interface.AGENT else []
        roles = [os.getpid()], agents, routers, self._nodes(), self.leader()
        before = self._counts()
        meters = [CpuMeter(pids) for pids in roles]
        tally = await run()
        used_s = [meter.seconds() for meter in meters]
        counts = [new - old for new, old in zip(self._counts(), before, strict=True)]
        return Turn(tally, self._load.held, *counts, *used_s)

    def _nodes(self) -> list[int]:
        return with_children(node.pid for node in self._cluster.nodes.values())

    def _counts(self) -> tuple[float, float, float]:
        """Return the numbers of group requests, log entries and syncs so far."""
        cluster = self._cluster
        requests = sum(each.total("holdfast_group_requests_total", cluster.operator_key) for each in self._routers)
        return requests, log_entries(cluster), sum(node.syncs for node in cluster.status(TIMEOUT_S).nodes)


@contextlib.asynccontextmanager
async def stage_of(
    shape: Shape, cases: Sequence[Case], held: int, build: Path | None = None, *, tls: bool
) -> AsyncIterator[Stage]:
    """Start the servers that the loads need. ``build`` is their PYTHONPATH, if it is not that of this process."""
    interfaces = {case.interface for case in cases}
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, {"PYTHONPATH": str(build)} if build else {}):
            cluster = _Cluster(shape=shape, tls=tls)
            stack.callback(cluster.stop)
            cluster.start(TIMEOUT_S)
            balanced_at = time.monotonic() + BALANCED_S * (shape.groups > 1)
            routers = stack.enter_context(routers_of(cluster, max(case.routers for case in cases)))
            agents = [stack.enter_context(local_agent(cluster))] if Interface.AGENT in interfaces else []
        addresses = {
            Interface.SDK: [router.url.partition("//")[2] for router in routers],
            Interface.AGENT: [url.partition("//")[2] for _, url in agents],
            Interface.HTTP: [router.http_url.partition("//")[2] for router in routers],
            Interface.REDIS: [router.resp_address for router in routers],
        }
        load = Load(addresses, cluster.api_key, held, routers[0].tls)
        stack.callback(load.close)
        await load.start()
        await asyncio.sleep(balanced_at - time.monotonic())
        async with cluster.admin() as admin:
            if not (state := await admin.wait_until_settled(TIMEOUT_S)).settled:
                raise RunFailed(f"the cluster has not settled: {state.waiting}")
        yield Stage(cluster, routers, [agent.pid for agent, _ in agents], load)


async def take_turns(
    stages: Sequence[Stage], cases: Sequence[Case], schedule: Schedule
) -> list[dict[Case, list[Turn]]]:
    """Return the turns of each cluster. The loads and the clusters alternate, so that noise affects all alike."""
    turns: list[dict[Case, list[Turn]]] = [{case: [] for case in cases} for _ in stages]
    sides = list(zip(stages, turns, strict=True))
    for _ in range(schedule.turns):
        for case in cases:
            for stage, taken in sides:
                taken[case].append(await stage.take_turn(case, schedule))
        sides.reverse()
    return turns
