"""A light load through every kind of client, which records failed calls, lost locks and tokens that do not rise.

An SDK, an agent and the HTTP API run lock cycles. Meanwhile, an SDK holds locks and waits for work, and an HTTP session
holds locks.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlsplit

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.locust import _sdk as sdk_client
from holdfast.locust._http import HttpClient
from holdfast.locust._results import Grant, LockClient, RequestFailed
from holdfast_common.protocol.names import slot_of
from holdfast_shard.formation import BUILT_IN_TENANT, read_formation, unpack_slots

HELD, TTL_S = 20, 10.0
RATE_MAX = 100
NAMES = 400
"""The number of names that each client uses in turn. Their tokens must rise."""


@dataclass(frozen=True)
class Clients:
    sdk: sdk_client.SdkClient
    agent: sdk_client.SdkClient
    http: HttpClient
    holder: holdfast.Client


@asynccontextmanager
async def connected(cluster: LocalCluster, agent_url: str) -> AsyncIterator[Clients]:
    key, http = cluster.api_key, urlsplit(cluster.http_url)
    async with AsyncExitStack() as stack:
        clients = Clients(
            await sdk_client.connect(cluster.url, key),
            await sdk_client.connect(agent_url, key),
            HttpClient((http.hostname or "", http.port or 0), key),
            await stack.enter_async_context(holdfast.connect(cluster.url, key)),
        )
        for client in (clients.sdk, clients.agent, clients.http):
            stack.push_async_callback(client.close)
        yield clients


class Cycle(NamedTuple):
    began: float
    slot: int
    took_ms: float


class Load:
    def __init__(self, slots: bytes) -> None:
        self._owners = unpack_slots(slots)
        self.cycles: list[Cycle] = []
        self.problems: list[str] = []
        self.tokens: list[int] = []
        """The token of each cycle."""
        self.is_over = False
        self._last_tokens: dict[str, int] = {}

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
            if grant.token <= self._last_tokens.get(name, 0):
                self.problems.append(f"the token of {name} has not risen")
            self._last_tokens[name] = grant.token
            self.tokens.append(grant.token)
            await client.release(name, grant.token, grant.lock_id)
        except RequestFailed as error:
            self.problems.append(f"{name}: {error!r}")
        self.cycles.append(Cycle(began, slot_of(BUILT_IN_TENANT, name), 1000 * (time.monotonic() - began)))

    async def hold_in_session(self, client: HttpClient, session: str, grants: list[Grant]) -> None:
        for number in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
            await keep_alive(client, session)
            # New names reach the groups that were added after the session was opened.
            brief = await client.acquire(f"session/brief/{number}", session=session)
            await client.release(brief.name, brief.token, brief.lock_id)
            await asyncio.sleep(1.0)
        self.problems += [
            f"{each.name} was lost" for each in grants if not await client.check(each.name, each.token, each.lock_id)
        ]
        await client.end_session(session)

    def times_ms(self, start: float, end: float, groups: Collection[int]) -> list[float]:
        """Return the sorted times of the cycles that began in this period, in the slots that these groups had first."""
        cycles = (each for each in self.cycles if start <= each.began < end)
        return sorted(each.took_ms for each in cycles if self._owners[each.slot] in groups)


async def keep_alive(client: HttpClient, session: str) -> None:
    await client.post(f"/v1/sessions/{quote(session, safe='')}/keepalive", {})


@asynccontextmanager
async def mixed_load(cluster: LocalCluster, clients: Clients, rate: int) -> AsyncIterator[Load]:
    """Run the load during the block, at ``rate`` cycles per second and client. Its results are complete afterwards."""
    load, holder = Load(read_formation(cluster.formation).slots), clients.holder
    held = [await holder.lock(f"held/{number}", ttl=TTL_S).acquire() for number in range(HELD)]
    session = await clients.http.open_session()
    grants = [await clients.http.acquire(f"session/{number}", session=session) for number in range(HELD)]
    async with asyncio.TaskGroup() as running:
        running.create_task(load.run("sdk", clients.sdk, rate))
        running.create_task(load.run("agent", clients.agent, rate))
        running.create_task(load.run("http", clients.http, rate))
        running.create_task(load.hold_in_session(clients.http, session, grants))
        claim = running.create_task(holder.claim_any(prefix="work/").acquire())
        yield load
        await holder.offer("work/1")
        await (await asyncio.wait_for(claim, TTL_S)).done()
        load.is_over = True
    load.problems += [f"{lock.name} was lost" for lock in held if not lock.held]
    await asyncio.gather(*(lock.release() for lock in held if lock.held))


@contextmanager
def released_worker(cluster: LocalCluster, path: str) -> Iterator[None]:
    """Run a worker with the SDK in ``path`` during the block. Raise ``CalledProcessError`` if it has failed."""
    command = [sys.executable, str(Path(__file__).with_name("released_worker.py"))]
    environment = {**os.environ, **cluster.environment, "PYTHONPATH": path}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        worker.stdout.readline()
        yield
    if worker.returncode:
        raise subprocess.CalledProcessError(worker.returncode, f"the worker with the SDK in {path}")


def parse_with_load_options(parser: argparse.ArgumentParser, arguments: list[str] | None = None) -> argparse.Namespace:
    """Add ``--rate`` and ``--sdk`` to the parser, and parse the arguments."""
    parser.add_argument("--rate", type=int, default=20, help="cycles per second of each client (default: 20)")
    parser.add_argument(
        "--sdk", action="append", default=[], metavar="DIR", help="also run the SDK in this clientsdk directory"
    )
    options = parser.parse_args(arguments)
    for path in options.sdk:
        if not Path(path, "holdfast").is_dir():
            parser.error(f"--sdk must be a directory that contains the package holdfast, got {path}")
    if not 0 < options.rate <= RATE_MAX:
        parser.error(f"--rate must be between 1 and {RATE_MAX}, got {options.rate}")
    return options
