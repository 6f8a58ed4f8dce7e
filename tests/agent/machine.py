"""A simulated machine for tests: an agent and its processes, on a clock and a network that the test drives."""

from __future__ import annotations

from typing import Any

import msgspec

from holdfast.core.agent.refusals import error_of
from holdfast_agent.core import Agent, Process
from holdfast_agent.key_client import DEFAULTS, Settings, Upstream
from holdfast_agent.saved import SavedKey
from holdfast_common.protocol.agent import (
    Acquire,
    AgentMsg,
    Claim,
    ClaimedHold,
    Held,
    Lost,
    Release,
    decode_claimed,
    decode_held,
    decode_lock_refusal,
    decode_lock_view,
    decode_lost,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Msg, Refusal
from tests.sdk.world import Peer, World, name_in

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(2, "c")


class Wire:
    """A fake connection between a process and the agent."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.got: list[tuple[int, int, bytes]] = []
        self.number = 0
        process.connected(self)

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self.got.append((kind, request, body))

    def ask(self, kind: AgentMsg, what: Any = None) -> int:
        self.number += 1
        self.process.message(self, int(kind), self.number, b"" if what is None else encode(what))
        return self.number

    def acquire(self, name: str = A, ttl_ms: int = 10_000, wait_ms: int = 0, **more: Any) -> int:
        return self.ask(AgentMsg.ACQUIRE, Acquire(self.number + 100, name, ttl_ms, wait_ms, **more))

    def answer(self, number: int = 0) -> Any:
        """Return the response to the given or latest request. Raise the error if it was rejected."""
        found = [(kind, body) for kind, request, body in self.got if request == (number or self.number)]
        assert len(found) == 1, found
        kind, body = found[0]
        if kind == Msg.REFUSED:
            raise error_of(decode_lock_refusal(body))
        decoders = {
            AgentMsg.HELD: decode_held,
            AgentMsg.CLAIMED: decode_claimed,
            AgentMsg.DONE: lambda _: None,
            AgentMsg.SEEN: decode_lock_view,
        }
        return decoders[AgentMsg(kind)](body)  # type: ignore[operator]

    @property
    def losses(self) -> list[Lost]:
        return [decode_lost(body) for kind, _, body in self.got if kind == AgentMsg.LOST]


class Machine:
    """A simulated machine: an agent, its client of the service, and its processes."""

    def __init__(self, world: World, instance: str = "first", settings: Settings = DEFAULTS) -> None:
        self.world = world
        self.agent = Agent(instance)
        self.peer: Peer = world.peer()
        self.upstream = Upstream(self.peer.core, settings)

    def process(self, key: str = "p", *, end_is_seen: bool = True) -> Wire:
        wire = Wire(self.agent.process(key, self.upstream, end_is_seen=end_is_seen))
        wire.process._hands_over_expired = True  # A LISTEN would also subscribe this connection to losses.
        return wire

    def settle(self) -> None:
        self.world.settle()

    def pass_time(self, ms: float) -> None:
        for _ in range(int(ms // 1000)):
            self.world.pass_time(1000)
            self.agent.sweep()
        self.world.pass_time(ms % 1000)
        self.agent.sweep()


def held(wire: Wire, name: str = A, **more: Any) -> Held:
    number = wire.acquire(name, **more)
    wire.process.upstream.core.driver.world.settle()  # type: ignore[attr-defined]
    got = wire.answer(number)
    assert isinstance(got, Held)
    return got


def release(wire: Wire, name: str, token: int) -> None:
    wire.ask(AgentMsg.RELEASE, Release(name, token))
    wire.answer()


def came_back(machine: Machine, name: str = A, ttl_ms: int = 30_000) -> int:
    """Leave the lock delegated to the agent and idle, and return its last token."""
    wire = machine.process("before")
    for _ in range(2):
        token = held(wire, name, ttl_ms=ttl_ms).token
        release(wire, name, token)
    machine.settle()
    assert len(machine.upstream.idle_locks)
    return token


def after_a_crash(machine: Machine) -> Machine:
    """Crash the agent and start a new one."""
    machine.peer.cut()
    machine.world.peers.remove(machine.peer)
    return Machine(machine.world, "second")


def claim(wire: Wire, *holds: ClaimedHold, instance: str = "first") -> int:
    return wire.ask(AgentMsg.CLAIM, Claim(instance, list(holds)))


def reloaded(machine: Machine, welcome=None) -> Machine:
    """Reload the agent as soon as its state can be saved. Its processes are not resumed."""
    until_ms = machine.world.now_ms + 5_000
    while not machine.upstream.can_save:
        assert machine.world.now_ms < until_ms
        machine.pass_time(20)
    saved = encode(machine.upstream.save("", welcome))
    again = after_a_crash(machine)
    again.upstream.resume(msgspec.msgpack.decode(saved, type=SavedKey))
    return again


def refuse_once(machine: Machine, code: Code) -> None:
    """Deliver the messages that are currently in flight."""
    refusals = [Refusal(code, "not now")]
    machine.world.refuse = lambda group, kinds: refusals.pop() if refusals else None
    machine.settle()
    assert not refusals
