"""The way of clients for threads: whoever calls talks to the socket itself.

One thread at a time uses the core, for some microseconds: that is its *turn*. One thread *listens* to the socket for
all that wait; where a single thread calls, it does both, and no other is woken. While nobody calls, the *keeper*
listens: a thread that is started as soon as something is held, and that renews it.

Nothing interrupts a turn. In the main thread signals are blocked for its time, which takes that no other thread of the
program could get them instead; where there are others, the keeper takes the turns of the main thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import select
import ssl
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextvars import copy_context
from functools import partial
from math import ceil, inf
from random import Random
from socket import socketpair
from threading import get_ident
from typing import Any, Final, Generic, TypeVar

import msgspec

from holdfast._transport.base import Connector, log
from holdfast._transport.blocking_connection import BlockingConnection
from holdfast._transport.dns import addresses_within
from holdfast._transport.threads import (
    Teller,
    as_any_thread,
    block_signals,
    signals_can_be_blocked,
    start_thread,
    unblock_signals,
)
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms, wall_ms
from holdfast.core.runtime import settle
from holdfast.errors import BadMessage, ClientClosed, HoldfastError, OutcomeUnknown
from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.messages import Msg, Welcome

LOOK_S: Final = 0.02
"""The keeper listens when nobody has called for so long."""
DOZE_S: Final = 1.0
"""Longest sleep of whoever listens, and of the keeper."""
OVERDUE_MS: Final = 50.0
"""So late nobody else will do what was due."""
RETRY_MS: Final = 100.0
"""Pause before a thread is started again that the system had no room for."""
ALARMS_MAX: Final = 4096
"""Taken note of at once."""

T = TypeVar("T")


class Waiter:
    """What a call awaits; it goes on in the turn in which this is settled."""

    __slots__ = ("_calls", "_error", "_is_done", "_ready", "_result")

    def __init__(self, ready: deque[BlockingCall[Any]]) -> None:
        self._ready = ready
        self._calls: list[BlockingCall[Any]] = []
        self._is_done = False
        self._result: Any = None
        self._error: BaseException | None = None

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: Any, /) -> None:
        self._result = result
        self._end()

    def set_exception(self, exception: BaseException, /) -> None:
        self._error = exception
        self._end()

    def _end(self) -> None:
        self._is_done = True
        for call in self._calls:
            if call.awaits is self:
                self._ready.append(call)

    def __await__(self) -> Generator[Waiter, None, Any]:
        while not self._is_done:
            yield self
        if self._error is not None:
            raise self._error
        return self._result

    def bring_on(self, call: BlockingCall[Any]) -> None:
        self._calls.append(call)


class BlockingCall(Generic[T]):
    """A coroutine that goes on in turns, whoever takes them, while one thread waits for its end."""

    __slots__ = ("_bell", "_context", "_error", "_on_end", "_result", "_work", "awaits", "is_over")

    def __init__(self, work: Coroutine[Any, Any, T], on_end: Callable[[], None] | None = None) -> None:
        self._work = work
        self._context = copy_context()
        """The caller's, with its current span: another thread may take the turn."""
        self._on_end = on_end
        self._bell: threading.Lock | None = None
        self._result: T
        self._error: BaseException | None = None
        self.awaits: Waiter | None = None
        self.is_over = False

    def go_on(self, error: BaseException | None = None) -> None:
        """Raises what has nothing to do with the work: an interruption of the thread that it goes on in."""
        if self.is_over:
            return
        try:
            waiter = self._context.run(self._work.send, None) if error is None else self._work.throw(error)
        except StopIteration as end:
            self._result = end.value
        except BaseException as failure:  # noqa: BLE001 - it is told to whoever waits
            self._error = failure
        else:
            self.awaits = waiter
            waiter.bring_on(self)
            return
        self.is_over = True
        self.ring()
        if self._on_end is not None:
            self._on_end()
        if self._error is not None and not _is_own(self._error):
            raise self._error

    def cancel(self) -> None:
        self.go_on(asyncio.CancelledError())

    def expect_ring(self) -> None:
        """Within a turn: :meth:`sleep` ends with the next ring."""
        if self._bell is None:
            self._bell = threading.Lock()
            self._bell.acquire()

    def sleep(self) -> None:
        assert self._bell is not None
        self._bell.acquire()

    def ring(self) -> None:
        if self._bell is not None:
            ring(self._bell)

    def result(self) -> T:
        if isinstance(self._error, asyncio.CancelledError):
            raise ClientClosed("the client was closed")
        if self._error is not None:
            raise self._error
        return self._result


def _is_own(error: BaseException) -> bool:
    """Whether a call can raise it by itself. What breaks in from elsewhere is of another library, or ends programs."""
    if isinstance(error, HoldfastError | asyncio.CancelledError | msgspec.MsgspecError):
        return True
    return isinstance(error, Exception) and type(error).__module__ == "builtins"


def ring(bell: threading.Lock) -> None:
    with contextlib.suppress(RuntimeError):  # it has rung already
        bell.release()


class BlockingLink(Connector):
    """Any thread may use :meth:`run`, :meth:`soon`, :meth:`surely` and :meth:`call_back`; all else belongs to whoever
    has the turn."""

    def __init__(
        self,
        address: Address,
        api_key: str,
        timeout_s: float,
        tls: ssl.SSLContext | None,
        *,
        clock_ms: Callable[[], float] = boottime_ms,
        wall: Callable[[], float] = wall_ms,
        rng: Random | None = None,
    ) -> None:
        super().__init__(address, api_key, timeout_s, tls, clock_ms, wall, rng)
        self._main = threading.main_thread().ident
        self._using = threading.Lock()
        """The turn."""
        self._user = 0
        """Who has it."""
        self._listener = 0
        """Who listens. No more than a hint: two that do are no harm."""
        self._alarm, self._alarmed = socketpair()
        self._alarm.setblocking(False)
        self._alarmed.setblocking(False)
        self._asleep_until_ms = 0.0
        """When whoever listens will look at the clock; 0 when nobody sleeps."""
        self._due_ms = inf
        self._has_to_flush = False
        self._inbox: deque[Callable[[], object]] = deque()
        self._ready: deque[BlockingCall[Any]] = deque()
        self.waiter = partial(Waiter, self._ready)
        self._waiting: dict[BlockingCall[Any], None] = {}
        """Calls whose threads sleep while another listens."""
        self._served: dict[BlockingCall[Any], None] = {}
        """Those that the keeper takes the turns of."""
        self._calls = 0
        """How many there were that took their own turns."""
        self._keeper: threading.Thread | None = None
        self._bell = threading.Lock()
        """Wakes the keeper."""
        self._bell.acquire()
        self._dozes = False
        self._connection: BlockingConnection | None = None
        self._wanted = False
        """Whether there shall be a connection."""
        self._is_dialing = False
        self._closed = threading.Event()
        self._news = Teller("holdfast news")
        """Sets events: the program's threads may be in the middle of using them, which no turn may wait for."""
        self._callbacks = Teller("holdfast callbacks")
        """They may keep their thread."""
        self._logs = Teller("holdfast log")
        """Handlers of logs may block, too, or wait for a thread that waits for a turn."""
        self.is_broken = False
        """Whether a turn was interrupted after all: nothing here can be relied on any more."""

    # Calls.

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of ``work``. Interrupting the caller cancels it."""
        me = get_ident()
        call = BlockingCall(work)
        if self._user == me:
            self.soon(call.go_on)
            raise OutcomeUnknown("called by __del__ in the middle of another call of this thread: it is done soon")
        nested = self._listener == me
        """Whether this is a signal handler, and what it interrupts listens."""
        try:
            self._see_through(call, me)
        except BaseException:
            if self.is_broken:
                work.close()
            else:
                self.surely(call.cancel)
            raise
        finally:
            self._leave(call, me, nested=nested)
        if self._keeper is None and (self.core.is_engaged or self._listeners):
            self._start_keeper()
        if self.reporter is not None and self.reporter.pending:
            self.reporter.flush()  # outside the turn: an exporter that blocks must not hold up renewals
        return call.result()

    def _see_through(self, call: BlockingCall[Any], me: int) -> None:
        has_begun = False
        while not call.is_over:
            if has_begun and self._listener != me:
                self._take_seat(call, me)
            # Each time: a callback, say, may have started threads since.
            elif me == self._main and not signals_can_be_blocked(self._clock_ms()) and self._start_keeper():
                self._have_served(call)
            elif not has_begun:
                has_begun = True
                self._calls += 1
                self._turn(call.go_on)
            else:
                self._listen()

    def _take_seat(self, call: BlockingCall[Any], me: int) -> None:
        """Listen from now on, or sleep until the call is over or whoever listens has left."""
        if self._listener:
            self._start_keeper()  # should whoever listens be interrupted, and tell nobody
            call.expect_ring()
            self._waiting[call] = None
        # Looked at last: who listened may have left just now, or have had our answer, and not have seen us.
        if not self._listener or self._closed.is_set():
            self._listener = me
        elif not call.is_over:
            call.sleep()

    def _leave(self, call: BlockingCall[Any], me: int, *, nested: bool) -> None:
        self._waiting.pop(call, None)
        if nested:
            self._sound_alarm()  # what is interrupted may sleep on though its answer has come
            return
        self._leave_seat(me)

    def _leave_seat(self, me: int) -> None:
        """Somebody else listens now, if anybody waits."""
        if self._listener == me:
            self._listener = 0
        if not self._listener:
            if self._waiting:
                for other in list(self._waiting)[:1]:
                    other.ring()
            elif self._dozes or self._served:
                ring(self._bell)

    def _have_served(self, call: BlockingCall[Any]) -> None:
        """Have the keeper take its turns, until the call is over or the client is closed."""
        call.expect_ring()
        self._served[call] = None
        try:
            if self._listener == self._main:
                self._listener = 0
            self.soon(call.go_on)
            # Looked at last: the keeper may have ended just now, or another thread the call, and not have seen us.
            if not self._closed.is_set() and not call.is_over:
                call.sleep()
        finally:
            del self._served[call]

    # Turns.

    def _turn(self, work: Callable[[], object]) -> None:
        if get_ident() != self._main:
            self._use_core(work)
            return
        blocked = None
        try:
            blocked = block_signals()
            self._use_core(work)
        finally:
            unblock_signals(blocked)

    def _use_core(self, work: Callable[[], object]) -> None:
        with self._using:
            if self.is_broken:
                raise OutcomeUnknown("another call was interrupted halfway, and the client restarts")
            self._user = get_ident()
            try:
                # What was asked for before comes first: the last acquire's end must not take back this one.
                while self._inbox:
                    self._inbox.popleft()()
                work()
                self._finish()
            except BaseException as error:
                self._break(error)
                raise
            finally:
                self._user = 0

    def _finish(self) -> None:
        """Do what comes of it, and send what is to be sent."""
        while True:
            if self._inbox:
                self._inbox.popleft()()
            elif self._ready:
                self._ready.popleft().go_on()
            elif self._has_to_flush:
                self._has_to_flush = False
                self.core.flush()
            elif self._connection is not None and self._connection.outbox:
                self._flush(self._connection)
            else:
                break
        if self._wanted and self._connection is None and not self._is_dialing:
            self._dial_anew()
        if self._due_ms < self._asleep_until_ms:
            self._sound_alarm()
        if self._news.calls:
            self._news.start()

    def _flush(self, connection: BlockingConnection) -> None:
        try:
            connection.flush()
            if connection.unsent:
                self._sound_alarm()  # whoever listens has to wait for room, too
        except (OSError, HoldfastError) as error:
            self._lose(connection, str(error))

    def _break(self, error: BaseException) -> None:
        """Something got into the middle of a turn, say a time limit that raises in any thread. What is known here
        may be wrong, so nothing is any more."""
        self.is_broken = True
        self.log(logging.ERROR, "the client restarts, and its locks are lost: it was interrupted by %r", error)
        if self._connection is not None:
            self._connection.abandon()
        with contextlib.suppress(Exception):
            self.core.close()
        self._end()

    # Connection.

    def start(self) -> None:
        self.core.check_open()
        self._wanted = True

    async def open(self, *, lazy: bool) -> None:
        """Raises as :meth:`ready`, unless nobody waits for it."""
        if lazy:
            self.start()
        else:
            await self.ready()

    def is_connected(self) -> bool:
        if self._keeper is None:
            self.run(self._look())  # nobody has listened since the last call
        return self.core.connected

    async def _look(self) -> None:
        self.receive()

    def listen(self, callback: Callable[[bool], object]) -> None:
        super().listen(partial(self.call_back, callback))
        self._start_keeper()

    async def close(self) -> None:
        if self.core.closed:
            return
        try:
            if self.core.connected:
                self.core.let_go()
                await self._until_quiet()
        finally:
            self.end()

    def end(self) -> None:
        """Disconnect at once. A lock that was not released expires."""
        self.core.close()
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._end()

    def _end(self) -> None:
        self._wanted = False
        self._closed.set()
        self._close_alarm()
        ring(self._bell)
        for call in [*self._waiting, *self._served]:
            call.ring()

    def forked(self) -> None:
        """This is a child of the process that the client belongs to: nothing is held, and nobody there is disturbed."""
        self.core.forked()
        if self._connection is not None:
            self._connection.abandon()
        self._close_alarm()

    def _close_alarm(self) -> None:
        """Whoever listens wakes up, as often as he tries."""
        self._alarm.close()
        self._alarmed.close()

    def __del__(self) -> None:
        for end in (getattr(self, "_alarm", None), getattr(self, "_alarmed", None), getattr(self, "_connection", None)):
            if end is not None:
                end.close()

    def _dial_anew(self) -> None:
        self._is_dialing = True
        if start_thread("holdfast dial", self._dial_until_greeted) is None:
            self._is_dialing = False
            self.core.after(RETRY_MS, partial(settle, None))  # which makes another turn

    def _dial_until_greeted(self) -> None:
        try:
            self._connect().send(None)
        except StopIteration:
            pass  # what came of it is installed, and may be lost again, and another thread be dialing
        except BaseException:
            self._is_dialing = False
            if not self._closed.is_set():
                raise

    async def _rest(self, seconds: float) -> None:
        if self._closed.wait(seconds):
            raise ClientClosed("the client was closed")

    async def _lookup(self, host: str, port: int, limit_s: float) -> list[str]:
        return addresses_within(host, port, limit_s)

    async def _greet(self, address: str, port: int, host: str, limit_s: float) -> None:
        connection = BlockingConnection(address, port, host, self._tls, limit_s)
        try:
            connection.send(Msg.HELLO, 0, 1, self._hello)
            connection.flush()
            welcome, rest = None, []
            while welcome is None:
                try:
                    rest = list(connection.receive())
                except ConnectionError as error:
                    raise self._not_greeted(str(error)) from None
                while rest and welcome is None:
                    kind, _, _, body = rest.pop(0)
                    welcome = self._welcome_in(kind, body or b"")
            connection.wait_no_longer()
            self._turn(partial(self._install, connection, welcome, rest))
        except (*UNREADABLE, ValueError) as error:
            connection.abandon()
            raise BadMessage(f"the router sent an invalid message: {error}") from None
        except BaseException:
            connection.abandon()
            raise

    def _install(
        self, connection: BlockingConnection, welcome: Welcome, rest: list[tuple[int, int, int, bytes | None]]
    ) -> None:
        if self.core.closing:
            connection.close()
            return
        self._connection, self._is_dialing = connection, False
        self.send = connection.send
        self._connected(welcome, connection.peer)
        self._take(connection, rest)
        self._sound_alarm()  # whoever listens did so without it

    def _refused_for_good(self, error: HoldfastError) -> None:
        self._turn(partial(super()._refused_for_good, error))

    def _lose(self, connection: BlockingConnection, why: str) -> None:
        if connection is self._connection:
            self._connection = None
            connection.abandon()
            self._disconnected(connection.peer, why)

    # Listening.

    def _listen(self) -> None:
        """Until something comes, or it is time for something; and deal with it."""
        self._asleep_until_ms = self._due_ms
        # No longer, for two may listen, and one take the other's alarm.
        wait_ms = min(max(self._due_ms - self._clock_ms(), 0.0), DOZE_S * 1000)
        alarm, connection = self._alarmed.fileno(), self._connection
        line = connection.fileno() if connection is not None else alarm
        alarmed = has_news = True
        if alarm != -1 and line != -1:  # else one of them was closed just now
            # No error is caught here: it is that of a signal handler, which may well be a TimeoutError.
            is_full = connection is not None and bool(connection.unsent)
            alarmed, has_news = _news(alarm, line, wait_ms, is_full=is_full)
        self._asleep_until_ms = 0.0
        self._turn(partial(self._deal, alarmed, has_news))

    def _deal(self, alarmed: bool, has_news: bool) -> None:
        if alarmed:
            with contextlib.suppress(OSError):
                self._alarmed.recv(ALARMS_MAX)
        if has_news:
            self.receive()
        if self._due_ms <= self._clock_ms():
            self.advance()

    def advance(self) -> None:
        self._due_ms = inf
        self.core.advance()

    def receive(self) -> None:
        """What has come by now."""
        connection = self._connection
        if connection is None:
            return
        try:
            if connection.unsent:
                connection.flush()
            self._take(connection, connection.receive())
        except BlockingIOError:
            pass
        except (OSError, HoldfastError) as error:
            self._lose(connection, str(error))

    def _take(self, connection: BlockingConnection, messages: Iterable[tuple[int, int, int, bytes | None]]) -> None:
        for kind, group, request, body in messages:
            if self._connection is not connection:
                return
            try:
                if body is not None:
                    self.core.message(kind, group, request, body)
            except (*UNREADABLE, ValueError) as error:
                self._lose(connection, f"the router sent an invalid message: {error}")

    def _sound_alarm(self) -> None:
        """Whoever listens wakes up."""
        with contextlib.suppress(OSError):  # it has been sounded often enough, or the client is closed
            self._alarm.send(b"\0")

    # Driver of the core.

    def flush_soon(self) -> None:
        self._has_to_flush = True

    def wake(self, due_ms: float) -> None:
        self._due_ms = due_ms

    def drop(self, why: str) -> None:
        if self._connection is not None:
            self._lose(self._connection, why)

    def shielded(self, waiter: Waiter) -> Waiter:
        return waiter

    async def within(self, seconds: float, work: Coroutine[Any, Any, None]) -> None:
        over = self.waiter()
        call = BlockingCall(work, partial(settle, over))
        self._ready.append(call)
        self.core.after(seconds * 1000, partial(settle, over))
        try:
            await over
        finally:
            call.cancel()

    def soon(self, callback: Callable[[], object]) -> None:
        self._inbox.append(callback)
        self._sound_alarm()
        ring(self._bell)

    def surely(self, callback: Callable[[], object]) -> None:
        """As :meth:`soon`, also when nobody calls any more."""
        self._start_keeper()
        self.soon(callback)

    # Threads.

    def watch(self) -> None:
        """From now on somebody hears of losses when they happen."""
        self._start_keeper()

    def _start_keeper(self) -> bool:
        """Whether there is one."""
        if self._closed.is_set():
            return False
        if self._keeper is None or not self._keeper.is_alive():
            self._keeper = start_thread("holdfast", self._keep)
        return self._keeper is not None

    def _keep(self) -> None:
        me, calls = get_ident(), -1
        while not self._closed.is_set():
            is_overdue = self._due_ms + OVERDUE_MS < self._clock_ms()
            """Whoever listens does not: a signal handler, say, keeps that thread."""
            if is_overdue or self._served or self._calls == calls:
                if is_overdue or not self._listener:
                    self._listener = me
            else:
                # Those who call listen themselves, which wakes no other thread.
                self._leave_seat(me)
            if self._listener == me:
                with contextlib.suppress(OutcomeUnknown):  # broken meanwhile
                    self._listen()
                continue
            self._dozes, calls = self._calls == calls, self._calls
            if not self._dozes:
                self._bell.acquire(timeout=LOOK_S)
            elif self._listener:  # looked at last: it may have left just now, and not have seen that we doze
                overdue_s = (self._due_ms + OVERDUE_MS - self._clock_ms()) / 1000
                self._bell.acquire(timeout=min(max(overdue_s, LOOK_S), DOZE_S))
            self._dozes = False

    def tell(self, callback: Callable[[T], object], what: T) -> None:
        """It must not block; what the program passed goes by way of :meth:`call_back`."""
        self._news.tell(partial(callback, what))

    def log(self, level: int, text: str, *what: object) -> None:
        self._logs.tell(partial(log.log, level, text, *what))

    def call_back(self, callback: Callable[[T], object], what: T) -> None:
        """In a thread for that alone, which it may keep."""
        self._callbacks.tell(partial(call_program, callback, what))


def call_program(callback: Callable[[T], object], what: T) -> None:
    """Call what a program has passed, in a thread of ours."""
    with as_any_thread():
        try:
            called = callback(what)
            if isinstance(called, Coroutine):
                asyncio.run(called)
        except BaseException as error:  # noqa: BLE001 - it ends neither the program nor what others are told
            log.error("a callback raised %r", error, exc_info=error)


if hasattr(select, "poll"):

    def _news(alarm: int, line: int, wait_ms: float, *, is_full: bool) -> tuple[bool, bool]:
        """Whether the alarm was sounded, and whether the connection has something to say, or takes more. ``line`` is
        that of the connection; where there is none, it is the alarm's."""
        poll = select.poll()
        poll.register(line, select.POLLIN | (select.POLLOUT if is_full else 0))
        poll.register(alarm, select.POLLIN)
        found = poll.poll(None if wait_ms == inf else ceil(wait_ms))
        alarmed = bool(found) and alarm in (found[0][0], found[-1][0])
        return alarmed, len(found) > alarmed

else:

    def _news(alarm: int, line: int, wait_ms: float, *, is_full: bool) -> tuple[bool, bool]:
        try:
            found, free, _ = select.select(
                {alarm, line}, [line] if is_full else [], [], None if wait_ms == inf else wait_ms / 1000
            )
        except OSError as error:
            if error.errno is None:
                raise  # of a signal handler
            return True, True  # one of them was closed just now
        return alarm in found, (line != alarm and line in found) or bool(free)
