"""Tests for keeping many idle locks: their common confirmation, local waiters, the quota and reloads."""

from __future__ import annotations

from random import Random

import pytest

from holdfast._transport.handover import COST_MAX, is_move_cheap
from holdfast.core.call import Call
from holdfast.errors import LockLost
from holdfast_agent.key_client import Settings
from holdfast_common.protocol.agent import AgentMsg, Release
from holdfast_common.protocol.frames import Kind, Options, QuotaShare
from holdfast_common.protocol.limits import SETTLE_MS_MAX
from tests.sdk.service import PLENTY, TENANT
from tests.sdk.world import Promise, World, name_in

from .machine import A, B, Machine, came_back, held, release, reloaded

TTL_MS = 30_000


def use_all(machine, names, pause_ms=0.0, together=1):
    """Acquire and release each name, and pause after each ``together`` of them."""
    for start in range(0, len(names), together):
        wire = machine.process()
        asked = {name: wire.acquire(name, ttl_ms=TTL_MS) for name in names[start : start + together]}
        machine.settle()
        for name, token in [(name, wire.answer(number).token) for name, number in asked.items()]:
            wire.ask(AgentMsg.RELEASE, Release(name, token))
        machine.world.pass_time(pause_ms, grain_ms=100)
    machine.settle()


def keep_idle(machine, count, stem="idle"):
    names = [name_in(1, f"{stem}{number}-") for number in range(count)]
    for _ in range(2):
        use_all(machine, names, together=100)
    assert len(machine.upstream.idle_locks) == count
    return names


@pytest.mark.parametrize(
    ("count", "pause_ms", "together"), [(20, 600, 1), pytest.param(4_000, 100, 50, marks=pytest.mark.long)]
)
def test_names_used_in_turn_are_granted_by_the_agent(count, pause_ms, together):
    machine = Machine(World(), settings=Settings(idle_locks=10_000))
    names = [f"turn/{number}" for number in range(count)]
    for _ in range(2):
        use_all(machine, names, pause_ms, together)
    machine.world.log.clear()
    for _ in range(3):
        use_all(machine, names, pause_ms, together)
    assert machine.upstream.local_grant_count == 3 * count
    assert set(machine.world.kinds()) == {Kind.KEEPALIVE}


def test_idle_locks_of_a_group_share_one_confirmation_and_are_released_at_half_their_ttl(machine):
    keep_idle(machine, 100)
    machine.world.log.clear()
    machine.world.pass_time(14_000, grain_ms=100)
    assert len(machine.upstream.idle_locks) == 100
    assert len(machine.world.log) < 20
    machine.world.pass_time(2_000, grain_ms=100)
    assert machine.world.counts()["held"] == 0
    machine.world.pass_time(1_000, grain_ms=100)
    machine.world.log.clear()
    machine.world.pass_time(5_000, grain_ms=100)
    assert not machine.world.log


def test_confirmation_reveals_a_lost_recall(machine):
    names = keep_idle(machine, 10)
    machine.world.lose_event = lambda event: True
    machine.world.peer().lock(names[0], wait_ms=60_000).acquire()
    machine.pass_time(1_000)
    wire = machine.process()
    wire.acquire(names[0], ttl_ms=TTL_MS, wait_ms=60_000)
    assert not wire.got
    assert len(machine.upstream.idle_locks) == 9


def test_disconnected_agent_stops_granting_although_it_keeps_requesting_confirmations(machine):
    names = keep_idle(machine, 20)
    machine.pass_time(3_000)
    machine.peer.cut()
    wire = machine.process()
    wire.acquire(names[0], ttl_ms=TTL_MS)
    assert wire.answer().token
    machine.pass_time(SETTLE_MS_MAX)
    wire = machine.process()
    wire.acquire(names[1], ttl_ms=TTL_MS)
    assert not wire.got


def test_confirmation_after_a_gap_does_not_count_for_a_lock_that_was_broken_meanwhile(machine):
    names = keep_idle(machine, 3)
    wire = machine.process()
    token = held(wire, names[0], ttl_ms=TTL_MS).token
    machine.pass_time(3_000)
    machine.world.lose_event = lambda event: True
    broken = Promise()
    Call(machine.world.peer().core, broken, Kind.FORCE, names[0], options=Options(now=True))
    machine.pass_time(2_500)
    assert broken.done()
    machine.world.log.clear()
    keep_idle(machine, 3, "later")  # This starts the confirmations again.
    machine.pass_time(1_000)
    assert (1, Kind.KEEPALIVE, "") in machine.world.log
    wire.ask(AgentMsg.RELEASE, Release(names[0], token))
    machine.settle()
    with pytest.raises(LockLost):
        wire.answer()


def test_leader_change_causes_no_read_per_idle_lock(machine):
    keep_idle(machine, 100)
    machine.world.log.clear()
    machine.world.elect(1)
    machine.settle()
    assert machine.world.kinds() == [Kind.KEEPALIVE]


def test_idle_locks_leave_a_quarter_of_the_quota_share_free(machine):
    """The service moves only unused quota, so a group that is full of idle locks would starve the other groups."""
    keep_idle(machine, 100)
    machine.world.leaders[1].allot(QuotaShare(TENANT, 2, 100, PLENTY, PLENTY))
    machine.pass_time(1_000)
    assert machine.world.counts()["held"] == 75


def test_acquire_of_another_client_succeeds_when_idle_locks_fill_the_quota_share(machine):
    keep_idle(machine, 100)
    machine.world.leaders[1].allot(QuotaShare(TENANT, 2, 100, PLENTY, PLENTY))
    lock = machine.world.peer().lock(B)
    lock.acquire()
    machine.pass_time(100)
    assert lock.believed


@pytest.mark.parametrize("count", [20, pytest.param(10_000, marks=pytest.mark.long)])
def test_idle_locks_are_still_granted_locally_after_a_reload(count):
    machine = Machine(World(), settings=Settings(idle_locks=10_000))
    names = keep_idle(machine, count)
    machine.world.pass_time(5_000, grain_ms=100)
    again = reloaded(machine)
    again.world.pass_time(3_000, grain_ms=100)
    use_all(again, names[:100], together=100)
    assert again.upstream.local_grant_count == len(names[:100])


def test_lock_is_delegated_again_after_a_local_process_has_waited_for_it(machine):
    came_back(machine)
    first, second = machine.process("p"), machine.process("q")
    token = held(first, ttl_ms=TTL_MS).token
    second.acquire(A, ttl_ms=TTL_MS, wait_ms=60_000)
    machine.settle()
    first.ask(AgentMsg.RELEASE, Release(A, token))
    machine.settle()
    second.ask(AgentMsg.RELEASE, Release(A, second.answer().token))
    machine.settle()
    release(first, A, held(first, ttl_ms=TTL_MS).token)
    first.acquire(A, ttl_ms=TTL_MS)
    assert first.answer().token > token


def test_most_grants_are_local_when_eight_processes_share_a_hundred_names(machine):
    chance, upstream = Random(1), machine.upstream
    wires = [machine.process(f"p{number}") for number in range(8)]
    asked = dict.fromkeys(wires)
    for turn in range(450):
        if turn == 100:
            upstream.grant_count = upstream.local_grant_count = 0
        granted = [wire for wire in wires if asked[wire] is None or wire.got]
        for wire in granted:
            if asked[wire] is not None:
                wire.ask(AgentMsg.RELEASE, Release(asked[wire], wire.answer().token))
                machine.settle()
            wire.got.clear()
            asked[wire] = f"shared/{chance.randrange(100)}"
            wire.acquire(asked[wire], ttl_ms=TTL_MS, wait_ms=60_000)
            machine.settle()
        machine.world.pass_time(10)
    assert upstream.local_grant_count >= 0.8 * upstream.grant_count > 2_000


def test_release_of_a_name_used_once_travels_with_the_next_acquire(machine):
    machine.peer.register()
    use_all(machine, [f"once/{number}" for number in range(100)], pause_ms=1)
    machine.world.pass_time(50)
    assert machine.world.counts()["held"] == 0
    assert len(machine.world.copies) <= 110


def test_waiting_release_is_sent_at_once_when_another_client_tries_the_lock(machine):
    other = machine.world.peer().register()
    use_all(machine, [A])
    assert machine.world.counts()["held"] == 1
    lock = other.lock(A)
    lock.acquire()
    machine.settle()
    assert lock.believed


def test_idle_locks_do_not_prevent_a_move(machine):
    keep_idle(machine, COST_MAX + 1)
    assert is_move_cheap(machine.peer.core)
