"""The end of a process, at which clients that nobody closed give back what they hold."""

from __future__ import annotations

import asyncio
import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Final

from holdfast.threads import start_thread

SIGTERM_GRACE_S: Final = 10.0
"""How long a process may take to unwind after SIGTERM."""

_farewells: Final[list[Callable[[], None]]] = []


class _Noticed:
    pid = 0
    """Of the process whose end is noticed, if it is a child without ``atexit``."""


def at_end(farewell: Callable[[], None]) -> Callable[[], None]:
    """Call it when the process ends, perhaps more than once."""
    _farewells.append(farewell)
    return atexit.register(farewell)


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


def exit_on_sigterm() -> None:
    """Make SIGTERM raise ``SystemExit``, so that blocks end and locks are given back. By default Python dies at once.

    It does nothing if the program handles or ignores the signal, or outside the main thread.
    """
    handler = signal.getsignal(signal.SIGTERM)
    is_ours = isinstance(handler, partial) and handler.func is _unwind  # perhaps that of the parent process
    if threading.current_thread() is threading.main_thread() and (handler == signal.SIG_DFL or is_ours):
        signal.signal(signal.SIGTERM, partial(_unwind, os.getpid()))


def _unwind(pid: int, number: int, frame: FrameType | None) -> None:
    # A second signal ends the process at once. The timer does if a thread never ends or SystemExit is swallowed.
    signal.signal(number, signal.SIG_DFL)
    if os.getpid() != pid:
        os.kill(os.getpid(), number)  # a forked child did not ask for this
    start_thread("holdfast sigterm", _terminate_later)
    try:
        # Between two callbacks, not in the middle of one of the client's.
        asyncio.get_running_loop().call_soon_threadsafe(sys.exit, 128 + number)
    except RuntimeError:
        raise SystemExit(128 + number) from None


def _terminate_later() -> None:
    time.sleep(SIGTERM_GRACE_S)
    # Not by the signal: a container's first process ignores it, and a later campaign may handle it again.
    os._exit(128 + signal.SIGTERM)
