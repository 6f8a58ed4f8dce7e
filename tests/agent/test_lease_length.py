"""A restart or a reload of the agent neither lengthens nor shortens a lease."""

import pytest

from holdfast.core.expiry import NO_ANSWER
from holdfast.errors import LockLost, Unavailable
from holdfast_common.protocol.agent import AgentMsg, ClaimedHold, LeaseQuery, Release
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, QuotaShare
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import PLENTY, TENANT

from .machine import A, after_a_crash, claim, held
from .program import TICK_MS, TTL_MS, Program


def restart(program):
    program.end_agent()
    program.start_agent(f"after {program.core.pool.agent_instance}")
    program.core.pool.close_idle()
    program.acquire(f"unrelated/{len(program.requests)}")


@pytest.mark.parametrize("reloads", [False, True])
def test_lock_without_renewal_ends_with_its_ttl_across_restarts(reloads):
    program = Program()
    hold = program.acquire(renews=False)
    for _ in range(3):
        program.pass_time(TTL_MS / 4)
        restart(program)
        if reloads:
            program.reload_agent()
    program.pass_time(TTL_MS / 4 - 10 * TICK_MS)
    assert program.is_held(hold)
    assert hold.until_ms > program.clock()
    program.pass_time(20 * TICK_MS)
    assert not program.is_held(hold)


def test_lock_without_renewal_can_be_renewed_after_a_restart(machine):
    lock = held(machine.process(), renews=False)
    machine.pass_time(5_000)
    second = after_a_crash(machine)
    wire = second.process()
    reclaim = claim(wire, ClaimedHold(A, lock.token, 10_000, renews=False))
    renewal = wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, renew=True))
    second.settle()
    assert wire.answer(reclaim)[0].remaining_ms <= 5_000
    assert wire.answer(renewal).remaining_ms > 9_000


def test_hung_process_loses_its_lock_after_max_hold_across_restarts():
    program = Program()
    hold = program.acquire(max_hold_ms=2 * TTL_MS)
    for _ in range(4):
        assert program.is_held(hold)
        program.pass_time(TTL_MS / 2)
        restart(program)
    for _ in range(3):
        program.pass_time(TTL_MS / 2)
        restart(program)
    assert not program.is_held(hold)


def test_reclaimed_lock_survives_a_lowered_ttl_quota(machine):
    lock = held(machine.process(), ttl_ms=30_000)
    machine.world.leaders[1].allot(QuotaShare(TENANT, 2, PLENTY, PLENTY, PLENTY, ttl_ms=3_000))
    second = after_a_crash(machine)
    claim(second.process(), ClaimedHold(A, lock.token, 30_000))
    second.pass_time(60_000)
    assert second.world.held(1, A, lock.token)


def test_expiry_of_a_reclaimed_lock_names_the_service(machine):
    lock = held(machine.process())
    second = after_a_crash(machine)
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    second.peer.cut()
    second.pass_time(11_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    with pytest.raises(LockLost, match=NO_ANSWER):
        wire.answer()


def test_repeated_release_of_a_reclaimed_lock_fails_until_the_agent_has_sent_it(machine):
    lock = held(machine.process(), ttl_ms=600_000)
    second = after_a_crash(machine)
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 600_000, is_released=True))
    second.world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader")
    for _ in range(2):
        wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
        second.pass_time(6_000)
        with pytest.raises(Unavailable):
            wire.answer()
    second.world.refuse = lambda group, kinds: None
    second.pass_time(2_000)
    assert not second.world.held(1, A, lock.token)
    assert not second.upstream.unsent_releases


def test_reload_does_not_wait_for_a_keepalive_and_repeats_it():
    program = Program()
    hold = program.acquire()
    program.world.step(TTL_MS / 2)
    (peer,) = program.world.peers
    assert [list(batch.kinds) for batch in peer.sent] == [[Kind.KEEPALIVE]]
    assert program.upstream.can_save
    program.reload_agent()
    program.pass_time(2 * TTL_MS)
    assert program.is_held(hold)


def test_reload_waits_for_the_renewal_of_a_lease_in_doubt(machine):
    held(machine.process())
    for lease in machine.peer.core.group_of(A).leases.values():
        lease.distrust_deadline()
    machine.world.step(20)
    assert not machine.upstream.can_save
    machine.settle()
    assert machine.upstream.can_save


def test_local_grant_leaves_the_lease_timer_alone(machine, monkeypatch):
    machine.peer.core.lease_timers.offset_ms = 1_700_000_000_000
    wire = machine.process()
    for _ in range(2):
        wire.ask(AgentMsg.RELEASE, Release(A, held(wire).token))
    machine.settle()
    timers = machine.peer.core.lease_timers
    (lease,) = machine.peer.core.group_of(A).leases.values()
    monkeypatch.setattr(type(lease), "schedule", lambda _: pytest.fail("the lease was scheduled again"))
    held(wire)
    assert (machine.upstream.local_grant_count, lease.bucket) == (1, timers.bucket_of(lease.renewal_ms))
