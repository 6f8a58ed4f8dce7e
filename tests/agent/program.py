"""A program that uses the SDK's client of the agent, and the real agent, on a clock that the test drives."""

from __future__ import annotations

import errno

import pytest
from msgspec.msgpack import decode

from holdfast.core.agent.client import AgentCore
from holdfast.core.agent.hold import AgentHold
from holdfast.core.agent.refusals import error_of
from holdfast.core.call import Call
from holdfast_agent.core import Agent
from holdfast_agent.key_client import Upstream
from holdfast_agent.saved import SavedKey, SavedProcess
from holdfast_common.protocol.agent import AgentMsg, decode_lock_refusal, decode_lost
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.messages import Msg, Welcome
from tests.sdk.world import Promise, World, name_in

NAME = name_in(1, "job")
TTL_MS, TIMEOUT_MS, TICK_MS = 9_000, 5_000, 50


class Socket:
    def __init__(self, program, on_lost):
        self.program, self.on_lost = program, on_lost
        self.agent, self.process = program.agent, None
        self.has_sent, self.used_ms, self.response = False, 0.0, None
        self.calm, self.unread = 0 if program.is_quiet else None, []
        self.posted = []
        """The messages that the agent has not read yet."""

    async def exchange(self, kind, body, until_ms, limit_ms=0.0):
        program = self.program
        self.has_sent, self.response = self.agent is program.agent, None
        self.read_losses()
        while program.world.now_ms < program.deaf_until_ms:
            if program.world.now_ms >= until_ms:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            program.pass_time(TICK_MS)
        if kind == Msg.HELLO:
            self.process = self.agent.process("program", program.upstream, end_is_seen=True)
            self.process.connected(self)
            return encode(Welcome(1, "", 1, identity=self.agent.instance))
        program.requests.append(kind)
        self.deliver()
        self.process.message(self, kind, 1, body)
        program.world.settle()
        while self.response is None:
            if program.world.now_ms >= until_ms:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            program.pass_time(TICK_MS)
        kind, body = self.response
        return error_of(decode_lock_refusal(body)) if kind == Msg.REFUSED else body

    def send(self, kind, group, request, body):
        if self.calm is not None and kind in (AgentMsg.LOST, AgentMsg.ATTEND):
            self.unread.append((kind, body))
        elif kind == AgentMsg.LOST:
            self.on_lost(decode_lost(body))
        elif request:
            self.response = kind, body

    def post(self, kind, body):
        if self.agent is not self.program.agent:
            raise BrokenPipeError(errno.EPIPE, "broken pipe")
        self.program.requests.append(kind)
        self.program.before_write()
        self.posted.append((kind, body))
        self.program.before_poll()
        return not self.unread and self.agent is self.program.agent

    def deliver(self):
        while self.posted:
            kind, body = self.posted.pop(0)
            self.process.message(self, kind, 0, body)

    def attend(self, then):
        def run():
            self.send(AgentMsg.ATTEND, 0, 0, b"")
            self.deliver()
            then()

        self.program.upstream.core.after(0.0, run)

    def read_losses(self):
        while self.unread:
            kind, body = self.unread.pop(0)
            self.calm += 1
            if kind == AgentMsg.LOST:
                self.on_lost(decode_lost(body))
        if self.agent is not self.program.agent:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")

    def close(self):
        if self.process is not None:
            self.process.disconnected(self)


class Program:
    """A program with one lock, its agent, and the transport between them. Time passes while a step waits."""

    path, has_routers = "agent.sock", False

    def __init__(self, world=None):
        self.world = world or World()
        self.deaf_until_ms = 0.0
        self.is_quiet = False
        self.before_write = self.before_poll = lambda: None
        self.requests, self.losses, self.background = [], [], []
        self.start_agent("first")
        self.core = AgentCore(self, b"", TIMEOUT_MS, clock=self.clock, wall=self.clock)

    def clock(self):
        return self.world.now_ms

    def start_agent(self, instance):
        self.agent, self.upstream = Agent(instance), Upstream(self.world.peer().core)
        self.agent.attend_sender_for = lambda socket: socket.attend

    def reload_agent(self):
        """Resume the agent from its saved state. The process keeps its connections."""
        before = self.agent.processes["program"]
        key, saved = encode(self.upstream.save("", None)), encode(before.save())
        (peer,) = (each for each in self.world.peers if each.core is self.upstream.core)
        peer.cut()
        self.world.peers.remove(peer)
        self.start_agent(self.agent.instance)
        self.upstream.resume(decode(key, type=SavedKey))
        after = self.agent.process("program", self.upstream, end_is_seen=True)
        after.resume(decode(saved, type=SavedProcess), [*before.outlets])
        for socket in before.outlets:
            socket.agent, socket.process = self.agent, after
        after.on_upstream_ready()

    def end_agent(self):
        self.agent.shut_down([self.upstream])
        self.world.settle()
        self.agent = None

    def deafen_agent(self, ms):
        """Make the agent unresponsive for a while, as during a reload. It keeps its leases."""
        self.deaf_until_ms = self.world.now_ms + ms

    def pass_time(self, ms, *, is_stopped=False):
        until_ms = self.world.now_ms + ms
        while self.world.now_ms < until_ms:
            self.world.pass_time(TICK_MS)
            if self.agent is not None:
                self.agent.sweep()
            if not is_stopped and self.core.wake_ms <= self.world.now_ms:
                self.core.advance()
            while self.background and not is_stopped:
                self.start(self.background.pop(0)())

    def acquire(self, name=NAME, *, listens=False, renews=True, max_hold_ms=0, options=None):
        self.core.watches_losses = listens
        hold, waiter = AgentHold(self.core, name, TTL_MS, 0, options, None, renews), Promise()
        hold.limit_silence(max_hold_ms)
        hold.acquire(waiter, self)
        if waiter.error is not None:
            raise waiter.error
        return hold

    def hold_lost(self, reason, text):
        self.losses.append((reason, self.world.now_ms))

    def release_elsewhere(self, hold):
        Call(self.world.peer().core, Promise(), int(Kind.RELEASE), hold.name, hold.token)
        self.world.pass_time(TICK_MS)

    def is_held(self, hold):
        return self.world.held(1, hold.name, hold.token)

    def is_free(self):
        waiter = Promise()
        AgentHold(self.core, NAME, TTL_MS, 0, None, None, True).acquire(waiter, None)
        return waiter.error is None

    # The transport.

    def start(self, step):
        with pytest.raises(StopIteration):
            step.send(None)

    def spawn(self, step):
        self.background.append(step)

    enqueue = spawn

    def wake(self):
        """Do nothing: ``pass_time`` checks the timer."""

    async def dial(self, limit_ms, on_lost):
        if self.agent is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        return Socket(self, on_lost)

    async def pause(self, delay_ms):
        self.pass_time(delay_ms)

    async def exclusively(self, step, limit_ms):
        return await step()

    def is_there(self):
        return self.agent is not None
