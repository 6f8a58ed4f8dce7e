"""The asyncio transport. It keeps one connection to one of the routers, and one timer."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import wait
from functools import partial
from math import inf
from random import Random
from threading import get_ident
from typing import Any, Final, TypeVar

from holdfast._transport.base import FAREWELL_LOOK_S, FAREWELL_S, Connector
from holdfast._transport.dialer import DIAL_ERRORS
from holdfast._transport.dialing import Attempt
from holdfast._transport.dns import addresses_of
from holdfast._transport.exit_handlers import at_end
from holdfast._transport.forgotten import RECHECK_S, warn_of_forgotten_client
from holdfast._transport.opening import connect_protocol
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms, wall_ms
from holdfast._util.fork import after_fork_in_child
from holdfast._util.wait_for_release import within
from holdfast.core.runtime import settle
from holdfast.errors import BadMessage, HoldfastError, Unavailable
from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.messages import Msg
from holdfast.protocol.security.tls import ClientTls
from holdfast.protocol.stream import Connection, turn_end

T = TypeVar("T")

UNCLOSED_MAX: Final = 64
RESTART_S: Final = 0.1
"""The pause before a cancelled connection task is replaced. A program that cancels all tasks is usually exiting."""

_links: weakref.WeakSet[Link] = weakref.WeakSet()
_unclosed: dict[Link, None] = {}
"""The most recent transports that were not closed. These references keep them alive after ``asyncio.run`` returns, so
that they can release their locks at exit."""


class Link(Connector):
    """Drives a :class:`ClientCore` with asyncio. Call its methods only from the event loop that opened it."""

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
        lookup: Callable[[str, int], Awaitable[list[str]]] = addresses_of,
    ) -> None:
        super().__init__(address, api_key, timeout_s, tls, clock_ms, wall, rng)
        self._addresses_of = lookup
        self.loop: asyncio.AbstractEventLoop
        self._connection: Connection | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._broken: asyncio.Future[None]
        self._dialer_sleep: asyncio.Future[None] | None = None
        self._opening: dict[Connection, Attempt] = {}
        """The connections of the attempts that are under way."""
        self._forked = False
        self._thread = 0
        """The thread in which the event loop was last seen running."""
        self._callback_tasks: set[asyncio.Task[object]] = set()
        """The running tasks of coroutine callbacks, referenced here so that they are not garbage collected."""
        _links.add(self)

    # Life cycle.

    def start(self) -> None:
        if self._task is not None:
            self._keep_connected()
            return
        self.core.check_open()
        self.loop = asyncio.get_running_loop()
        self.waiter = self.loop.create_future
        self.flush_soon = partial(turn_end().put_off, self.core.flush)
        self._start_task()
        if self.says_farewell:
            _keep_until_exit(self)

    async def open(self) -> None:
        """Connect to one of the routers. If :meth:`ready` fails, close the transport and raise its error."""
        try:
            await self.ready()
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        if self._forked or self.core.closed:
            self.core.forked()
            return
        try:
            if self._task is not None and self.loop.is_closed():
                await self._move_to_running_loop(connect=self.core.connected and self.core.keeps_alive)
            async with asyncio.timeout(min(FAREWELL_S, self._timeout_s)):
                await self._release_all()
                self._end_core()
                if self._connection is not None:
                    self._connection.close()
                    # Wait for the connection to close, because the TLS shutdown takes a round trip.
                    await asyncio.shield(self._broken)
        except TimeoutError:
            pass  # The leases will expire instead.
        finally:
            self._end()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def farewell_after(self) -> None:
        """Run :meth:`farewell` over a new connection, because the client's own event loop has stopped."""
        await self._move_to_running_loop(connect=True)
        await self.farewell()

    async def _move_to_running_loop(self, *, connect: bool) -> None:
        """Move from a closed event loop to the running one. With ``connect``, wait up to ``FAREWELL_S`` for a
        connection."""
        self._hang_up()
        self._task = self._dialer_sleep = None
        self._plan.attempts.clear()  # Their tasks and connections belong to the old loop.
        self._plan.disconnected(-inf)
        self._end_spread()
        self.core.stop("the client's event loop was closed")
        self.start()
        self.advance()  # The core's timer was lost with the old loop.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL_S):
                while connect and not self.core.connected:  # noqa: ASYNC110 - this happens once, when the client closes
                    await asyncio.sleep(FAREWELL_LOOK_S)

    def _hang_up(self) -> None:
        """Disconnect without using the event loop. The socket's descriptor is closed later, during garbage
        collection."""
        connection, self._connection = self._connection, None
        if connection is not None and connection.transport is not None and not connection.transport.is_closing():
            with contextlib.suppress(OSError, TypeError):  # uvloop's sockets raise TypeError for this call.
                connection.transport.get_extra_info("socket").shutdown(socket.SHUT_RDWR)

    def _end(self) -> None:
        self._end_core()
        if self._connection is not None:
            self._connection.abort()
        if self._task is not None:
            self._task.cancel()

    def _end_core(self) -> None:
        self.core.close()
        _unclosed.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()

    def forked(self) -> None:
        self._forked = True
        self.core.forked()

    def current_task(self) -> asyncio.Task[Any] | None:
        task = asyncio.current_task(self.loop)
        # In Python 3.11, get_running_loop makes a system call. It is not needed while a task runs in the loop's thread.
        if task is None or get_ident() != self._thread:
            if asyncio.get_running_loop() is not self.loop:
                raise RuntimeError(
                    "this client belongs to another event loop; create a separate client for each event loop"
                )
            self._thread = get_ident()
        return task

    def shielded(self, waiter: asyncio.Future[None]) -> asyncio.Future[None]:
        return asyncio.shield(waiter)

    async def within(self, seconds: float, work: Coroutine[Any, Any, None]) -> None:
        await within(seconds, work)

    def soon(self, callback: Callable[[], object]) -> None:
        if not self.loop.is_closed():
            self.loop.call_soon_threadsafe(callback)

    def tell(self, callback: Callable[[T], object], what: T) -> None:
        self.loop.call_soon_threadsafe(self._call, callback, what)

    def _call(self, callback: Callable[[T], object], what: T) -> None:
        called = callback(what)
        if isinstance(called, Coroutine):
            task = self.loop.create_task(called)
            self._callback_tasks.add(task)
            task.add_done_callback(self._callback_tasks.discard)

    # Cleaning up after a client that was garbage collected.

    def end_with(self, client: object) -> None:
        """Disconnect when the program no longer refers to ``client`` or to any object that the client has returned."""
        self.owner = weakref.ref(client, self._forgotten)

    def _forgotten(self, _: object) -> None:
        if self._task is None or self.core.closing or not self.says_farewell or sys.is_finalizing():
            return
        if not self.loop.is_closed():
            self.soon(self._end_when_idle)
        elif not self.core.keeps_alive:  # Otherwise the exit handler releases the locks.
            self._hang_up()
            self.core.forked()
            _unclosed.pop(self, None)
        warn_of_forgotten_client()

    def _end_when_idle(self) -> None:
        """Close the transport once no lock is held.

        The client and its lock objects have been garbage collected, but a task may still be relying on one of the
        locks.
        """
        core = self.core
        if core.closing:
            return
        if core.holds_locks or (core.connected and core.busy):
            core.after(RECHECK_S * 1000, self._end_when_idle)
        else:
            self._end()

    # The core's driver interface.

    def wake(self, due_ms: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(max(due_ms - self._clock_ms(), 0.0) / 1000, self.advance)

    def advance(self) -> None:
        self._timer = None
        self._keep_connected()
        self.core.advance()

    def drop(self, why: str) -> None:
        if self._connection is not None:
            self._connection.abort(Unavailable(why))

    # Connecting.

    def _start_task(self) -> None:
        self._task = self.loop.create_task(self._run(), name="holdfast connection")
        self._task.add_done_callback(self._task_ended)

    def _task_ended(self, _: object) -> None:
        self.core.send_deferred()  # ``asyncio.run`` cancels all tasks just before it closes the loop.
        if not self.core.closing and not self.core.connected:
            self.core.wake(self._clock_ms() + RESTART_S * 1000)

    def _keep_connected(self) -> None:
        """Restart the connection task if necessary. The program may have cancelled all tasks except its own."""
        is_gone = self._task is not None and self._task.done() and not self.core.closing
        if is_gone and (self._plan.attempts or self._next_attempt_s() != inf):
            self._start_task()

    def _wake_dialer(self) -> None:
        if self._task is not None and not self.core.closed and not self.loop.is_closed():
            settle(self._dialer_sleep)
            self._keep_connected()

    async def _run(self) -> None:
        """Open connections whenever the client needs one, until the task is cancelled."""
        while True:
            sleep = self._dialer_sleep = self.loop.create_future()
            seconds = self._dial()
            timer = None if seconds == inf else self.loop.call_later(seconds, settle, sleep)
            try:
                await sleep
            except asyncio.CancelledError:
                self._cancel_attempts()
                raise
            finally:
                if timer is not None:
                    timer.cancel()

    def _launch(self, attempt: Attempt) -> None:
        attempt.cancel = self.loop.create_task(self._open(attempt), name="holdfast dial").cancel

    async def _open(self, attempt: Attempt) -> None:
        def opened(connection: Connection) -> None:
            if attempt in self._plan.attempts:
                self._opening[connection] = attempt
                connection.send(Msg.HELLO, 0, 1, self._hello_for(attempt))

        host, port = attempt.host
        try:
            self._check_confinement()
            address = self._plan.choose(attempt.host, await self._addresses_of(host, port))
            self._wake_dialer()  # The host may have more addresses than were known.
            make = partial(Connection, self._message, self._closed, on_open=opened)
            attempt.cancel = (await connect_protocol(make, address, port, self._tls, host)).abort
        except DIAL_ERRORS as error:
            self._attempt_failed(attempt, error)

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if body is None:
            return
        if connection is self._connection:
            try:
                self.core.message(kind, group, request, body)
            except (*UNREADABLE, ValueError) as error:
                connection.abort(BadMessage(f"the router sent an invalid message: {error}"))
        elif (attempt := self._opening.get(connection)) and self._accepts(
            attempt, connection.send, kind, group, request, body
        ):
            self._install(self._opening.pop(connection), connection)

    def _install(self, attempt: Attempt, connection: Connection) -> None:
        before, self._connection = self._connection, connection
        if before is not None:
            before.abort()
        self.send = connection.send
        self._broken = self.loop.create_future()
        self._adopt(attempt, connection.peer)
        for message in attempt.backlog:
            self._message(connection, *message)

    def _closed(self, connection: Connection, error: Exception | None) -> None:
        why = str(error) if error is not None else "the router closed the connection"
        if connection in self._opening:
            failure = Unavailable(why) if isinstance(error, HoldfastError) else self._not_greeted(why)
            self._attempt_failed(self._opening.pop(connection), failure)
        elif connection is self._connection:
            self._connection = None
            self._disconnected(connection.peer, why)
            settle(self._broken)


def _keep_until_exit(link: Link) -> None:
    earlier = [*_unclosed]
    for at, each in enumerate(earlier):
        if at <= len(earlier) - UNCLOSED_MAX or (each.loop.is_closed() and not each.core.keeps_alive):
            _unclosed.pop(each, None)
    _unclosed[link] = None


def _after_fork() -> None:
    """Disable all transports in a forked child, which must not use its parent's locks or connections."""
    for link in list(_links):
        link.forked()


@at_end
def _farewell() -> None:
    """Release the locks of asyncio clients that are still open at exit.

    Usually their loop has stopped, because ``asyncio.run`` has returned. A loop in a daemon thread is still running.
    """
    left = [link for link in _links if link.says_farewell and not link.core.closed and link.core.keeps_alive]
    running = [link for link in left if link.loop.is_running()]
    ended = [link for link in left if link not in running]
    said = [asyncio.run_coroutine_threadsafe(link.farewell(), link.loop) for link in running]

    async def farewell() -> None:
        await asyncio.gather(*(link.farewell_after() for link in ended), return_exceptions=True)

    if ended:
        asyncio.run(farewell())
    wait(said, FAREWELL_S)


after_fork_in_child(_after_fork)
