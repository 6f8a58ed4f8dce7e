"""The worker loop that times lock cycles, for asyncio and for threads. A cycle is one acquire and its release."""

from __future__ import annotations

import asyncio
import itertools
import time
from array import array
from collections import Counter
from collections.abc import Awaitable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol

import holdfast

PAUSE_AFTER_ERROR_S = 0.02

Errors = tuple[type[Exception], ...]


class TaskClient(Protocol):
    """A lock client for asyncio tasks."""

    async def acquire(self, name: str) -> Any:
        """Acquire the lock, and return the value to pass to ``release``."""

    def release(self, held: Any) -> Awaitable[object]: ...


class ThreadClient(Protocol):
    """A lock client whose calls block the thread."""

    def acquire(self, name: str) -> Any:
        """Acquire the lock, and return the value to pass to ``release``."""

    def release(self, held: Any) -> object: ...


class SdkLocks:
    """Holdfast's SDK as a :class:`TaskClient`. It adds as little as possible to the CPU time that is measured."""

    def __init__(self, client: holdfast.Client, ttl_s: float, metadata: bytes = b"") -> None:
        self._client = client
        self._ttl_s = ttl_s
        self._metadata = metadata

    async def acquire(self, name: str) -> holdfast.Lock:
        lock = self._client.lock(name, ttl=self._ttl_s, metadata=self._metadata)
        await lock.acquire()
        return lock

    def release(self, held: holdfast.Lock) -> Awaitable[object]:
        return held.release()


class Cycle(NamedTuple):
    """The timing of one completed cycle."""

    worker: int
    ended: float
    """The time of CLOCK_MONOTONIC at which the release returned."""
    acquire_s: float
    cycle_s: float


class CycleLog:
    """The cycles and errors of all workers in a process. Arrays keep the garbage collector out of the measurement."""

    def __init__(self) -> None:
        self.stopping: object = False
        """A flag that the workers check before each cycle. They return once it is true."""
        self.errors: Counter[str] = Counter()
        self._workers = array("I")
        self._ended = array("d")
        self._acquires = array("d")
        self._cycles = array("d")

    def __len__(self) -> int:
        return len(self._cycles)

    def add(self, worker: int, started: float, acquired: float, ended: float) -> None:
        self._workers.append(worker)
        self._ended.append(ended)
        self._acquires.append(acquired - started)
        self._cycles.append(ended - started)

    def between(self, since: float, until: float) -> list[Cycle]:
        """Return the cycles that ended between two times of CLOCK_MONOTONIC."""
        # The arrays may differ in length, because another thread may be in the middle of add().
        rows = zip(self._workers, self._ended, self._acquires, self._cycles, strict=False)
        return [Cycle(*row) for row in rows if since <= row[1] < until]


async def run_cycles(client: TaskClient, worker: int, names: Iterable[str], log: CycleLog, errors: Errors = ()) -> None:
    """Acquire and release each name in turn until the log says to stop.

    An exception listed in ``errors`` is counted, and the loop continues. Other exceptions propagate.
    """
    clock = time.monotonic
    for name in names:
        if log.stopping:
            return
        try:
            started = clock()
            held = await client.acquire(name)
            acquired = clock()
            await client.release(held)
        except errors as error:
            log.errors[type(error).__name__] += 1
            await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        else:
            log.add(worker, started, acquired, clock())


def run_cycles_blocking(
    client: ThreadClient, worker: int, names: Iterable[str], log: CycleLog, errors: Errors, hold_s: float
) -> None:
    """Run the loop of :func:`run_cycles` in the calling thread, and hold each lock for ``hold_s`` seconds."""
    clock = time.monotonic
    for name in names:
        if log.stopping:
            return
        try:
            started = clock()
            held = client.acquire(name)
            acquired = clock()
            if hold_s:
                time.sleep(hold_s)
            client.release(held)
        except errors as error:
            log.errors[type(error).__name__] += 1
            time.sleep(PAUSE_AFTER_ERROR_S)
        else:
            log.add(worker, started, acquired, clock())


def lock_names(prefix: str, reused: int = 0) -> Iterator[str]:
    """Yield lock names without end. Repeat the first ``reused`` names, or use each name once if that is 0."""
    for count in itertools.count():
        yield f"{prefix}/{count % reused if reused else count}"
