"""The simulated transport of the SDK's agent client, which uses tasks instead of threads and calls instead of a
socket."""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from math import inf
from typing import TYPE_CHECKING

from holdfast.core.agent.client import AgentCore
from holdfast.core.agent.hold import AgentHold
from holdfast.core.agent.refusals import error_of
from holdfast.core.client import LOOK_MS
from holdfast_common.protocol.agent import AgentMsg, decode_lock_refusal, decode_lost
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Msg, Welcome
from tests.simulation.processes import TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.agents import Machine

UNREAD_S = (0.0, 0.0, 0.002, 0.02, 0.1)
"""The times for which a busy agent may leave a message without a response unread."""
ATTEND_READ = 0.3
"""The share of checks that read a waiting ATTEND. The others stand for an ATTEND that arrives just after the check."""


class SimulatedSocket:
    """Both ends of a connection: the client's ``Connection`` and the agent's ``Outlet``."""

    def __init__(self, machine: Machine, identity: str, on_lost, is_reading: Callable[[], bool]) -> None:
        self._machine = machine
        self._loop = machine.process.loop
        self.identity = identity
        self._on_lost = on_lost
        self._is_reading = is_reading
        self._unread_losses = deque()
        self._number = 0
        self._response = self._loop.create_future()
        self._is_reset = self._is_closed = False
        self.has_sent = False
        self.used_ms = 0.0
        self.calm = 0
        self._has_attend = False
        """Whether an ATTEND is unread. A blocking client reads only during its requests and checks."""
        self._in_flight = 0
        self._requests = deque()
        """The messages that the agent has not read yet."""
        machine.sockets[self] = None

    # The client's end.

    async def exchange(self, kind, body, until_ms, limit_ms=0.0):
        self.has_sent = not self._is_reset
        if self._is_reset:
            raise BrokenPipeError(errno.EPIPE, "broken pipe")
        self._process_losses()
        self._number += 1
        self._response = self._loop.create_future()
        self._requests.append((kind, self._number, body))
        self._machine.deliver(self._read)
        while not self._response.done():
            left_ms = until_ms - self._machine.process.boottime_ms()
            if left_ms <= 0:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            await asyncio.wait([self._response], timeout=left_ms / 1000 + 1e-6)
        if self._response.result() is None:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")
        kind, body = self._response.result()
        self._read_attend()
        self.calm += kind not in (AgentMsg.HELD, AgentMsg.DONE)
        return error_of(decode_lock_refusal(body)) if kind == Msg.REFUSED else body

    def post(self, kind, body):
        machine = self._machine
        if self not in machine.sockets:
            raise BrokenPipeError(errno.EPIPE, "broken pipe")
        self._requests.append((kind, 0, body))
        self._loop.call_later(machine.delays.choice(UNREAD_S), machine.deliver, self._read)
        is_calm = not (self._has_attend or self._in_flight)
        if kind == AgentMsg.QUIET_RELEASE:
            machine.watch.world.count("state: released quietly" if is_calm else "state: quiet release was repeated")
        return is_calm

    def _read_attend(self):
        self.calm += self._has_attend
        self._has_attend = False

    def read_losses(self):
        """Process the unread losses, and report the agent's end."""
        self._process_losses()
        if self._has_attend and self._machine.delays.random() < ATTEND_READ:
            self._read_attend()
        if self._is_reset:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")

    def _process_losses(self):
        while self._unread_losses:
            self.calm += 1
            self._on_lost(self._unread_losses.popleft())

    async def listen(self):
        self._response = self._loop.create_future()
        if not self._is_reset:
            await self._response
        self.read_losses()

    def interrupt(self):
        self._receive_end()

    def close(self):
        if not self._is_closed and self in self._machine.sockets:
            self._machine.deliver(self._disconnected)
        self._is_closed = True

    def _receive(self, kind, number, body):
        self._in_flight -= 1
        if self._is_closed:
            return
        if kind == AgentMsg.LOST:
            self._unread_losses.append(decode_lost(body))
            if self._is_reading() or not self._response.done():
                self._process_losses()
        elif number == self._number and not self._response.done():
            self._response.set_result((kind, body))

    def _receive_end(self):
        self._is_reset = True
        if not self._response.done():
            self._response.set_result(None)

    # The agent's end.

    def send(self, kind, group, request, body):
        self._in_flight += 1
        self._loop.call_soon(self._receive, kind, request, body)

    def attend(self, then):
        def write():
            self._has_attend = True
            self._loop.call_soon(read)

        def read():
            self._read()
            then()

        self._loop.call_soon(write)

    def _read(self):
        while self._requests:
            self._request(*self._requests.popleft())

    def stay_with(self, machine):
        """Remain connected to an agent that another one replaces."""
        self._machine = machine

    def has_unread(self, kind, body):
        return any((each[0], each[2]) == (kind, body) for each in self._requests)

    def reset(self):
        """End the connection. The client still reads what the agent has sent."""
        del self._machine.sockets[self]
        self._loop.call_soon(self._receive_end)

    def _request(self, kind, number, body):
        machine = self._machine
        if self not in machine.sockets or (machine.is_closing and kind != AgentMsg.QUIET_RELEASE):
            return
        if kind == AgentMsg.RELEASE and machine.is_redelivered(body):
            machine.watch.world.count("state: release redelivered beside a suspended agent")
        if kind == Msg.HELLO:
            core = machine.link.core
            machine.agent.process(self.identity, machine.link.upstream, end_is_seen=True).connected(self)
            welcome = Welcome(
                PROTOCOL_VERSION, "", core.tenant, identity=machine.agent.instance, signing_key=core.signing_key
            )
            self.send(Msg.WELCOME, 0, number, encode(welcome))
        else:
            machine.agent.processes[self.identity].message(self, kind, number, body)

    def _disconnected(self):
        self._read()
        self._machine.sockets.pop(self, None)
        process = self._machine.agent.processes.get(self.identity)
        if process is not None:
            process.disconnected(self)


class SimulatedLink:
    """The link of a program's lock objects, and the ``AgentTransport`` of its core."""

    path = "agent.sock"
    has_routers = False
    hold = AgentHold
    reporter = None
    note_own_hold = None
    successor = None
    client_ref = follow_loop = staticmethod(lambda: None)

    def __init__(self, machine: Machine, identity: str) -> None:
        self._machine = machine
        self._identity = identity
        self.loop = machine.process.loop
        self.waiter = self.loop.create_future
        self._connecting = asyncio.Lock()
        self._tasks: dict[asyncio.Task, None] = {}
        self._timer = None
        self.is_reading = True
        """Whether losses are processed as they arrive. A blocking client reads only during its requests and checks."""
        self.is_timer_blocked = False
        self.core = AgentCore(
            self, b"", TIMEOUT_S * 1000, clock=machine.process.boottime_ms, wall=machine.process.wall_ms
        )

    def die(self, *, keeps_sockets: bool) -> None:
        """End the program without notifying the agent."""
        for socket in self._sockets:
            if keeps_sockets:
                socket.close = lambda: None
            socket.close()
        self.core.forked()
        for task in [*self._tasks]:
            task.cancel()
        self._machine.deliver(self._ended)

    async def stall(self, seconds: float, *, is_stopped: bool) -> None:
        """Run no timer and read nothing, as a stopped program does, or one that is in a long call into C."""
        self.is_timer_blocked, self.is_reading = True, False
        if is_stopped:
            self._machine.stopped_programs.add(self._identity)
        await asyncio.sleep(seconds)
        self._machine.stopped_programs.discard(self._identity)
        self.is_timer_blocked, self.is_reading = False, True
        self.wake()

    @property
    def _sockets(self):
        return [socket for socket in self._machine.sockets if socket.identity == self._identity]

    def _ended(self):
        process = self._machine.agent.processes.get(self._identity)
        if process is not None:
            process.on_exit()
        for socket in self._sockets:
            socket.reset()

    # The core's transport.

    def start(self, step):
        if asyncio._get_running_loop() is not self.loop or self.core.closed:
            step.close()  # The checks read ``held`` from outside, which must not refresh a deadline.
            return
        task = self.loop.create_task(step)
        self._tasks[task] = None
        task.add_done_callback(self._step_ended)

    def _step_ended(self, task):
        del self._tasks[task]
        if not task.cancelled():
            task.result()

    def spawn(self, step):
        self.loop.call_soon(lambda: self.start(step()))

    enqueue = spawn

    def wake(self):
        if self._timer is not None:
            self._timer.cancel()
        if self.core.wake_ms != inf and not self.core.closed and self._machine.process.alive:
            left_ms = max(self.core.wake_ms - self.core.clock(), 0.0)
            self._timer = self.loop.call_later(min(left_ms, LOOK_MS) / 1000 + 1e-6, self._tick)

    def _tick(self):
        if self.is_timer_blocked:
            return
        if not self.core.closed and (self.core.wake_ms <= self.core.clock() or self.core.has_clock_jumped):
            self.core.advance()
        self.wake()

    async def dial(self, limit_ms, on_lost):
        if not self.is_there():
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        return SimulatedSocket(self._machine, self._identity, on_lost, lambda: self.is_reading)

    async def pause(self, delay_ms):
        await asyncio.sleep(delay_ms / 1000)

    async def exclusively(self, step, limit_ms):
        try:
            async with asyncio.timeout(limit_ms / 1000):
                await self._connecting.acquire()
        except TimeoutError:
            return None
        try:
            return await step()
        finally:
            if self._machine.process.alive:
                self._connecting.release()

    def is_there(self):
        return self._machine.is_listening

    def on_listen_error(self, error, *, is_final):
        assert not is_final, error

    # Calls of lock objects.

    def current_task(self):
        return asyncio.current_task(self.loop)

    def shielded(self, waiter):
        return asyncio.shield(waiter)

    def advance(self):
        self.core.check_clocks()

    def call_soon(self, callback):
        self.loop.call_soon(callback)

    def notify(self, callback, what):
        self.loop.call_soon(callback, what)

    def log(self, level, text, *arguments):
        self._machine.watch.world.note(text % arguments)
