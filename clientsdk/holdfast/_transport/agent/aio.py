"""The asyncio transport for ``held_by="agent"``. The agent holds ordinary locks, and forwards all other requests."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Final

from holdfast._transport.agent import steps
from holdfast._transport.agent.factory import create_core
from holdfast._transport.agent.steps import Suspension
from holdfast._transport.agent.stream import AgentStream, MultiplexedConnection
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.forgotten import RECHECK_S
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms
from holdfast.core.agent.hold import REFRESH_AFTER_FRACTION, AgentHold
from holdfast.core.agent.pool import RETRY_MS, Connection, Step
from holdfast.core.base_hold import HELD, RELEASING, Listener
from holdfast.core.client import LOOK_MS
from holdfast.core.expiry import THIS_PROCESS, expiry_text
from holdfast.core.lease import RENEWALS_PER_TTL
from holdfast.core.runtime import BUCKET_MS, Waiter, complete, fail
from holdfast.core.spared import Closer
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import AgentMsg, Lost, Release
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.security.tls import ClientTls
from holdfast_common.protocol.stream import open_socket

PERIOD_MS: Final = 500.0
BUSY_ACQUIRES: Final = 500
BUSY_PENDING: Final = 32
"""A client becomes busy when it starts more than ``BUSY_ACQUIRES`` acquires in a period while this many are pending.

It stays busy until a period has fewer acquires. A busy client holds its locks itself, because its batches then cost
less than the agent's work for each lock.
"""
PENDING_MAX: Final = 9000
"""The number of pending acquires at which a client sends the agent no more. The agent's own limit is 10,000."""
TTL_LEFT_AT_RENEWAL: Final = 1 - 1 / RENEWALS_PER_TTL
"""The share of the TTL that is left when a lease is renewed. The event loop may be blocked for that long."""
REFRESH_STEPS: Final = 100
"""Deadlines are requested at multiples of the TTL divided by this number, so that many locks share a request."""


class TaskHold(AgentHold):
    """A hold whose owner is an event loop, which cannot wait for the agent when the program checks the lock.

    The lock is therefore lost as soon as its known deadline has passed, as it is without an agent. The agent stops
    renewing it when the loop has been blocked for a TTL.
    """

    __slots__ = ("_acquire_waiter",)

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        self._acquire_waiter = waiter
        self._max_hold_ms, self._min_remaining_ms = (
            min(self.ttl_ms, self._silence_limit_ms),
            self.ttl_ms * TTL_LEFT_AT_RENEWAL,
        )
        super().acquire(waiter, listener)

    def fail_wait(self, error: HoldfastError) -> None:
        """Fail the pending acquire with ``error``. Its lock object then cancels the request."""
        fail(self._acquire_waiter, error)

    def set_deadline(self, sent_ms: float, remaining_ms: float) -> None:
        self.last_heartbeat_ms = sent_ms
        super().set_deadline(sent_ms, remaining_ms)
        if self.refresh_due_ms != inf:
            # Ask as soon as the agent's renewal is due, and then at each step until the renewal has arrived.
            step_ms = max(self.ttl_ms / REFRESH_STEPS, BUCKET_MS)
            renewal_ms = max(self.deadline_ms - self.ttl_ms * TTL_LEFT_AT_RENEWAL, sent_ms)
            heartbeat_due_ms = sent_ms + self._max_hold_ms * REFRESH_AFTER_FRACTION
            self.refresh_due_ms = min(self.refresh_due_ms, heartbeat_due_ms, (renewal_ms // step_ms + 1) * step_ms)

    def wants_refresh(self, now_ms: float) -> bool:
        # An early request would only get the same deadline again.
        return self.state is HELD and self.refresh_started_ms != inf

    @property
    def expiry_ms(self) -> float:
        # No task relies on the lock before the acquire has returned, so the agent may still confirm a late grant.
        return self.deadline_ms if self._acquire_waiter.done() else super().expiry_ms

    @property
    def until_ms(self) -> float:
        if self.state is not HELD or self.core.closed:
            return 0.0
        return self.deadline_ms if self.duration_limit is None else self._limited_deadline_ms

    @property
    def _expiry_text(self) -> str:
        # Only a late timer shows a cause. If the service does not answer, the agent reports that.
        stall = (self.refresh_due_ms, min(self.refresh_started_ms, self.core.clock()))
        due_ms = self.deadline_ms - self.ttl_ms * TTL_LEFT_AT_RENEWAL
        return expiry_text(THIS_PROCESS, due_ms, self.deadline_ms, stall, inf)

    def check_expiry(self) -> None:
        if self.duration_limit is not None:
            self.check_duration()
        if self.deadline_ms <= self.core.clock() and not self.core.closed:
            self.expire()


class AsyncAgentTransport:
    """The ``core.agent.client.AgentTransport`` for asyncio. It connects when the first lock is requested."""

    start = staticmethod(steps.run)

    def __init__(self, transport: AsyncTransport, address: Address, api_key: str, timeout_s: float) -> None:
        self._transport = transport
        self.path = address.agent
        self.has_routers = bool(address.hosts)
        self._stream: AgentStream | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_connecting = False
        self._connect_waiters: dict[Suspension, None] = {}
        """The steps that wait for their turn to connect."""
        self._is_busy = False
        self._agent_names: set[str] = set()
        """The names for which a busy client had acquires pending in the agent when it last checked."""
        self._period_acquires = 0
        self._period_ends_ms = 0.0
        self.on_period_start: Callable[[], None] = lambda: None
        """A callback for the first acquire of each period."""
        self.core = create_core(self, api_key, timeout_s)
        self.core.is_timer_passive = False

    # The interface for locks and the client.

    def admit_acquire(self, name: str) -> bool:
        """Count an acquire that the agent could handle, and return whether to send it there.

        An acquire follows those that are pending for its name, because it could overtake them on the other path.
        """
        core, now_ms = self.core, boottime_ms()
        if now_ms >= self._period_ends_ms:
            self._is_busy &= self._period_acquires > BUSY_ACQUIRES and now_ms < self._period_ends_ms + PERIOD_MS
            self._period_acquires, self._period_ends_ms = 0, now_ms + PERIOD_MS
            self._agent_names = {hold.name for hold in core.acquiring} if self._is_busy else set()
            self.on_period_start()
        self._period_acquires += 1
        if not self._is_busy and self._period_acquires > BUSY_ACQUIRES and len(core.acquiring) >= BUSY_PENDING:
            self._is_busy, self._agent_names = True, {hold.name for hold in core.acquiring}
        if len(core.acquiring) >= PENDING_MAX or (self._is_busy and not (name in self._agent_names and core.acquiring)):
            return False
        if self._transport.core.lines.is_delaying(name):
            return False
        if self.has_routers and not self.is_there():
            return False
        if not core.watches_losses:
            if self._transport.reporter is not None:
                core.on_retry = self._transport.reporter.retried
            core.watch_losses()
        return True

    def valid_holds(self, name: str, token: int) -> list[AgentHold]:
        return [hold for hold in self.core.holds_of(name, token) if hold.until_ms > boottime_ms()]

    def close(self, closer: Closer | None) -> Awaitable[object]:
        """Start releasing all locks, and return what to await for the responses."""
        core = self.core
        releasing = [hold for hold in core.held.values() if hold.state is RELEASING]
        futures = [self._start_as_future(step) for step in (core.close(closer), self._wait_for_releases(releasing))]
        releasable = [(key, hold) for key, hold in core.held.items() if not (hold.outlives_loss or hold in core.spared)]
        for key, hold in releasable[1:]:  # The core releases one lock after another, which may take too long.
            release = core.send_reliably(AgentMsg.RELEASE, encode(Release(*key)), core.timeout_ms, hold)
            futures.append(self._start_as_future(release))
        return asyncio.gather(*futures)

    async def _wait_for_releases(self, holds: list[AgentHold]) -> None:
        """Keep the shared stream open for the program's own releases, which end by the client's ``timeout``."""
        for hold in holds:
            # A release from an earlier event loop has lost its stream, and never ends.
            while hold.state is RELEASING and self._stream is not None and self._stream.is_open:
                await self.pause(RETRY_MS)

    def _start_as_future(self, work: Awaitable[object]) -> asyncio.Future[None]:
        """Start ``work`` as a step, and return a future for its end."""
        end: asyncio.Future[None] = self._transport.loop.create_future()

        async def step() -> None:
            await work
            complete(end)

        self.start(step())
        return end

    def end(self) -> None:
        """Disconnect. The agent lets the locks expire that are still held."""
        self.core.ready = False  # This makes the locks look for the transport that the test kit has put in its place.
        self.core.end()
        self.core.pending_releases.clear()  # A closed transport cannot connect to the next agent.
        if self._stream is not None:
            self._stream.fail(ConnectionAbortedError(errno.ECONNABORTED, "the client was closed"))
        if self._timer is not None:
            self._timer.cancel()

    def leave_loop(self) -> None:
        """Disconnect and drop all waiting steps, because the event loop will not run again."""
        if self._stream is not None:
            self._stream.close()
        self.core.pool.close_idle()
        self._is_connecting = False
        self._connect_waiters.clear()

    def forked(self) -> None:
        self.core.forked()
        if self._stream is not None:
            self._stream.close(in_child=True)

    # The core's transport interface.

    def _call_later(self, delay_ms: float, callback: Callable[[], object]) -> asyncio.TimerHandle | None:
        loop = getattr(self._transport, "loop", None)
        if loop is None or loop.is_closed() or self.core.is_forked:
            return None
        return self._transport.loop.call_later(max(delay_ms, 0.0) / 1000, callback)

    def spawn(self, step: Callable[[], Step]) -> None:
        self.start(step())

    def enqueue(self, step: Callable[[], Step]) -> None:
        self._call_later(0.0, lambda: self.start(step()))

    def wake(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.core.wake_ms != inf and not self.core.closed:
            # Sleep only briefly, because the loop's clock does not advance while the machine is suspended.
            self._timer = self._call_later(min(self.core.wake_ms - boottime_ms(), LOOK_MS), self.advance)

    def advance(self) -> None:
        """Run the core's timer if it is due, or if the machine may have been suspended."""
        core = self.core
        if core.closed:
            return
        if core.wake_ms <= boottime_ms() or core.has_clock_jumped:
            core.advance()
        else:
            self.wake()

    async def dial(self, limit_ms: float, on_lost: Callable[[Lost], None]) -> Connection:
        if self.core.closed:
            raise ConnectionAbortedError(errno.ECONNABORTED, "the client was closed")
        if self._stream is None or not self._stream.is_open:
            self._transport._check_confinement()
            self.core.pool.close_idle()
            self._stream = AgentStream(self._transport.loop, self.path, on_lost, self._transport.throttle_log.note)
        return MultiplexedConnection(self._stream)

    async def pause(self, delay_ms: float) -> None:
        suspension = Suspension()
        self._call_later(delay_ms, suspension.resume)
        await suspension

    async def exclusively(self, step: Callable[[], Awaitable[Connection]], limit_ms: float) -> Connection | None:
        """Run ``step`` while no other caller is connecting. Return None if it cannot start within ``limit_ms``."""
        until_ms = boottime_ms() + limit_ms
        while self._is_connecting:
            if (left_ms := until_ms - boottime_ms()) <= 0:
                return None
            suspension = Suspension()
            self._connect_waiters[suspension] = None
            timer = self._call_later(left_ms, suspension.resume)
            await suspension
            self._connect_waiters.pop(suspension, None)
            if timer is not None:
                timer.cancel()
        self._is_connecting = True
        try:
            return await step()
        finally:
            self._is_connecting = False
            if self._connect_waiters:
                self._call_later(0.0, self._resume_queued)

    def _resume_queued(self) -> None:
        for suspension in [*self._connect_waiters]:
            if not self._is_connecting:
                suspension.resume()

    def is_there(self) -> bool:
        """Return whether the client is open and an agent listens on the socket."""
        if self.core.closed:
            return False
        if self._stream is None or not self._stream.is_open:
            try:
                open_socket(self.path, 0, 0.0).close()
            except OSError as error:
                return isinstance(error, BlockingIOError)  # The agent's backlog is full.
        return True

    def on_listen_error(self, error: HoldfastError, *, is_final: bool) -> None:
        # The other connection has the same trouble, and reports it at a higher level.
        self._transport.log(logging.DEBUG, "cannot listen for lost locks: %s", error)


class TransportWithAgent(AsyncTransport):
    """A :class:`AsyncTransport` with a second connection, which uses the agent's own protocol."""

    releases_lazily = False

    def __init__(self, address: Address, api_key: str, timeout_s: float, tls: ClientTls) -> None:
        self._new_agent = partial(AsyncAgentTransport, self, address, api_key, timeout_s)
        self.agent = self._new_agent()
        super().__init__(address, api_key, timeout_s, tls)

    def _set_up_again(self) -> None:
        """Also log in at the agent with a new identity, unless locks depend on the old one."""
        if self.agent.core.closed or not self.agent.core.holds_locks:
            self.agent.end()
            self.agent = self._new_agent()
        super()._set_up_again()

    def _enter_loop(self) -> None:
        super()._enter_loop()
        self.agent.wake()  # The timer of an earlier loop is gone.

    def describe(self, process: bytes) -> None:
        """Set the packed description of this process for both the router and the agent."""
        super().describe(process)
        self.agent.core.pool.set_process_info(process)

    def advance(self) -> None:
        super().advance()
        if self.agent.core.has_clock_jumped:
            self.agent.advance()

    async def _release_all(self, closer: Closer | None) -> None:
        if not self.agent.core.watches_losses:  # The agent has never been used.
            self.agent.end()
            await super()._release_all(closer)
            return
        released = self.agent.close(closer)
        await super()._release_all(closer)
        await released

    @property
    def _has_spared_locks(self) -> bool:
        return super()._has_spared_locks or bool(self.agent.core.spared)

    def _end_core(self) -> None:
        super()._end_core()
        self.agent.end()

    def _end_when_idle(self) -> None:
        if not self.core.closing and (self.agent.core.holds_locks or self.agent.core.acquiring):
            self.core.after(RECHECK_S * 1000, self._end_when_idle)
        else:
            super()._end_when_idle()

    def _hang_up(self) -> None:
        super()._hang_up()
        self.agent.leave_loop()

    def forked(self) -> None:
        super().forked()
        self.agent.forked()
