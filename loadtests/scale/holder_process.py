"""A client process that holds locks for a measurement: ``python -m loadtests.scale.holder_process``.

The process reads a `Holding` from standard input, and prints a `Held` once it holds all the locks. When its input is
closed, it prints how many locks it still holds and releases them.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time

import msgspec
import uvloop

import holdfast

AT_ONCE = 256
TIMEOUT_S = 60.0


class Holding(msgspec.Struct, frozen=True):
    """The locks that a process should hold.

    Attributes:
        count: The number of locks. They are numbered from ``first``.
        per_session: The number of locks in each session. At 0, each lock has its own lease, which is not renewed.
        over_s: The time over which to spread the acquires. At 0, they run as fast as possible.
    """

    url: str
    api_key: str
    count: int
    ttl_s: float
    first: int = 0
    per_session: int = 0
    over_s: float = 0.0


class Held(msgspec.Struct, frozen=True):
    """The times of CLOCK_MONOTONIC at which the first lock was requested and the last was granted."""

    first_at: float
    last_at: float


async def hold(holding: Holding) -> None:
    async with holdfast.connect(holding.url, holding.api_key, timeout=TIMEOUT_S) as client:
        sessions: list[holdfast.Session] = []
        locks = _locks(client, holding, sessions)
        began = time.monotonic()
        await _acquire(locks, holding.over_s)
        _print(Held(began, time.monotonic()))
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.buffer.read)
        _print(sum(lock.held for lock in locks))
        await _release(locks, sessions)


def _locks(client: holdfast.Client, holding: Holding, sessions: list[holdfast.Session]) -> list[holdfast.Lock]:
    names = [f"held/{number}" for number in range(holding.first, holding.first + holding.count)]
    if not holding.per_session:
        return [client.lock(name, ttl=holding.ttl_s, renew=False) for name in names]
    locks = []
    for at, name in enumerate(names):
        if at % holding.per_session == 0:
            sessions.append(client.session(ttl=holding.ttl_s))
        locks.append(sessions[-1].lock(name))
    return locks


async def _acquire(locks: list[holdfast.Lock], over_s: float) -> None:
    began, numbers = time.monotonic(), iter(range(len(locks)))

    async def worker() -> None:
        for number in numbers:
            due_s = began + over_s * number / len(locks) - time.monotonic()
            if due_s > 0:
                await asyncio.sleep(due_s)
            await locks[number].acquire()

    await asyncio.gather(*(worker() for _ in range(min(AT_ONCE, len(locks)))))


async def _release(locks: list[holdfast.Lock], sessions: list[holdfast.Session]) -> None:
    left = iter([session.end for session in sessions] or [lock.release for lock in locks])

    async def worker() -> None:
        for each in left:
            await each()

    await asyncio.gather(*(worker() for _ in range(AT_ONCE)))


def _print(what: object) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(what) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    # The collector would repeatedly scan hundreds of thousands of locks, on cores that the cluster also needs.
    gc.disable()
    uvloop.run(hold(msgspec.json.decode(sys.stdin.buffer.readline(), type=Holding)))


if __name__ == "__main__":
    main()
