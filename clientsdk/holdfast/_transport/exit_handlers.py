"""The end of a process, at which clients that nobody closed give back what they hold."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Final

SIGTERM_GRACE_S: Final = 10.0
"""How long a process may take to unwind after SIGTERM."""

_farewells: Final[list[Callable[[], None]]] = []
_reasons_to_skip: Final[list[Callable[[], bool]]] = []


class _Noticed:
    pid = 0
    """Of the process whose end is noticed, if it is a child without ``atexit``."""


def at_end(farewell: Callable[[], None]) -> Callable[[], None]:
    """Call it when the process ends, perhaps more than once."""

    def unless_skipped() -> None:
        if not any(applies() for applies in _reasons_to_skip):
            farewell()

    _farewells.append(unless_skipped)
    atexit.register(unless_skipped)
    return farewell


def skip_farewells_if(applies: Callable[[], bool]) -> Callable[[], bool]:
    """Release nothing at the end of the process if ``applies()`` is true then. The leases expire instead."""
    _reasons_to_skip.append(applies)
    return applies


def notice_end() -> None:
    """To be called in each process that makes a client. Children that ``multiprocessing`` has forked, and those of
    Celery's ``billiard``, end without ``atexit``, but with finalizers of their own."""
    if _Noticed.pid == os.getpid():
        return
    _Noticed.pid = os.getpid()
    for package in ("multiprocessing", "billiard"):
        process, util = (sys.modules.get(f"{package}.{module}") for module in ("process", "util"))
        if process is not None and util is not None and process.current_process()._parent_pid is not None:
            # After those that programs register. ``billiard`` does not wait for threads.
            util.Finalize(None, _say_farewell, (package == "multiprocessing",), exitpriority=-1)


def _say_farewell(waits_for_threads: bool) -> None:
    """Finalizers run before the child waits for its threads, which may go on using what they hold."""
    me = threading.current_thread()
    others = [thread for thread in threading.enumerate() if thread is not me and not thread.daemon]

    def say() -> None:
        for thread in others if waits_for_threads else ():
            thread.join()
        for farewell in _farewells:
            farewell()

    if others and waits_for_threads:
        threading.Thread(target=say, name="holdfast farewell").start()
    else:
        say()
