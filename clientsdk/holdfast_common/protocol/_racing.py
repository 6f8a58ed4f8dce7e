"""Tries several servers, or several addresses of one server, with overlapping attempts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar

from .errors import Unavailable

STAGGER_S: Final = 0.5
"""The head start of an attempt over the next one."""

Target = TypeVar("Target")
Opened = TypeVar("Opened")


async def race(
    targets: Sequence[Target],
    dial: Callable[[Target], Coroutine[Any, Any, Opened]],
    discard: Callable[[Opened], object],
) -> Opened:
    """Return the first result of ``dial``, and pass any others to ``discard``.

    An attempt begins when an earlier one fails or the last one has had its head start. If every target is unreachable,
    raise the last error. Raise any other error at once.
    """
    waiting = list(targets)
    running: list[asyncio.Task[Opened]] = []

    def clean_up(task: asyncio.Task[Opened]) -> None:
        if not task.cancelled() and task.exception() is None:
            discard(task.result())

    try:
        while True:
            if waiting:
                running.append(asyncio.create_task(dial(waiting.pop(0))))
            await asyncio.wait(running, timeout=STAGGER_S if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                if not (isinstance(task.exception(), OSError | Unavailable) and (running or waiting)):
                    try:
                        return task.result()
                    finally:
                        del task  # Its error's traceback refers to this frame.
    finally:
        for task in running:
            task.cancel()
            task.add_done_callback(clean_up)
