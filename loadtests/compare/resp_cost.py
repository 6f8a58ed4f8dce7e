"""Measure the log entries and the servers' CPU time per lock cycle over the Redis protocol, beside those over HTTP.

A cycle should take two log entries with one connection, and no more CPU time in the router and the nodes than over
HTTP. The command starts a local cluster of three nodes, and prints the medians of the repetitions.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import uvloop
from redis.asyncio import Redis
from redis.lock import Lock
from rich.table import Table

from holdfast.cluster import ClusterError, LocalCluster
from holdfast.locust._http import HttpClient
from holdfast.locust._results import TTL_MS
from loadtests.harness.cycles import TaskClient
from loadtests.harness.leaders import log_entries
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, integer_median, numbers, show, span, table_of

from .clients.redis_py import RedisPy
from .http_cost import CONNECTIONS, AcquireAndRelease, Measured, Target, measure


class MinimalRedis:
    """A client that sends the commands of redis-py's Lock, and uses about as little CPU time as the HTTP client."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._release = ""

    async def prepare(self, api_key: str) -> None:
        await self._call(b"+OK", "AUTH", api_key)
        await self._call(b"$40", "SCRIPT", "LOAD", Lock.LUA_RELEASE_SCRIPT)
        self._release = (await self._reader.readline()).decode().strip()

    async def acquire(self, name: str) -> tuple[str, str]:
        value = secrets.token_hex(16)
        await self._call(b"+OK", "SET", name, value, "NX", "PX", str(TTL_MS))
        return name, value

    async def release(self, held: tuple[str, str]) -> None:
        await self._call(b":1", "EVALSHA", self._release, "1", *held)

    async def _call(self, expected: bytes, *words: str) -> None:
        """Send a command of ASCII words, and check the first line of its reply."""
        self._writer.write("".join([f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]).encode())
        if (reply := (await self._reader.readline()).rstrip()) != expected:
            raise RuntimeError(f"the reply to {words[0]} must be {expected!r}, got {reply!r}")


@contextlib.asynccontextmanager
async def over_http(cluster: LocalCluster) -> AsyncIterator[TaskClient]:
    client = HttpClient(_address(cluster.http_url), cluster.api_key)
    try:
        yield AcquireAndRelease(client)
    finally:
        await client.close()


@contextlib.asynccontextmanager
async def over_resp(cluster: LocalCluster) -> AsyncIterator[TaskClient]:
    reader, writer = await asyncio.open_connection(*_address(cluster.resp_url))
    with contextlib.closing(writer):
        client = MinimalRedis(reader, writer)
        await client.prepare(cluster.api_key)
        yield client


@contextlib.asynccontextmanager
async def with_redis_py(cluster: LocalCluster) -> AsyncIterator[TaskClient]:
    async with Redis.from_url(cluster.resp_url) as client:
        yield RedisPy(client)


def _address(url: str) -> tuple[str, int]:
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or 0


HTTP = "HTTP, minimal client"
CLIENTS = {HTTP: over_http, "Redis protocol, minimal client": over_resp, "Redis protocol, redis-py": with_redis_py}


class Counting:
    """A client that counts the operations of another."""

    def __init__(self, client: TaskClient) -> None:
        self._client = client
        self.operations = 0

    async def acquire(self, name: str) -> Any:
        self.operations += 1
        return await self._client.acquire(name)

    async def release(self, held: Any) -> None:
        self.operations += 1
        await self._client.release(held)


@dataclass(frozen=True)
class Cost:
    """One measurement. All figures are per cycle."""

    measured: Measured
    entries: float

    @property
    def servers_us(self) -> float:
        return self.measured.server_us + self.measured.nodes_us


Repetition = dict[tuple[int, str], Cost]
"""The measurements by number of connections and client."""


async def cost_of(cluster: LocalCluster, what: str, connections: int, seconds: float) -> Cost:
    pids = cluster.pids
    router = pids.pop("router")
    target = Target(cluster.address, cluster.api_key, [router], list(pids.values()))
    async with contextlib.AsyncExitStack() as opened:
        clients = [Counting(await opened.enter_async_context(CLIENTS[what](cluster))) for _ in range(connections)]
        before = await asyncio.to_thread(log_entries, cluster)
        measured = await measure(what, clients, 1, target, seconds)
        entries = await asyncio.to_thread(log_entries, cluster) - before
    return Cost(measured, 2 * entries / sum(client.operations for client in clients))


def cost_table(repetitions: Sequence[Repetition]) -> Table:
    def spread(value: Callable[[Cost], float], row: tuple[int, str]) -> Spread | None:
        return Spread.of(value(each[row]) for each in repetitions)

    table = table_of("Cost of one acquire and its release", ["client"])
    numbers(
        table, ("connections", "cycles/s", "log entries", "CPU µs: router", "nodes", "both", "vs HTTP", "min to max")
    )
    for row in sorted(repetitions[0]):
        connections, what = row
        ratio = Spread.of(each[row].servers_us / each[connections, HTTP].servers_us for each in repetitions)
        table.add_row(
            what,
            str(connections),
            integer_median(spread(lambda cost: cost.measured.operations_per_s, row)),
            figure(spread(lambda cost: cost.entries, row), 2),
            integer_median(spread(lambda cost: cost.measured.server_us, row)),
            integer_median(spread(lambda cost: cost.measured.nodes_us, row)),
            integer_median(spread(lambda cost: cost.servers_us, row)),
            figure(ratio, 2),
            span(ratio, 2),
        )
    return table


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m loadtests.compare.resp_cost", description=__doc__)
    parser.add_argument("--connections", nargs="+", type=int, default=CONNECTIONS, help="numbers of connections")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement in seconds")
    parser.add_argument("--repetitions", type=int, default=5, help="number of times to repeat each measurement")
    options = parser.parse_args(words)
    if min(*options.connections, options.repetitions, options.seconds) <= 0:
        parser.error("--connections, --seconds and --repetitions must be above 0")
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    rows = [(connections, what) for connections in options.connections for what in CLIENTS]
    repetitions: list[Repetition] = []
    try:
        with LocalCluster() as cluster:
            for _ in range(options.repetitions):
                repetitions.append(
                    {(at, what): uvloop.run(cost_of(cluster, what, at, options.seconds)) for at, what in rows}
                )
                rows.reverse()  # so that drift over time favours no client
    except ClusterError as error:
        sys.exit(str(error))
    show(cost_table(repetitions))


if __name__ == "__main__":
    main()
