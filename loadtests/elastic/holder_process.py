"""A client process that holds locks for a measurement: ``python -m loadtests.elastic.holder_process``.

The process reads a `Holding` from standard input, and prints the number of its locks once it holds them all. When its
input is closed, it prints how many locks it still holds and releases them.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable, Iterator

import msgspec
import uvloop

import holdfast

AT_ONCE = 256
LOCKS_PER_SESSION = 100
TIMEOUT_S = 60.0


class Holding(msgspec.Struct, frozen=True):
    """The locks that a process should hold. They are numbered from ``first``."""

    url: str
    api_key: str
    count: int
    ttl_s: float
    first: int


async def hold(holding: Holding) -> None:
    async with holdfast.connect(holding.url, holding.api_key, timeout=TIMEOUT_S) as client:
        sessions = [client.session(ttl=holding.ttl_s) for _ in range(0, holding.count, LOCKS_PER_SESSION)]
        locks = [sessions[at // LOCKS_PER_SESSION].lock(f"held/{holding.first + at}") for at in range(holding.count)]
        await _call_all(lock.acquire for lock in locks)
        print(len(locks), flush=True)
        await asyncio.to_thread(sys.stdin.buffer.read)
        print(sum(lock.held for lock in locks), flush=True)
        await _call_all(session.end for session in sessions)


async def _call_all(calls: Iterator[Callable[[], Awaitable[object]]]) -> None:
    async def worker() -> None:
        for call in calls:
            await call()

    await asyncio.gather(*(worker() for _ in range(AT_ONCE)))


def main() -> None:
    # The collector would repeatedly scan hundreds of thousands of locks, on cores that the cluster also needs.
    gc.disable()
    uvloop.run(hold(msgspec.json.decode(sys.stdin.buffer.readline(), type=Holding)))


if __name__ == "__main__":
    main()
