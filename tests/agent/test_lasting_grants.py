"""Renewals and releases that must outlast their first client, or its agent."""

import errno

import pytest

from holdfast.core.agent.hold import AgentHold
from holdfast.core.call import Call
from holdfast.errors import OutcomeUnknown, Unavailable
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import Kind, Options, Reason
from holdfast_common.protocol.limits import ENDED_REASON_MS
from tests.sdk.world import Promise

from .program import NAME, TICK_MS, TTL_MS, Program

HOUR_MS = 3_600_000


@pytest.fixture
def program():
    return Program()


def elsewhere(program, kind, hold, **more):
    Call(program.world.peer().core, Promise(), int(kind), hold.name, hold.token, **more)
    program.pass_time(5 * TICK_MS)


def renewed(program, *, renews=False):
    hold = program.acquire(listens=True, renews=renews)
    hold.is_id_exposed = True
    elsewhere(program, Kind.RENEW, hold, ttl_ms=HOUR_MS)
    return hold


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize("exit_after_ms", [0, 2 * TTL_MS])
def test_renewal_outlasts_the_sweep_and_the_exit_of_the_first_process(program, is_broken, exit_after_ms):
    hold = renewed(program)
    if is_broken:
        elsewhere(program, Kind.FORCE, hold, options=Options())
    program.pass_time(exit_after_ms)
    program.start(program.core.hand_over_at_exit())
    program.agent.processes["program"].on_exit()
    program.pass_time(2 * TTL_MS)
    assert program.is_held(hold)


@pytest.mark.parametrize("exits", [False, True])
def test_renewal_outlasts_a_break_of_a_lock_that_the_agent_renews(program, exits):
    hold = renewed(program, renews=True)
    elsewhere(program, Kind.FORCE, hold, options=Options())
    program.pass_time(2 * TTL_MS)
    if exits:
        program.start(program.core.hand_over_at_exit())
        program.agent.processes["program"].on_exit()
    else:
        hold.cancel_or_release()
    program.pass_time(TTL_MS)
    assert program.is_held(hold)


@pytest.mark.parametrize("renews", [False, True])
def test_lock_is_handed_over_when_its_process_counts_it_as_expired(program, renews):
    hold = renewed(program, renews=renews)
    hold.expire()
    program.pass_time(2 * TTL_MS)
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert not program.is_held(hold)


@pytest.mark.parametrize("after_ms", [2 * TTL_MS, 2 * TTL_MS + ENDED_REASON_MS])
def test_first_process_can_release_after_its_own_deadline(program, after_ms):
    hold = renewed(program)
    program.pass_time(after_ms)
    hold.release(None)
    program.pass_time(TICK_MS)
    assert not program.is_held(hold)


@pytest.mark.parametrize("ttl_ms", [60_000, HOUR_MS])
@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize("then", ["wait", "close", "hand_over_at_exit"])
def test_release_during_a_long_restart_reaches_the_next_agent(program, ttl_ms, is_sent, then):
    hold, waiter = AgentHold(program.core, NAME, ttl_ms, 0, None, None, True), Promise()
    hold.acquire(Promise(), program)
    if is_sent:
        stop_at_release(program)
    else:
        program.end_agent()
    hold.release(waiter)
    assert isinstance(waiter.error, OutcomeUnknown if is_sent else Unavailable)
    if then == "wait":
        program.world.peer().core.after(10_000, lambda: program.start_agent("second"))
        program.pass_time(11_000)
    else:
        program.start_agent("second")
        program.start(getattr(program.core, then)())
    assert not program.is_held(hold)


def test_release_that_a_stopping_agent_ignores_waits_for_the_next_one(program):
    hold, waiter = program.acquire(), Promise()
    stop_at_release(program)
    program.world.peer().core.after(1_000, lambda: program.start_agent("second"))
    hold.release(waiter)
    assert waiter.error is None
    assert not program.is_held(hold)


@pytest.mark.parametrize("closes", [False, True])
def test_release_waits_for_a_restart_although_other_requests_would_not(program, closes):
    hold, program.has_routers = program.acquire(), not closes
    program.end_agent()
    program.world.peer().core.after(1_000, lambda: program.start_agent("second"))
    if closes:
        program.start(program.core.close())
    else:
        hold.release(None)
    assert not program.is_held(hold)


def test_close_takes_under_two_seconds_if_the_agent_does_not_return(program):
    program.acquire("a")
    program.acquire("b")
    program.end_agent()
    began_ms = program.clock()
    program.start(program.core.close())
    assert program.core.closed
    assert program.clock() - began_ms < 2_000


@pytest.mark.parametrize("down_ms", [100, TTL_MS + 1_000])
@pytest.mark.parametrize("by_id", [False, True])
def test_renewed_lock_can_be_released_after_a_restart_and_its_first_deadline(program, down_ms, by_id):
    hold = renewed(program)
    program.end_agent()
    program.world.peer().core.after(down_ms, lambda: program.start_agent("second"))
    program.pass_time(down_ms + TICK_MS)
    program.core.pool.close_idle()
    assert not program.is_free()
    program.pass_time(2 * TTL_MS)
    if by_id:
        program.release_elsewhere(hold)
    else:
        hold.release(None)
    program.pass_time(TICK_MS)
    assert not program.is_held(hold)


def test_release_is_given_up_when_the_lease_has_expired_without_an_agent(program):
    hold = program.acquire()
    program.end_agent()
    hold.release(None)
    program.pass_time(TTL_MS)
    assert not program.core.holds_locks


@pytest.mark.parametrize("ttl_ms", [TTL_MS, 61_000])
@pytest.mark.parametrize("listens", [False, True])
@pytest.mark.parametrize("reloads", [False, True])
def test_lock_that_only_expires_costs_one_write(program, ttl_ms, listens, reloads):
    program.core.watches_losses = listens
    hold = AgentHold(program.core, NAME, ttl_ms, 0, None, None, False)
    hold.acquire(Promise(), program)
    if reloads:
        program.pass_time(TICK_MS)
        program.reload_agent()
    program.pass_time(ttl_ms + 2_000)
    assert not program.is_held(hold)
    assert not {Kind.SETTLE, Kind.RELEASE} & set(program.world.kinds())


@pytest.mark.parametrize("reloads", [False, True])
def test_lock_is_handed_over_if_the_agent_notices_its_expiry_first(program, reloads):
    hold = renewed(program)
    program.pass_time(2 * TTL_MS, is_stopped=True)
    if reloads:
        program.reload_agent()
    program.pass_time(TTL_MS)
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert not program.is_held(hold)


@pytest.mark.parametrize("reloads", [False, True])
def test_expired_lock_is_handed_over_if_its_process_is_killed_before_it_notices(program, reloads):
    hold = renewed(program)
    program.pass_time(2 * TTL_MS, is_stopped=True)
    if reloads:
        program.reload_agent()
    program.agent.processes["program"].on_exit()
    program.pass_time(TTL_MS, is_stopped=True)
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert not program.is_held(hold)


@pytest.mark.parametrize("calls_exec", [False, True])
@pytest.mark.parametrize("after_ms", [0, 2 * TTL_MS])
def test_expired_lock_is_handed_over_only_when_a_process_that_has_left_the_agent_exits(program, calls_exec, after_ms):
    hold, process = renewed(program), program.agent.processes["program"]
    program.pass_time(after_ms, is_stopped=True)
    settles = program.world.kinds().count(Kind.SETTLE)
    if calls_exec:
        process.on_exec()
    else:
        for outlet in list(process.outlets):
            process.disconnected(outlet)
    program.pass_time(2 * TTL_MS, is_stopped=True)
    assert program.world.kinds().count(Kind.SETTLE) == settles
    process.on_exit()
    program.pass_time(TICK_MS, is_stopped=True)
    assert program.world.kinds().count(Kind.SETTLE) == settles + 1
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert not program.is_held(hold)


@pytest.mark.parametrize("ttl_ms", [TTL_MS, 61_000])
@pytest.mark.parametrize(("expired_ms", "writes"), [(2_000, 1), (ENDED_REASON_MS + 2_000, 0)])
def test_exit_costs_a_write_only_for_a_lock_that_has_expired_recently(program, ttl_ms, expired_ms, writes):
    hold = AgentHold(program.core, NAME, ttl_ms, 0, None, None, False)
    hold.acquire(Promise(), program)
    program.pass_time(ttl_ms + expired_ms)
    program.agent.processes["program"].on_exit()
    program.pass_time(TTL_MS, is_stopped=True)
    assert sum(kind in (Kind.SETTLE, Kind.RELEASE) for kind in program.world.kinds()) == writes


@pytest.mark.parametrize(("renews", "is_id_exposed"), [(False, True), (True, True), (True, False)])
@pytest.mark.parametrize("restarts", [False, True])
def test_pending_renewal_reports_why_the_process_gave_the_lock_up(program, renews, is_id_exposed, restarts):
    """The process's deadline is earlier than the agent's, which takes the lock for released."""
    hold, renewal = program.acquire(listens=True, renews=renews), Promise()
    hold.is_id_exposed = is_id_exposed
    if restarts:
        program.end_agent()
        program.start_agent("second")
        hold.renew(Promise())
    (peer,) = (each for each in program.world.peers if each.core is program.upstream.core)
    peer.cut()
    program.core.after(TICK_MS, hold.expire)
    peer.core.after(1_000, peer.connect)
    hold.renew(renewal)
    assert renewal.error.reason == hold.reason == Reason.EXPIRED


def stop_at_release(program):
    def ignore():
        assert program.requests[-1] == AgentMsg.RELEASE
        program.end_agent()
        raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")

    program.core.pool.idle_connections[0].deliver = ignore
