"""Exit handlers with which unclosed clients release their locks when the process exits."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import Final

from holdfast._util.fork import notice_fork

SIGTERM_GRACE_S: Final = 10.0
"""How long a process may take to unwind after SIGTERM."""

# Only imports append to these lists, which are lock-free.
_handlers: Final[list[Callable[[], None]]] = []
_reasons_to_skip: Final[list[Callable[[], bool]]] = []


class _Installed:
    pid = 0
    """The id of the process for which :func:`install_exit_handlers` last ran."""


def at_exit(handler: Callable[[], None]) -> Callable[[], None]:
    """Register an exit handler. The handler may be called more than once."""

    def unless_skipped() -> None:
        notice_fork()
        if not any(applies() for applies in _reasons_to_skip.copy()):
            handler()

    _handlers.append(unless_skipped)
    atexit.register(unless_skipped)
    return handler


def skip_exit_handlers_if(applies: Callable[[], bool]) -> Callable[[], bool]:
    """Skip the exit handlers if ``applies()`` is true at exit."""
    _reasons_to_skip.append(applies)
    return applies


def install_exit_handlers() -> None:
    """Make sure that the exit handlers run in this process. Call this in every process that creates a client.

    Children forked by ``multiprocessing`` or by Celery's ``billiard`` skip ``atexit``, and run their own finalizers
    instead.
    """
    if _Installed.pid == os.getpid():
        return
    _Installed.pid = os.getpid()
    for package in ("multiprocessing", "billiard"):
        process, util = (sys.modules.get(f"{package}.{module}") for module in ("process", "util"))
        if process is not None and util is not None and process.current_process()._parent_pid is not None:
            # Run after the program's own finalizers. ``billiard`` does not wait for threads.
            util.Finalize(None, _run_exit_handlers, (package == "multiprocessing",), exitpriority=-1)


def install_again_after_fork(client: object) -> None:
    """Keep the handlers of an unpickled client. A fork server's child drops them after it has loaded its arguments."""
    if util := sys.modules.get("multiprocessing.util"):
        util.register_after_fork(client, _install_again)


def _install_again(_: object) -> None:
    _Installed.pid = 0
    install_exit_handlers()


def _run_exit_handlers(waits_for_threads: bool) -> None:
    """Run the exit handlers from a finalizer, but only after the child's other threads, which may still use their
    locks."""
    current = threading.current_thread()
    others = [thread for thread in threading.enumerate() if thread is not current and not thread.daemon]

    def run_handlers() -> None:
        for thread in others if waits_for_threads else ():
            thread.join()
        for handler in _handlers.copy():
            handler()

    if others and waits_for_threads:
        threading.Thread(target=run_handlers, name="holdfast farewell").start()
    else:
        run_handlers()
