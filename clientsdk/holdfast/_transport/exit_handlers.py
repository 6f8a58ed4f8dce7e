"""Exit handlers with which unclosed clients release their locks when the process exits."""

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
    """The id of the process for which :func:`notice_end` last ran."""


def at_end(farewell: Callable[[], None]) -> Callable[[], None]:
    """Register an exit handler. The handler may be called more than once."""

    def unless_skipped() -> None:
        if not any(applies() for applies in _reasons_to_skip):
            farewell()

    _farewells.append(unless_skipped)
    atexit.register(unless_skipped)
    return farewell


def skip_farewells_if(applies: Callable[[], bool]) -> Callable[[], bool]:
    """Skip the exit handlers if ``applies()`` is true at exit."""
    _reasons_to_skip.append(applies)
    return applies


def notice_end() -> None:
    """Make sure that the exit handlers run in this process. Call this in every process that creates a client.

    Children forked by ``multiprocessing`` or by Celery's ``billiard`` skip ``atexit``, and run their own finalizers
    instead.
    """
    if _Noticed.pid == os.getpid():
        return
    _Noticed.pid = os.getpid()
    for package in ("multiprocessing", "billiard"):
        process, util = (sys.modules.get(f"{package}.{module}") for module in ("process", "util"))
        if process is not None and util is not None and process.current_process()._parent_pid is not None:
            # Run after the program's own finalizers. ``billiard`` does not wait for threads.
            util.Finalize(None, _say_farewell, (package == "multiprocessing",), exitpriority=-1)


def _say_farewell(waits_for_threads: bool) -> None:
    """Run the exit handlers from a finalizer, but only after the child's other threads, which may still use their
    locks."""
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
