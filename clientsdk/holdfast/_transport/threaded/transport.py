"""The blocking transport. The calling thread does the socket I/O.

One thread at a time uses the core, for a few microseconds; this is called a *turn*. One thread, the *listener*, reads
the socket on behalf of all waiting threads. A single calling thread does both, so no other thread is woken. Between
calls the socket is read by the *keeper*, a background thread that starts when the first lock is held and renews the
leases. Each turn ends by deciding whether the socket wakes the keeper. Without epoll that is not possible, so the
keeper looks at short intervals whether the program still makes calls, and becomes the listener if it does not.

A turn must not be interrupted. The main thread blocks signals during its turns. That works only if no other thread of
the program can receive them, so if there are such threads, the keeper runs the main thread's turns.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from math import inf
from random import Random
from threading import get_ident
from typing import Any, Final, TypeVar

from holdfast._transport.base import Connector, log
from holdfast._transport.confinement import NOWHERE
from holdfast._transport.dialer import DIAL_ERRORS
from holdfast._transport.dialing import DIAL_S_MAX, Attempt
from holdfast._transport.dns import addresses_within
from holdfast._transport.opening import current_context
from holdfast._transport.threaded.call import BlockingCall, Waiter, ring
from holdfast._transport.threaded.connection import BlockingConnection
from holdfast._transport.threaded.release_timer import ReleaseTimer, rescue_releases
from holdfast._transport.threaded.standby import Alarm, Standby, open_standby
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
from holdfast.errors import ClientClosed, HoldfastError, OutcomeUnknown
from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.messages import Msg
from holdfast.protocol.security.tls import ClientTls

LOOK_S: Final = 0.02
"""How long the program must make no calls before the keeper thread takes over reading, if there is no epoll."""
DOZE_S: Final = 1.0
"""The longest time that the listener thread or the keeper thread sleeps."""
OVERDUE_MS: Final = 50.0
"""How overdue a timer must be before the keeper thread assumes that the listener thread is stuck, and takes over."""
RETRY_MS: Final = 100.0
"""The pause before retrying when the system could not start a thread."""
UNREAD_MS: Final = 20.0
"""The idle time after which a client without a keeper reads its socket before a call. If the router has closed the
connection, the request is then certainly unsent, and can fail with the router's reason."""
FIRST_DIAL_S: Final = 1.0
"""The longest time that ``connected`` waits if it is the first use of a lazy client."""

T = TypeVar("T")


class BlockingLink(Connector):
    """Drives a :class:`ClientCore` from blocking threads.

    Any thread may call :meth:`run`, :meth:`soon`, :meth:`surely` and :meth:`call_back`. The other methods may be called
    only during a turn.
    """

    def __init__(
        self,
        address: Address,
        api_key: str,
        timeout_s: float,
        tls: ClientTls,
        *,
        clock_ms: Callable[[], float] = boottime_ms,
        wall: Callable[[], float] = wall_ms,
        rng: Random | None = None,
    ) -> None:
        super().__init__(address, api_key, timeout_s, tls, clock_ms, wall, rng)
        self.releases_lazily = not address.agent
        self._new_link = partial(BlockingLink, address, api_key, timeout_s, tls)
        self._main = threading.main_thread().ident
        self._using = threading.Lock()
        """The mutex that a thread holds during its turn, that is, while it uses the core."""
        self._user = 0
        """The id of the thread that is currently using the core, or 0."""
        self._listener = 0
        """The id of the thread that is reading the socket, or 0. This is only a hint: it is harmless if two threads
        listen."""
        self._alarm = Alarm()
        """The alarm that wakes the listener."""
        self._standby = open_standby()
        self._attending: BlockingCall[Any] | None = None
        """An unfinished call whose thread will read the socket, so that the keeper on standby need not."""
        self._asleep_until_ms = 0.0
        """The time at which the sleeping listener will wake up, or 0 if no listener is sleeping."""
        self._kept_until_ms = 0.0
        """The time at which the sleeping keeper will wake up, or 0 if it need not be woken for an earlier timer."""
        self._needs_keeper = False
        """Whether the keeper on standby has to take a turn when it wakes up. A changed timer alone requires none."""
        self._due_ms = inf
        self._release_timer = ReleaseTimer(self.core, self._turn, self.run, self.pause)
        self._has_to_flush = False
        self._inbox: deque[Callable[[], object]] = deque()
        self._ready: deque[BlockingCall[Any]] = deque()
        self.waiter = partial(Waiter, self._ready)
        self._waiting: dict[BlockingCall[Any], None] = {}
        """The calls whose threads sleep while another thread listens."""
        self._served: dict[BlockingCall[Any], None] = {}
        """The calls that the keeper thread runs on behalf of their callers."""
        self._calls = 0
        """The number of calls so far that ran in their own thread instead of in the keeper thread."""
        self._keeper: threading.Thread | None = None
        self._keeping = threading.Lock()
        """The mutex that the keeper holds while it runs."""
        self._bell = threading.Lock()
        """A mutex that is released to wake the keeper, if it has no standby."""
        self._bell.acquire()
        self._dozes = False
        self._connection: BlockingConnection | None = None
        self._needs_dialer = False
        """Whether the dialer thread has to take a turn. That thread runs only while connections are being opened."""
        self._is_dialing = False
        self._unused_since_ms: float | None = None if address == NOWHERE else clock_ms()
        """The time at which the transport was created, or None once it has started connecting."""
        self._dialer_bell = threading.Lock()
        """A mutex that is released to wake the dialer thread."""
        self._closed = threading.Event()
        self._is_forked = False
        self._news = Teller("holdfast news")
        """The queue of callbacks that set threading events.

        Events must not be set during a turn, because one of the program's threads may be holding the event's mutex.
        """
        self._callbacks = Teller("holdfast callbacks")
        """The queue for the program's callbacks, which may block."""
        self._logs = Teller("holdfast log")
        """The queue for log records. A log handler may block, or wait for a thread that is waiting for a turn."""
        self.is_broken = False
        """Whether a thread was interrupted while it was using the core, which leaves the core's state unreliable."""

    # Calls.

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` and return its result. If the calling thread is interrupted, the work is cancelled."""
        me = get_ident()
        call = BlockingCall(work)
        if self._user == me:
            self.soon(call.go_on)
            raise OutcomeUnknown("called from __del__ during another call; it will run in the background")
        if self._keeper is None and self._clock_ms() > self.core.now_ms + UNREAD_MS:
            self._inbox.append(self.receive)
        nested = self._listener == me
        """Whether this call comes from a signal handler that has interrupted the listener."""
        try:
            self._run_to_end(call, me)
        except BaseException:
            self._waiting.pop(call, None)  # First, so that no later turn relies on this thread to listen.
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
            self.reporter.flush()  # Flush outside the turn, so that a blocking exporter cannot delay renewals.
        return call.result()

    def _run_to_end(self, call: BlockingCall[Any], me: int) -> None:
        has_begun = False
        while not call.is_over:
            if has_begun and self._listener != me:
                self._listen_or_sleep(call, me)
            # Check on every iteration, because a callback may have started a thread meanwhile.
            elif me == self._main and not signals_can_be_blocked(self._clock_ms()) and self._start_keeper():
                self._run_in_keeper(call)
            elif not has_begun:
                has_begun = True
                self._calls += 1
                self._turn(call.go_on, call)
            else:
                self._listen(call)

    def _listen_or_sleep(self, call: BlockingCall[Any], me: int) -> None:
        """Become the listener, or sleep until the call has finished or the current listener has left."""
        if self._listener:
            self._start_keeper()  # The listener could be interrupted before it wakes a successor.
            call.expect_ring()
            self._waiting[call] = None
        # Check last: the listener may have just left or received our response, without seeing this call.
        if not self._listener or self._closed.is_set():
            self._listener = me
        elif not call.is_over:
            call.sleep()

    def _leave(self, call: BlockingCall[Any], me: int, *, nested: bool) -> None:
        self._waiting.pop(call, None)
        if nested:
            self._alarm.sound()  # The interrupted call's response may have been read already.
            return
        self._stop_listening(me)

    def _stop_listening(self, me: int) -> None:
        """Stop being the listener, and wake a waiting thread or the keeper to take over."""
        if self._listener == me:
            self._listener = 0
        if not self._listener:
            if self._waiting:
                for other in list(self._waiting)[:1]:
                    other.ring()
            elif self._dozes or self._served:
                ring(self._bell)

    def _run_in_keeper(self, call: BlockingCall[Any]) -> None:
        """Let the keeper thread run the call, and sleep until the call has finished or the client is closed."""
        call.expect_ring()
        self._served[call] = None
        try:
            if self._listener == self._main:
                self._listener = 0
            self._waiting.pop(call, None)
            self.soon(call.go_on)
            # Check last: the keeper may have just exited, or another thread may have finished the call.
            if not self._closed.is_set() and not call.is_over:
                call.sleep()
        finally:
            del self._served[call]

    # Turns.

    def _turn(self, work: Callable[[], object], call: BlockingCall[Any] | None = None) -> None:
        """Run ``work`` in a turn. ``call`` is the call for which this thread will listen until it has finished."""
        if get_ident() != self._main:
            self._use_core(work, call)
            return
        blocked = None
        try:
            blocked = block_signals()
            self._use_core(work, call)
        finally:
            unblock_signals(blocked)

    def _use_core(self, work: Callable[[], object], call: BlockingCall[Any] | None = None) -> None:
        with self._using:
            if self.is_broken:
                raise OutcomeUnknown("the client is restarting because another call was interrupted")
            self._user = get_ident()
            try:
                if call is not None and self._standby is not None and self._listener in (0, self._user):
                    self._attending = call
                # Run queued callbacks first, so that the cleanup of an earlier acquire cannot cancel this one.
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
        """Finish the turn: run the queued callbacks and the calls that are ready, and send their messages."""
        while True:
            if self._inbox:
                self._inbox.popleft()()
            elif self._ready:
                self._ready.popleft().go_on()
            elif self._has_to_flush:
                self._has_to_flush = False
                self.core.flush()
            else:
                # Write last, because on a busy machine this thread may not run again for many milliseconds. Neither the
                # timer of a release that has left nor the response must wake another thread meanwhile.
                if self.core.deferred or self._release_timer.due_ms != inf:
                    self._release_timer.update()
                if self._connection is not None and self._connection.outbox:
                    if self._attending is not None and not self._attending.is_over and self._standby is not None:
                        self._standby.watch(False)
                    self._flush(self._connection)
                elif not self._has_to_flush:
                    break
        if self._needs_dialer:
            self._start_dialer()
        if self._standby is not None:
            self._instruct_keeper(self._standby)
        if self._due_ms < self._asleep_until_ms:
            self._alarm.sound()
        if self._due_ms < self._kept_until_ms:
            self._kept_until_ms = 0.0
            self._wake_keeper()
        if self._news.calls:
            self._news.start()

    def _instruct_keeper(self, standby: Standby) -> None:
        """Leave the connection to the keeper, unless a calling thread is going to listen.

        That thread either takes another turn or wakes the keeper, so the connection never stays unattended.
        """
        if self._attending is not None and self._attending.is_over:
            self._attending = None
            for other in list(self._waiting):
                if not other.is_over:
                    self._attending = other
                    break
        standby.watch(self._attending is None, self._connection is not None and bool(self._connection.unsent))

    def _flush(self, connection: BlockingConnection) -> None:
        try:
            connection.flush()
            if connection.unsent:
                self._alarm.sound()  # The listener must also wait for the socket to become writable.
        except (OSError, HoldfastError) as error:
            self._lose(connection, str(error))

    def _break(self, error: BaseException) -> None:
        """Shut down after an interrupted turn, because the state of the core may be inconsistent.

        This can happen if a timeout library raises an exception in an arbitrary thread.
        """
        self.is_broken = True
        self.log(logging.ERROR, "the client was interrupted by %r: it restarts, and its locks are lost", error)
        if self._connection is not None:
            self._connection.abandon()
        with contextlib.suppress(Exception):
            rescue_releases(self.core, self._new_link)
        with contextlib.suppress(Exception):
            self.core.close()
        self._end()

    # Connection.

    def start(self) -> None:
        self.core.check_open()
        self._unused_since_ms = None
        if self._connection is None and not self._is_dialing:
            self._wake_dialer()

    async def open(self, *, lazy: bool) -> None:
        """Connect and raise the errors of :meth:`ready`. If ``lazy`` is set, leave that to the first use."""
        if not lazy:
            await self.ready()

    def is_connected(self) -> bool:
        if (since_ms := self._unused_since_ms) is not None:
            # Wait no longer than the client has existed: a program that checks at once does not expect a connection.
            with contextlib.suppress(HoldfastError):
                self.run(self.ready(min((self._clock_ms() - since_ms) / 1000, FIRST_DIAL_S)))
        elif self._keeper is None:
            self.run(self._look())  # No thread has read the socket since the last call.
        return self.core.connected

    async def _look(self) -> None:
        self.receive()

    def listen(self, callback: Callable[[bool], object]) -> None:
        super().listen(partial(self.call_back, callback))
        self.surely(self._start_if_unused)

    def _start_if_unused(self) -> None:
        if self._unused_since_ms is not None and not self.core.closing:
            self.start()

    async def close(self) -> None:
        if self.core.closed:
            return
        try:
            await self._release_all()
        finally:
            self.end()

    def end(self) -> None:
        """Disconnect immediately. Locks that were not released expire."""
        self.core.close()
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._end()

    def _end(self) -> None:
        self._closed.set()
        self._cancel_attempts()
        ring(self._dialer_bell)
        self._release_timer.close()
        self._close_alarm()
        ring(self._bell)
        for call in [*self._waiting, *self._served]:
            call.ring()

    def forked(self) -> None:
        """Disable this transport in a forked child, without affecting the parent's connection or locks."""
        self.core.forked()
        # Under gevent, the keeper and the callers live on in the child. They must stop polling closed sockets.
        self._is_forked = True
        self._closed = threading.Event()  # A thread of the parent may hold the mutex of the old event.
        self._closed.set()
        if self._connection is not None:
            self._connection.abandon()
        self._close_alarm()

    def _close_alarm(self) -> None:
        """Close the wake-up sockets. The listener wakes up, and no thread can sleep on them again."""
        self._alarm.close()
        if self._standby is not None:
            self._standby.close()

    def __del__(self) -> None:
        for end in (getattr(self, "_alarm", None), getattr(self, "_standby", None), getattr(self, "_connection", None)):
            if end is not None:
                end.close()

    def _wake_dialer(self) -> None:
        self._needs_dialer = True

    def _start_dialer(self) -> None:
        if self._is_dialing or self._closed.is_set():
            ring(self._dialer_bell)
        elif start_thread("holdfast dial", self._run_dialer) is not None:
            self._is_dialing = True
        else:
            self.core.after(RETRY_MS, partial(settle, None))  # The timer causes another turn, which retries.
            return
        self._needs_dialer = False

    def _run_dialer(self) -> None:
        seconds = 0.0

        def dial() -> None:
            nonlocal seconds
            seconds = self._dial()
            self._is_dialing = seconds != inf

        with contextlib.suppress(OutcomeUnknown):  # A turn was interrupted meanwhile.
            while seconds != inf:
                self._dialer_bell.acquire(timeout=seconds)
                if self._closed.is_set():
                    return
                self._turn(dial)

    def _launch(self, attempt: Attempt) -> None:
        if start_thread("holdfast dial", partial(self._run_attempt, attempt)) is None:
            self._attempt_failed(attempt, OSError("cannot start a thread"))

    def _run_attempt(self, attempt: Attempt) -> None:
        try:
            self._greet(attempt, self._open(attempt))
        except DIAL_ERRORS as error:
            if not self._closed.is_set():
                with contextlib.suppress(OutcomeUnknown):  # A turn was interrupted meanwhile.
                    self._turn(partial(self._attempt_failed, attempt, error))

    def _open(self, attempt: Attempt) -> BlockingConnection:
        self._check_confinement()
        host, port = attempt.host
        address, found = "", addresses_within(host, port, DIAL_S_MAX)

        def choose() -> None:
            nonlocal address
            address = self._plan.choose(attempt.host, found)
            self._wake_dialer()  # The host may have more addresses than were known.

        self._turn(choose)
        context = current_context(self._tls) if self._tls is not None else None
        return BlockingConnection(address, port, host, context, DIAL_S_MAX)  # The dialer ends it sooner.

    def _greet(self, attempt: Attempt, connection: BlockingConnection) -> None:
        """Read from an attempt's connection until the client adopts it or the attempt ends."""
        is_adopted = False

        def take(messages: list[tuple[int, int, int, bytes | None]]) -> None:
            nonlocal is_adopted
            while messages and not is_adopted:
                kind, group, request, body = messages.pop(0)
                is_adopted = self._accepts(attempt, connection.send, kind, group, request, body or b"")
            if is_adopted:
                self._install(attempt, connection)
                self._take(connection, [*attempt.backlog, *messages])

        attempt.cancel = connection.interrupt
        try:
            connection.send(Msg.HELLO, 0, 1, self._hello_for(attempt))
            while attempt in self._plan.attempts and not self._closed.is_set():
                connection.flush()
                try:
                    received = list(connection.receive())
                except ConnectionError as error:
                    raise self._not_greeted(str(error)) from None
                self._turn(partial(take, received))
        finally:
            if not is_adopted:
                connection.abandon()

    def _install(self, attempt: Attempt, connection: BlockingConnection) -> None:
        if self._connection is not None:
            self._abandon(self._connection)
        connection.set_nonblocking()
        self._connection = connection
        if self._standby is not None:
            self._standby.attach(connection.fileno())
        self.send = connection.send
        self._adopt(attempt, connection.peer)
        self._alarm.sound()  # The listener is not polling the new connection yet.

    def _abandon(self, connection: BlockingConnection) -> None:
        self._connection = None
        if self._standby is not None:
            self._standby.detach()
        connection.abandon()

    def _lose(self, connection: BlockingConnection, why: str) -> None:
        if connection is self._connection:
            self._abandon(connection)
            self._disconnected(connection.peer, why)

    # Listening.

    def _listen(self, call: BlockingCall[Any] | None = None) -> None:
        """Wait for data, a wake-up or the next timer, and then handle it in a turn."""
        self._asleep_until_ms = inf  # First, so that a turn which sets an earlier timer meanwhile sounds the alarm.
        due_ms = self._asleep_until_ms = self._due_ms
        # Limit the sleep, because with two listeners one can consume the other's wake-up.
        wait_ms = min(max(due_ms - self._clock_ms(), 0.0), DOZE_S * 1000)
        connection = self._connection
        if connection is None:
            alarmed, has_news = self._alarm.wait(None, wait_ms)
        else:
            alarmed, has_news = self._alarm.wait(connection.fileno(), wait_ms, bool(connection.unsent))
        self._asleep_until_ms = 0.0
        if self._is_forked:
            self.core.check_open()
        self._turn(partial(self._deal, alarmed, has_news), call)

    def _deal(self, alarmed: bool, has_news: bool) -> None:
        if alarmed:
            self._alarm.clear()
        if has_news:
            self.receive()
        if self._due_ms <= self._clock_ms():
            self.advance()

    def advance(self) -> None:
        self._due_ms = inf
        self.core.advance()

    def receive(self) -> None:
        """Process the messages that have arrived, without blocking."""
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

    # The core's driver interface.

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
        self._needs_keeper = True
        if self._standby is None or self._keeper is None:  # A keeper on standby takes a turn beside any listener.
            self._alarm.sound()
        self._wake_keeper()

    def surely(self, callback: Callable[[], object]) -> None:
        """Schedule a callback like :meth:`soon`. Start the keeper too, so that the callback runs even if no call
        follows."""
        self._start_keeper()
        self.soon(callback)

    # Threads.

    def watch(self) -> None:
        """Start reporting lost locks as soon as they are lost. This requires the keeper thread."""
        self._start_keeper()

    def _start_keeper(self) -> bool:
        """Start the keeper unless it is running, and return whether it is running now."""
        if self._closed.is_set():
            return False
        if self._keeping.locked():
            return True
        if self._keeper is None or not self._keeper.is_alive():
            self._keeper = start_thread("holdfast", self._keep)
        return self._keeper is not None

    def _wake_keeper(self) -> None:
        if self._standby is None:
            ring(self._bell)
        else:
            self._standby.alarm.sound()

    def _keep(self) -> None:
        if not self._keeping.acquire(blocking=False):
            return  # Several threads have started a keeper at the same time.
        try:
            if self._standby is None:
                self._keep_by_looking()
            else:
                self._keep_on_standby(self._standby)
        finally:
            self._keeping.release()
        if self._is_forked:
            threading.Event().wait()  # gevent prints an error if a thread of the parent ends in the child.

    def _keep_on_standby(self, standby: Standby) -> None:
        """Sleep until a timer is due, a callback is queued, or a message arrives for which no caller listens."""
        while not self._closed.is_set():
            self._kept_until_ms = inf  # First, so that a turn which sets an earlier timer meanwhile wakes this thread.
            now_ms = self._clock_ms()
            until_ms = self._kept_until_ms = min(self._due_ms, now_ms + DOZE_S * 1000)
            is_ready = standby.wait(max(until_ms - now_ms, 0.0))
            self._kept_until_ms = 0.0
            if self._closed.is_set() or not (is_ready or self._needs_keeper or self._due_ms <= self._clock_ms()):
                continue
            self._needs_keeper = False  # Before the turn, which runs every callback that was queued until now.
            with contextlib.suppress(OutcomeUnknown):  # A turn was interrupted meanwhile.
                self._turn(self._stand_in)
            if self._listener:
                self._alarm.sound()  # This turn may have finished the listener's call.

    def _stand_in(self) -> None:
        """Take over until the listener's next turn. It may have been interrupted, or be stuck in a signal handler."""
        self._attending = None
        self._deal(False, True)

    def _keep_by_looking(self) -> None:
        """Listen whenever the program has stopped making calls, or a timer is due between two calls."""
        me, calls = get_ident(), -1
        while not self._closed.is_set():
            late_ms = self._clock_ms() - self._due_ms
            is_overdue = late_ms > OVERDUE_MS
            """Whether the listener is stuck, for example in a signal handler."""
            if late_ms >= 0 or self._served or self._calls == calls:
                if is_overdue or not self._listener:
                    self._listener = me
            else:
                # Calling threads listen for themselves, which avoids waking another thread.
                self._stop_listening(me)
            if self._listener == me:
                with contextlib.suppress(OutcomeUnknown, ClientClosed):  # An interruption or a fork ended the link.
                    self._listen()
                continue
            self._dozes, calls = self._calls == calls, self._calls
            if not self._dozes:
                self._kept_until_ms = inf
                now_ms = self._clock_ms()
                until_ms = self._kept_until_ms = min(max(self._due_ms, now_ms + 1.0), now_ms + LOOK_S * 1000)
                self._bell.acquire(timeout=(until_ms - now_ms) / 1000)
                self._kept_until_ms = 0.0
            elif self._listener:  # Check last: the listener may have just left without seeing that we doze.
                overdue_s = (self._due_ms + OVERDUE_MS - self._clock_ms()) / 1000
                self._bell.acquire(timeout=min(max(overdue_s, LOOK_S), DOZE_S))
            self._dozes = False

    def tell(self, callback: Callable[[T], object], what: T) -> None:
        """Run a non-blocking callback in a background thread. Use :meth:`call_back` for the program's own callbacks."""
        self._news.tell(partial(callback, what))

    def log(self, level: int, text: str, *what: object) -> None:
        self._logs.tell(partial(log.log, level, text, *what))

    def call_back(self, callback: Callable[[T], object], what: T) -> None:
        """Run a callback of the program in the callback thread, where it may block."""
        self._callbacks.tell(partial(call_program, callback, what))


def call_program(callback: Callable[[T], object], what: T) -> None:
    """Run a callback of the program in one of the SDK's threads, and log any exception that it raises."""
    with as_any_thread():
        try:
            called = callback(what)
            if isinstance(called, Coroutine):
                asyncio.run(called)
        except BaseException as error:  # noqa: BLE001 - it must not stop the program or other callbacks
            log.error("a callback raised %r", error, exc_info=error)
