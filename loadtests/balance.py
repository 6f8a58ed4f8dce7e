"""Measure how fast leaders spread after a rolling restart, and how fast they leave a node with a slow disk.

An SDK, an agent and the HTTP API run lock cycles throughout. Meanwhile, an SDK holds locks and waits for work, and an
HTTP session holds locks. The exit code is 1 unless leaders are even within a minute, the median cycle is under twice
its usual value within 10 s, no call fails, no lock is lost and no token falls.

The cluster has three nodes and five shard groups. The nodes are restarted in turn. When the leaders are even again,
every sync of the controller's node is delayed by 200 ms. Only the groups that the slow node led count for the median,
because the others would hide them.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import statistics
import sys
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from pathlib import Path

import uvloop

from holdfast.cluster import LocalCluster, Shape
from loadtests.harness.leaders import leader_of
from loadtests.harness.local_agent import local_agent
from loadtests.harness.mixed_load import Load, connected, mixed_load, parse_with_load_options, released_worker
from loadtests.harness.tables import facts, numbers, show, table_of

SHAPE = Shape(nodes=3, groups=5, replicas=3)
HARNESS = Path(__file__).parent / "harness"
SYNC_S = 0.2
EVEN_S_MAX = 60.0
RECOVERED_S_MAX = 10.0
RATIO_MAX = 2.0
USUAL_S = 10.0
SLOW_S = 15


class Cluster(LocalCluster):
    def switch(self, node: int) -> Path:
        """Return the file whose existence slows the node's syncs down."""
        return self.directory / f"slow-{node}"

    def node_prefix(self, number: int) -> list[str]:
        return [sys.executable, str(HARNESS / "slow_node.py"), str(self.switch(number))]

    def restart_gracefully(self, node: int) -> None:
        self.kill(node, signal.SIGTERM)
        self.nodes[node].wait(time.monotonic() + 30)
        self.restart(node)
        self.ready(all_nodes=True)

    async def led(self) -> list[int]:
        """Return the number of groups that each node leads."""
        leaders = list((await asyncio.to_thread(self.status, 10.0)).leaders().values())
        return [leaders.count(node) for node in self.nodes]

    async def seconds_until(self, fits: Callable[[list[int]], bool], limit_s: float) -> float:
        """Wait until every group has a leader and their distribution fits. Return infinity after ``limit_s``."""
        began = time.monotonic()
        while time.monotonic() < began + limit_s:
            led = await self.led()
            if sum(led) == SHAPE.groups + 1 and fits(led):
                return time.monotonic() - began
            await asyncio.sleep(0.25)
        return float("inf")


def recovered_after_s(load: Load, start: float, usual_ms: float, groups: Collection[int]) -> int:
    """Return the end of the last second after ``start`` in which the median cycle missed the target."""
    medians = [statistics.median(load.times_ms(start + at, start + at + 1, groups) or [0.0]) for at in range(SLOW_S)]
    print(f"median of each second with the slow disk, ms: {' '.join(f'{each:.1f}' for each in medians)}")
    return max((at + 1 for at, each in enumerate(medians) if each >= RATIO_MAX * usual_ms), default=0)


async def inject(cluster: Cluster) -> tuple[float, list[int], dict[str, tuple[float, float]]]:
    """Inject both faults. Return the time until leaders were even, the slow node's shard groups, and the phases."""
    began = time.monotonic()
    for node in cluster.nodes:
        await asyncio.to_thread(cluster.restart_gracefully, node)
    print(f"leaders per node after the rolling restart: {await cluster.led()}")
    even_s = await cluster.seconds_until(lambda led: max(led) - min(led) <= 1, 2 * EVEN_S_MAX)
    print(f"leaders per node {even_s:.1f} s later: {await cluster.led()}")
    even_at = time.monotonic()
    await asyncio.sleep(USUAL_S)
    leaders = [await asyncio.to_thread(leader_of, cluster, group) for group in range(SHAPE.groups + 1)]
    # The hardest case is that the controller itself runs on the slow node.
    slow, slow_at = leaders[0], time.monotonic()
    cluster.switch(slow).write_text(str(SYNC_S))
    left_s = await cluster.seconds_until(lambda led: led[slow - 1] == 0, SLOW_S)
    print(f"leaders per node {left_s:.1f} s after node {slow} became slow: {await cluster.led()}")
    await asyncio.sleep(slow_at + SLOW_S - time.monotonic())
    cluster.switch(slow).unlink()
    return (
        even_s,
        [group for group, node in enumerate(leaders) if group and node == slow],
        {
            "restart, until even": (began, even_at),
            "usual": (even_at, slow_at),
            "slow disk, first 10 s": (slow_at, slow_at + RECOVERED_S_MAX),
            "slow disk, afterwards": (slow_at + RECOVERED_S_MAX, slow_at + SLOW_S),
        },
    )


async def measure(cluster: Cluster, agent_url: str, rate: int) -> bool:
    async with connected(cluster, agent_url) as clients, mixed_load(cluster, clients, rate) as load:
        even_s, groups, phases = await inject(cluster)
    table = table_of("Cycles in the groups that the slow node led", ["phase"])
    numbers(table, ["cycles", "p50, ms", "p99, ms", "slowest, ms"])
    for text, phase in phases.items():
        times = load.times_ms(*phase, groups)
        values = statistics.median(times), times[int(0.99 * len(times))], times[-1]
        table.add_row(text, f"{len(times):,}", *(f"{value:.1f}" for value in values))
    recovered_s = recovered_after_s(
        load, phases["usual"][1], statistics.median(load.times_ms(*phases["usual"], groups)), groups
    )
    times_s = {
        "from a rolling restart until the leaders are even": f"{even_s:.1f} s",
        f"from {1000 * SYNC_S:g} ms per sync on one node until the median cycle has recovered": f"{recovered_s} s",
    }
    show(facts("Time to move the leaders", times_s), table)
    print(f"{len(load.problems)} problems")
    for problem in load.problems[:10]:
        print(problem, file=sys.stderr)
    return even_s <= EVEN_S_MAX and recovered_s <= RECOVERED_S_MAX and not load.problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m loadtests.balance", description=__doc__)
    options = parse_with_load_options(parser)
    with Cluster(shape=SHAPE) as cluster, local_agent(cluster) as (_, agent_url), ExitStack() as workers:
        for path in options.sdk:
            workers.enter_context(released_worker(cluster, path))
        return 0 if uvloop.run(measure(cluster, agent_url, options.rate)) else 1


if __name__ == "__main__":
    sys.exit(main())
