"""A load process of the comparison: ``python -m loadtests.compare.load``.

The process reads a `Part` from standard input, prints ``ready`` and runs lock cycles until it receives the measurement
window (``SINCE UNTIL``, in seconds of CLOCK_MONOTONIC). It then writes the `Timings` of that window to standard output.
This code is the same for every service; the differences are in `clients`.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import mmap
import multiprocessing
import os
import resource
import select
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any

import msgspec
import uvloop

from loadtests.harness.cycles import CycleLog, lock_names, run_cycles, run_cycles_blocking

from .clients import ClientModule, module_of
from .messages import Mode, Part, Timings
from .two_clients import hand_offs, prove


def names_of(part: Part, worker: int) -> Iterator[str]:
    return lock_names(f"{part.run}/{worker}", part.names_each)


def timings_of(log: CycleLog, since: float, until: float) -> Timings:
    cycles = log.between(since, until)
    granted: dict[int, list[float]] = {}
    for cycle in cycles:
        granted.setdefault(cycle.worker, []).append(cycle.ended - cycle.cycle_s + cycle.acquire_s)
    acquires_s, cycles_s = sorted(each.acquire_s for each in cycles), sorted(each.cycle_s for each in cycles)
    return Timings(acquires_s, cycles_s, list(granted.values()), errors=dict(log.errors))


async def run_tasks(module: ClientModule, part: Part) -> Timings:
    each = -(-part.workers // part.clients)
    clients = [await module.connect(part.target, each) for _ in range(part.clients)]
    log = CycleLog()
    window = asyncio.get_running_loop().run_in_executor(None, read_window)
    print("ready", flush=True)
    tasks = [
        asyncio.create_task(run_cycles(client, worker, names_of(part, worker), log, module.ERRORS))
        for worker, client in zip(part.worker_numbers, itertools.cycle(clients))
    ]
    # A worker exits early only after an unexpected error, which invalidates the measurement.
    everything: set[asyncio.Future[Any]] = {window, *tasks}
    await asyncio.wait(everything, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task.done():
            task.result()
    # Some client libraries swallow the cancellation. Their workers stop at this flag instead.
    log.stopping = True
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return timings_of(log, *window.result())


def run_threads(module: ClientModule, part: Part) -> Timings:
    each = -(-part.workers // part.clients)
    clients: list[Any] = [module.connect(part.target, each) for _ in range(part.clients)]
    log = CycleLog()
    for worker, client in zip(part.worker_numbers, itertools.cycle(clients)):
        arguments = (client, worker, names_of(part, worker), log, module.ERRORS, part.hold_s)
        threading.Thread(target=run_cycles_blocking, args=arguments, daemon=True).start()
    print("ready", flush=True)
    return timings_of(log, *read_window())


def run_alone(module: ClientModule, part: Part) -> Timings:
    """Run a single worker in the main thread and start no other thread, as most programs do."""
    client, worker, log = module.connect(part.target, 1), part.first_worker, CycleLog()
    print("ready", flush=True)
    log.stopping = StdinReadable()
    run_cycles_blocking(client, worker, names_of(part, worker), log, module.ERRORS, part.hold_s)
    return timings_of(log, *read_window())


class StdinReadable:
    """A stop flag that becomes true when the window arrives on standard input. Only every 16th check polls it."""

    def __init__(self) -> None:
        self._checks = 0

    def __bool__(self) -> bool:
        self._checks += 1
        return self._checks % 16 == 0 and bool(select.select([sys.stdin], [], [], 0)[0])


class Flag:
    """A stop flag in shared memory, which forked processes can check without a system call."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 1)

    def set(self) -> None:
        self._memory[0] = 1

    def __bool__(self) -> bool:
        return self._memory[0] == 1


def work_in_child(module: ClientModule, part: Part, worker: int, log: CycleLog, parent: Connection) -> None:
    client = module.connect(part.target, 1)
    # Use each name twice first, so that names count as reused however slow the service or short the warm-up.
    for name in itertools.islice(names_of(part, worker), 2 * part.names_each):
        client.release(client.acquire(name))
    parent.send(None)
    parent.recv()  # Wait until all workers have connected, which would be slow under load.
    slept = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    run_cycles_blocking(client, worker, names_of(part, worker), log, module.ERRORS, part.hold_s)
    slept = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - slept
    parent.send((timings_of(log, *parent.recv()), slept, len(log)))
    os._exit(0)


def run_forked(module: ClientModule, part: Part) -> Timings:
    """Fork one process for each worker, as a web server does.

    Starting each process separately would take longer than the measurement, because each would import the library.
    """
    context, log = multiprocessing.get_context("fork"), CycleLog()
    stopping = log.stopping = Flag()
    gc.freeze()  # Otherwise each child copies all pages during its first full garbage collection.
    children = []
    for number in range(part.workers):
        ours, theirs = context.Pipe()
        with theirs:
            context.Process(target=work_in_child, args=(module, part, number, log, theirs), daemon=True).start()
        children.append(ours)
    for child in children:
        child.recv()
    for child in children:
        child.send(None)
    print("ready", flush=True)
    window = read_window()
    stopping.set()
    for child in children:
        child.send(window)
    every, slept, cycles = zip(*(child.recv() for child in children), strict=True)
    for process in multiprocessing.active_children():
        process.join()
    return Timings(
        sorted(took for timings in every for took in timings.acquires),
        sorted(took for timings in every for took in timings.cycles),
        errors=dict(sum((Counter(timings.errors) for timings in every), Counter[str]())),
        wake_ups=sum(slept) / max(1, sum(cycles)),
    )


def read_window() -> tuple[float, float]:
    line = sys.stdin.buffer.readline()
    if not line:
        os._exit(1)  # The parent process has exited.
    since, until = map(float, line.split())
    return since, until


def main() -> None:
    part = msgspec.json.decode(sys.stdin.buffer.readline(), type=Part)
    module = module_of(part.module)
    if part.mode is Mode.HAND_OFF:
        timings = uvloop.run(hand_offs(module, part))
    elif part.mode is Mode.PROOF:
        timings = uvloop.run(prove(module, part))
    elif part.mode is Mode.FORKED:
        timings = run_forked(module, part)
    elif part.threads and part.workers == 1:
        timings = run_alone(module, part)
    elif part.threads:
        timings = run_threads(module, part)
    else:
        timings = uvloop.run(run_tasks(module, part))
    # Bypass sys.stdout: with PYTHONUNBUFFERED, it may write only part of the data without raising an error.
    with open(sys.stdout.fileno(), "wb", closefd=False) as output:
        output.write(msgspec.msgpack.encode(timings))
    # Exit at once, because threads that wait for a lock would block a normal exit. Held locks end with the servers.
    os._exit(0)


if __name__ == "__main__":
    main()
