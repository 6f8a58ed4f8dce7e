"""Threads of a client's own, and how the main thread is kept from being interrupted where it must not be.

Python runs signal handlers in the main thread, between any two steps of it, whichever thread the system gave the signal
to. Blocking signals there helps only if no other thread can get them. A client's own threads never do.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # typeshed leaves it out; see _mask
import _thread
import contextlib
import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from math import inf
from threading import get_ident, get_native_id
from typing import Final

COUNTED_MS: Final = 5.0
"""For so long the number of the program's threads counts as known, unless Python has started or ended one."""

START_S: Final = 0.1
"""A thread that has not begun after this time may never do so."""

log = logging.getLogger("holdfast")

_SIGNALS: Final = [
    getattr(signal, name)
    for name in (
        *("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGUSR1", "SIGUSR2", "SIGCHLD"),
        *("SIGCONT", "SIGTSTP", "SIGWINCH", "SIGPIPE", "SIGXCPU"),
    )
    if hasattr(signal, name)
]
"""What programs have handlers for."""
_BLOCK, _UNBLOCK, _SET = (getattr(signal, name, 0) for name in ("SIG_BLOCK", "SIG_UNBLOCK", "SIG_SETMASK"))
# ``signal.pthread_sigmask`` makes an enum of each signal that it returns, which takes a tenth of a call's time.
_mask: Final = getattr(_signal, "pthread_sigmask", None) or (lambda how, signals: ())
_CAN_BLOCK: Final = sys.platform == "linux" and hasattr(signal, "pthread_sigmask")

_TASKS: Final = "/proc/self/task"

_ours: Final[set[int]] = set()
"""Threads that get none of them."""
_ending: Final[set[int]] = set()
"""Likewise; the system may still know them."""


class _Main:
    """What is known of the main thread and its company."""

    is_alone = False
    counted_ms = -inf
    counted = 0
    """Threads of Python's, then."""
    blocks: Iterable[int] = ()
    """Signals that the program itself had blocked, then."""


def signals_can_be_blocked(now_ms: float) -> bool:
    """Whether no thread but the main one, which asks, and ours could get them."""
    is_recent = now_ms <= _Main.counted_ms + COUNTED_MS and _Main.counted == _thread._count()
    if not is_recent and _CAN_BLOCK:
        _Main.counted_ms, _Main.counted = now_ms, _thread._count()
        blocks = set(_mask(_BLOCK, ()))
        if not blocks.issuperset(_SIGNALS):  # or this is a handler that runs within block_signals
            _Main.blocks = blocks
        with contextlib.suppress(OSError):
            _Main.is_alone = os.stat(_TASKS).st_nlink - 2 == 1 + len(_ours) or not _others()
    return _Main.is_alone


def _others() -> set[int]:
    """Threads that are neither ours nor the main one."""
    threads = {int(task) for task in os.listdir(_TASKS)}
    _ending.intersection_update(threads)
    return threads - _ours - _ending - {os.getpid()}


def block_signals() -> Iterable[int]:
    """In the main thread. Returns what was blocked before. Handlers of signals that have come by now run within this
    call, and may raise."""
    return _mask(_BLOCK, _SIGNALS)


def unblock_signals(blocked: Iterable[int] | None) -> None:
    """All but what :meth:`block_signals` returned; None when it raised. Handlers of what has come meanwhile run within
    this call."""
    _mask(_SET, _Main.blocks if blocked is None else blocked)


def start_thread(name: str, work: Callable[[], None]) -> threading.Thread | None:
    """One that does not keep the program from ending; None when the system has no room for it."""
    starter = get_native_id()

    def run() -> None:
        me = get_native_id()
        if me == starter:  # gevent's threads all run in one of the system's, whose signals are the program's
            work()
            return
        _mask(_BLOCK, _SIGNALS)
        _ours.add(me)
        _Main.counted_ms = -inf
        try:
            work()
        finally:
            _ending.add(me)
            _ours.discard(me)

    thread = threading.Thread(target=run, name=name, daemon=True)
    try:
        if sys.version_info >= (3, 12) or starter in _ours or get_ident() == threading.main_thread().ident:
            thread.start()
        else:
            _start_by_another(thread)
    except RuntimeError as error:
        log.error("no thread could be started, without which locks are not renewed: %s", error)
        return None
    return thread


def start_thread_from_finalizer(name: str, work: Callable[[], None]) -> None:
    """Start a thread without waiting for it. A finalizer may run while its thread holds a mutex of ``threading``."""
    blocked = None
    try:
        blocked = block_signals()  # new threads inherit this
        with contextlib.suppress(RuntimeError):  # the system has no room, or the program is ending
            _thread.start_new_thread(start_thread, (name, work))
    finally:
        unblock_signals(blocked)


def _start_by_another(thread: threading.Thread) -> None:
    """Up to Python 3.11 a thread has the identifier of the one that starts it until its first step. What a time limit
    raises in that one (``PyThreadState_SetAsyncExc``) may end the new thread instead, for which ``Thread.start`` then
    waits for ever. So a thread that no time limit knows starts it, and a second one if the first came to this end."""
    is_first, is_started = threading.Lock(), threading.Lock()
    is_started.acquire()
    failed: list[RuntimeError] = []

    def start() -> None:
        if not is_first.acquire(blocking=False):
            return
        try:
            thread.start()
        except RuntimeError as error:
            failed.append(error)
        is_started.release()

    _thread.start_new_thread(start, ())
    while not is_started.acquire(timeout=START_S):
        _thread.start_new_thread(start, ())
    if failed:
        raise failed[0]


class Teller:
    """Calls what it is given, one after the other, in a thread that lives while there is something to call."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.calls: deque[Callable[[], object]] = deque()
        self._is_telling = False

    def tell(self, call: Callable[[], object]) -> None:
        self.calls.append(call)
        self.start()

    def start(self) -> None:
        """If there is something to tell; again where the system had no room for the thread."""
        if self.calls and not self._is_telling:
            self._is_telling = True
            if start_thread(self._name, self._tell_all) is None:
                self._is_telling = False

    def _tell_all(self) -> None:
        while self.calls:
            self.calls.popleft()()
        self._is_telling = False
        self.start()  # what came just now


@contextlib.contextmanager
def as_any_thread() -> Iterator[None]:
    """In one of ours, while it runs what is the program's: processes that are started there get the signals that this
    thread gets."""
    me = get_native_id()
    if me not in _ours:
        yield
        return
    _ours.discard(me)
    _Main.counted_ms = -inf
    _mask(_UNBLOCK, _SIGNALS)
    try:
        yield
    finally:
        _mask(_BLOCK, _SIGNALS)
        _ours.add(me)


def after_fork() -> None:
    """Threads of the parent are not there."""
    _ours.clear()
    _Main.counted_ms = -inf
