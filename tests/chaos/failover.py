"""Measures how long grants are interrupted when nodes die or are disconnected, using many clients in one process.

Run it with ``python -m tests.chaos.failover --rounds 10 --fault kill``. It injects one fault at a time into the leader
of each group in turn, and checks the history as a full chaos run does. The cluster has Deploy's groups and a thousand
held locks, and calls bring it to its worst moment for a restart before each fault. It prints one JSON object for each
kind of fault, and tables to standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import signal
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import HoldfastError
from loadtests.harness.leaders import DEPLOY_GROUPS, leader_of
from loadtests.harness.tables import facts, numbers, show, table_of
from loadtests.harness.used import HELD, WorstMoments, held_locks, use

from .cluster import ChaosCluster
from .events import now
from .history import History
from .judge import violations
from .link_faults import both_ways, deaf, unheard
from .network import Network
from .recorder import Recorder, Wish
from .scene import READY_S

CONNECTIONS = 8
CHECKED = 0.05
"""The fraction of holds whose token is checked with the service while the lock is held."""
STOP_S = 4.0


@dataclass(slots=True)
class Report:
    history: History = field(default_factory=History)
    instants: list[float] = field(default_factory=list)
    """The time at which each fault was injected."""
    outages: list[float] = field(default_factory=list)
    """The time from each kill of all nodes until every group served again."""
    began: float = 0.0
    ended: float = 0.0

    def gaps(self) -> list[float]:
        return self.history.gaps(self.began, self.ended, [(at, at) for at in self.instants])

    def errors(self) -> Counter[str]:
        return self.history.errors()

    def violations(self) -> list[str]:
        return violations(self.history)


Fault = Callable[[LocalCluster, Report, int], Awaitable[None]]
"""A function that injects a fault. Its integer argument selects the group whose leader is targeted."""


async def _cycle(
    client: holdfast.Client, number: int, names: int, pause_s: float, report: Report, stopping: asyncio.Event
) -> None:
    chance = random.Random(number)
    recorder = Recorder(f"{number}", report.history)
    while not stopping.is_set():
        try:
            grant = await recorder.acquire(client, Wish(f"name/{chance.randrange(names)}"))
            if chance.random() < 0.3:
                await asyncio.sleep(chance.random() * 0.02)
            if chance.random() < CHECKED:
                await recorder.check(client, grant)
            await recorder.release(grant)
        except HoldfastError:
            pass  # is in the history
        await asyncio.sleep(chance.random() * 2 * pause_s)


async def run(
    cluster: LocalCluster,
    fault: Fault,
    *,
    rounds: int,
    clients: int = 64,
    names: int = 500,
    pause_s: float = 0.0,
    first: int = 0,
) -> Report:
    """Inject ``fault`` repeatedly under load, then stop the load and wait for all clients to finish.

    ``pause_s`` is the average time for which each client pauses between two locks. ``first`` is the number of the
    first round.
    """
    report = Report()
    stopping = asyncio.Event()
    connections = [
        await holdfast.connect(cluster.url, cluster.api_key, timeout=10) for _ in range(min(CONNECTIONS, clients))
    ]
    report.began = now()
    tasks = [
        asyncio.create_task(_cycle(connections[number % len(connections)], number, names, pause_s, report, stopping))
        for number in range(clients)
    ]
    try:
        await asyncio.sleep(1.0)
        for number in range(first, first + rounds):
            await fault(cluster, report, number)
    finally:
        stopping.set()
        await asyncio.wait_for(asyncio.gather(*tasks), 60)
        report.ended = now()
        for connection in connections:
            await connection.close()
    return report


async def _leader(cluster: LocalCluster, number: int) -> int:
    return await asyncio.to_thread(leader_of, cluster, 1 + number % cluster.shape.groups)


async def _ready(cluster: LocalCluster) -> None:
    await asyncio.to_thread(cluster.ready)
    await asyncio.sleep(0.5)


async def kill_leader(cluster: LocalCluster, report: Report, number: int) -> None:
    """Kill a leader with SIGKILL and restart it."""
    node = await _leader(cluster, number)
    report.instants.append(now())
    await asyncio.to_thread(cluster.kill, node)
    await asyncio.sleep(1.5)
    await asyncio.to_thread(cluster.restart, node)
    await _ready(cluster)


async def stop_leader(cluster: LocalCluster, report: Report, number: int) -> None:
    """Pause a leader with SIGSTOP for four seconds."""
    node = await _leader(cluster, number)
    report.instants.append(now())
    cluster.kill(node, signal.SIGSTOP)
    await asyncio.sleep(STOP_S)
    cluster.kill(node, signal.SIGCONT)
    await _ready(cluster)


async def term_leader(cluster: LocalCluster, report: Report, number: int) -> None:
    """Stop a leader with SIGTERM, as during an upgrade, and restart it."""
    node = await _leader(cluster, number)
    report.instants.append(now())
    cluster.kill(node, signal.SIGTERM)
    while cluster.nodes[node].running():
        await asyncio.sleep(0.01)
    await asyncio.sleep(1.0)
    await asyncio.to_thread(cluster.restart, node)
    await _ready(cluster)


async def kill_all(cluster: LocalCluster, report: Report, number: int) -> None:
    """Kill all nodes at once with SIGKILL, then restart them from disk."""
    report.instants.append(now())
    for node in cluster.nodes:
        cluster.kill(node)
    await asyncio.gather(*(asyncio.to_thread(cluster.restart, node, READY_S) for node in cluster.nodes))
    await asyncio.to_thread(cluster.ready, READY_S)
    report.outages.append(now() - report.instants[-1])
    await asyncio.sleep(1.0)


def cutting(links: Callable[[int, int], list[tuple[int, int]]]) -> Fault:
    """Return a fault that cuts a leader's links to its peers for four seconds. The cluster must have ``links``."""

    async def fault(cluster: LocalCluster, report: Report, number: int) -> None:
        assert isinstance(cluster, ChaosCluster)
        assert cluster.links is not None
        leader = await _leader(cluster, number)
        peers = cluster.nodes.keys() - {leader}
        cut = list(itertools.chain.from_iterable(links(leader, peer) for peer in peers))
        report.instants.append(now())
        for source, target in cut:
            cluster.links.cut(source, target)
        await asyncio.sleep(STOP_S)
        for source, target in cut:
            cluster.links.mend(source, target)
        await asyncio.sleep(2.0)
        await _ready(cluster)
        await asyncio.sleep(0.5)

    return fault


FAULTS = {"kill": kill_leader, "term": term_leader, "stop": stop_leader, "all": kill_all}
CUTS = {"both": cutting(both_ways), "unheard": cutting(unheard), "deaf": cutting(deaf)}
TITLES = {
    "kill": "kill -9 of a leader, then its restart",
    "term": "SIGTERM of a leader, then its restart",
    "stop": f"SIGSTOP of a leader for {STOP_S:g} s",
    "all": "kill -9 of all nodes, then their restart",
    "both": f"a leader's links cut for {STOP_S:g} s, both directions",
    "unheard": f"a leader's outgoing links cut for {STOP_S:g} s",
    "deaf": f"a leader's incoming links cut for {STOP_S:g} s",
}


async def _rounds(
    cluster: ChaosCluster, worst: WorstMoments, fault: Fault, options: argparse.Namespace
) -> list[Report]:
    reports = []
    for number in range(options.rounds):
        await asyncio.to_thread(cluster.await_caught_up, READY_S)
        await worst.reach(cluster)
        reports.append(await run(cluster, fault, rounds=1, first=number, clients=options.clients, names=options.names))
    return reports


def _summary(reports: list[Report]) -> dict[str, Any]:
    gaps = [gap for report in reports for gap in report.gaps()]
    return {
        "grants": sum(report.history.grants() for report in reports),
        "faults": sum(len(report.instants) for report in reports),
        "gap_median_s": round(statistics.median(gaps), 3) if gaps else None,
        "gap_max_s": round(max(gaps), 3) if gaps else None,
        "violations": [violation for report in reports for violation in report.violations()],
        "errors": sum((report.errors() for report in reports), Counter[str]()),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--names", type=int, default=500)
    parser.add_argument("--fault", nargs="+", choices=sorted(FAULTS | CUTS), default=["kill"])
    options = parser.parse_args()
    table = table_of(f"Longest time without a grant to any of {options.clients} callers", ["fault"])
    numbers(table, ("rounds", "grants", "errors", "violations", "gap: median s", "max s"))
    failed, outages = False, []
    links = Network(3) if CUTS.keys() & options.fault else None
    with ChaosCluster(shape=Shape(groups=DEPLOY_GROUPS), links=links) as cluster:
        worst = asyncio.run(use(cluster))
        for name in options.fault:
            reports = asyncio.run(_rounds(cluster, worst, (FAULTS | CUTS)[name], options))
            summary, diverged = _summary(reports), cluster.status().diverged()
            if (held := held_locks(cluster)) < HELD:
                summary["violations"].append(f"the cluster must still hold {HELD:,} locks, got {held:,}")
            print(json.dumps({"fault": name, **summary, "diverged": diverged}, indent=1), flush=True)
            broken = len(summary["violations"]) + len(diverged)
            counts = (f"{count:,}" for count in (options.rounds, summary["grants"], summary["errors"].total(), broken))
            table.add_row(TITLES[name], *counts, str(summary["gap_median_s"]), str(summary["gap_max_s"]))
            outages += [seconds for report in reports for seconds in report.outages]
            failed = failed or broken > 0
    title = f"Time from kill -9 of all used nodes until all {DEPLOY_GROUPS} groups serve, with {HELD:,} held locks"
    times = {"median": statistics.median(outages), "longest": max(outages)} if outages else {}
    show(table, facts(title, {name: f"{seconds:.2f} s" for name, seconds in times.items()}), stderr=True)
    raise SystemExit(failed)


if __name__ == "__main__":
    main()
