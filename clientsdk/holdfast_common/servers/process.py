"""Tunes a server's process: the limit on open files, signals, and the garbage collector."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import resource
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Any, Final

from holdfast_common.protocol.limits import CONNECTIONS_MAX

from .connections import RESERVE_DIVISOR
from .heap import heap_size

THRESHOLDS: Final = (5_000, 5, 2_000)
"""The garbage collector's thresholds, chosen to keep its pauses short.

Collecting the youngest generation costs about 0.4 us per garbage object, so 5,000 objects pause a server for 2 ms
(50,000 for 20 ms). Objects that survive five collections are scanned once more. The oldest generation, which may
contain millions of objects, is scanned as rarely as possible.
"""

GROWTH_FACTOR: Final = 1.5
"""The growth since the last collection of the whole heap at which the next one is due."""
STATE_PAUSE_S_MAX: Final = 0.2
"""The longest such collection in a server with a large state, whose replicas would all pause together."""
BLOCK_SCAN_S_MIN: Final = 0.35e-6
"""The time that a collection is expected to take for each memory block, unless the last one was slower."""
MEASURING_SHARE_MAX: Final = 0.002
"""The largest share of a server's time for measuring its heap, which is slower if that is large or fragmented."""

UNFROZEN_MAX: Final = 15_000
"""The number of objects above which a server with a large state freezes them. A held lock has three, unless the
node is compiled."""
ITEMS_PER_OBJECT: Final = 8
"""The number of list items that count as one object. A compiled node's rows cost the collector only as such items."""
TURNOVER_CHECK_S: Final = 0.5
BUSY_CHECK_S: Final = 0.05
"""The intervals at which such a server counts those objects while their number is steady, and while it is not."""
STEADY_OBJECTS: Final = 1_000

FREEING_STEP_S: Final = 0.002
"""The time for which freeing a discarded state may block the event loop."""
FREEING_PAUSE_S: Final = 0.010


class _HeapCollector:
    """Collects the whole heap, including frozen objects, whenever it has grown by ``GROWTH_FACTOR``.

    This bounds the memory of old reference cycles, which any release of a library can add. Additional
    connections do not count as growth, because a pause does most harm while a crowd of clients reconnects.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, pause_s_max: float) -> None:
        self._loop = loop
        self._pause_s_max = pause_s_max
        self._baseline = heap_size()
        self._block_scan_s = BLOCK_SCAN_S_MIN

    def check_periodically(self) -> None:
        started = time.thread_time()
        size = heap_size()
        interval_s = max(TURNOVER_CHECK_S, (time.thread_time() - started) / MEASURING_SHARE_MAX)
        # With PYTHONMALLOC=malloc, Python counts no blocks, and the pause is unknown.
        blocks = size.blocks or math.inf
        if size.growth_since(self._baseline) > GROWTH_FACTOR and blocks * self._block_scan_s <= self._pause_s_max:
            gc.unfreeze()
            _freeze_live_objects()
            self._block_scan_s = max(BLOCK_SCAN_S_MIN, (time.thread_time() - started) / blocks)
            self._baseline = heap_size()
        self._loop.call_later(interval_s, self.check_periodically)


class _StateFreezer:
    """A garbage collector callback that freezes all live objects as soon as there are ``UNFROZEN_MAX`` new ones.

    No collection then scans many more, however large the state is. Scanning a million held locks would pause all
    replicas at once for 0.7 s. Reference counting still frees frozen objects, unless they are part of a cycle.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._last_count = 0

    def __call__(self, phase: str, info: dict[str, Any]) -> None:
        """Schedule a count after each automatic collection, which is a sign that the state is growing."""
        if phase == "stop" and info["generation"] < len(THRESHOLDS) - 1 and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._freeze_if_many)

    def check_periodically(self) -> None:
        """Freeze the objects that have replaced frozen ones, now and at regular intervals.

        The collector runs only when allocations exceed deallocations. While locks are released as fast as they are
        acquired, it does not run at all, and its next run would scan every lock that was acquired meanwhile.
        """
        count = self._freeze_if_many()
        is_steady, self._last_count = abs(count - self._last_count) < STEADY_OBJECTS, count
        self._loop.call_later(TURNOVER_CHECK_S if is_steady else BUSY_CHECK_S, self.check_periodically)

    def _freeze_if_many(self) -> int:
        """Freeze the unfrozen objects if there are too many, and return how many there were."""
        # Count in single calls, because another thread cannot finish building a tuple while such a list refers to it.
        generations = range(len(THRESHOLDS))
        count = sum(map(len, map(gc.get_objects, generations)))
        lists = filter(list.__instancecheck__, chain.from_iterable(map(gc.get_objects, generations)))
        count += sum(map(len, lists)) // ITEMS_PER_OBJECT
        if count > UNFROZEN_MAX:
            _freeze_live_objects()
        return count


def _freeze_live_objects() -> None:
    # Collect first, because garbage that is frozen may never be freed.
    gc.collect()
    gc.freeze()


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pause the garbage collector, which would otherwise scan a large state again and again while it is built."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def freezing_new_objects() -> Iterator[None]:
    """Freeze the objects that the block creates, without scanning them. The block must leave little cyclic garbage.

    Otherwise :func:`tune_collector` would scan them, and pause a server that its peers already rely on.
    """
    gc.collect()
    with collector_paused():
        yield
        gc.freeze()


def tune_collector(*, has_large_state: bool = False) -> None:
    """Freeze the objects created during startup, and make later collections short and rare.

    Call this on the event loop once the server is running. ``has_large_state`` keeps the pauses short however
    large the heap is. It does not suit a server whose objects are mostly connections, whose cycles could then leak.
    """
    _freeze_live_objects()
    gc.set_threshold(*THRESHOLDS)
    loop = asyncio.get_running_loop()
    _HeapCollector(loop, STATE_PAUSE_S_MAX if has_large_state else math.inf).check_periodically()
    if has_large_state:
        freezer = _StateFreezer(loop)
        gc.callbacks.append(freezer)
        freezer.check_periodically()


def free_gradually(loop: asyncio.AbstractEventLoop, steps: Iterator[None]) -> None:
    """Run the steps that break the cycles among frozen objects, between the loop's other work."""

    def run() -> None:
        deadline = time.perf_counter() + FREEING_STEP_S
        for _ in steps:
            if time.perf_counter() >= deadline:
                free_gradually(loop, steps)
                return

    if not loop.is_closed():
        loop.call_later(FREEING_PAUSE_S, run)


NON_CONNECTION_FILES: Final = 1_000
"""The file descriptors needed besides accepted connections: journals, snapshots, links and listeners."""
_MACOS_OPEN_MAX: Final = 10_240


def _raise_file_limit(wanted: int) -> int:
    """Raise the limit on open files as far as the system allows, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS starts a process with 256 files, and can refuse the hard limit that it reports.
    for limit in (hard, max(soft, wanted), max(soft, _MACOS_OPEN_MAX)):
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return limit
    return soft


def prepare_process(log: logging.Logger, listeners: int) -> None:
    """Ignore SIGHUP and raise the limit on open files. Warn if it is too low for ``listeners`` listeners at full
    capacity."""
    # Log rotation and closed terminals send SIGHUP. Once the server runs, the signal reloads its certificates.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    wanted = listeners * (CONNECTIONS_MAX + 2 * CONNECTIONS_MAX // RESERVE_DIVISOR) + NON_CONNECTION_FILES
    limit = _raise_file_limit(wanted)
    if limit != resource.RLIM_INFINITY and limit < wanted:
        log.warning(
            "this process may open too few files for all connections: raise the limit (ulimit -Hn, or LimitNOFILE= of "
            "systemd)", extra={"limit": limit, "wanted": wanted},
        )  # fmt: skip
