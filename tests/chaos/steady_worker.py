"""The process of the steady holders: one for each way to hold a lock, each first router and each group.

A holder that loses its lock acquires another. On SIGTERM, the process writes all holds to a file and exits.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import signal
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import msgspec

import holdfast
import holdfast.sync
from tests.system.holders.programs import over_grpc, over_http, over_redis
from tests.system.holders.programs.lease import Lease, Refused, TryAgain

from .events import now
from .steady import CALL_S, TTL_S, Hold, starting_at, url_starting_at

RENEW_S: Final = TTL_S / 3
CHECK_S: Final = 0.2
WAIT_S: Final = 1
LEASES: Final = {
    "HTTP renew": ("http", over_http.Renewed),
    "HTTP session": ("http", over_http.Session),
    "HTTP resumable hold": ("http", over_http.Resumable),
    "gRPC Renew": ("grpc", over_grpc.Renewed),
    "gRPC KeepAlive": ("grpc", over_grpc.KeptAlive),
    "gRPC Attach": ("grpc", over_grpc.Attached),
    "redis-py": ("resp", over_redis.RedisLock),
}

Remaining = Callable[[], float]
Way = Callable[[str], AbstractAsyncContextManager[Remaining]]
"""A function that holds the named lock, and provides the seconds for which the holder may still rely on it."""

log = logging.getLogger("steady")


@asynccontextmanager
async def _in_task(client: holdfast.Client, name: str) -> AsyncIterator[Remaining]:
    lock = await client.lock(name, ttl=TTL_S).acquire()
    yield lock.remaining
    await lock.release()


@asynccontextmanager
async def _in_session(client: holdfast.Client, name: str) -> AsyncIterator[Remaining]:
    session = client.session(ttl=TTL_S)
    try:
        yield (await session.lock(name).acquire()).remaining
    finally:
        await session.end()


@asynccontextmanager
async def _in_thread(client: holdfast.sync.Client, name: str) -> AsyncIterator[Remaining]:
    lock = client.lock(name, ttl=TTL_S)
    await asyncio.to_thread(lock.acquire)
    yield lock.remaining
    await asyncio.to_thread(lock.release)


@asynccontextmanager
async def _without_sdk(kind: type[Lease], routers: list[str], name: str) -> AsyncIterator[Remaining]:
    options = SimpleNamespace(name=name, ttl=TTL_S, wait=WAIT_S, kind="lock", steal=False)
    lease = kind(options, routers, RENEW_S, CALL_S)
    try:
        await asyncio.to_thread(lease.start)
        yield lambda: 0.0 if lease.loss else max(lease.deadline - time.monotonic(), 0.0)
    finally:
        lease.is_over.set()


async def _ways(routers: list[dict[str, str]], agents: list[str]) -> AsyncIterator[tuple[str, Way]]:
    for first in range(len(routers)):
        url, where = url_starting_at(first, routers), f"from router {first + 1}"
        yield f"asyncio {where}", partial(_in_task, await holdfast.connect(url, lazy=True))
        yield f"SDK session {where}", partial(_in_session, await holdfast.connect(url, lazy=True))
        yield f"threads {where}", partial(_in_thread, holdfast.sync.connect(url, lazy=True))
        shuffling = await holdfast.connect(url.partition("?")[0], lazy=True)
        yield f"asyncio client {first + 1} from a random router", partial(_in_task, shuffling)
        for way, (interface, kind) in LEASES.items():
            yield f"{way} {where}", partial(_without_sdk, kind, starting_at(first, routers, interface))
    for number, url in enumerate(agents, 1):
        yield f"asyncio through agent {number}", partial(_in_task, await holdfast.connect(url, lazy=True))
        yield f"threads through agent {number}", partial(_in_thread, holdfast.sync.connect(url, lazy=True))


async def _prefixes(url: str) -> dict[int, str]:
    """Return for each group a prefix whose hash tag puts a name into that group."""
    async with holdfast.connect(url) as client:
        prefixes = [f"steady/{{{number}}}/" for number in range(200)]
        return {client._transport.core.group_of(prefix).number: prefix for prefix in prefixes}


async def _hold_forever(holder: str, way: Way, prefix: str, holds: list[Hold]) -> None:
    uses_agent, abandons_calls = "through agent" in holder, holder.startswith(tuple(LEASES))
    while True:
        await asyncio.sleep(random.uniform(0, RENEW_S))  # A fault then meets every phase of the renewal cycle.
        try:
            async with way(prefix + uuid.uuid4().hex) as remaining:
                holds.append(hold := Hold(holder, now(), uses_agent=uses_agent, abandons_calls=abandons_calls))
                while not hold.is_lost:
                    hold.least_left_s, hold.ended = min(hold.least_left_s, remaining()), now()
                    await asyncio.sleep(CHECK_S - now() % CHECK_S)
                log.warning("%s: the lock is lost", holder)
        except (holdfast.HoldfastError, Refused, TryAgain) as error:
            log.warning("%s: %r", holder, error)


async def main(output: Path, routers: list[dict[str, str]], agents: list[str]) -> None:
    holds: list[Hold] = []

    def finish() -> None:
        output.write_bytes(msgspec.json.encode(holds))
        os._exit(0)

    prefixes = await _prefixes(url_starting_at(0, routers))
    holders = [
        _hold_forever(f"{name} in group {group}", way, prefix, holds)
        async for name, way in _ways(routers, agents)
        for group, prefix in prefixes.items()
    ]
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(len(holders)))
    loop.add_signal_handler(signal.SIGTERM, finish)
    async with asyncio.TaskGroup() as tasks:
        for holder in holders:
            tasks.create_task(holder)
        while sum(not hold.is_lost for hold in holds) < len(holders):
            await asyncio.sleep(CHECK_S)
        print(json.dumps({"holders": len(holders)}), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(main(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:]))
