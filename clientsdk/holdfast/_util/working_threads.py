"""Finds the threads of the program that can still do work."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from typing import Final

from holdfast._util.introspection import is_pool_loop, is_raw_thread, pool_queues, thread_frames

RECHECK_S: Final = 0.01
"""The pause before a second check. A pool worker that has just taken a job looks idle until it runs again."""


def is_sdk_thread(thread: threading.Thread) -> bool:
    """Return whether the SDK has started this thread for its own background work or for callbacks."""
    return thread.name.partition(" ")[0] == "holdfast"


def working_threads(besides: Collection[int | None] = ()) -> set[int]:
    """Return the identifiers of the threads that can still work.

    That excludes the main thread, the SDK's own threads, idle workers of a ``ThreadPoolExecutor`` and ``besides``.
    """
    working = _scan_threads().difference(besides)
    if not working and pool_queues():
        time.sleep(RECHECK_S)
        working = _scan_threads().difference(besides)
    return working


def queued_jobs() -> int:
    """Return the number of jobs that wait in the queues of all ``ThreadPoolExecutor`` objects."""
    return sum(queue.qsize() for queue in set(pool_queues().values()))


def _scan_threads() -> set[int]:
    """Return the ids of all threads except the main thread, the SDK's own threads and idle pool workers."""
    # Use both sources: the frames include threads that ``threading`` did not start, and ``threading`` includes gevent's
    # threads, which have no frames.
    threads, frames = threading.enumerate(), thread_frames()
    thread_ids = {thread.ident or 0 for thread in threads if not is_sdk_thread(thread)}
    if threading.get_ident() in frames:  # Otherwise gevent assigns the ids, and the main thread would look raw.
        thread_ids |= {ident for ident, frame in frames.items() if is_raw_thread(frame)}
    idle = {
        thread.ident
        for thread, queue in pool_queues().items()
        if thread.ident in frames and is_pool_loop(frames[thread.ident]) and queue.empty()
    }
    return thread_ids - idle - {threading.main_thread().ident}
