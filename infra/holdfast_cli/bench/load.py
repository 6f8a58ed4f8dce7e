"""One load process, run as ``python -m holdfast_cli.bench.load``.

The process reads a `LoadShare` and prints ``ready``. It generates load until it reads a `Window`, and only then
evaluates and writes its `Measurements`.
"""

from __future__ import annotations

import asyncio
import itertools
import mmap
import os
import struct
import sys
import time
from array import array
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TypeVar

import msgspec

import holdfast
from holdfast.errors import HoldfastError

from .spec import LoadShare, Measurements, Mode, Window

BENCH_TTL_S = 30.0
PAUSE_AFTER_ERROR_S = 0.05
_TIMESTAMP = struct.Struct("d")
_T = TypeVar("_T")


class Load:
    """The workers of one client. For each cycle they record its end time and the durations of its phases."""

    def __init__(self, client: holdfast.Client, share: LoadShare, last_release: mmap.mmap) -> None:
        self._client = client
        self._load_share = share
        self._last_release = last_release
        self._stopping = False
        self._end_times = array("d")
        self._acquire_durations_s = array("d")
        self._cycle_durations_s = array("d")
        self._handoff_times = array("d")
        self._handoff_durations_s = array("d")
        self._errors: Counter[str] = Counter()

    async def run(self, window_future: asyncio.Future[Window]) -> Measurements:
        """Generate load until the parent sends the measured time interval, and return the latencies within it."""
        share = self._load_share
        workload = self._cycle_own_locks if share.mode == Mode.CYCLE else self._cycle_shared_lock
        worker_ids = range(share.first_worker, share.first_worker + share.workers)
        workers = [asyncio.create_task(self._run_worker(workload, worker_id)) for worker_id in worker_ids]
        window = await window_future
        self._stopping = True
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        return self._measurements_in(window)

    async def _run_worker(self, workload: Callable[[int], Coroutine[None, None, None]], worker_id: int) -> None:
        while not self._stopping:
            try:
                await workload(worker_id)
            except HoldfastError as error:
                self._errors[type(error).__name__] += 1
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _cycle_own_locks(self, worker_id: int) -> None:
        new_lock, clock = self._client.lock, time.monotonic
        record_end, record_acquire, record_cycle = (
            self._end_times.append,
            self._acquire_durations_s.append,
            self._cycle_durations_s.append,
        )
        prefix = f"bench/{self._load_share.run}/{worker_id}/{len(self._end_times)}"
        for count in itertools.count():
            lock = new_lock(f"{prefix}/{count}", ttl=BENCH_TTL_S)
            started_at = clock()
            await lock.acquire()
            acquired_at = clock()
            await lock.release()
            now = clock()
            record_end(now)
            record_acquire(acquired_at - started_at)
            record_cycle(now - started_at)

    async def _cycle_shared_lock(self, worker_id: int) -> None:
        clock, last_release = time.monotonic, self._last_release
        name = f"bench/{self._load_share.run}"
        while True:
            lock = self._client.lock(name, ttl=BENCH_TTL_S)
            started_at = clock()
            await lock.acquire()
            acquired_at = clock()
            (released_at,) = _TIMESTAMP.unpack_from(last_release)
            if released_at > started_at:
                # The lock was released while this worker waited. The time since that release is the hand-off.
                self._handoff_times.append(acquired_at)
                self._handoff_durations_s.append(acquired_at - released_at)
            _TIMESTAMP.pack_into(last_release, 0, clock())
            await lock.release()
            now = clock()
            self._end_times.append(now)
            self._acquire_durations_s.append(acquired_at - started_at)
            self._cycle_durations_s.append(now - started_at)

    def _measurements_in(self, window: Window) -> Measurements:
        return Measurements(
            _sorted_in_window(window, self._end_times, self._acquire_durations_s),
            _sorted_in_window(window, self._end_times, self._cycle_durations_s),
            _sorted_in_window(window, self._handoff_times, self._handoff_durations_s),
            dict(self._errors),
        )


def _sorted_in_window(window: Window, times: array[float], values: array[float]) -> list[float]:
    return sorted(value for when, value in zip(times, values, strict=True) if window.since <= when < window.until)


async def _run(share: LoadShare, last_release: mmap.mmap) -> Measurements:
    async with holdfast.connect(share.url, share.api_key) as client:
        window = asyncio.get_running_loop().run_in_executor(None, _read_window)
        print("ready", flush=True)
        return await Load(client, share, last_release).run(window)


def _read_window() -> Window:
    """Wait for the parent to send the start and end of the measured time interval on standard input."""
    line = sys.stdin.buffer.readline()
    if not line:
        # The parent process has exited.
        os._exit(1)
    return msgspec.json.decode(line, type=Window)


def main() -> None:
    """Run the workload given on standard input, and write the measurements to standard output.

    ``share.stamp`` is the file in which all load processes keep the time of the last release.
    """
    share = msgspec.json.decode(sys.stdin.buffer.readline(), type=LoadShare)
    with Path(share.stamp).open("r+b") as file, mmap.mmap(file.fileno(), _TIMESTAMP.size) as last_release:
        measurements = run_on_best_loop(_run(share, last_release))
    # Bypass sys.stdout, which with PYTHONUNBUFFERED may write only part of the data without raising.
    with open(sys.stdout.fileno(), "wb", closefd=False) as output:
        output.write(msgspec.msgpack.encode(measurements))


def run_on_best_loop(coroutine: Coroutine[None, None, _T]) -> _T:
    try:
        import uvloop  # noqa: PLC0415 - optional; installed with the servers
    except ModuleNotFoundError:
        return asyncio.run(coroutine)
    return uvloop.run(coroutine)


if __name__ == "__main__":
    main()
