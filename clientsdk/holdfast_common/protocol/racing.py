"""Tries several servers, or several addresses of one server, with overlapping attempts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Final, TypeVar

from .errors import Unavailable

STAGGER_S: Final = 0.5
"""The head start of an attempt over the next one."""

Target = TypeVar("Target")
Opened = TypeVar("Opened")


def join_failures(failures: Iterable[str]) -> str:
    """Join strings of the form ``ADDRESS: REASON`` in a fixed order, and give a reason that addresses share once."""
    addresses: dict[str, list[str]] = {}
    for failure in sorted(set(failures)):
        address, separator, reason = failure.partition(": ")
        addresses.setdefault(separator + reason, []).append(address)
    return "; ".join(", ".join(each) + reason for reason, each in addresses.items())


async def race(
    targets: Sequence[Target],
    dial: Callable[[Target], Coroutine[Any, Any, Opened]],
    discard: Callable[[Opened], object],
) -> Opened:
    """Return the first result of ``dial``, and pass any others to ``discard``.

    An attempt begins when an earlier one fails or the last one has had its head start. If every target is unreachable,
    raise one :class:`Unavailable` with the messages of all, or else the last ``OSError``. Raise other errors at once.
    """
    waiting = list(targets)
    running: list[asyncio.Task[Opened]] = []
    failures: list[str] = []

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
                if isinstance(task.exception(), Unavailable):
                    failures.append(str(task.exception()))
                    if not (running or waiting):
                        raise Unavailable(join_failures(failures))
                elif not (isinstance(task.exception(), OSError) and (running or waiting)):
                    try:
                        return task.result()
                    finally:
                        del task  # Its error's traceback refers to this frame.
    finally:
        for task in running:
            task.cancel()
            task.add_done_callback(clean_up)
