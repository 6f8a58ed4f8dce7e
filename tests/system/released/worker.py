"""Takes locks until its input ends, with whichever SDK is imported, in asyncio tasks and in a thread.

It prints "ready". After each line of input, it waits until every task has tried another lock and prints its findings as
JSON. The argument is a directory in which all workers record the latest token of each lock, as a fenced store would.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from pathlib import Path

import holdfast
import holdfast.sync

STORE = Path(sys.argv[1])
NAMES = 2
TASKS = 3
TTL_S = 10
PAUSE_S = 0.25

errors: list[str] = []
falls: list[str] = []
attempts = [0] * (TASKS + 1)
ended = threading.Event()


def write(lock) -> None:
    with (STORE / lock.name.replace("/", "-")).open("a+") as file:
        file.seek(0)
        latest = int(file.read() or 0)
        if lock.token <= latest:
            falls.append(f"{lock.name}: {lock.token} after {latest}")
        file.truncate(0)
        file.write(str(lock.token))


async def cycle_in_task(client, number: int) -> None:
    while not ended.is_set():
        try:
            async with client.lock(f"busy/{number % NAMES}", ttl=TTL_S) as lock:
                write(lock)
        except Exception as error:  # noqa: BLE001 - the test looks for every error that a caller sees
            errors.append(repr(error))
        attempts[number] += 1
        await asyncio.sleep(PAUSE_S)


def cycle_in_thread(client) -> None:
    """Alternate between a contended lock and a private one, which an agent keeps while it is idle."""
    while not ended.wait(PAUSE_S):
        try:
            for name in ("busy/0", f"own/{os.getpid()}"):
                with client.lock(name, ttl=TTL_S) as lock:
                    write(lock)
        except Exception as error:  # noqa: BLE001 - the test looks for every error that a caller sees
            errors.append(repr(error))
        attempts[TASKS] += 1


async def report(client, kept) -> None:
    before = list(attempts)
    async with asyncio.timeout(60):
        while any(now < then + 2 for then, now in zip(before, attempts, strict=True)):
            await asyncio.sleep(0.02)
    lost = [lock.name for lock, token in kept if not (await client.check(lock.name, token) and lock.held)]
    print(json.dumps({"errors": errors, "lost": lost, "falls": falls}), flush=True)


async def main(blocking) -> None:
    async with holdfast.connect(timeout=20) as client, client.session(ttl=TTL_S) as session:
        name = f"kept/{os.getpid()}"
        locks = [
            await client.lock(f"{name}/task", ttl=TTL_S).acquire(),
            await session.lock(f"{name}/session").acquire(),
            await asyncio.to_thread(blocking.lock(f"{name}/thread", ttl=TTL_S).acquire),
        ]
        kept = [(lock, lock.token) for lock in locks]
        tasks = (cycle_in_task(client, number) for number in range(TASKS))
        cycling = asyncio.gather(asyncio.to_thread(cycle_in_thread, blocking), *tasks)
        print("ready", flush=True)
        try:
            while await asyncio.to_thread(sys.stdin.readline):
                await report(client, kept)
        finally:
            ended.set()
        await cycling


with holdfast.sync.connect(timeout=20) as connected:
    asyncio.run(main(connected))
