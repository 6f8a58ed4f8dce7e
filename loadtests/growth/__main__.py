"""Go from 2 shard groups to 8 and back to 4 while many locks are held, and then release those locks.

The SDK, an agent, HTTP, gRPC and Redis run lock cycles throughout. The exit code is 1 if a lock is lost or granted
twice, a call fails, a token does not rise, an offer is lost, or replicas differ. Times are reported, but not checked.

With ``--faults``, a leader is killed, the router is restarted and a backup is taken during the moves. A failed call
must then succeed when it is repeated, and the restored backup must have every offer.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from math import nan
from pathlib import Path
from typing import NamedTuple

import uvloop
from rich.table import Table

import holdfast
from holdfast.admin import Admin
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.admin.cluster import ClusterInfo
from loadtests.elastic.holders import Holders
from loadtests.elastic.turns import p99
from loadtests.harness.local_agent import local_agent
from loadtests.harness.mixed_load import RATE_MAX
from loadtests.harness.tables import numbers, show, table_of

from . import faults, progress
from .cycles import Call, running_cycles
from .progress import CALL_S, TIMEOUT_S

SHAPE = Shape(nodes=3, groups=2, replicas=3)
HELD_TTL_S = 60.0
LATER_DIVISOR = 10
"""One further lock for every ten is acquired in the eight groups, so that the drained ones have stragglers too."""
OFFERED_EVERY = 10
SAMPLED = 500
PROBLEMS_SHOWN = 10

Fault = Callable[[LocalCluster, Admin, ClusterInfo], Awaitable[None]]


class Phase(NamedTuple):
    title: str
    began: float
    ended: float
    stragglers: int
    shares_s: float | None = None
    settled_s: float | None = None


def held_names(count: int, every: int) -> list[str]:
    return [f"held/{number}" for number in range(0, count, max(every, 1))]


class Run:
    def __init__(self, cluster: LocalCluster, admin: Admin, client: holdfast.Client, held: int) -> None:
        self._cluster, self._admin, self._client = cluster, admin, client
        self._first = held
        self._total = held + held // LATER_DIVISOR
        self._holders: list[Holders] = []
        self._held = 0
        self._tokens: dict[str, int] = {}
        """The tokens of a sample of the held locks."""
        self._probes = {groups: progress.name_in_each_slot(f"probe/{groups}/") for groups in (8, 4)}
        self.offers = held_names(self._total, OFFERED_EVERY) + [f"free/{at}" for at in range(held // OFFERED_EVERY)]
        self.phases: list[Phase] = []
        self.problems: list[str] = []

    async def prepare(self) -> None:
        await faults.offer_all(self._client, self.offers)
        await self._hold(self._first)

    async def run(self, quiet_s: float, growth_fault: Fault | None, drain_fault: Fault | None) -> None:
        began = time.monotonic()
        await asyncio.sleep(quiet_s)
        self._record(Phase("no change", began, time.monotonic(), 0))
        await self._change("2 to 8 groups", 8, growth_fault)
        await self._hold(self._total - self._first)
        await self._change("8 to 4 groups", 4, drain_fault)
        await self._release()
        if lost := await faults.offer_all(self._client, self.offers):
            self.problems.append(f"{lost:,} offers were lost")

    def _record(self, phase: Phase) -> None:
        self.phases.append(phase)
        print(f"{phase.title}: {phase.ended - phase.began:.1f} s", file=sys.stderr)

    async def _hold(self, count: int) -> None:
        self._holders.append(await asyncio.to_thread(Holders, self._cluster, count, HELD_TTL_S, first=self._held))
        self._held += count
        names = [name for name in held_names(self._held, self._total // SAMPLED) if name not in self._tokens]
        for info in await asyncio.gather(*map(self._client.get, names)):
            self._tokens[info.name] = info.holders[0].token

    async def _change(self, title: str, groups: int, fault: Fault | None) -> None:
        before, began = await self._admin.cluster(), time.monotonic()
        await self._admin.set_cluster(groups=groups)
        if fault is not None:
            await fault(self._cluster, self._admin, before)
        await progress.await_shares(self._admin, self._client, groups, self._probes[groups])
        shares_s = time.monotonic() - began
        stragglers = await progress.await_settled(self._admin)
        ended = time.monotonic()
        self._record(Phase(title, began, ended, stragglers, shares_s, ended - began))
        await self._check_held(title)

    async def _check_held(self, title: str) -> None:
        if lost := self._held - sum([part.held async for part in self._client.sessions()]):
            self.problems.append(f"{title}: the groups lack {lost:,} of the held locks")
        await asyncio.gather(*(self._check_exclusive(title, name) for name in self._tokens))

    async def _check_exclusive(self, title: str, name: str) -> None:
        if not await self._client.check(name, self._tokens[name]):
            self.problems.append(f"{title}: {name} was lost")
        elif await self._client.try_lock(name):
            self.problems.append(f"{title}: {name} was granted twice")

    async def _release(self) -> None:
        """Release the held locks, and wait until all stragglers have followed their slots."""
        began = time.monotonic()
        if lost := self._held - sum([await asyncio.to_thread(each.release) for each in self._holders]):
            self.problems.append(f"the holders have lost {lost:,} locks")
        await progress.await_stragglers(self._admin)
        ended = time.monotonic()
        self._record(Phase("release all locks", began, ended, 0, settled_s=ended - began))
        await asyncio.gather(*map(self._check_next_token, self._tokens))

    async def _check_next_token(self, name: str) -> None:
        async with self._client.lock(name, wait=TIMEOUT_S) as lock:
            if lock.token <= self._tokens[name]:
                self.problems.append(f"the token of {name} has not risen")


def table_of_phases(title: str, phases: list[Phase], calls: list[Call]) -> Table:
    table = table_of(title, ["phase"])
    numbers(table, ["even shares after, s", "done after, s", "stragglers", "calls", "failed calls"])
    numbers(table, ["p99, ms", "longest stall, ms"])
    for phase in phases:
        own = [call for call in calls if phase.began <= call.began < phase.ended]
        times = [call.took_ms for call in own]
        table.add_row(
            phase.title,
            *("" if seconds is None else f"{seconds:.1f}" for seconds in (phase.shares_s, phase.settled_s)),
            *(f"{count:,}" for count in (phase.stragglers, len(own), sum(call.has_failed for call in own))),
            *(f"{ms:,.1f}" for ms in (p99(times), max(times, default=nan))),
        )
    return table


async def measure(cluster: LocalCluster, agent_url: str, backup: Path, options: argparse.Namespace) -> Run:
    async with cluster.admin() as admin, holdfast.connect(cluster.url, cluster.api_key, timeout=CALL_S) as client:
        run = Run(cluster, admin, client, options.held)
        await run.prepare()
        async with running_cycles(cluster, agent_url, options.rate, repeats=options.faults) as cycles:
            if options.faults:
                await run.run(options.seconds, faults.kill_leader_and_router, partial(faults.back_up, backup))
            else:
                await run.run(options.seconds, None, None)
    run.problems += [*cycles.problems, *(await asyncio.to_thread(cluster.status, TIMEOUT_S)).diverged()]
    title = f"Changes of groups with {options.held:,} held locks" + (", and faults" if options.faults else "")
    show(table_of_phases(title, run.phases, cycles.calls))
    return run


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.growth", description=__doc__)
    parser.add_argument("--held", type=int, default=200_000, help="number of held locks (default: 200,000)")
    parser.add_argument("--rate", type=int, default=50, help="cycles per second of each interface (default: 50)")
    parser.add_argument("--seconds", type=float, default=15.0, help="time before the first change (default: 15)")
    parser.add_argument("--faults", action="store_true", help="kill a leader, restart the router and take a backup")
    options = parser.parse_args(arguments)
    for name, least in (("held", LATER_DIVISOR), ("seconds", 0)):
        if not getattr(options, name) >= least:
            parser.error(f"--{name} must be at least {least}, got {getattr(options, name)}")
    if not 0 < options.rate <= RATE_MAX:
        parser.error(f"--rate must be between 1 and {RATE_MAX}, got {options.rate}")
    return options


def main(arguments: list[str] | None = None) -> int:
    options = parse_options(arguments)
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # This process has a gRPC client, and forks only to start programs.
    with tempfile.TemporaryDirectory(prefix="holdfast-") as directory:
        backup = Path(directory, "cluster.backup")
        with LocalCluster(shape=SHAPE) as cluster, local_agent(cluster) as (_, agent_url):
            run = uvloop.run(measure(cluster, agent_url, backup, options))
        keys = cluster.operator_key, cluster.api_key
        if options.faults and (lost := faults.offers_missing_from(backup, run.offers, *keys)):
            run.problems.append(f"the backup lacks {lost:,} of {len(run.offers):,} offers")
    print(f"{len(run.problems)} problems")
    for problem in run.problems[:PROBLEMS_SHOWN]:
        print(problem, file=sys.stderr)
    return 1 if run.problems else 0


if __name__ == "__main__":
    gc.freeze()  # A scan of all modules would pause the clients, and count as the cluster's latency.
    sys.exit(main())
