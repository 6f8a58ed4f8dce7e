"""Kills the leader again and again while clients contend for locks, and counts how often a lock had two holders.

Run it with ``python -m tests.chaos.redis_failover --rounds 50``. On Holdfast, half of the clients use redis-py's
``Lock`` and half use the SDK. The same test then runs on Redis with one replica, which is promoted after each kill.
Both systems meet two faults: the leader is killed, or it first loses the links to its peers for a moment.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import redis.asyncio as redis

import holdfast
from holdfast.cluster import Guardian, Shape
from holdfast.errors import HoldfastError
from loadtests.compare.peers.redis import serves
from loadtests.harness.leaders import leader_of
from loadtests.harness.relays import Relays
from loadtests.harness.servers import Server
from loadtests.harness.tables import numbers, show, table_of
from tests.support.ports import free_ports

from .cluster import NODES, ChaosCluster
from .events import REDIS_PY, now
from .faults import Need, missing_needs
from .history import History
from .judge import overlaps, violations
from .link_faults import both_ways
from .network import HUB, Network
from .recorder import Grant, Recorder, Wish
from .redis_lock import RedisLock, connect
from .workload import LOOK_S

CLIENTS: Final = 24
NAMES: Final = 12
TTL_S: Final = 3.0
HOLD_S: Final = 0.6
"""The longest time for which a client holds a lock."""
CALM_S: Final = 0.7
"""The time before each fault in which all servers are up."""
PATIENCE_S: Final = 30.0
CUTS_S: Final = {"kill": 0.0, "cut, then kill": 0.2}
"""The time for which each fault cuts the leader off from its peers before it is killed."""


class System(Protocol):
    async def acquire(self, client: int, recorder: Recorder, wish: Wish) -> Grant: ...

    async def fail_over(self, cut_s: float) -> None:
        """Kill the leader, and return when it runs again as a follower."""


class Holdfast:
    def __init__(self, cluster: ChaosCluster, sdk: holdfast.Client, client: redis.Redis) -> None:
        self._cluster = cluster
        self._sdk = sdk
        self._redis = client

    @classmethod
    @contextlib.asynccontextmanager
    async def running(cls, *, can_cut: bool = False) -> AsyncIterator[Holdfast]:
        links = (Relays if Need.NETWORK in missing_needs() else Network)(NODES) if can_cut else None
        with ChaosCluster(shape=Shape(NODES, 1), links=links) as cluster:
            async with holdfast.connect(cluster.url, cluster.api_key) as sdk, connect(cluster.resp_url) as client:
                yield cls(cluster, sdk, client)

    async def acquire(self, client: int, recorder: Recorder, wish: Wish) -> Grant:
        if client % 2:
            # A waiter in the queue would always go before the Redis clients, so this caller tries only once.
            return await recorder.acquire(self._sdk, replace(wish, wait=0, way="SDK"))
        return await recorder.acquire_without_sdk(RedisLock(wish, self._redis), wish)

    async def fail_over(self, cut_s: float) -> None:
        cluster, links = self._cluster, self._cluster.links
        leader = await asyncio.to_thread(leader_of, cluster, 1)
        cut = [link for peer in cluster.nodes.keys() - {leader} for link in both_ways(leader, peer)] if cut_s else []
        for link in cut:
            links.cut(*link)
        await asyncio.sleep(cut_s)
        await asyncio.to_thread(cluster.kill, leader)
        for link in cut:
            links.mend(*link)
        await asyncio.to_thread(cluster.restart, leader)
        await asyncio.to_thread(cluster.ready, all_nodes=True)


class RedisWithReplica:
    """Two servers that sync every write. Clients learn of a promotion at once, which is more than Sentinel achieves."""

    def __init__(self, folder: Path, guardian: Guardian) -> None:
        self._ports = dict(zip((1, 2), free_ports(2), strict=True))
        self._links = Relays(2, {host: f"127.0.0.1:{port}" for host, port in self._ports.items()})
        self._clients = {host: connect(f"redis://127.0.0.1:{port}") for host, port in self._ports.items()}
        self._servers = {}
        for host, port in self._ports.items():
            (folder / str(host)).mkdir()
            command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "yes"]
            command += ["--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
            self._servers[host] = Server(command, folder / str(host) / "log", guardian)
        self._primary, self._replica = 1, 2
        self._redis = redis.Redis(connection_pool=self._clients[self._primary].connection_pool)
        """The holders' client, which follows the primary."""
        self._tokens = itertools.count(1)

    @classmethod
    @contextlib.asynccontextmanager
    async def running(cls) -> AsyncIterator[RedisWithReplica]:
        async with contextlib.AsyncExitStack() as stack:
            guardian = Guardian()
            stack.callback(guardian.close)
            self = cls(Path(stack.enter_context(tempfile.TemporaryDirectory())), guardian)
            self._links.make()
            stack.callback(self._links.unmake)
            for host, server in self._servers.items():
                stack.callback(server.kill)
                stack.push_async_callback(self._clients[host].aclose)
                await self._start(host)
            await self._replicate()
            yield self

    async def acquire(self, client: int, recorder: Recorder, wish: Wish) -> Grant:
        return await recorder.acquire_without_sdk(RedisLock(wish, self._redis, self._number), wish)

    async def _number(self, *_: object) -> int:
        """Number a grant for the history, because Redis has no tokens."""
        return next(self._tokens)

    async def fail_over(self, cut_s: float) -> None:
        # The proxy sees the replica's connection as one from the hub.
        cut = both_ways(self._primary, HUB) if cut_s else []
        for link in cut:
            self._links.cut(*link)
        await asyncio.sleep(cut_s)
        self._servers[self._primary].kill()
        await self._clients[self._replica].replicaof("NO", "ONE")
        self._primary, self._replica = self._replica, self._primary
        self._redis.connection_pool = self._clients[self._primary].connection_pool
        for link in cut:
            self._links.mend(*link)
        await self._start(self._replica)
        await self._replicate()

    async def _start(self, host: int) -> None:
        self._servers[host].start()
        await asyncio.to_thread(self._servers[host].wait_until, lambda: serves(self._ports[host]))
        await self._clients[host].connection_pool.disconnect()

    async def _replicate(self) -> None:
        replica = self._clients[self._replica]
        await replica.replicaof(*self._links.reach(self._primary).split(":"))
        async with asyncio.timeout(PATIENCE_S):
            while (await replica.info("replication"))["master_link_status"] != "up":
                await asyncio.sleep(LOOK_S)
            # A primary sends no writes until the replica has acknowledged the copy.
            await self._clients[self._primary].pipeline(transaction=False).set("copied", 1).wait(1, 0).execute()


async def _contend(system: System, client: int, history: History, stopping: asyncio.Event) -> None:
    chance, recorder = random.Random(client), Recorder(f"{client}", history)
    while not stopping.is_set():
        wish = Wish(f"name/{chance.randrange(NAMES)}", ttl=TTL_S, wait=0.0, way=REDIS_PY)
        with contextlib.suppress(HoldfastError):  # It is in the history.
            grant = await system.acquire(client, recorder, wish)
            ends = now() + HOLD_S * chance.random()
            while recorder.look(grant) and now() < ends:
                await asyncio.sleep(LOOK_S)
            await recorder.release(grant)
        await asyncio.sleep(0.1 * chance.random())


async def run(
    running: Callable[[], contextlib.AbstractAsyncContextManager[System]], cut_s: float, rounds: int
) -> History:
    history, stopping = History(), asyncio.Event()
    async with running() as system, asyncio.TaskGroup() as tasks:
        for client in range(CLIENTS):
            tasks.create_task(_contend(system, client, history, stopping))
        for _ in range(rounds):
            await _await_grants(history)
            await system.fail_over(cut_s)
        await _await_grants(history)
        stopping.set()
    return history


async def _await_grants(history: History) -> None:
    """Wait until locks change hands again, so that the next fault has something to hit."""
    wanted = history.grants() + 2 * NAMES
    async with asyncio.timeout(PATIENCE_S):
        while history.grants() < wanted:
            await asyncio.sleep(CALM_S)


def _row(system: str, fault: str, rounds: int, history: History) -> list[str]:
    grants = ", ".join(f"{way} {count:,}" for way, count in sorted(history.ways().items()))
    return [system, fault, grants, str(rounds), str(len(overlaps(history)))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=50, help="the number of kills for each system and fault")
    rounds = parser.parse_args().rounds
    if shutil.which("redis-server") is None:
        parser.error("redis-server is not installed")
    table = table_of("Failover beside Redis with a replica", ["system", "fault", "grants"])
    numbers(table, ("kills", "times with two holders"))
    found = []
    for fault, cut_s in CUTS_S.items():
        history = asyncio.run(run(partial(Holdfast.running, can_cut=bool(cut_s)), cut_s, rounds))
        found += violations(history)
        table.add_row(*_row("Holdfast", fault, rounds, history))
    for fault, cut_s in CUTS_S.items():
        history = asyncio.run(run(RedisWithReplica.running, cut_s, rounds))
        table.add_row(*_row("Redis with a replica", fault, rounds, history))
    show(table)
    if found:
        raise SystemExit("\n".join(["Holdfast has violated a guarantee:", *found]))


if __name__ == "__main__":
    main()
