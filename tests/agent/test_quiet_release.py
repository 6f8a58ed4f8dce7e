"""The quiet release between the SDK's client and the agent, with each order of writes and reads chosen by the test."""

from __future__ import annotations

import pytest

from holdfast.core.agent.pool import LISTEN_AGAIN_MS
from holdfast.core.base_hold import HELD
from holdfast.core.call import Call
from holdfast.core.lock import Hold
from holdfast.errors import LockLost
from holdfast_common.protocol.agent import AgentMsg, LeaseQuery, Listen, Release
from holdfast_common.protocol.frames import Kind, Options, Reason, encode
from tests.sdk.world import Promise

from .machine import A, Wire, held
from .program import NAME, TICK_MS, TTL_MS, Program

QUIET, RELEASE = AgentMsg.QUIET_RELEASE, AgentMsg.RELEASE


@pytest.fixture
def program():
    program = Program()
    program.is_quiet = True
    return program


def release(program, hold):
    """Release the lock, and return the kinds of the messages that this took."""
    program.requests.clear()
    waiter = Promise()
    hold.release(waiter)
    assert waiter.done()
    if waiter.error is not None:
        raise waiter.error
    return [*program.requests]


def call(program, kind, **more):
    Call(program.world.peer().core, Promise(), int(kind), NAME, **more)
    program.world.pass_time(TICK_MS)


def is_free_elsewhere(program):
    hold = Hold(program.world.peer().core, NAME, TTL_MS, 0, None, None, True)
    hold.acquire(Promise(), None)
    program.world.pass_time(TICK_MS)
    return hold.state is HELD


def test_reused_lock_is_released_without_a_response_and_granted_locally_again(program):
    for _ in range(5):
        assert release(program, program.acquire()) == [QUIET]
    assert program.upstream.local_grant_count == 3


def test_try_from_elsewhere_gets_a_lock_whose_quiet_release_is_still_unread(program):
    assert release(program, program.acquire()) == [QUIET]
    assert is_free_elsewhere(program)


def test_try_on_the_same_machine_gets_a_lock_whose_quiet_release_is_still_unread(program):
    assert release(program, program.acquire()) == [QUIET]
    busy = program.core.pool.idle_connections.pop()
    assert program.is_free()
    assert not busy.posted


@pytest.mark.parametrize("moment", ["before_write", "before_poll"])
def test_release_that_crosses_a_recall_is_repeated_and_frees_the_lock(program, moment):
    hold = program.acquire()
    setattr(program, moment, lambda: call(program, Kind.GET))
    assert release(program, hold) == [QUIET, RELEASE]
    assert is_free_elsewhere(program)


def test_release_waits_for_the_agent_after_another_request_has_read_attend(program):
    hold = program.acquire()
    call(program, Kind.GET)
    program.acquire("other")
    assert release(program, hold) == [RELEASE]
    assert is_free_elsewhere(program)


def test_each_grant_after_an_attend_gets_an_attend_of_its_own(program):
    program.acquire("other")
    Call(program.world.peer().core, Promise(), int(Kind.GET), "other")
    program.world.pass_time(TICK_MS)
    program.core.pool.read_losses()
    assert release(program, program.acquire()) == [QUIET]
    assert is_free_elsewhere(program)


@pytest.mark.parametrize("moment", ["before_write", "before_poll"])
def test_loss_that_the_agent_knows_of_is_reported_by_the_release(program, moment):
    hold = program.acquire()
    [process] = program.agent.processes.values()
    setattr(program, moment, lambda: process.held[NAME, hold.token].hold.lose(Reason.FORCED))
    with pytest.raises(LockLost) as raised:
        release(program, hold)
    assert raised.value.reason == Reason.FORCED


def test_break_that_the_agent_has_missed_is_reported_by_the_release(program):
    hold = program.acquire()
    program.world.lose_event = lambda event: True
    call(program, Kind.FORCE, options=Options(now=True))
    program.world.pass_time(2_500)
    with pytest.raises(LockLost):
        release(program, hold)


@pytest.mark.parametrize("more", [{"renews": False}, {"options": Options(lock_delay_ms=1_000)}])
def test_lock_that_outlives_its_process_is_never_released_quietly(program, more):
    assert release(program, program.acquire(**more)) == [RELEASE]


def test_release_after_an_extension_waits_for_the_agent(program):
    hold = program.acquire()
    hold.ttl_ms = 600_000
    hold.renew(Promise())
    assert release(program, hold) == [RELEASE]
    assert is_free_elsewhere(program)


def test_release_that_is_interrupted_after_its_write_can_be_repeated(program):
    def interrupt():
        raise KeyboardInterrupt

    hold = program.acquire()
    program.before_poll = interrupt
    with pytest.raises(KeyboardInterrupt):
        release(program, hold)
    hold.cancel_or_release()
    assert not hold.reason
    assert is_free_elsewhere(program)


def test_release_after_an_agent_restart_frees_the_lock_through_the_next_agent(program):
    hold = program.acquire()
    program.end_agent()
    program.start_agent("second")
    release(program, hold)
    assert not program.is_held(hold)


def test_lock_whose_quiet_release_a_killed_agent_may_have_read_is_not_taken_from_its_next_holder(program):
    def pass_on_and_restart():
        connection.deliver()
        successors.append(
            held(Wire(program.agent.process("next", program.upstream, end_is_seen=True)), NAME, ttl_ms=TTL_MS)
        )
        program.start_agent("second")

    release(program, program.acquire())
    hold, successors = program.acquire(), []
    [connection] = program.core.pool.idle_connections
    program.before_poll = pass_on_and_restart
    release(program, hold)
    assert successors[0].token == hold.token + 1
    assert not is_free_elsewhere(program)
    assert program.world.held(1, NAME, successors[0].token)


def test_client_asks_for_quiet_grants_again_after_a_reload(program):
    hold = program.acquire()
    [process] = program.agent.processes.values()
    for grants in process.stop_quiet_grants():
        grants.end(lambda: None)
    program.pass_time(TICK_MS)
    assert release(program, hold) == [QUIET, RELEASE]
    assert release(program, program.acquire()) == [RELEASE]
    assert release(program, program.acquire()) == [QUIET]


def test_client_of_an_agent_without_quiet_grants_waits_and_rarely_asks_again(program):
    program.agent.attend_sender_for = lambda socket: None
    program.acquire("other")
    program.pass_time(LISTEN_AGAIN_MS)
    requests = []
    for _ in range(5):
        program.requests.clear()
        hold = program.acquire()
        requests += program.requests
        assert release(program, hold) == [RELEASE]
    assert requests.count(AgentMsg.LISTEN) == 1


@pytest.mark.parametrize("is_released", [False, True])
def test_renewal_that_crosses_a_recall_waits_until_the_lock_is_settled_or_released(machine, is_released):
    attending = []
    machine.agent.attend_sender_for = lambda wire: attending.append
    other, wire = machine.world.peer().register(), machine.process()
    wire.ask(AgentMsg.LISTEN, Listen(quiet=True))
    token = held(wire, ttl_ms=10_000).token
    other.lock(A, wait_ms=60_000).acquire()
    machine.settle()
    number = wire.ask(AgentMsg.LOOK, LeaseQuery(A, token, renew=True, ttl_ms=50_000))
    machine.settle()
    if is_released:
        wire.ask(QUIET, Release(A, token))
    attending.pop()()
    machine.settle()
    if is_released:
        with pytest.raises(LockLost) as raised:
            wire.answer(number)
        assert raised.value.reason == Reason.RELEASED
    else:
        assert wire.answer(number).remaining_ms > 49_000


def test_process_that_has_not_asked_for_quiet_grants_gets_the_held_of_0_4_0(machine):
    machine.agent.attend_sender_for = lambda wire: pytest.fail
    wire = machine.process()
    wire.ask(AgentMsg.LISTEN, Listen())
    granted = held(wire)
    assert wire.got[-1][2] == encode((granted.token, granted.remaining_ms))
