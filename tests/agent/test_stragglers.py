"""An agent keeps and releases a straggler while the group of its slot does not help."""

import pytest

from holdfast.core.call import Call
from holdfast_common.protocol.agent import AgentMsg, ClaimedHold, LeaseQuery, Release
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Status, encode
from holdfast_common.protocol.messages import Msg, Refusal, SlotTable
from tests.sdk import world as worlds
from tests.sdk.moving import export_step, move_request, with_owner

from .machine import A, after_a_crash, came_back, claim, held

TTL_MS = 10_000


@pytest.fixture(params=["slot's group is down", "slot is between two groups"])
def strand(request, machine, monkeypatch):
    """A function that leaves ``A`` behind in group 1, after which the slot's group 2 does not say where it is."""
    world = machine.world

    def apply(group, step):
        world.tell(group, world.leaders[group].apply(move_request(step)).events)

    def strand():
        apply(1, export_step(1, A, 1, 2))
        apply(2, world.leaders[1].machine.exported)
        table = with_owner(SlotTable(1, worlds.TABLE.groups, splits=True), A, 2)
        monkeypatch.setattr(worlds, "TABLE", table)
        machine.peer.core.message(Msg.TABLE, 0, 0, encode(table))
        if "down" in request.param:
            world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader") if group == 2 else None
        else:
            apply(2, export_step(2, A, 2, 3))

    return strand


def keep_and_release(machine, wire, token):
    machine.pass_time(2 * TTL_MS)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, token, renew=True))
    # Another client's check also recalls a delegated hold, which the agent must then settle.
    Call(machine.world.peer().core, check := worlds.Promise(), int(Kind.CHECK), A, token)
    machine.pass_time(1_000)
    assert wire.answer().token == token
    assert check.result[0] == Status.OK
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    machine.pass_time(1_000)
    wire.answer()
    assert not machine.world.held(1, A, token)


@pytest.mark.parametrize("is_delegated", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
def test_lock_needs_only_its_group(machine, strand, is_delegated, crashes):
    if is_delegated:
        came_back(machine, ttl_ms=TTL_MS)
    wire = machine.process()
    token = held(wire, ttl_ms=TTL_MS).token
    strand()
    if crashes:
        machine = after_a_crash(machine)
        wire = machine.process()
        claim(wire, ClaimedHold(A, token, TTL_MS))
    keep_and_release(machine, wire, token)


def test_reclaimed_lock_that_expires_in_an_outage_is_handed_over_in_its_group(machine, strand):
    token = held(machine.process(), ttl_ms=TTL_MS).token
    strand()
    machine = after_a_crash(machine)
    wire, world = machine.process(), machine.world
    claim(wire, ClaimedHold(A, token, TTL_MS))
    machine.pass_time(1_000)
    world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader")
    machine.pass_time(2 * TTL_MS)
    settled_in = set()
    world.refuse = lambda group, kinds: settled_in.add(group) if Kind.SETTLE in kinds else None
    wire.process.on_exit()
    machine.pass_time(TTL_MS)
    assert settled_in == {1}


def test_unconfirmed_release_frees_the_lock_although_its_redirect_is_dropped(machine, strand):
    token = held(first := machine.process(), ttl_ms=TTL_MS).token
    first.process.held[A, token].disown_for_reclaim()  # An agent does this as it shuts down.
    machine.settle()
    strand()
    machine = after_a_crash(machine)
    world, refuse = machine.world, machine.world.refuse

    def drop_redirects(group, kinds):
        if group == 1 and Kind.CHECK in kinds:
            machine.peer.core.on_group_failed(1)
        return refuse(group, kinds)

    world.refuse = drop_redirects
    wire = machine.process()
    claim(wire, ClaimedHold(A, token, TTL_MS, is_released=True))
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    machine.pass_time(TTL_MS / 2)
    assert not world.held(1, A, token)
