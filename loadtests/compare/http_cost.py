"""Measure the cost of Holdfast's HTTP interface on a local cluster of three nodes.

Single requests are compared with a bare Starlette endpoint under uvicorn. Batches of 100 operations are compared with
the SDK at the same concurrency. The command prints the medians of the repetitions in two tables. For a short run, pass
``--connections 16 --batches 1 --repetitions 1 --seconds 2``.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import uvicorn
import uvloop
from rich.console import Console
from rich.progress import track
from rich.table import Table
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import holdfast
from holdfast.cluster import ClusterError, LocalCluster
from holdfast.locust._http import HttpClient
from holdfast.locust._results import TTL_MS, TTL_S
from holdfast_router.http.connection import IDLE_S
from loadtests.harness.cpu import CpuMeter
from loadtests.harness.cycles import CycleLog, SdkLocks, TaskClient, lock_names, run_cycles
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, integer_median, numbers, show, table_of

CONNECTIONS = (1, 16, 64)
BATCHES = (1, 4)
BATCH = 100
WARM_UP_S = 0.5

BARE, HTTP, BATCHED, SDK = "bare", "http", "batch", "sdk"

# The bare endpoint reads JSON, awaits once, and responds with JSON of the size of a grant.

GRANT = {
    "name": "http-cost/0123456789/12/345678", "token": 123456789, "lock_id": "hfl1_" + "A" * 86, "expires_in_ms": 29698,
    "session": "",
}  # fmt: skip


async def _granted(request: Request) -> JSONResponse:
    await request.json()
    await asyncio.sleep(0)
    return JSONResponse(GRANT)


def serve_bare() -> None:
    """Print a port, and serve the bare endpoint on it with settings that match the router's."""
    listening = socket.create_server(("127.0.0.1", 0))
    print(listening.getsockname()[1], flush=True)
    app = Starlette(routes=[Route("/v1/acquire", _granted, methods=["POST"])])
    settings: dict[str, Any] = {
        "http": "httptools", "loop": "uvloop", "lifespan": "off", "log_config": None, "access_log": False,
        "ws": "none", "server_header": False, "proxy_headers": False, "timeout_keep_alive": int(IDLE_S),
    }  # fmt: skip
    uvicorn.Server(uvicorn.Config(app, **settings)).run([listening])


@contextlib.contextmanager
def bare_server(cluster: LocalCluster) -> Iterator[tuple[int, int]]:
    """Start the bare endpoint, and yield its process ID and port. The cluster's guardian ends it if this process
    dies."""
    command = [sys.executable, "-m", "loadtests.compare.http_cost", "--serve-bare"]
    enlist = cluster.guardian.enlist
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0, preexec_fn=enlist)  # noqa: PLW1509 - the hook takes no locks
    try:
        assert process.stdout is not None
        yield process.pid, int(process.stdout.readline())
    finally:
        process.kill()
        cluster.guardian.drop(process.pid)
        process.communicate()


class Measured(msgspec.Struct, frozen=True):
    """The result of one measurement.

    ``at_once`` is the number of connections, or of concurrent callers for the SDK. The ``_us`` fields are CPU
    microseconds per operation in the server, in the nodes behind it, and in this client process.
    """

    what: str
    at_once: int
    operations_per_s: float
    server_us: float
    nodes_us: float
    client_us: float

    @property
    def total_us(self) -> float:
        return self.server_us + self.nodes_us + self.client_us


@dataclass(frozen=True)
class Target:
    """A server under test. ``servers`` and ``nodes`` are the process IDs of the server and of the nodes behind it."""

    address: tuple[str, int]
    key: str
    servers: list[int]
    nodes: list[int]


class AcquireAndRelease:
    """A cycle of two requests."""

    operations = 2

    def __init__(self, http: HttpClient) -> None:
        self._http = http

    async def acquire(self, name: str) -> Any:
        return await self._http.acquire(name)

    async def release(self, held: Any) -> None:
        await self._http.release(held.name, held.token, held.lock_id)


class AcquireOnly(AcquireAndRelease):
    """A cycle of one request, for the bare endpoint."""

    operations = 1

    async def release(self, held: Any) -> None:
        """Do nothing, because the bare endpoint holds no locks."""


class Batches(AcquireAndRelease):
    """A cycle of two requests: a batch of acquires and a batch of their releases."""

    operations = 2 * BATCH

    async def acquire(self, name: str) -> Any:
        return await self._batch([{"op": "acquire", "name": f"{name}/{at}", "ttl_ms": TTL_MS} for at in range(BATCH)])

    async def release(self, held: Any) -> None:
        await self._batch([{"op": "release", "lock_id": grant["lock_id"]} for grant in held])

    async def _batch(self, operations: list[dict[str, Any]]) -> list[dict[str, Any]]:
        response = await self._http.post("/v1/batch", {"operations": operations})
        return [each["result"] for each in response["results"]]


async def measure(
    what: str, clients: Sequence[TaskClient], operations: int, target: Target, seconds: float
) -> Measured:
    """Run one worker for each client. ``operations`` is the number of operations in a cycle."""
    log, prefix = CycleLog(), f"http-cost/{secrets.token_hex(5)}"
    workers = [
        asyncio.create_task(run_cycles(client, number, lock_names(f"{prefix}/{number}"), log))
        for number, client in enumerate(clients)
    ]
    try:
        await asyncio.sleep(WARM_UP_S)
        since, meters = time.monotonic(), [CpuMeter(pids) for pids in (target.servers, target.nodes, [os.getpid()])]
        await asyncio.wait(workers, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        until, used_s = time.monotonic(), [meter.seconds() for meter in meters]
    finally:
        log.stopping = True  # redis-py can swallow a cancellation.
        for task in workers:
            task.cancel()
        results = await asyncio.gather(*workers, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result
    count = operations * len(log.between(since, until))
    return Measured(what, len(clients), count / (until - since), *(1e6 * each / count for each in used_s))


async def over_http(
    what: str, connections: int, cycle: type[AcquireAndRelease], target: Target, seconds: float
) -> Measured:
    clients = [HttpClient(target.address, target.key) for _ in range(connections)]
    try:
        return await measure(what, [cycle(client) for client in clients], cycle.operations, target, seconds)
    finally:
        for client in clients:
            await client.close()


async def through_sdk(url: str, at_once: int, target: Target, seconds: float) -> Measured:
    async with await holdfast.connect(url, target.key) as client:
        return await measure(SDK, [SdkLocks(client, TTL_S)] * at_once, 2, target, seconds)


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--connections",
        nargs="*",
        type=int,
        default=CONNECTIONS,
        help="numbers of connections that send single requests",
    )
    parser.add_argument(
        "--batches", nargs="*", type=int, default=BATCHES, help=f"numbers of connections that send batches of {BATCH}"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each measurement in seconds")
    parser.add_argument("--repetitions", type=int, default=5, help="number of times to repeat each measurement")
    parser.add_argument("--json", type=Path, help="save the results in this JSON file")
    parser.add_argument("--serve-bare", action="store_true", help="only serve the bare endpoint, until killed")
    return parser.parse_args(words)


async def repetition(cluster: LocalCluster, bare: Target, options: argparse.Namespace) -> list[Measured]:
    host, _, port = cluster.http_url.removeprefix("http://").rpartition(":")
    pids = cluster.pids
    router = pids.pop("router")
    target = Target((host, int(port)), cluster.api_key, [router], list(pids.values()))
    found = []
    for connections in options.connections:
        found.append(await over_http(BARE, connections, AcquireOnly, bare, options.seconds))
        found.append(await over_http(HTTP, connections, AcquireAndRelease, target, options.seconds))
        found.append(await through_sdk(cluster.url, connections, target, options.seconds))
    for connections in options.batches:
        found.append(await over_http(BATCHED, connections, Batches, target, options.seconds))
        found.append(await through_sdk(cluster.url, connections * BATCH, target, options.seconds))
    return found


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    if options.serve_bare:
        serve_bare()
        return
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    rounds: list[list[Measured]] = []
    try:
        with LocalCluster() as cluster, bare_server(cluster) as (pid, port):
            bare = Target(("127.0.0.1", port), cluster.api_key, [pid], [])
            every = range(options.repetitions)
            for _ in track(every, "measuring", console=Console(stderr=True), transient=True):
                rounds.append(uvloop.run(repetition(cluster, bare, options)))
                if options.json is not None:
                    options.json.parent.mkdir(parents=True, exist_ok=True)
                    options.json.write_bytes(msgspec.json.format(msgspec.json.encode(rounds), indent=1))
    except ClusterError as error:
        sys.exit(str(error))
    show(one_by_one_table(rounds, options.connections), batch_table(rounds, options.batches))


def spread_of(rounds: Sequence[Sequence[Measured]], value: Callable[..., float], *named: tuple[str, int]) -> Spread:
    """Call ``value`` with the named measurements of each round, so that every ratio is taken within one round."""
    by_name = [{(one.what, one.at_once): one for one in some} for some in rounds]
    found = Spread.of(value(*(each[name] for name in named)) for each in by_name)
    assert found is not None, "at least one round was measured"
    return found


def one_by_one_table(rounds: Sequence[Sequence[Measured]], connections: Sequence[int]) -> Table:
    table = table_of("Single HTTP requests, compared with a bare endpoint", [])
    numbers(table, ("connections", "bare requests/s", "router", "% of bare", "bare CPU µs", "router", "bare/router"))
    numbers(table, ("nodes CPU µs", "client", "SDK operations/s", "SDK: router CPU µs", "all"))
    for at in connections:
        bare, http, sdk = (BARE, at), (HTTP, at), (SDK, at)
        table.add_row(
            f"{at:,}",
            integer_median(spread_of(rounds, lambda one: one.operations_per_s, bare)),
            integer_median(spread_of(rounds, lambda one: one.operations_per_s, http)),
            _percent(spread_of(rounds, lambda one, other: one.operations_per_s / other.operations_per_s, http, bare)),
            figure(spread_of(rounds, lambda one: one.server_us, bare), 1),
            figure(spread_of(rounds, lambda one: one.server_us, http), 1),
            _percent(spread_of(rounds, lambda one, other: other.server_us / one.server_us, http, bare)),
            figure(spread_of(rounds, lambda one: one.nodes_us, http), 1),
            figure(spread_of(rounds, lambda one: one.client_us, http), 1),
            integer_median(spread_of(rounds, lambda one: one.operations_per_s, sdk)),
            figure(spread_of(rounds, lambda one: one.server_us, sdk), 1),
            figure(spread_of(rounds, lambda one: one.total_us, sdk), 1),
        )
    return table


def batch_table(rounds: Sequence[Sequence[Measured]], batches: Sequence[int]) -> Table:
    table = table_of(f"/v1/batch of {BATCH}, compared with the SDK at the same concurrency; CPU per operation", [])
    numbers(table, ("connections", "operations/s", "router CPU µs", "nodes", "client", "all"))
    numbers(table, ("SDK operations/s", "router CPU µs", "nodes", "client", "all", "batch/SDK: router", "all"))
    values: tuple[Callable[[Measured], float], ...] = (
        lambda one: one.server_us,
        lambda one: one.nodes_us,
        lambda one: one.client_us,
        lambda one: one.total_us,
    )
    for at in batches:
        batch, sdk = (BATCHED, at), (SDK, at * BATCH)
        row = [f"{at:,}"]
        for name in (batch, sdk):
            row.append(integer_median(spread_of(rounds, lambda one: one.operations_per_s, name)))
            row += [figure(spread_of(rounds, value, name), 1) for value in values]
        row.append(figure(spread_of(rounds, lambda one, other: one.server_us / other.server_us, batch, sdk), 2))
        row.append(figure(spread_of(rounds, lambda one, other: one.total_us / other.total_us, batch, sdk), 2))
        table.add_row(*row)
    return table


def _percent(ratio: Spread) -> str:
    return f"{100 * ratio.median:.0f} %"


if __name__ == "__main__":
    main()
