"""A client process (``python -m tests.chaos.worker``) that records its history and shuts down cleanly on SIGTERM."""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import signal
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import holdfast.sync

from .awaitable import awaitable
from .events import LENT, LONG, Added, EventFile
from .long_holders import LongHolder
from .recipes import RecipeCaller
from .recorder import Recorder
from .sets import Set, SetStore
from .workload import Adder, Caller, Listener

TIMEOUT_S = 4.0


def callers(
    client: holdfast.Client, options: argparse.Namespace, stopping: threading.Event
) -> Iterator[Coroutine[None, None, None]]:
    write = EventFile(options.history)
    recorder = Recorder(f"{options.number}", write, options.agent)

    def chance(part: object) -> random.Random:
        return random.Random(f"{options.seed}/{options.number}/{part}")

    def added(name: Set, element: str) -> None:
        write(Added(name, element))

    async def add(name: Set) -> None:
        with closing(SetStore(options.store)) as store:
            await Adder(client, recorder, chance(name), stopping, store, name, added).run()

    async def hold_long(way: str) -> None:
        connect = partial(holdfast.connect, options.routers, timeout=TIMEOUT_S, lazy=True)
        async with connect() as other, connect() as renewer:
            await LongHolder(client, other, renewer, recorder, chance(way), stopping).run(way)

    for number in range(options.callers):
        caller = Caller(client, recorder, chance(number), stopping, options.agents)
        yield caller.run_at_home() if options.agent and number % 2 == 0 else caller.run()
    yield from map(add, Set)
    yield from map(hold_long, (LONG, LENT))
    yield Listener(client, recorder, chance("listener"), stopping).run()
    yield RecipeCaller(client, recorder, chance("recipes"), stopping).run()


async def work(options: argparse.Namespace) -> None:
    stopping, loop = threading.Event(), asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    started = json.dumps({"worker": options.number})
    if options.blocking:
        # Lazily, because its agent or router may have a fault just now.
        with holdfast.sync.connect(timeout=TIMEOUT_S, lazy=True) as blocking:
            print(started, flush=True)
            await _in_threads(list(callers(awaitable(blocking), options, stopping)), stopping)
    else:
        async with holdfast.connect(timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as tasks:
            print(started, flush=True)
            for caller in callers(client, options, stopping):
                tasks.create_task(caller)


async def _in_threads(every: list[Coroutine[None, None, None]], stopping: threading.Event) -> None:
    with ThreadPoolExecutor(len(every)) as threads:
        try:
            await asyncio.gather(*(asyncio.wrap_future(threads.submit(asyncio.run, caller)) for caller in every))
        finally:
            stopping.set()


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--number", type=int, required=True)
    parser.add_argument("--seed", required=True)
    parser.add_argument("--callers", type=int, required=True)
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--store", type=Path, required=True)
    parser.add_argument("--agent", type=int, required=True, help="the number of its own; 0 for none")
    parser.add_argument("--blocking", action="store_true", help="use holdfast.sync instead of the asyncio client")
    parser.add_argument("--agents", type=int, required=True, help="how many the run has")
    parser.add_argument("--routers", required=True, help="the URL of the routers, for clients that use no agent")
    return parser.parse_args()


if __name__ == "__main__":
    asyncio.run(work(read_options()))
