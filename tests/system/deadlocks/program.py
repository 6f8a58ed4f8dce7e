"""The programs that the tests run. Each logs warnings to its standard output.

``program.py cycle STYLE ON_DEADLOCK FIRST SECOND`` holds FIRST, and waits for SECOND as soon as that is held.
``program.py contend STYLE SECONDS SEED`` acquires locks of every kind in a fixed order, which cannot deadlock.
"""

import asyncio
import contextlib
import logging
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import holdfast
import holdfast.sync

WORKERS = 6
NAMES = 8


def cycle_of_threads(on_deadlock, first, second):
    with holdfast.sync.connect(on_deadlock=on_deadlock, timeout=30) as client, client.lock(first):
        print("holding", flush=True)
        sys.stdin.readline()
        with client.lock(second):
            pass


async def cycle_of_tasks(on_deadlock, first, second):
    async with holdfast.connect(on_deadlock=on_deadlock, timeout=30, held_by="agent") as client, client.lock(first):
        print("holding", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        async with client.lock(second):
            pass


def plan(client, session, rng):
    """Return some locks in ascending order, and a time for which to hold them. Some waits last for several seconds."""
    locks = []
    for number in sorted(rng.sample(range(NAMES), rng.randint(1, 3))):
        name, wait = f"contended/{number}", rng.choice([None, None, 3])
        if number % 4 == 3:
            locks.append(client.semaphore(name, 3, rng.randint(1, 2), wait=wait))
        elif rng.random() < 0.15:
            locks.append(client.lock_all([name, f"{name}/more"], wait=wait))
        else:
            owner = session if rng.random() < 0.2 else client
            locks.append(owner.lock(name, wait=wait, shared=rng.random() < 0.3))
    return locks, rng.choice([0] * 30 + [0.05] * 9 + [2.5])


def contend_in_threads(seconds, seed):
    until = time.monotonic() + seconds

    def work(rng):
        waits = []
        with client.session() as session:
            while (began := time.monotonic()) < until:
                locks, pause = plan(client, session, rng)
                with contextlib.suppress(holdfast.LockTimeout), contextlib.ExitStack() as stack:
                    for lock in locks:
                        stack.enter_context(lock)
                    waits.append(time.monotonic() - began)
                    time.sleep(pause)
        return waits

    with holdfast.sync.connect(on_deadlock="raise", timeout=30) as client, ThreadPoolExecutor(WORKERS) as pool:
        return list(pool.map(work, [random.Random(f"{seed}/{number}") for number in range(WORKERS)]))


async def contend_in_tasks(seconds, seed):
    until = time.monotonic() + seconds

    async def work(rng):
        waits = []
        async with client.session() as session:
            while (began := time.monotonic()) < until:
                locks, pause = plan(client, session, rng)
                with contextlib.suppress(holdfast.LockTimeout):
                    async with contextlib.AsyncExitStack() as stack:
                        for lock in locks:
                            await stack.enter_async_context(lock)
                        waits.append(time.monotonic() - began)
                        await asyncio.sleep(pause)
        return waits

    async with holdfast.connect(on_deadlock="raise", timeout=30, held_by="agent") as client:
        return await asyncio.gather(*(work(random.Random(f"{seed}/{number}")) for number in range(WORKERS)))


def main(command, style, *arguments):
    logging.basicConfig(stream=sys.stdout)
    if command == "contend":
        seconds, seed = map(int, arguments)
        found = (
            contend_in_threads(seconds, seed) if style == "threads" else asyncio.run(contend_in_tasks(seconds, seed))
        )
        waits = [wait for each in found for wait in each]
        print("done", len(waits), sum(wait > 2 for wait in waits))
        return
    try:
        cycle_of_threads(*arguments) if style == "threads" else asyncio.run(cycle_of_tasks(*arguments))
    except holdfast.Deadlock as error:
        print("failed", error.name)
    else:
        print("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
