"""Tests for how the agent grants, renews and releases the locks of processes, on a simulated clock and network."""

from __future__ import annotations

import pytest

from holdfast.core.call import Call
from holdfast.errors import InvalidArgument, LockLost, LockTimeout, NotHeld, Rejected
from holdfast_agent.locks import DETACHED_MS
from holdfast_common.protocol.agent import (
    Acquire,
    AgentMsg,
    LeaseQuery,
    Listen,
    Release,
)
from holdfast_common.protocol.frames import Kind, Options, Reason, Status, encode
from tests.sdk.world import Promise, name_in

from .machine import A, B, C, Machine, held


def test_lock_is_held_until_released(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    lock = held(first)
    assert 9_800 < lock.remaining_ms < 10_000
    second.acquire()
    machine.settle()
    with pytest.raises(LockTimeout) as refused:
        second.answer()
    assert (refused.value.name, refused.value.wait_s) == (A, 0)
    first.ask(AgentMsg.RELEASE, Release(A, lock.token))
    assert first.got[-1][0] == AgentMsg.HELD, "a release is answered when the service has heard of it"
    machine.settle()
    first.answer()
    assert held(second).token > lock.token


def test_requests_of_many_processes_share_one_batch(machine: Machine) -> None:
    machine.peer.register()
    wires = [machine.process(str(number)) for number in range(10)]
    before = machine.upstream.batched_operations
    for number, wire in enumerate(wires):
        wire.acquire(name_in(1, f"many{number}-"))
    machine.world.flush()
    assert len(machine.peer.sent) == 1
    machine.settle()
    assert all(wire.answer() for wire in wires)
    assert machine.upstream.batched_operations == before + 10


def test_remaining_time_of_a_lock_granted_after_a_wait_is_measured_from_the_request(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    lock = held(first)
    asked_ms = machine.world.now_ms
    second.acquire(wait_ms=60_000)
    machine.pass_time(25_000)  # longer than the TTL
    first.ask(AgentMsg.RELEASE, Release(A, lock.token))
    machine.settle()
    until_ms = asked_ms + second.answer().remaining_ms
    assert machine.world.now_ms + 5_000 < until_ms < machine.world.now_ms + 10_000


def test_lock_without_automatic_renewal_starts_whole_after_a_wait(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    lock = held(first)
    second.acquire(wait_ms=60_000, renews=False)
    machine.pass_time(3_000)
    first.ask(AgentMsg.RELEASE, Release(A, lock.token))
    machine.settle()
    assert second.answer().remaining_ms > 3_000 + 9_800


def test_agent_renews_a_lock_and_reports_its_remaining_time_when_asked(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire)
    machine.pass_time(60_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    assert wire.answer().remaining_ms > 6_000
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, ttl_ms=60_000))
    machine.settle()
    assert wire.answer().remaining_ms > 59_000


def test_lock_without_automatic_renewal_expires_unless_the_process_renews_it(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire, renews=False)
    machine.pass_time(8_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, renew=True))
    machine.settle()
    assert wire.answer().remaining_ms > 9_000
    machine.pass_time(11_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    with pytest.raises(LockLost):
        wire.answer()


def test_process_exit_releases_locks_and_cancels_waiters(machine: Machine) -> None:
    first, second, third = (machine.process(key) for key in "pqr")
    held(first, ttl_ms=600_000)
    held(second, B)
    first.acquire(B, wait_ms=60_000)
    third.acquire(A, wait_ms=60_000)
    machine.settle()
    first.process.on_exit()
    machine.settle()
    assert third.answer().token
    assert machine.world.counts()["waiters"] == 0
    assert [process.key for process in machine.agent.processes.values()] == ["q", "r"]


def test_lock_without_automatic_renewal_outlives_its_process(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    held(first, renews=False)
    second.acquire(A, wait_ms=60_000)
    first.process.on_exit()
    machine.pass_time(9_000)
    assert not second.got
    machine.pass_time(2_000)
    assert second.answer().token


def test_process_exit_applies_lock_delay(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    held(first, ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    second.acquire(A, wait_ms=60_000)
    first.process.on_exit()
    machine.pass_time(4_900)
    assert not second.got
    machine.pass_time(200)
    assert second.answer().token


def test_closed_connection_cancels_only_its_own_acquires(machine: Machine) -> None:
    wire, again, other = machine.process("p"), machine.process("p"), machine.process("q")
    lock = held(wire)
    taken = held(other, B)
    wire.acquire(B, wait_ms=60_000)
    machine.settle()
    wire.process.disconnected(wire)
    machine.pass_time(30_000)
    assert machine.world.counts()["waiters"] == 0
    again.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    assert again.answer().remaining_ms > 6_000
    other.ask(AgentMsg.RELEASE, Release(B, taken.token))
    machine.settle()
    other.answer()
    assert machine.world.counts()["held"] == 1


@pytest.mark.parametrize("end_is_seen", [True, False])
def test_process_without_connections_keeps_locks_for_limited_time(machine: Machine, end_is_seen: bool) -> None:
    wire = machine.process(end_is_seen=end_is_seen)
    lock = held(wire, ttl_ms=300_000)
    wire.process.disconnected(wire)
    machine.pass_time(310_000)
    assert machine.world.counts()["held"] == int(end_is_seen)
    again = machine.process(end_is_seen=end_is_seen)
    again.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    if end_is_seen:
        again.answer()
        again.process.disconnected(again)
        machine.pass_time(DETACHED_MS + 310_000)
    else:
        with pytest.raises(LockLost, match="silent for too long"):
            again.answer()
    assert machine.world.counts()["held"] == 0


@pytest.mark.parametrize("hides_exec", [False, True])
@pytest.mark.parametrize("reconnects", [False, True])
def test_disconnect_stops_renewal_only_if_an_exec_could_go_unnoticed_and_the_client_normally_reconnects(
    machine, hides_exec, reconnects
):
    wire = machine.process()
    wire.process.is_exec_undetectable = hides_exec
    wire.ask(AgentMsg.LISTEN, Listen(reconnects=reconnects))
    held(wire)
    wire.process.disconnected(wire)
    machine.pass_time(5_000)
    wire = machine.process()
    machine.pass_time(20_000)
    wire.process.disconnected(wire)
    machine.pass_time(5_000)
    assert machine.world.counts()["held"] == 1
    machine.pass_time(6_000)
    assert machine.world.counts()["held"] == int(not (hides_exec and reconnects))


def test_new_program_after_an_exec_takes_over_only_the_automatically_renewed_locks_that_it_requests(machine):
    old, new = machine.process("old"), machine.process("new")
    held(old, A), held(old, B, renews=False), held(old, C)
    new.process.predecessors = [old.process]
    old.process.on_exec()
    held(new, A)
    with pytest.raises(LockTimeout):
        held(new, B)
    assert machine.world.counts()["held"] == 3
    machine.pass_time(11_000)
    assert machine.world.counts()["held"] == 1


@pytest.mark.parametrize("hides_exec", [False, True])
def test_second_client_in_a_process_cannot_take_over_a_lock_unless_an_exec_is_proven(machine, hides_exec):
    old, new = machine.process("old"), machine.process("new")
    held(old)
    old.process.is_exec_undetectable, new.process.predecessors = hides_exec, [old.process]
    old.process.disconnected(old)
    with pytest.raises(LockTimeout):
        held(new)
    machine.pass_time(11_000)
    assert machine.world.counts()["held"] == int(not hides_exec)


def test_lock_is_renewed_only_for_a_limited_time_if_the_process_never_reads_the_grant(machine: Machine) -> None:
    """The caller was interrupted before it read the response, and could not send a CANCEL."""
    wire, other = machine.process(), machine.process()
    known, unknown = held(wire, ttl_ms=100_000), held(wire, B, ttl_ms=100_000)
    wire.process.disconnected(wire, unread=True)
    machine.pass_time(DETACHED_MS + 110_000)
    other.ask(AgentMsg.LOOK, LeaseQuery(A, known.token))
    assert other.answer().remaining_ms
    other.ask(AgentMsg.LOOK, LeaseQuery(B, unknown.token))
    with pytest.raises(LockLost):
        other.answer()


def test_silent_process_keeps_lock_until_max_hold(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire, max_hold_ms=60_000)
    machine.pass_time(50_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    machine.pass_time(59_000)
    assert machine.world.counts()["held"] == 1
    wire.ask(AgentMsg.LISTEN)
    machine.pass_time(12_000)
    assert machine.world.counts()["held"] == 0
    assert [(loss.name, loss.reason) for loss in wire.losses] == [(A, Reason.EXPIRED)]


def test_cancelled_acquire_holds_nothing(machine: Machine) -> None:
    wire, other = machine.process(), machine.process("q")
    lock = held(other, B)
    wire.ask(AgentMsg.ACQUIRE, Acquire(1, A, 10_000, 0))  # granted, but the answer was not read
    machine.settle()
    waiting = wire.ask(AgentMsg.ACQUIRE, Acquire(2, B, 10_000, 60_000))
    machine.settle()
    for number in (1, 2, 3):
        wire.ask(AgentMsg.CANCEL, number)
        wire.answer()
    late = wire.ask(AgentMsg.ACQUIRE, Acquire(3, A, 10_000, 0))
    machine.settle()
    for number in (waiting, late):
        with pytest.raises(Rejected, match="cancelled"):
            wire.answer(number)
    counts = machine.world.counts()
    assert (counts["held"], counts["waiters"]) == (1, 0)
    other.ask(AgentMsg.RELEASE, Release(B, lock.token))


def test_stolen_lock_is_reported_and_passes_on_after_release(machine: Machine) -> None:
    wire, thief = machine.process(), machine.process("q")
    lock = held(wire, ttl_ms=600_000)
    listening = machine.process()
    listening.ask(AgentMsg.LISTEN)
    thief.acquire(A, wait_ms=60_000, options=Options(steal=True, reason="deploy"))
    machine.settle()
    assert [(loss.token, loss.reason, loss.text) for loss in listening.losses] == [(lock.token, 3, "deploy")]
    late = machine.process()
    late.ask(AgentMsg.LISTEN)
    assert late.losses == listening.losses
    machine.pass_time(1_000)
    assert not thief.got
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    with pytest.raises(LockLost, match="deploy"):
        wire.answer()
    machine.settle()
    assert thief.answer().token > lock.token


def test_renewing_a_stolen_lock_reports_why_it_was_lost(machine: Machine) -> None:
    """The reason is reported even though the loss event was dropped."""
    wire = machine.process()
    lock = held(wire)
    machine.world.lose_event = lambda event: True
    broken = Promise()
    Call(machine.world.peer().core, broken, Kind.FORCE, A, 0, Options(now=True, reason="deploy"))
    machine.pass_time(3_000)
    assert broken.result[0] == Status.OK
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, renew=True))
    machine.settle()
    with pytest.raises(LockLost, match="deploy"):
        wire.answer()


def test_lost_lock_is_released_after_the_deadline_that_the_process_was_given(machine: Machine) -> None:
    """The lease was renewed after the process got its last deadline."""
    wire, thief = machine.process(), machine.process("q")
    held(wire, ttl_ms=30_000)
    machine.pass_time(29_000)
    thief.acquire(A, wait_ms=60_000, options=Options(steal=True))
    machine.pass_time(3_000)
    assert thief.answer().token


def test_process_cannot_use_lock_of_another_process(machine: Machine) -> None:
    lock = held(machine.process())
    other = machine.process("q")
    for kind, what in ((AgentMsg.RELEASE, Release(A, lock.token)), (AgentMsg.LOOK, LeaseQuery(A, lock.token))):
        other.ask(kind, what)
        with pytest.raises(NotHeld):
            other.answer()


def test_locks_in_different_shard_groups_may_have_the_same_token(machine: Machine) -> None:
    """Each group has its own token counter."""
    wire = machine.process()
    elsewhere = name_in(2)
    here, there = held(wire), held(wire, elsewhere)
    while here.token != there.token:
        name = A if here.token < there.token else elsewhere
        wire.ask(AgentMsg.RELEASE, Release(name, min(here.token, there.token)))
        machine.settle()
        here, there = (held(wire), there) if name == A else (here, held(wire, elsewhere))
    wire.ask(AgentMsg.RELEASE, Release(A, here.token))
    machine.settle()
    wire.ask(AgentMsg.LOOK, LeaseQuery(elsewhere, there.token))
    assert wire.answer().remaining_ms


@pytest.mark.parametrize(
    "asked",
    [
        Acquire(1, "", 10_000, 0),
        Acquire(1, "a\n", 10_000, 0),
        Acquire(1, A, 99, 0),
        Acquire(1, A, 10_000, -1),
        Acquire(1, A, 10_000, 0, max_hold_ms=-1),
        Acquire(1, A, 10_000, 0, options=Options(mode=3)),
        Acquire(1, A, 10_000, 0, options=Options(mode=2, permits=3, capacity=2)),
        Acquire(1, A, 10_000, 0, options=Options(metadata=b"x" * 1025)),
        Acquire(1, A, 10_000, 0, options=Options(session=b"x" * 16)),
        Acquire(1, A, 10_000, 0, options=Options(now=True)),
    ],
    ids=str,
)
def test_invalid_request_does_not_fail_other_requests(machine: Machine, asked: Acquire) -> None:
    wire = machine.process()
    good = wire.acquire()
    bad = wire.ask(AgentMsg.ACQUIRE, asked)
    with pytest.raises(InvalidArgument):
        wire.answer(bad)
    machine.settle()
    assert wire.answer(good).token
    assert Kind.ACQUIRE in machine.world.kinds()


def test_undecodable_request_is_rejected(machine: Machine) -> None:
    wire = machine.process()
    for kind, body in (
        (AgentMsg.ACQUIRE, b"\xc1"),
        (AgentMsg.LOOK, encode("x")),
        (AgentMsg.HELD, b""),
        (AgentMsg.ACQUIRE, None),
    ):
        wire.number += 1
        wire.process.message(wire, int(kind), wire.number, body)
        with pytest.raises(Rejected):
            wire.answer()
