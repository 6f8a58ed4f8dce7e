"""The SDK's own threads, and the signal masks that protect the main thread from interruptions.

Python runs signal handlers in the main thread between any two bytecodes, whichever thread received the signal. Blocking
signals in the main thread therefore helps only if no other thread can receive them. The SDK's own threads always block
them.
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
"""How long the count of the program's threads is cached. It is refreshed earlier if a Python thread starts or ends."""

START_S: Final = 0.1
"""The time after which a new thread that has not started running is assumed to have been killed."""

log = logging.getLogger("holdfast")

_SIGNALS: Final = [
    int(getattr(signal, name))
    for name in (
        *("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGALRM", "SIGVTALRM", "SIGPROF", "SIGUSR1", "SIGUSR2", "SIGCHLD"),
        *("SIGCONT", "SIGTSTP", "SIGWINCH", "SIGPIPE", "SIGXCPU"),
    )
    if hasattr(signal, name)
]
"""The signals for which programs commonly install handlers."""
_BLOCK, _UNBLOCK, _SET = (int(getattr(signal, name, 0)) for name in ("SIG_BLOCK", "SIG_UNBLOCK", "SIG_SETMASK"))
# ``signal.pthread_sigmask`` converts each returned signal to an enum, which would take a tenth of a lock call's time.
_mask: Final = getattr(_signal, "pthread_sigmask", None) or (lambda how, signals: ())
_CAN_BLOCK: Final = sys.platform == "linux" and hasattr(signal, "pthread_sigmask")

_TASKS: Final = "/proc/self/task"

_ours: Final[set[int]] = set()
"""The native ids of the SDK's threads that block these signals."""
_ending: Final[set[int]] = set()
"""The native ids of SDK threads that are exiting. The system may still list them."""


class _Main:
    """The cached state of the main thread and the program's other threads."""

    is_alone = False
    counted_ms = -inf
    counted = 0
    """The number of Python threads at the last count."""
    blocks: Iterable[int] = ()
    """The signals that the program itself had blocked when the threads were last counted."""


def signals_can_be_blocked(now_ms: float) -> bool:
    """Return whether blocking signals in the main thread is enough, because no other thread could receive them."""
    is_recent = now_ms <= _Main.counted_ms + COUNTED_MS and _Main.counted == _thread._count()
    if not is_recent and _CAN_BLOCK:
        _Main.counted_ms, _Main.counted = now_ms, _thread._count()
        blocks = set(_mask(_BLOCK, ()))
        if not blocks.issuperset(_SIGNALS):  # Otherwise this is a signal handler that runs inside block_signals.
            _Main.blocks = blocks
        try:
            _Main.is_alone = os.stat(_TASKS).st_nlink - 2 == 1 + len(_ours) or not _others()
        except OSError:
            pass  # Without /proc, the previous result stands.
    return _Main.is_alone


def _others() -> set[int]:
    """Return the native ids of all threads except the main thread and the SDK's own."""
    threads = {int(task) for task in os.listdir(_TASKS)}
    _ending.intersection_update(threads)
    return threads - _ours - _ending - {os.getpid()}


def block_signals() -> Iterable[int]:
    """Block signals in the calling thread, and return the previous mask.

    Handlers of signals that have already arrived run during this call, and may raise.
    """
    return _mask(_BLOCK, _SIGNALS)


def unblock_signals(blocked: Iterable[int] | None) -> None:
    """Restore the signal mask that :func:`block_signals` returned. Pass None if :func:`block_signals` raised.

    Handlers of signals that arrived in the meantime run during this call.
    """
    _mask(_SET, _Main.blocks if blocked is None else blocked)


def start_thread(name: str, work: Callable[[], None]) -> threading.Thread | None:
    """Start a daemon thread that blocks signals. Return None if the system cannot start another thread."""
    starter = get_native_id()

    def run() -> None:
        me = get_native_id()
        if me == starter:  # gevent runs all its threads in one system thread, which must keep receiving signals.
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
        log.error("cannot start a background thread, so locks may not be renewed: %s", error)
        return None
    return thread


def start_thread_from_finalizer(name: str, work: Callable[[], None]) -> None:
    """Start a thread without waiting for it to run.

    This is for finalizers, which may run while the current thread holds an internal mutex of ``threading``.
    """
    blocked = None
    try:
        blocked = block_signals()  # New threads inherit the mask.
        with contextlib.suppress(RuntimeError):  # The system is out of threads, or the program is exiting.
            _thread.start_new_thread(start_thread, (name, work))
    finally:
        unblock_signals(blocked)


def _start_by_another(thread: threading.Thread) -> None:
    """Start a thread from a temporary thread, to avoid a hang in Python 3.11 and earlier.

    In those versions a new thread has its starter's identifier until it first runs. An exception that a timeout library
    raises in the starter (``PyThreadState_SetAsyncExc``) may kill the new thread instead, and ``Thread.start`` then
    waits forever. The temporary thread can be killed in the same way, so another one is started if the first does not
    finish in time.
    """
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
    """A queue of callbacks. They run in order, in a thread that exists only while the queue is not empty."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.calls: deque[Callable[[], object]] = deque()
        self._is_telling = False

    def tell(self, call: Callable[[], object]) -> None:
        self.calls.append(call)
        self.start()

    def start(self) -> None:
        """Start the thread if callbacks are queued. Call this again if the system could not start the thread before."""
        if self.calls and not self._is_telling:
            self._is_telling = True
            if start_thread(self._name, self._tell_all) is None:
                self._is_telling = False

    def _tell_all(self) -> None:
        while self.calls:
            self.calls.popleft()()
        self._is_telling = False
        self.start()  # A callback may have been added just now.


@contextlib.contextmanager
def as_any_thread() -> Iterator[None]:
    """Unblock signals while an SDK thread runs the program's code, because child processes inherit the signal mask."""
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
    """Forget the parent's threads in a forked child."""
    _ours.clear()
    _Main.counted_ms = -inf
