"""The SDK's client of the agent, against the real agent, on a clock that the test drives."""

from __future__ import annotations

import errno

import pytest

from holdfast.agent.core import Agent
from holdfast.agent.key_client import Upstream
from holdfast.core.agent import AgentCore
from holdfast.core.agent_hold import LOOK_LIMIT_MS, AgentHold
from holdfast.core.agent_refusals import error_of
from holdfast.core.call import Call
from holdfast.core.lock import HELD, LOST
from holdfast.errors import LockLost, Unavailable
from holdfast.protocol.agent import AgentMsg, Claim, decode_claim, decode_lock_refusal, decode_lost
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Kind, Options, Reason, encode
from holdfast.protocol.messages import Msg, Refusal, Welcome
from tests.sdk.world import Promise, World, name_in

NAME = name_in(1, "job")
TTL_MS, TIMEOUT_MS, TICK_MS = 9_000, 5_000, 50


class Socket:
    calm = None

    def __init__(self, program, on_lost):
        self.program, self.on_lost = program, on_lost
        self.agent, self.process = program.agent, None
        self.has_sent, self.used_ms, self.response = False, 0.0, None

    async def exchange(self, kind, body, until_ms, limit_ms=0.0):
        program = self.program
        self.has_sent, self.response = self.agent is program.agent, None
        self.read_losses()
        while program.world.now_ms < program.deaf_until_ms:
            if program.world.now_ms >= until_ms:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            program.pass_time(TICK_MS)
        if kind == Msg.HELLO:
            self.process = self.agent.process("program", program.upstream, end_is_seen=True)
            self.process.connected(self)
            return encode(Welcome(1, "", 1, identity=self.agent.instance))
        if kind == AgentMsg.CLAIM and program.is_agent_old:
            claim = decode_claim(body)
            body = encode(Claim(claim.instance, claim.holds))
        program.requests.append(kind)
        self.process.message(self, kind, 1, body)
        program.world.settle()
        while self.response is None:
            if program.world.now_ms >= until_ms:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            program.pass_time(TICK_MS)
        kind, body = self.response
        return error_of(decode_lock_refusal(body)) if kind == Msg.REFUSED else body

    def send(self, kind, group, request, body):
        if kind == AgentMsg.LOST:
            self.on_lost(decode_lost(body))
        else:
            self.response = kind, body

    def read_losses(self):
        if self.agent is not self.program.agent:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")

    def close(self):
        if self.process is not None:
            self.process.disconnected(self)


class Program:
    """A program with one lock, its agent, and the transport between them. Time passes while a step waits."""

    path, has_routers = "agent.sock", False

    def __init__(self):
        self.world = World()
        self.deaf_until_ms = 0.0
        self.is_agent_old = False
        self.requests, self.losses, self.background = [], [], []
        self.start_agent("first")
        self.core = AgentCore(self, b"", TIMEOUT_MS, clock=self.clock, wall=self.clock)

    def clock(self):
        return self.world.now_ms

    def start_agent(self, instance):
        self.agent, self.upstream = Agent(instance), Upstream(self.world.peer().core)

    def end_agent(self):
        for process in self.agent.processes.values():
            process.leave()
        self.world.settle()
        self.agent = None

    def deafen_agent(self, ms):
        """Make the agent unresponsive for a while, as during a reload. It keeps its leases."""
        self.deaf_until_ms = self.world.now_ms + ms

    def pass_time(self, ms, *, is_stopped=False):
        until_ms = self.world.now_ms + ms
        while self.world.now_ms < until_ms:
            self.world.pass_time(TICK_MS)
            if self.agent is not None:
                self.agent.sweep()
            if not is_stopped and self.core.wake_ms <= self.world.now_ms:
                self.core.advance()
            while self.background and not is_stopped:
                self.start(self.background.pop(0)())

    def acquire(self, name=NAME, *, listens=False, renews=True, max_hold_ms=0, options=None):
        self.core.is_watched = listens
        hold, waiter = AgentHold(self.core, name, TTL_MS, 0, options, None, renews), Promise()
        hold.limit_silence(max_hold_ms)
        hold.acquire(waiter, self)
        if waiter.error is not None:
            raise waiter.error
        return hold

    def hold_lost(self, reason, text):
        self.losses.append((reason, self.world.now_ms))

    def release_elsewhere(self, hold):
        Call(self.world.peer().core, Promise(), int(Kind.RELEASE), hold.name, hold.token)
        self.world.pass_time(TICK_MS)

    def is_held(self, hold):
        return self.world.held(1, hold.name, hold.token)

    def is_free(self):
        waiter = Promise()
        AgentHold(self.core, NAME, TTL_MS, 0, None, None, True).acquire(waiter, None)
        return waiter.error is None

    # The transport.

    def start(self, step):
        with pytest.raises(StopIteration):
            step.send(None)

    def spawn(self, step):
        self.background.append(step)

    enqueue = spawn

    def wake(self):
        """Do nothing: ``pass_time`` checks the timer."""

    async def dial(self, limit_ms, on_lost):
        if self.agent is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
        return Socket(self, on_lost)

    async def pause(self, delay_ms):
        self.pass_time(delay_ms)

    async def exclusively(self, step, limit_ms):
        return await step()

    def is_there(self):
        return self.agent is not None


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


@pytest.mark.parametrize("is_agent_old", [False, True])
def test_timer_does_not_keep_a_lock_beyond_max_hold(program, is_agent_old):
    program.is_agent_old = is_agent_old
    hold = program.acquire(listens=True, max_hold_ms=20_000)
    program.pass_time(20_000)
    assert hold.state is HELD
    program.pass_time(TTL_MS + 1_500)
    assert hold.state is LOST
    assert program.is_free()


def test_background_refresh_does_not_count_as_a_sign_of_life_from_the_program(program):
    program.acquire(listens=True)
    (lock,) = program.agent.processes["program"].held.values()
    alive_ms = lock.alive_ms
    program.pass_time(TTL_MS)
    assert AgentMsg.CLAIM in program.requests
    assert lock.alive_ms == alive_ms


def test_program_that_checks_its_lock_keeps_it_beyond_max_hold(program):
    hold = program.acquire(listens=True, max_hold_ms=10_000)
    for _ in range(40):
        program.pass_time(1_000)
        assert hold.until_ms > program.clock()


def test_one_request_refreshes_many_locks(program):
    holds = [program.acquire(name_in(1, f"job{number}-")) for number in range(20)]
    program.pass_time(TTL_MS / 2)
    assert program.requests.count(AgentMsg.CLAIM) == 1
    assert all(hold.deadline_ms > program.clock() + TTL_MS / 2 for hold in holds)


@pytest.mark.parametrize("listens", [False, True])
def test_lock_held_for_longer_than_its_ttl_survives_an_agent_reload(program, listens):
    hold = program.acquire(listens=listens)
    program.pass_time(3 * TTL_MS)
    program.deafen_agent(2_000)
    hold.check_clock()
    program.pass_time(TTL_MS)
    assert hold.state is HELD


@pytest.mark.parametrize(("deaf_ms", "state"), [(TIMEOUT_MS - 500, HELD), (TIMEOUT_MS + 500, LOST)])
def test_lock_past_its_deadline_is_lost_only_if_the_agent_does_not_respond_in_time(program, deaf_ms, state):
    hold = program.acquire()
    program.pass_time(2 * TTL_MS, is_stopped=True)
    program.deafen_agent(deaf_ms)
    hold.check_clock()
    assert hold.state is state


@pytest.mark.parametrize(("deaf_ms", "state"), [(0, HELD), (TTL_MS, LOST)])
def test_listening_holder_that_was_paused_asks_the_agent_before_it_reports_a_loss(program, deaf_ms, state):
    hold = program.acquire(listens=True)
    program.pass_time(2 * TTL_MS, is_stopped=True)
    program.deafen_agent(deaf_ms)
    woke_ms = program.clock()
    program.pass_time(1_000)
    assert hold.state is state
    assert all(at_ms <= woke_ms + LOOK_LIMIT_MS + 2 * TICK_MS for _, at_ms in program.losses)


def test_program_that_starts_to_listen_late_is_notified_at_once(program):
    hold = program.acquire()
    program.end_agent()
    program.pass_time(TTL_MS + 1_000)
    assert hold.state is HELD
    program.core.watch()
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
        program.start(program.core.farewell())
    if end != "lives" and "program" in program.agent.processes:
        program.agent.processes["program"].ended()
        program.core.pool.close_idle()
    assert program.is_held(hold)
    program.release_elsewhere(hold)
    assert program.is_free() == (end == "exits")
