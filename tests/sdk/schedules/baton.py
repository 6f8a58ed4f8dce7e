"""Runs threads one at a time, in a seeded order and on a simulated clock.

Only the thread that has the baton runs. It passes the baton on when it would block, or when it is held up. The thread
that has created the baton moves the clock whenever no other thread can run.
"""

from __future__ import annotations

import _thread
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from random import Random

from .places import global_tables

EARLY_WAKEUPS_MAX = 1000
"""The number of timeouts that may end early while the clock's own thread is blocked."""


class Deadlocked(BaseException):
    """The clock's thread waits for a mutex that no thread will release."""


def never() -> bool:
    return False


class _Seat:
    """The state of a thread that takes turns."""

    def __init__(self) -> None:
        self.gate = _thread.allocate_lock()
        self.gate.acquire()
        self.is_ready: Callable[[], object] = never
        self.until_s = 0.0
        self.is_held_up = False
        self.handler: Callable[[], None] | None = None


class _Mutex:
    """A ``threading.Lock`` that passes the baton on instead of blocking. For other threads it is an ordinary one."""

    def __init__(self) -> None:
        self._lock = _thread.allocate_lock()
        self.release, self.locked = self._lock.release, self._lock.locked
        self._at_fork_reinit = self._lock._at_fork_reinit

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._lock.acquire(False):
            return True
        if not (blocking and timeout and (baton := Baton.current) and baton.has_caller):
            return self._lock.acquire(blocking, timeout)
        baton.wait(lambda: not self.locked(), inf if timeout < 0 else timeout)
        return self._lock.acquire(False)

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()


def _global_mutexes() -> list[tuple[dict, object]]:
    """Find the real mutexes in the SDK's global variables and tables, and return the table and the key of each."""
    kinds = _thread.LockType, _thread.RLock
    return [(table, key) for table in global_tables() for key, value in table.items() if type(value) in kinds]


class Baton:
    current: Baton | None = None

    def __init__(self, seed: int) -> None:
        self.now_s = 0.0
        self._rng = Random(f"baton {seed}")
        self._clock = _Seat()
        self._seats = {threading.get_ident(): self._clock}
        self._starting = 0
        """The id of the thread that is inside ``Thread.start``, where it really has to block."""
        self._ended: threading.Thread | None = None
        self._is_clock_idle = self._is_over = False
        self._early_wakeups = 0
        self._real_start, self._real_join, self._real_sleep = threading.Thread.start, threading.Thread.join, time.sleep

    @property
    def has_caller(self) -> bool:
        """Whether the calling thread takes turns."""
        return (ident := threading.get_ident()) in self._seats and ident != self._starting

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the blocking parts of the standard library, as gevent does."""
        with ExitStack() as undo:

            def replace(owner: object, name: str, value: object) -> None:
                undo.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)

            replace(Baton, "current", self)
            replace(threading, "Lock", _Mutex)
            replace(threading, "_allocate_lock", threading.Lock)
            replace(threading, "RLock", threading._PyRLock)
            replace(threading.Thread, "start", lambda thread: self._start(thread))  # noqa: PLW0108 - must bind
            replace(threading.Thread, "join", lambda thread, timeout=None: self._join(thread, timeout))
            replace(_thread, "start_new_thread", lambda work, args: threading.Thread(target=work, args=args).start())
            replace(queue, "SimpleQueue", queue.Queue)
            replace(time, "sleep", self._sleep)
            for table, key in _global_mutexes():
                undo.callback(table.__setitem__, key, table[key])
                table[key] = _Mutex() if type(table[key]) is _thread.LockType else threading.RLock()
            undo.callback(self._end_threads)
            yield

    def wait(self, is_ready: Callable[[], object], seconds: float = inf, *, is_held_up: bool = False) -> None:
        """Let other threads run until the condition is true or the time has passed."""
        seat, until_s = self._seats[threading.get_ident()], round(self.now_s + seconds, 6)
        while not self._is_over:
            seat.is_ready, seat.until_s, seat.is_held_up = is_ready, until_s, is_held_up
            if (successor := self._choose()) is not seat:
                successor.gate.release()
                self._take(seat)
            if seat is self._clock and self._early_wakeups > EARLY_WAKEUPS_MAX:
                raise Deadlocked
            if handler := seat.handler:
                seat.handler = None
                handler()
            elif not self._is_over:
                return
        raise SystemExit

    def run_others(self) -> None:
        """Return to the clock's thread when all other threads wait."""
        self._is_clock_idle, self._early_wakeups = True, 0
        self.wait(never)
        self._is_clock_idle = False

    def signal(self, ident: int, handler: Callable[[], None]) -> None:
        """Make a waiting thread call ``handler``. It goes on waiting unless that raises."""
        self._seats[ident].handler = handler

    def _choose(self) -> _Seat:
        seats = self._seats.values()
        if self._is_over:
            return self._clock
        if ready := [seat for seat in seats if seat.until_s <= self.now_s or seat.handler or seat.is_ready()]:
            return self._rng.choice(ready)
        if self._is_clock_idle:
            return self._clock
        # The clock itself waits for a thread, so a wait has to end early.
        if held_up := [seat for seat in seats if seat.is_held_up]:
            return self._rng.choice(held_up)
        first = min(seats, key=lambda seat: seat.until_s)
        self._early_wakeups += 1 if first.until_s < inf else EARLY_WAKEUPS_MAX + 1
        return self._clock if self._early_wakeups > EARLY_WAKEUPS_MAX else first

    def _take(self, seat: _Seat) -> None:
        seat.gate.acquire()
        if ended := self._ended:  # Its finalizers and ``is_alive()`` must not race with this thread.
            self._ended = None
            self._real_join(ended)

    def _start(self, thread: threading.Thread) -> None:
        if not self.has_caller:
            self._real_start(thread)
            return
        seat = _Seat()

        def run() -> None:
            self._take(seat)
            del thread.run
            try:
                thread.run()
            finally:
                del self._seats[thread.ident]
                self._ended = thread
                self._choose().gate.release()

        thread.run, self._starting = run, threading.get_ident()
        self._real_start(thread)
        self._seats[thread.ident], self._starting = seat, 0

    def _join(self, thread: threading.Thread, timeout: float | None = None) -> None:
        if self.has_caller and thread.is_alive() and (seat := self._seats.get(thread.ident)):
            self.wait(lambda: seat not in self._seats.values(), inf if timeout is None else timeout)
        else:
            self._real_join(thread, timeout)

    def _sleep(self, seconds: float) -> None:
        if self.has_caller:
            self.wait(never, seconds)
        else:
            self._real_sleep(seconds)

    def _end_threads(self) -> None:
        """Raise ``SystemExit`` in the threads that a failed program has left waiting."""
        self._is_over = True
        del self._seats[threading.get_ident()]
        while self._seats:
            next(iter(self._seats.values())).gate.release()
            self._take(self._clock)
