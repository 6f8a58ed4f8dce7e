"""Tests that processes keep their locks when the agent crashes, shuts down or reloads."""

from __future__ import annotations

import msgspec
import pytest

from holdfast.core.call import Call
from holdfast.errors import HoldfastError, LockLost
from holdfast_agent.saved import SavedProcess
from holdfast_common.protocol.agent import (
    AgentMsg,
    Claim,
    Claimed,
    ClaimedHold,
    LeaseQuery,
    Release,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options, QuotaShare, Reason, Status, decode_batch, encode
from holdfast_common.protocol.limits import SETTLE_MS_MAX
from tests.sdk.service import TENANT
from tests.sdk.world import Promise

from .machine import A, B, C, Machine, after_a_crash, came_back, claim, held, refuse_once, release, reloaded


def test_process_reclaims_locks_from_next_agent(machine: Machine) -> None:
    lock = held(machine.process())
    machine.pass_time(5_000)
    second = after_a_crash(machine)
    wire = second.process()
    number = claim(wire, ClaimedHold(A, lock.token, 10_000), ClaimedHold(B, 5, 10_000))
    assert not wire.got, "the service is asked first"
    second.settle()
    known, unknown = wire.answer(number)
    assert known.remaining_ms > 9_000
    assert (unknown.remaining_ms, unknown.reason) == (0, Reason.EXPIRED)
    second.pass_time(60_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token))
    assert wire.answer().remaining_ms > 6_000
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    second.settle()
    wire.answer()
    second.pass_time(11_000)
    assert held(second.process("q")).token > lock.token


def test_reclaimed_lock_is_released_when_process_exits(machine: Machine) -> None:
    lock = held(machine.process())
    second = after_a_crash(machine)
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    wire.process.on_exit()
    second.pass_time(11_000)
    assert second.world.counts()["held"] == 0
    assert not second.upstream.adopted_grants


def test_hand_over_of_an_unconfirmed_lock_shares_a_batch_with_its_adoption(machine: Machine) -> None:
    """An agent that stopped between them would leave the lock to nobody, and the next one could not hand it over."""
    lock = held(machine.process(), renews=False)
    second = after_a_crash(machine)
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 10_000, renews=False))
    second.world.flush()
    wire.ask(AgentMsg.HAND_OVER, [Release(A, lock.token)])
    second.settle()
    assert list(decode_batch(second.world.copies[-1][1]).kinds) == [Kind.SETTLE, Kind.SETTLE]


def test_only_one_process_can_reclaim_lock(machine: Machine) -> None:
    lock = held(machine.process())
    second = after_a_crash(machine)
    first, other = second.process(), second.process("q")
    for wire in (first, other):
        claim(wire, ClaimedHold(A, lock.token, 10_000))
        second.settle()
    assert first.answer()[0].remaining_ms
    assert not other.answer()[0].remaining_ms


def test_agent_does_not_revive_a_lock_that_it_released_when_a_process_reclaims_it(machine: Machine) -> None:
    """The process names a lock that the agent has already released, which must not be revived."""
    wire = machine.process()
    lock = held(wire)
    claim(wire, ClaimedHold(A, lock.token, 10_000), ClaimedHold(B, lock.token, 10_000))
    got: list[Claimed] = wire.answer()
    assert [bool(claimed.remaining_ms) for claimed in got] == [True, False]


def test_reclaim_can_be_retried_when_service_does_not_respond(machine: Machine) -> None:
    lock = held(machine.process(), ttl_ms=60_000)
    second = after_a_crash(machine)
    second.peer.cut()
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 60_000))
    second.pass_time(6_000)
    with pytest.raises(HoldfastError):
        wire.answer()
    second.peer.connect()
    claim(wire, ClaimedHold(A, lock.token, 60_000))
    second.settle()
    assert wire.answer()[0].remaining_ms > 50_000


def test_process_is_notified_when_its_reclaimed_lock_is_stolen(machine: Machine) -> None:
    lock = held(machine.process())
    second = after_a_crash(machine)
    wire, thief = second.process(), second.process("q")
    wire.ask(AgentMsg.LISTEN)
    claim(wire, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    thief.acquire(A, wait_ms=60_000, options=Options(steal=True, reason="deploy"))
    second.pass_time(5_000)
    assert [(loss.name, loss.text) for loss in wire.losses] == [(A, "deploy")]
    second.pass_time(10_000)
    assert thief.answer().token


def test_agent_shutdown_leaves_locks_with_their_processes(machine: Machine) -> None:
    wire, other = machine.process(), machine.process("q")
    lock = held(wire)
    other.acquire(A, wait_ms=60_000)
    machine.settle()
    for process in (wire.process, other.process):
        process.on_agent_shutdown()
    machine.peer.core.release_all()
    machine.settle()
    counts = machine.world.counts()
    assert (counts["held"], counts["waiters"]) == (1, 0)
    second = after_a_crash(machine)
    again = second.process()
    claim(again, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    assert again.answer()[0].remaining_ms > 9_000


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("renews", [False, True])
def test_shutdown_reports_no_loss_to_a_pending_renewal(machine: Machine, is_reused: bool, renews: bool) -> None:
    if is_reused:
        came_back(machine)
    wire = machine.process()
    lock = held(wire, ttl_ms=30_000, renews=renews)
    wire.got.clear()
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, renew=True))
    machine.agent.shut_down([machine.upstream])
    machine.settle()
    assert not wire.got
    second = after_a_crash(machine)
    again = second.process()
    claim(again, ClaimedHold(A, lock.token, 30_000, renews=renews))
    second.settle()
    assert again.answer()[0].remaining_ms > 29_000


@pytest.mark.parametrize("is_partial", [False, True])
def test_shutdown_reports_no_loss_to_a_pending_claim(machine: Machine, is_partial: bool) -> None:
    """The CLAIM waits for a lock from the previous agent, and also names one from this agent."""
    earlier = held(machine.process())
    second = after_a_crash(machine)
    wire = second.process()
    own = held(wire, B)
    wire.got.clear()
    holds = [ClaimedHold(A, earlier.token, 10_000), ClaimedHold(B, own.token, 10_000)]
    wire.ask(AgentMsg.CLAIM, Claim("first", holds, partial=is_partial))
    second.agent.shut_down([second.upstream])
    second.pass_time(1_000)
    assert not wire.got


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_agent_does_not_pass_on_the_error_of_its_own_closed_client(machine: Machine, is_confirmed: bool) -> None:
    """The process waits for the renewal of a lock that it has reclaimed, or for the reclaim itself."""
    lock = held(machine.process())
    second = after_a_crash(machine)
    wire = second.process()
    claim(wire, ClaimedHold(A, lock.token, 10_000))
    if is_confirmed:
        second.settle()
        wire.got.clear()
        wire.ask(AgentMsg.LOOK, LeaseQuery(A, lock.token, renew=True))
    second.agent.shut_down([second.upstream])
    second.peer.core.release_all()
    second.peer.core.close()
    assert not wire.got


@pytest.mark.parametrize("new_key", ["never", "before", "after"])
@pytest.mark.parametrize("is_moving", [False, True])
def test_unfinished_release_gets_no_response_at_shutdown(machine: Machine, is_moving: bool, new_key: str) -> None:
    """Only a closed connection makes the SDK wait for the next agent, and send the release again."""
    wire, other_key = machine.process(), Machine(machine.world).upstream
    lock = held(wire, options=Options(lock_delay_ms=1))
    wire.got.clear()
    if new_key == "before":
        wire.process.upstream = other_key
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    if is_moving:
        refuse_once(machine, Code.MOVED)
    else:
        machine.world.flush()
    if new_key == "after":
        wire.process.upstream = other_key
    machine.agent.shut_down([machine.upstream, other_key])
    machine.peer.core.close()
    assert not wire.got


def test_lock_left_at_shutdown_is_free_when_next_agent_releases_it(machine: Machine) -> None:
    token = came_back(machine)
    wire, ordinary = machine.process(), held(machine.process(), B, ttl_ms=60_000, options=Options(lock_delay_ms=1))
    wire.acquire(A, ttl_ms=30_000)
    assert wire.answer().token == token + 1
    wire.process.on_agent_shutdown()
    machine.upstream.idle_locks.close()
    machine.peer.core.release_all()
    machine.settle()
    second = after_a_crash(machine)
    again, other = second.process(), second.process("q")
    claim(again, ClaimedHold(A, token + 1, 30_000), ClaimedHold(B, ordinary.token, 60_000))
    second.settle()
    assert all(claimed.remaining_ms > 20_000 for claimed in again.answer())
    for name, held_token in ((A, token + 1), (B, ordinary.token)):
        again.ask(AgentMsg.RELEASE, Release(name, held_token))
        second.settle()
        again.answer()
        assert held(other, name).token > held_token


def test_lock_left_by_several_agents_is_free_when_next_agent_releases_it(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire, ttl_ms=60_000)
    for instance in ("first", "second", "second"):
        wire.process.on_agent_shutdown()
        machine.settle()
        machine = after_a_crash(machine)
        wire = machine.process()
        claim(wire, ClaimedHold(A, lock.token, 60_000), instance=instance + "?")
        machine.settle()
        assert wire.answer()[0].remaining_ms > 50_000
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    machine.settle()
    wire.answer()
    assert held(machine.process("q")).token > lock.token


def test_reclaimed_lock_is_not_freed_while_its_process_relies_on_it(machine: Machine) -> None:
    """This matches the behaviour of any SDK lock. The previous agent was shut down gracefully."""
    wire = machine.process()
    lock = held(wire)
    wire.process.on_agent_shutdown()
    machine.settle()
    second = after_a_crash(machine)
    again, other = second.process(), second.process("q")
    again.ask(AgentMsg.LISTEN)
    claim(again, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    assert again.answer()[0].remaining_ms > 9_000
    released = Promise()
    Call(second.world.peer().core, released, Kind.RELEASE, A, lock.token)
    other.acquire(A, wait_ms=60_000)
    second.settle()
    assert released.result[0] == Status.OK
    assert not other.got
    second.pass_time(5_000)
    assert [loss.reason for loss in again.losses] == [Reason.RELEASED]
    assert not other.got
    again.ask(AgentMsg.RELEASE, Release(A, lock.token))
    second.pass_time(6_000)
    assert other.answer().token > lock.token


def test_delegated_lock_is_reclaimed_with_the_token_that_its_process_is_using(machine: Machine) -> None:
    """A process that released the lock earlier must not get it, even if the previous agent received that release."""
    token = came_back(machine)
    first, second = machine.process("p"), machine.process("q")
    first.acquire(A, ttl_ms=30_000)
    release(first, A, token + 1)
    second.acquire(A, ttl_ms=30_000)
    assert second.answer().token == token + 2
    next_agent = after_a_crash(machine)
    late, holding, other = (next_agent.process(key) for key in "pqr")
    claim(late, ClaimedHold(A, token + 1, 30_000, is_released=True))
    late.ask(AgentMsg.RELEASE, Release(A, token + 1))
    next_agent.settle()
    claim(holding, ClaimedHold(A, token + 2, 30_000, metadata=b"me"))
    next_agent.settle()
    assert holding.answer()[0].remaining_ms > 20_000
    other.acquire(A, wait_ms=60_000)
    next_agent.pass_time(60_000)
    late.answer()
    holding.ask(AgentMsg.LOOK, LeaseQuery(A, token + 2))
    assert holding.answer().remaining_ms > 19_000
    assert not other.got


@pytest.mark.parametrize("code", [Code.MOVED, Code.FORBIDDEN])
def test_reload_waits_until_a_failed_release_has_been_retried(machine: Machine, code: Code) -> None:
    wire = machine.process()
    wire.ask(AgentMsg.RELEASE, Release(A, held(wire, ttl_ms=600_000).token))
    refuse_once(machine, code)
    reloaded(machine).pass_time(2_000)
    assert machine.world.counts()["held"] == 0
    assert len(wire.got) == 2


def test_reload_does_not_wait_for_retries_whose_api_key_is_rejected(machine: Machine) -> None:
    came_back(machine)
    machine.upstream.idle_locks.close()
    refuse_once(machine, Code.FORBIDDEN)
    assert machine.upstream.can_save


def test_lock_delay_of_reclaimed_lock_survives_reload(machine: Machine) -> None:
    lock = held(machine.process(), ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.on_agent_shutdown()
    machine.settle()
    second = after_a_crash(machine)
    claim(second.process(), ClaimedHold(A, lock.token, 600_000, lock_delay_ms=5_000))
    second.settle()
    second.process().process.on_exit()
    second.pass_time(3_000)
    again = reloaded(second)
    again.pass_time(1_900)
    assert machine.world.counts()["held"] == 1
    again.pass_time(200)
    assert held(again.process()).token > lock.token


def test_idle_locks_survive_reload(machine: Machine) -> None:
    token = came_back(machine)
    again = reloaded(machine)
    wire = again.process("q")
    wire.acquire(A, ttl_ms=30_000)
    assert wire.answer().token == token + 1
    again.pass_time(60_000)
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, token + 1))
    assert wire.answer().remaining_ms > 19_000


def test_idle_locks_are_released_in_time_after_reload(machine: Machine) -> None:
    came_back(machine, ttl_ms=60_000)
    again = reloaded(machine)
    again.pass_time(SETTLE_MS_MAX + 2_000)
    assert machine.world.counts()["held"] == 0


def test_lock_delay_survives_reload(machine: Machine) -> None:
    held(machine.process(), ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.on_exit()
    machine.pass_time(3_000)
    again = reloaded(machine)
    again.pass_time(1_900)
    assert machine.world.counts()["held"] == 1
    again.pass_time(4_000)
    assert machine.world.counts()["held"] == 0


def test_lock_delay_survives_agent_shutdown(machine: Machine) -> None:
    held(machine.process(), ttl_ms=10_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.on_exit()
    machine.pass_time(1_000)
    machine.upstream.idle_locks.close()
    machine.peer.core.release_all()
    machine.settle()
    other = Machine(machine.world, "other").process("o")
    other.acquire(wait_ms=60_000)
    machine.pass_time(8_000)
    assert not other.got
    machine.pass_time(8_000)
    assert other.answer().token


def test_reload_preserves_locks_waiters_and_listeners(machine: Machine) -> None:
    """The state includes held, awaited and reclaimed locks."""
    crashed = held(machine.process("r"), ttl_ms=20_000)
    machine = after_a_crash(machine)
    claiming, holding, waiting = machine.process("r"), machine.process("p"), machine.process("q")
    claim(claiming, ClaimedHold(A, crashed.token, 20_000))
    claiming.ask(AgentMsg.LISTEN)
    lock, lost = held(holding, B), held(holding, C, ttl_ms=600_000)
    asked = waiting.acquire(B, wait_ms=60_000)
    stealing = waiting.acquire(C, wait_ms=60_000, options=Options(steal=True))
    machine.settle()
    processes = [*machine.agent.processes.values()]
    assert machine.peer.core.can_save
    assert all(process.can_save for process in processes)
    client, saved = machine.peer.core.save(), [encode(process.save()) for process in processes]
    again = after_a_crash(machine)
    again.peer.core.resume(client)
    for process, state, wire in zip(processes, saved, (claiming, holding, waiting), strict=True):
        wire.process = again.agent.process(process.key, again.upstream, end_is_seen=True)
        wire.process.resume(msgspec.msgpack.decode(state, type=SavedProcess), [wire])
        wire.process.on_upstream_ready()
    again.pass_time(30_000)
    holding.ask(AgentMsg.RELEASE, Release(B, lock.token))
    holding.ask(AgentMsg.RELEASE, Release(C, lost.token))
    again.settle()
    with pytest.raises(LockLost):
        holding.answer()
    assert waiting.answer(stealing).token > lost.token
    claiming.ask(AgentMsg.LOOK, LeaseQuery(A, crashed.token))
    again.settle()
    assert claiming.answer().remaining_ms > 12_000
    assert waiting.answer(asked).token > lock.token
    again.process("s").acquire(A, wait_ms=60_000, options=Options(steal=True))
    again.pass_time(20_000)
    assert [loss.token for loss in claiming.losses] == [crashed.token]


def test_reload_keeps_the_order_of_acquires_that_a_full_queue_holds_back(machine: Machine) -> None:
    for leader in machine.world.leaders.values():
        leader.allot(QuotaShare(TENANT, 2, 10, 10, 10, waiters_per_lock=1))
    wires = [machine.process("p"), machine.process("q")]
    holder, token = wires[0], held(wires[0]).token
    asked = [(wire, wire.acquire(A, wait_ms=60_000)) for wire in wires * 3]
    machine.pass_time(1_000)
    assert all(wire.process.can_save for wire in wires)
    saved = [encode(wire.process.save()) for wire in wires]
    again = reloaded(machine)
    for wire, state in zip(wires, saved, strict=True):
        wire.process = again.agent.process(wire.process.key, again.upstream, end_is_seen=True)
        wire.process.resume(msgspec.msgpack.decode(state, type=SavedProcess), [wire])
    for wire, number in asked:
        holder.ask(AgentMsg.RELEASE, Release(A, token))
        again.settle()
        holder, token = wire, wire.answer(number).token
