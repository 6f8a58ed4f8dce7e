"""Finds the threads of the program that can still do work."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Collection
from types import FrameType
from typing import Any, Final

SECOND_LOOK_S: Final = 0.01
"""The pause before a second check. A pool worker that has just taken a job looks idle until it runs again."""


def working_threads(besides: Collection[int | None] = ()) -> set[int]:
    """Return the identifiers of the threads that can still work.

    That excludes the main thread, the SDK's own threads, idle workers of a ``ThreadPoolExecutor`` and ``besides``.
    """
    working = _look().difference(besides)
    if not working and _pool_queues():
        time.sleep(SECOND_LOOK_S)
        working = _look().difference(besides)
    return working


def queued_jobs() -> int:
    """Return the number of jobs that wait in the queues of all ``ThreadPoolExecutor`` objects."""
    return sum(queue.qsize() for queue in set(_pool_queues().values()))


def _look() -> set[int]:
    # Use both sources: the frames include threads that ``threading`` did not start, and ``threading`` includes gevent's
    # threads, which have no frames.
    threads, frames = threading.enumerate(), sys._current_frames()
    found = {thread.ident or 0 for thread in threads if thread.name.partition(" ")[0] != "holdfast"}
    if threading.get_ident() in frames:  # Otherwise gevent assigns the ids, and the main thread would look raw.
        found |= {ident for ident, frame in frames.items() if _is_raw(frame)}
    idle = {
        thread.ident
        for thread, queue in _pool_queues().items()
        if thread.ident in frames and _is_pool_loop(frames[thread.ident]) and queue.empty()
    }
    return found - idle - {threading.main_thread().ident}


def _is_raw(frame: FrameType) -> bool:
    """Return whether the frame's thread was started neither by ``threading`` nor by the SDK."""
    while frame.f_back is not None:
        frame = frame.f_back
    return frame.f_globals.get("__name__", "").partition(".")[0] not in ("threading", "holdfast")


def _is_pool_loop(frame: FrameType) -> bool:
    return (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("concurrent.futures.thread", "_worker")


def _pool_queues() -> dict[threading.Thread, Any]:
    """Return the job queue of each live thread pool worker.

    This reads a private table of the standard library. If the table is missing, all workers count as working.
    """
    queues = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {})
    return {thread: queues[thread] for thread in threading.enumerate() if thread in queues}
