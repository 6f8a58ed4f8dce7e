"""Deadlines, and blocking calls that leave an event loop, or gevent's hub, free to run other work."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta
from functools import cache
from typing import Any, TypeVar

from holdfast._util.fork import after_fork_in_child
from holdfast._util.greenlets import running_gevent
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.durable import full_sync

T = TypeVar("T")


def seconds_of(duration: float | timedelta, name: str) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise InvalidArgument(
            f"{name} must be a finite, non-negative number of seconds, or a timedelta, got {duration!r}"
        )
    return seconds


@cache
def executor() -> ThreadPoolExecutor:
    """Return the thread pool for disk I/O. Its threads never wait for a guard.

    The loop's default executor is unsuitable. The program may fill it with calls that wait for a guard, and the guard's
    holder would then have no thread in which to release it.
    """
    return ThreadPoolExecutor(16, "holdfast-fencing")


after_fork_in_child(executor.cache_clear)


def current_task() -> asyncio.Task[Any] | None:
    """Return the running asyncio task, or None under a different async library, such as trio."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


async def in_thread(function: Callable[[], T]) -> T:
    """Call ``function`` in a thread, with the caller's context. It runs to its end even if the caller is cancelled."""
    if current_task() is None:
        return function()
    return await asyncio.shield(asyncio.wrap_future(executor().submit(copy_context().run, function)))


def sleep(seconds: float) -> None:
    (running_gevent() or time).sleep(seconds)


def fsync(descriptor: int) -> None:
    if (gevent := running_gevent()) is None:
        full_sync(descriptor)
    else:
        gevent.get_hub().threadpool.apply(full_sync, (descriptor,))
