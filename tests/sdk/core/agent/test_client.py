"""The SDK's client of the agent, against the real agent, on a clock that the test drives."""

from __future__ import annotations

import pytest

from holdfast.core.agent.hold import QUERY_TIMEOUT_MS, AgentHold
from holdfast.core.base_hold import HELD, LOST
from holdfast.errors import LockLost, Unavailable
from holdfast_agent.idle import RELEASE_WITHIN_MS
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Options, Reason
from holdfast_common.protocol.messages import Refusal
from tests.agent.program import NAME, TICK_MS, TIMEOUT_MS, TTL_MS, Program
from tests.sdk.world import Promise, name_in


@pytest.fixture
def program():
    return Program()


@pytest.mark.parametrize("age_ms", [0, 2 * TTL_MS])
@pytest.mark.parametrize("fault", [Program.end_agent, lambda program: program.deafen_agent(2 * TTL_MS)])
def test_listening_holder_is_notified_at_its_deadline_when_the_agent_is_silent(program, fault, age_ms):
    hold = program.acquire(listens=True)
    program.pass_time(age_ms)
    fault(program)
    deadline_ms = hold.deadline_ms
    program.pass_time(TTL_MS)
    ((reason, at_ms),) = program.losses
    assert reason == Reason.EXPIRED
    assert deadline_ms - TICK_MS <= at_ms <= deadline_ms + TICK_MS


def test_lock_that_expired_in_the_client_is_free_only_after_its_lock_delay(program):
    hold = program.acquire(listens=True, options=Options(lock_delay_ms=20_000))
    program.deafen_agent(TTL_MS + 1_000)
    program.pass_time(TTL_MS + 10_000)
    assert hold.state is LOST
    assert not program.is_free()
    program.pass_time(15_000)
    assert program.is_free()


def test_lock_without_renewal_is_lost_at_its_deadline_without_a_request(program):
    program.acquire(listens=True, renews=False)
    program.end_agent()
    program.pass_time(TTL_MS)
    assert [reason for reason, _ in program.losses] == [Reason.EXPIRED]
    assert AgentMsg.CLAIM not in program.requests


def test_timer_does_not_keep_a_lock_beyond_max_hold(program):
    hold = program.acquire(listens=True, max_hold_ms=20_000)
    program.pass_time(20_000)
    assert hold.state is HELD
    program.pass_time(TTL_MS + 1_500)
    assert hold.state is LOST
    assert program.is_free()


def test_background_refresh_does_not_count_as_a_sign_of_life_from_the_program(program):
    program.acquire(listens=True)
    (lock,) = program.agent.processes["program"].held.values()
    alive_ms = lock.last_heartbeat_ms
    program.pass_time(TTL_MS)
    assert AgentMsg.CLAIM in program.requests
    assert lock.last_heartbeat_ms == alive_ms


def test_program_that_checks_its_lock_keeps_it_beyond_max_hold(program):
    hold = program.acquire(listens=True, max_hold_ms=10_000)
    for _ in range(40):
        program.pass_time(1_000)
        assert hold.until_ms > program.clock()


def test_one_request_refreshes_many_locks(program):
    holds = [program.acquire(name_in(1, f"job{number}-")) for number in range(20)]
    program.pass_time(TTL_MS / 2)
    assert program.requests.count(AgentMsg.CLAIM) == 1
    program.pass_time(TTL_MS / 10)  # The first request may have come just before the agent's own renewal.
    assert all(hold.deadline_ms > program.clock() + TTL_MS / 2 for hold in holds)


@pytest.mark.parametrize("listens", [False, True])
def test_lock_held_for_longer_than_its_ttl_survives_an_agent_reload(program, listens):
    hold = program.acquire(listens=listens)
    program.pass_time(3 * TTL_MS)
    program.deafen_agent(2_000)
    hold.check_expiry()
    program.pass_time(TTL_MS)
    assert hold.state is HELD


@pytest.mark.parametrize(("deaf_ms", "state"), [(TIMEOUT_MS - 500, HELD), (TIMEOUT_MS + 500, LOST)])
def test_lock_past_its_deadline_is_lost_only_if_the_agent_does_not_respond_in_time(program, deaf_ms, state):
    hold = program.acquire()
    program.pass_time(2 * TTL_MS, is_stopped=True)
    program.deafen_agent(deaf_ms)
    hold.check_expiry()
    assert hold.state is state


@pytest.mark.parametrize(("deaf_ms", "state"), [(0, HELD), (TTL_MS, LOST)])
def test_listening_holder_that_was_paused_asks_the_agent_before_it_reports_a_loss(program, deaf_ms, state):
    hold = program.acquire(listens=True)
    program.pass_time(2 * TTL_MS, is_stopped=True)
    program.deafen_agent(deaf_ms)
    woke_ms = program.clock()
    program.pass_time(1_000)
    assert hold.state is state
    assert all(at_ms <= woke_ms + QUERY_TIMEOUT_MS + 2 * TICK_MS for _, at_ms in program.losses)


def test_program_that_starts_to_listen_late_is_notified_at_once(program):
    hold = program.acquire()
    program.end_agent()
    program.pass_time(TTL_MS + 1_000)
    assert hold.state is HELD
    program.core.watch_losses()
    assert hold.state is LOST


@pytest.mark.parametrize("is_stopped", [False, True])
def test_long_held_lock_is_reclaimed_automatically_after_an_agent_restart(program, is_stopped):
    hold = program.acquire()
    program.pass_time(2 * TTL_MS, is_stopped=is_stopped)
    program.end_agent()
    program.start_agent("second")
    program.pass_time(3 * TTL_MS)
    assert hold.state is HELD
    assert program.is_held(hold)


@pytest.mark.parametrize("outage_ms", [TTL_MS // 2, 2 * TTL_MS])
def test_outage_of_one_shard_group_does_not_prevent_reclaiming_locks_in_the_others(program, outage_ms):
    hold, unconfirmed = program.acquire(listens=True), program.acquire(name_in(2, "other"), listens=True)
    deadline_ms = unconfirmed.deadline_ms
    program.end_agent()
    program.start_agent("second")
    up_ms = program.world.now_ms + outage_ms
    down = Refusal(Code.UNAVAILABLE, "no leader", 100)
    program.world.refuse = lambda group, kinds: down if group == 2 and program.world.now_ms < up_ms else None
    program.pass_time(outage_ms - TICK_MS)
    assert unconfirmed.deadline_ms == deadline_ms
    program.pass_time(2 * TTL_MS)
    assert hold.state is HELD
    assert program.is_held(hold)
    assert unconfirmed.state is (HELD if outage_ms < TTL_MS else LOST)


@pytest.mark.parametrize("has_new_agent", [False, True])
def test_close_notifies_the_holder_before_it_releases(program, has_new_agent):
    hold = program.acquire()
    if has_new_agent:
        program.end_agent()
        program.start_agent("second")
    program.hold_lost = lambda reason, text: program.losses.append((reason, program.is_held(hold)))
    program.start(program.core.close())
    assert program.losses == [(Reason.RELEASED, True)]
    assert hold.state is LOST
    program.pass_time(RELEASE_WITHIN_MS)  # The agent's release waits for its next write to the group, or for a recall.
    assert not program.is_held(hold)


def test_release_of_a_lock_that_the_agent_does_not_know_is_a_loss(program):
    hold, waiter = program.acquire(), Promise()
    program.agent.processes["program"].held.clear()
    hold.release(waiter)
    assert isinstance(waiter.error, LockLost)


def test_lock_is_valid_even_if_the_agent_took_longer_than_the_ttl_to_grant_it(program):
    program.acquire(name_in(1, "other"))
    program.deafen_agent(TTL_MS + 1_000)
    hold, waiter = AgentHold(program.core, NAME, TTL_MS, 60_000, None, None, True), Promise()
    hold.acquire(waiter, program)
    assert waiter.error is None
    assert hold.deadline_ms > program.clock() + TTL_MS / 2


def test_unanswered_attempt_to_steal_a_lock_may_have_taken_effect(program):
    program.acquire()
    program.deafen_agent(2 * TIMEOUT_MS)
    with pytest.raises(Unavailable) as raised:
        program.acquire(options=Options(steal=True))
    assert not raised.value.definite


@pytest.mark.parametrize("has_new_agent", [False, True])
@pytest.mark.parametrize("end", ["exits", "is killed", "lives"])
def test_release_by_id_frees_a_lock_at_once_only_after_its_program_exited(program, end, has_new_agent):
    hold = program.acquire(renews=False)
    if has_new_agent:
        program.end_agent()
        program.start_agent("second")
    if end == "exits":
        program.start(program.core.hand_over_at_exit())
    if end != "lives" and "program" in program.agent.processes:
        program.agent.processes["program"].on_exit()
        program.core.pool.close_idle()
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert program.is_free() == (end == "exits")
