"""A lock that was reclaimed, or has moved to another API key, behaves like one that the agent has acquired."""

from functools import partial

import msgspec
import pytest

from holdfast.core.call import Call, NullWaiter
from holdfast.core.client import ClientCore
from holdfast_agent.key_client import Upstream
from holdfast_agent.saved import SavedProcess
from holdfast_common.protocol.agent import Acquire, AgentMsg, ClaimedHold, LeaseQuery, Release
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.messages import Refusal
from tests.sdk.world import World

from .machine import A, Machine, after_a_crash, claim, held, reloaded


def reclaimed(machine, ttl_ms, *, renews=True, lent_ms=0):
    """Return the next agent, the connection of a process that has reclaimed a lock from it, and the token."""
    token = held(machine.process(), ttl_ms=ttl_ms, renews=renews).token
    if lent_ms:
        Call(machine.world.peer().core, NullWaiter(), int(Kind.RENEW), A, token, ttl_ms=lent_ms)
        machine.pass_time(100)
    machine.agent.shut_down([machine.upstream])
    machine.settle()
    machine = after_a_crash(machine)
    wire = machine.process()
    claim(wire, ClaimedHold(A, token, ttl_ms, renews=renews))
    machine.settle()
    return machine, wire, token


def reloaded_with(machine, wire):
    saved = msgspec.msgpack.decode(encode(wire.process.save()), type=SavedProcess)
    machine = reloaded(machine)
    wire = machine.process()
    wire.process.resume(saved, [wire])
    wire.process.on_upstream_ready()
    return machine, wire


@pytest.mark.parametrize("reloads", [False, True])
def test_cancel_frees_a_lock_that_has_moved_to_another_key(machine, reloads):
    wire = machine.process()
    number = wire.ask(AgentMsg.ACQUIRE, Acquire(7, A, 30_000, 0))
    machine.settle()
    token = wire.answer(number).token
    machine.peer = machine.world.peer()
    machine.upstream = wire.process.upstream = Upstream(machine.peer.core)
    machine.settle()
    wire.process.held[A, token].move_to_current_key()
    machine.pass_time(2_000)
    if reloads:
        machine, wire = reloaded_with(machine, wire)
    wire.ask(AgentMsg.CANCEL, 7)
    machine.pass_time(1_000)
    assert not machine.world.held(1, A, token)


def test_reclaimed_lock_with_a_shortened_ttl_survives_a_pause_of_the_machine(monkeypatch):
    world, pauses_ms = World(), []
    monkeypatch.setattr("tests.sdk.world.ClientCore", partial(ClientCore, wall=lambda: world.now_ms + sum(pauses_ms)))
    machine, wire, token = reclaimed(Machine(world), 120_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, token, renew=True, ttl_ms=10_000))
    machine.pass_time(1_000)
    pauses_ms.append(500)
    machine.peer.core.advance()
    for _ in range(30):
        wire.ask(AgentMsg.LOOK, LeaseQuery(A, token))
        machine.pass_time(1_000)
        assert wire.answer().token == token


@pytest.mark.parametrize("reloads", [False, True])
def test_reclaimed_lock_can_be_handed_over_after_the_agent_was_idle(machine, reloads):
    machine, wire, token = reclaimed(machine, 300_000, renews=False)
    if reloads:
        machine, wire = reloaded_with(machine, wire)
    machine.pass_time(31_000)
    wire.ask(AgentMsg.HAND_OVER, [Release(A, token)])
    machine.settle()
    Call(machine.world.peer().core, NullWaiter(), int(Kind.RELEASE), A, token)
    machine.pass_time(500)
    assert not machine.world.held(1, A, token)


@pytest.mark.parametrize("hands_over", [False, True])
def test_end_of_a_lock_that_another_has_renewed_outlasts_an_outage_longer_than_its_ttl(machine, hands_over):
    machine, wire, token = reclaimed(machine, 1_000, renews=False, lent_ms=3_600_000)
    machine.world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader")
    wire.ask(*((AgentMsg.HAND_OVER, [Release(A, token)]) if hands_over else (AgentMsg.RELEASE, Release(A, token))))
    machine.pass_time(30_000)
    machine.world.refuse = lambda group, kinds: None
    machine.pass_time(3_000)
    if hands_over:
        Call(machine.world.peer().core, NullWaiter(), int(Kind.RELEASE), A, token)
        machine.settle()
    assert not machine.world.held(1, A, token)


def test_release_that_a_stopping_agent_has_not_sent_frees_the_lock_through_the_next(machine):
    token = held(machine.process(), ttl_ms=30_000).token
    machine.world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "") if Kind.CHECK in kinds else None
    for is_released in (False, True):
        machine.agent.shut_down([machine.upstream])
        machine.settle()
        machine = after_a_crash(machine)
        if is_released:
            machine.world.refuse = lambda group, kinds: None
        wire = machine.process()
        claim(wire, ClaimedHold(A, token, 30_000, is_released=is_released))
        wire.ask(AgentMsg.RELEASE, Release(A, token))
        machine.settle()
    assert not machine.world.held(1, A, token)


@pytest.mark.parametrize("hands_over", [False, True])
def test_forbidden_end_of_a_reclaimed_lock_delays_a_reload_for_at_most_its_ttl(machine, hands_over):
    machine, wire, token = reclaimed(machine, 5_000, renews=False)
    machine.world.refuse = lambda group, kinds: Refusal(Code.FORBIDDEN, "not this name")
    wire.ask(*((AgentMsg.HAND_OVER, [Release(A, token)]) if hands_over else (AgentMsg.RELEASE, Release(A, token))))
    machine.pass_time(6_000)
    assert machine.upstream.can_save
