"""Measure how fast leaders spread after a rolling restart, and how fast they leave a node with a slow disk.

An SDK, an agent and the HTTP API run lock cycles throughout. Meanwhile, an SDK holds locks and waits for work, and an
HTTP session holds locks. The exit code is 1 unless leaders are even within a minute, the median cycle is under twice
its usual value within 10 s, no call fails, no lock is lost and no token falls.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote, urlsplit

import uvloop
from rich.console import Console

import holdfast
from holdfast.cluster import LocalCluster, Shape
from holdfast.locust import _sdk as sdk_client
from holdfast.locust._http import HttpClient
from holdfast.locust._results import LockClient, RequestFailed
from holdfast.protocol.names import slot_of
from holdfast_shard.formation import BUILT_IN_TENANT, read_formation
from loadtests.harness.leaders import leader_of
from loadtests.harness.local_agent import local_agent
from loadtests.harness.tables import numbers, table_of

SHAPE = Shape(nodes=3, groups=5, replicas=3)
HARNESS = Path(__file__).parent / "harness"
SYNC_S = 0.2
EVEN_S_MAX = 60.0
RECOVERED_S_MAX = 10.0
RATIO_MAX = 2.0
USUAL_S = 10.0
SLOW_S = 15
HELD, TTL_S = 20, 10.0
NAMES = 400
"""The number of names that each client uses in turn. Their tokens must rise."""


class Cluster(LocalCluster):
    def switch(self, node: int) -> Path:
        """Return the file whose existence slows the node's syncs down."""
        return self.directory / f"slow-{node}"

    def node_prefix(self, number: int) -> list[str]:
        return [sys.executable, str(HARNESS / "slow_node.py"), str(self.switch(number)), str(SYNC_S)]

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


class Load:
    def __init__(self, slots: bytes) -> None:
        self._slots = slots
        self.cycles: list[tuple[float, int, float]] = []
        """The start time, the group and the milliseconds of each cycle."""
        self.problems: list[str] = []
        self.is_over = False
        self._tokens: dict[str, int] = {}

    async def run(self, way: str, client: LockClient, rate: int) -> None:
        """Run cycles at a fixed rate. A slow cycle does not delay the start of the next one."""
        began = time.monotonic()
        async with asyncio.TaskGroup() as cycles:
            for number in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
                await asyncio.sleep(began + number / rate - time.monotonic())
                cycles.create_task(self._cycle(client, f"{way}/{number % NAMES}"))

    async def _cycle(self, client: LockClient, name: str) -> None:
        began = time.monotonic()
        try:
            grant = await client.acquire(name)
            if grant.token <= self._tokens.get(name, 0):
                self.problems.append(f"the token of {name} has not risen")
            self._tokens[name] = grant.token
            await client.release(name, grant.token, grant.lock_id)
        except RequestFailed as error:
            self.problems.append(f"{name}: {error!r}")
        at = 2 * slot_of(BUILT_IN_TENANT, name)
        self.cycles.append(
            (began, int.from_bytes(self._slots[at : at + 2], "little"), 1000 * (time.monotonic() - began))
        )

    async def hold_in_session(self, client: HttpClient) -> None:
        session = await client.open_session()
        grants = [await client.acquire(f"session/{number}", session=session) for number in range(HELD)]
        while not self.is_over:
            await client.post(f"/v1/sessions/{quote(session, safe='')}/keepalive", {})
            await asyncio.sleep(1.0)
        self.problems += [
            f"{each.name} was lost" for each in grants if not await client.check(each.name, each.token, each.lock_id)
        ]

    def times_ms(self, start: float, end: float, groups: Collection[int]) -> list[float]:
        return sorted(took_ms for began, group, took_ms in self.cycles if start <= began < end and group in groups)

    def recovered_s(self, start: float, usual_ms: float, groups: Collection[int]) -> int:
        """Return the end of the last second after ``start`` in which the median cycle missed the target."""
        medians = [
            statistics.median(self.times_ms(start + at, start + at + 1, groups) or [0.0]) for at in range(SLOW_S)
        ]
        print(f"median of each second with the slow disk, ms: {' '.join(f'{each:.1f}' for each in medians)}")
        return max((at + 1 for at, each in enumerate(medians) if each >= RATIO_MAX * usual_ms), default=0)


async def inject(cluster: Cluster) -> tuple[float, list[int], dict[str, tuple[float, float]]]:
    """Inject both faults. Return the time until leaders were even, the slow node's lock groups, and the phases."""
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
    cluster.switch(slow).touch()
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
    load, key, http = Load(read_formation(cluster.formation).slots), cluster.api_key, urlsplit(cluster.http_url)
    async with AsyncExitStack() as stack:
        http_client = HttpClient((http.hostname or "", http.port or 0), key)
        clients: dict[str, sdk_client.SdkClient | HttpClient] = {
            "sdk": await sdk_client.connect(cluster.url, key),
            "agent": await sdk_client.connect(agent_url, key),
            "http": http_client,
        }
        for client in clients.values():
            stack.push_async_callback(client.close)
        holder = await stack.enter_async_context(holdfast.connect(cluster.url, key))
        held = [await holder.lock(f"held/{number}", ttl=TTL_S).acquire() for number in range(HELD)]
        async with asyncio.TaskGroup() as running:
            for way, client in clients.items():
                running.create_task(load.run(way, client, rate))
            running.create_task(load.hold_in_session(http_client))
            claim = running.create_task(holder.claim_any(prefix="work/").acquire())
            even_s, groups, phases = await inject(cluster)
            await holder.offer("work/1")
            await asyncio.wait_for(claim, TTL_S)
            load.is_over = True
        load.problems += [f"{lock.name} was lost" for lock in held if not lock.held]
    table = table_of(f"Cycles in the groups that the slow node led: {groups}", ["phase"])
    numbers(table, ["cycles", "p50, ms", "p99, ms", "slowest, ms"])
    for text, phase in phases.items():
        times = load.times_ms(*phase, groups)
        values = statistics.median(times), times[int(0.99 * len(times))], times[-1]
        table.add_row(text, f"{len(times):,}", *(f"{value:.1f}" for value in values))
    recovered_s = load.recovered_s(
        phases["usual"][1], statistics.median(load.times_ms(*phases["usual"], groups)), groups
    )
    Console(width=160).print(table)
    print(f"even after {even_s:.1f} s; median recovered after {recovered_s} s; {len(load.problems)} problems")
    for problem in load.problems[:10]:
        print(problem, file=sys.stderr)
    return even_s <= EVEN_S_MAX and recovered_s <= RECOVERED_S_MAX and not load.problems


@contextmanager
def released_worker(cluster: Cluster, path: str) -> Iterator[None]:
    """Run a worker with the SDK in ``path`` during the block. Raise ``CalledProcessError`` if it has failed."""
    command = [sys.executable, str(HARNESS / "released_worker.py")]
    environment = {**os.environ, **cluster.environment, "PYTHONPATH": path}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        worker.stdout.readline()
        yield
    if worker.returncode:
        raise subprocess.CalledProcessError(worker.returncode, f"the worker with the SDK in {path}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m loadtests.balance", description=__doc__)
    parser.add_argument("--rate", type=int, default=20, help="cycles per second of each client (default: 20)")
    parser.add_argument(
        "--sdk", action="append", default=[], metavar="DIR", help="also run the SDK in this clientsdk directory"
    )
    options = parser.parse_args()
    for path in options.sdk:
        if not Path(path, "holdfast").is_dir():
            parser.error(f"--sdk must be a directory that contains the package holdfast, got {path}")
    if not 0 < options.rate <= 100:
        parser.error(f"--rate must be between 1 and 100, got {options.rate}")
    with Cluster(shape=SHAPE) as cluster, local_agent(cluster) as (_, agent_url), ExitStack() as workers:
        for path in options.sdk:
            workers.enter_context(released_worker(cluster, path))
        return 0 if uvloop.run(measure(cluster, agent_url, options.rate)) else 1


if __name__ == "__main__":
    sys.exit(main())
