"""The blocking transport to the agent. The calling thread sends each request and waits for the response.

There is no event loop. One thread runs the core's timer while locks are held, and another listens for lost locks if the
program has asked to be notified. Background requests run in threads that exit when their work is done.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast
from weakref import WeakSet

from holdfast._client import deadlocks
from holdfast._transport.agent.blocking import AgentConnection
from holdfast._transport.agent.factory import create_core
from holdfast._transport.base import log
from holdfast._transport.exit_handlers import install_exit_handlers
from holdfast._transport.reporting import reporter_of
from holdfast._transport.threaded.call import send_wakeup
from holdfast._transport.threaded.transport import ThreadedCallbacks
from holdfast._transport.threads import CallbackThread, start_thread
from holdfast._transport.throttle_log import ThrottleLog
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms
from holdfast._util.greenlets import interrupts_forwarded
from holdfast._util.interruptible import acquire_in_steps
from holdfast._util.tables import members_of
from holdfast.core.agent.client import BACKGROUND_RETRY_MS
from holdfast.core.agent.hold import AgentHold
from holdfast.core.agent.pool import Connection, Step
from holdfast.core.call import Answer, NullWaiter
from holdfast.core.client import LOOK_MS
from holdfast.core.spared import Closer
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import Lost
from holdfast_common.protocol.frames import Kind, Options
from holdfast_common.protocol.stream import open_socket

if TYPE_CHECKING:
    from holdfast._sync.process import ProcessClient
    from holdfast.core.lease import GroupClient
    from holdfast.otel import Telemetry

_THREAD_NAME: Final = "holdfast agent"
_EMPTY_ITERATOR: Final = cast(Generator[None, None, None], iter(()))
"""An exhausted iterator. ``await`` accepts it, and it is cheaper than a new generator."""

T = TypeVar("T")


class CompletedWaiter(NullWaiter):
    """A waiter that the core always completes before it is awaited. Operations on holds return no result."""

    _error: BaseException | None = None

    def set_exception(self, exception: BaseException, /) -> None:
        self._error = exception

    def __await__(self) -> Generator[None, None, None]:
        if self._error is not None:
            raise self._error
        return _EMPTY_ITERATOR


class BlockingAgentTransport(ThreadedCallbacks):
    """The blocking transport for locks that are held through the agent.

    It implements :class:`holdfast._sync.process.ThreadTransport` and ``core.agent.client.AgentTransport``.
    Requests that the agent's protocol does not support are sent through ``router_client``. Its tables are lock-free.
    """

    hold = AgentHold
    releases_at_exit = True
    releases_lazily = False
    waiter = CompletedWaiter
    note_own_hold = staticmethod(deadlocks.note_own_hold)

    def __init__(
        self,
        address: Address,
        api_key: str,
        timeout_s: float,
        router_client: ProcessClient,
        telemetry: Telemetry | bool,
    ) -> None:
        super().__init__()
        self.path = address.agent
        self.has_routers = bool(address.hosts)
        self._router_client = router_client
        self._connect_mutex = threading.RLock()
        self._timer_mutex = threading.Lock()
        """The mutex that the timer thread holds while it runs."""
        self._alarm = threading.Lock()
        """A mutex that is released to wake the timer thread. Unlike an event, it is safe to use in a signal handler."""
        self._queue = CallbackThread(_THREAD_NAME)
        self._listeners: list[Callable[[bool], object]] = []
        self._connections: WeakSet[AgentConnection] = WeakSet()
        install_exit_handlers()
        self._throttle_log = ThrottleLog(boottime_ms, self.log)
        self.core = create_core(self, api_key, timeout_s)
        self.core.on_connection = self._notify_listeners
        deadlocks.register(self)
        self.reporter = reporter_of(telemetry, boottime_ms, self.log)
        if self.reporter is not None:
            self.core.on_retry = self.reporter.retried

    # The core's transport interface.

    @staticmethod
    def start(step: Step, /) -> None:
        """Run a coroutine of the core to its end in this thread. It blocks instead of suspending."""
        for _ in step.__await__():
            raise AssertionError("a step of the blocking transport must not suspend")

    def spawn(self, step: Callable[[], Step]) -> None:
        if not sys.is_finalizing() and start_thread(_THREAD_NAME, lambda: self.start(step())) is None:
            if step == self.core.listen:  # It never returns, so no release that is queued behind it would be sent.
                self.core.after(BACKGROUND_RETRY_MS, self.core.watch_losses)
            else:
                self.enqueue(step)

    def enqueue(self, step: Callable[[], Step]) -> None:
        self._queue.submit(lambda: self.start(step()))

    def wake(self) -> None:
        send_wakeup(self._alarm)
        if not self._timer_mutex.locked() and not self.core.closed and not sys.is_finalizing():
            start_thread(_THREAD_NAME, self._run_timer)

    def _run_timer(self) -> None:
        core = self.core
        # Check again after releasing the mutex, because wake() starts no thread while this thread holds it.
        while core.wake_ms != inf and not core.closed and self._timer_mutex.acquire(blocking=False):
            try:
                while core.wake_ms != inf and not core.closed:
                    with interrupts_forwarded():
                        left_ms = core.wake_ms - boottime_ms()
                        if left_ms <= 0 or core.has_clock_jumped:
                            core.advance()
                        else:  # Sleep only briefly, because this timeout stands still while the machine is suspended.
                            self._alarm.acquire(timeout=min(left_ms, LOOK_MS) / 1000)
            finally:
                self._timer_mutex.release()

    async def dial(self, limit_ms: float, on_lost: Callable[[Lost], None]) -> Connection:
        connection = AgentConnection(self.path, limit_ms / 1000, on_lost, self._throttle_log.note, self._report_waits)
        self._connections.add(connection)
        return connection

    def _report_waits(self) -> None:
        """Let the router transport report this thread's wait. Raise ``Deadlock`` if the wait must fail."""
        if self.core.acquiring and not self.core.closing and deadlocks.may_keep_locks():
            transport = self._router_client.transport
            if isinstance(reporter := getattr(transport, "wait_reporter", None), deadlocks.WaitReporter):
                reporter.raise_if_victim()
                reporter.agent = self.core
                if not reporter.is_running:  # Each waiting thread gets here once a second.
                    transport.call_in_background(reporter.start)

    async def pause(self, delay_ms: float) -> None:
        time.sleep(delay_ms / 1000)  # noqa: ASYNC251 - the steps of this transport block

    async def exclusively(self, step: Callable[[], Awaitable[Connection]], limit_ms: float) -> Connection | None:
        """Run ``step`` while no other thread is connecting. Return None if it cannot start within ``limit_ms``."""
        try:
            return await step() if acquire_in_steps(self._connect_mutex, limit_ms / 1000) else None
        finally:
            # Do not store the result of acquire(): an interruption before the store would leave the mutex locked.
            try:
                self._connect_mutex.release()
            except RuntimeError:
                pass  # The mutex was not acquired.

    def is_there(self) -> bool:
        """Return whether an agent listens on the socket."""
        try:
            open_socket(self.path, 0, 0.1).close()
        except OSError as error:
            if error.errno is None:
                raise
            return isinstance(error, BlockingIOError)  # The agent's backlog is full.
        return True

    def on_listen_error(self, error: HoldfastError, *, is_final: bool) -> None:
        if is_final:
            self.log(logging.ERROR, "the agent refuses this client: %s", error)
        else:
            self.log(logging.WARNING, "cannot listen for lost locks: %s", error)

    def log(self, level: int, text: str, *arguments: object) -> None:
        self._notifications.submit(partial(log.log, level, text, *arguments))

    # The interface for lock objects.

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` in this thread and return its result. The coroutine may wait only for the agent."""
        try:
            work.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError("a blocking call through the agent must not suspend")

    def shielded(self, waiter: CompletedWaiter) -> CompletedWaiter:
        """Return the waiter unchanged. Unlike an asyncio future, it needs no protection from cancellation."""
        return waiter

    def advance(self) -> None:
        self.core.check_clocks()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Run the callback immediately, because this transport lets any thread wait for the agent."""
        callback()

    def call_in_background(self, callback: Callable[[], object]) -> None:
        """Run the callback now, and run it again in a background thread if this thread is interrupted."""
        try:
            callback()
        except BaseException:
            self._queue.submit(callback)
            raise

    def watch_losses(self) -> None:
        self.core.watch_losses()

    async def ask(
        self, kind: Kind, name: str, token: int = 0, options: Options | None = None, group: GroupClient | None = None
    ) -> Answer:
        """Send a request that the agent does not handle to a router."""
        router_client = self._router_client
        return router_client.run(router_client.transport.ask(kind, name, token, options, group))

    # Life cycle.

    async def open(self, *, lazy: bool) -> None:
        """Connect unless ``lazy`` is set. Raise an error if the agent or the service behind it is unavailable."""
        if not lazy:
            pool = self.core.pool
            pool.idle_connections.appendleft(await pool.connect(boottime_ms() + self.core.timeout_ms))

    @property
    def is_broken(self) -> bool:
        """Whether the transport must be replaced: the process has forked, or the agent is gone and routers can take
        over."""
        core = self.core
        if not self.has_routers or core.closed:
            return core.is_forked
        return not self.is_connected()

    @property
    def is_unused(self) -> bool:
        """Whether the transport has no connection, no lock and no listener."""
        return not (self._connections or self._listeners or self.core.holds_locks)

    def is_connected(self) -> bool:
        pool = self.core.pool
        pool.read_losses()  # This also detects that the agent has exited.
        return bool(pool.idle_connections) or self.is_there()

    def listen(self, callback: Callable[[bool], object]) -> None:
        """Call ``callback(connected)`` whenever the connection to the agent is opened or lost."""
        self._listeners.append(callback)
        self.core.watch_losses()

    def _notify_listeners(self, connected: bool) -> None:
        for callback in self._listeners.copy():
            self.submit_user_callback(callback, connected)

    async def ready(self, limit_s: float) -> None:
        """Return immediately, because each request connects to the agent by itself."""

    async def release_at_exit(self, closer: Closer | None) -> None:
        """Spare nothing, because the agent releases the renewed locks only when this process has ended."""
        await self.core.hand_over_at_exit()

    async def close(self, closer: Closer | None = None) -> None:
        await self.core.close(closer)

    def end(self) -> None:
        self.core.end()

    def forked(self) -> None:
        self.core.forked()
        # Also close the connections that other threads were using. A copy in this child would hide the parent's exec
        # from the agent.
        for connection in members_of(self._connections):
            connection.close()
