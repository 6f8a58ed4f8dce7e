"""For how long the agent renews a lock that its program does not check, on a clock that the test drives."""

from __future__ import annotations

import pytest
from msgspec.msgpack import decode

from holdfast.core.base_hold import HELD, LOST
from holdfast.errors import LockLost
from holdfast_agent.key_client import Settings
from holdfast_agent.saved import SavedProcess
from holdfast_common.protocol.agent import AgentMsg, Claim, ClaimedHold, LeaseQuery, Reclaim
from holdfast_common.protocol.frames import encode
from tests.sdk.world import World

from .machine import A, Machine, Wire, after_a_crash, came_back, held, reloaded
from .program import TICK_MS, TTL_MS, Program

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Service:
    """A process that holds a lock with a long TTL. Its timer requests deadlines, but its program never checks."""

    def __init__(self, max_hold_ms=0, agent_limit_ms=0):
        self.machine = Machine(World(), settings=Settings(max_hold_ms=agent_limit_ms))
        self.wire = self.machine.process()
        token = held(self.wire, ttl_ms=HOUR_MS, max_hold_ms=max_hold_ms).token
        self.claimed = ClaimedHold(A, token, HOUR_MS, max_hold_ms)
        self.silent_ms = 0

    def run(self, hours, *, has_timer=True):
        """Let the time pass, and return whether the lock is still held."""
        for _ in range(hours * 12):
            self.machine.world.pass_time(HOUR_MS / 12, grain_ms=60_000)
            self.machine.agent.sweep()
            if has_timer:
                self.wire.ask(AgentMsg.CLAIM, Claim(self.machine.agent.instance, [self.claimed], passive=True))
        self.silent_ms += hours * HOUR_MS
        return self.machine.world.counts()["held"] == 1

    def restart_agent(self):
        self.machine = after_a_crash(self.machine)
        self.wire = self.machine.process()
        self.wire.ask(AgentMsg.CLAIM, Reclaim("first", [self.claimed], silent_ms=(self.silent_ms,)))
        self.machine.settle()

    def reload_agent(self, edit=lambda saved: None):
        saved = decode(encode(self.wire.process.save()), type=SavedProcess)
        edit(saved)
        self.machine = reloaded(self.machine)
        self.wire = self.machine.process()
        self.wire.process.resume(saved, [self.wire])
        self.wire.process.on_upstream_ready()


EVENTS = pytest.mark.parametrize("events", ["", "reload", "restart", "restart reload", "reload reload"])


def go_through(service, events):
    for event in events.split():
        getattr(service, f"{event}_agent")()


@EVENTS
def test_healthy_process_keeps_an_unchecked_lock_for_days(events):
    service = Service()
    assert service.run(26)
    go_through(service, events)
    assert service.run(26)


def test_reclaim_renews_a_lock_that_was_unchecked_for_over_a_day():
    service = Service()
    assert service.run(26)
    service.machine.world.pass_time(HOUR_MS / 6, grain_ms=60_000)
    service.restart_agent()
    assert service.wire.answer()[0].remaining_ms > 0.95 * HOUR_MS


@EVENTS
@pytest.mark.parametrize("hours", [6, 24, 30])
def test_limit_of_the_program_applies_although_its_timer_runs(hours, events):
    service = Service(max_hold_ms=hours * HOUR_MS)
    assert service.run(3)
    go_through(service, events)
    assert service.run(hours - 3)
    assert not service.run(2)


@pytest.mark.parametrize("events", ["", "reload"])
def test_agent_limit_of_24_hours_applies(events):
    service = Service(agent_limit_ms=DAY_MS)
    go_through(service, events)
    assert service.run(24)
    assert not service.run(2)


@pytest.mark.parametrize("events", ["", "restart"])
def test_24_hours_in_the_state_of_the_last_release_are_no_limit(events):
    def as_the_last_release_saves(saved):
        (lock,) = saved.own or [each.claimed for each in saved.adopted]
        lock.max_hold_ms = DAY_MS

    service = Service()
    go_through(service, events)
    service.reload_agent(as_the_last_release_saves)
    assert service.run(27)


def test_process_that_requests_no_deadline_loses_its_lock_after_a_day():
    service = Service()
    assert service.run(25, has_timer=False)
    assert not service.run(2, has_timer=False)


def stay_stopped(machine: Machine, wire: Wire, seconds: int) -> None:
    for _ in range(seconds):
        machine.pass_time(1_000)
        if wire.process.may_be_stopped:
            wire.process.set_stopped(True)


@pytest.mark.parametrize("ttl_s", [1, 2, 3, 10, 60])
@pytest.mark.parametrize("kind", ["own", "delegated", "reclaimed", "limited"])
def test_stopped_process_loses_its_lock_within_twice_the_ttl(machine, kind, ttl_s):
    if kind == "delegated":
        came_back(machine, ttl_ms=ttl_s * 1000)
    wire = machine.process()
    token = held(wire, ttl_ms=ttl_s * 1000, max_hold_ms=HOUR_MS if kind == "limited" else 0).token
    if kind == "reclaimed":
        machine = after_a_crash(machine)
        wire = machine.process()
        wire.ask(AgentMsg.CLAIM, Claim("first", [ClaimedHold(A, token, ttl_s * 1000)]))
        machine.settle()
    stay_stopped(machine, wire, 2 * ttl_s)
    assert machine.world.counts()["held"] == 0
    wire.ask(AgentMsg.LOOK, LeaseQuery(A, token))
    with pytest.raises(LockLost, match="suspended"):
        wire.answer()


@pytest.mark.parametrize("ttl_s", [10, 30, 60])
@pytest.mark.parametrize("kind", ["own", "reclaimed"])
def test_renewal_that_an_outage_delays_does_not_extend_that_time(machine, kind, ttl_s):
    wire = machine.process()
    token = held(wire, ttl_ms=ttl_s * 1000).token
    if kind == "reclaimed":
        machine = after_a_crash(machine)
        wire = machine.process()
        wire.ask(AgentMsg.CLAIM, Claim("first", [ClaimedHold(A, token, ttl_s * 1000)]))
        machine.settle()
    stay_stopped(machine, wire, ttl_s * 6 // 10)
    for _ in range(ttl_s * 6 // 10):
        machine.world.step(1_000)  # No message arrives.
        machine.world.flush()
        wire.process.set_stopped(wire.process.may_be_stopped)
    stay_stopped(machine, wire, ttl_s * 8 // 10)
    assert machine.world.counts()["held"] == 0


@pytest.mark.parametrize("ttl_s", [1, 2, 3, 10, 60])
def test_waiters_of_a_stopped_process_are_abandoned_within_twice_their_ttl(machine, ttl_s):
    held(machine.process("holder"), ttl_ms=HOUR_MS)
    wire = machine.process()
    wire.acquire(ttl_ms=ttl_s * 1000, wait_ms=HOUR_MS)
    stay_stopped(machine, wire, ttl_s)
    assert not wire.process.abandoned_outlets()
    stay_stopped(machine, wire, ttl_s)
    assert wire.process.abandoned_outlets() == [wire]


def test_waiter_of_a_process_that_continues_in_time_keeps_its_place(machine):
    held(machine.process("holder"), ttl_ms=HOUR_MS)
    wire = machine.process()
    wire.acquire(ttl_ms=10_000, wait_ms=HOUR_MS)
    for _ in range(5):
        stay_stopped(machine, wire, 8)
        assert not wire.process.abandoned_outlets()
        wire.process.set_stopped(False)


@pytest.mark.parametrize("listens", [False, True])
@pytest.mark.parametrize(("ttls", "state"), [(0.5, HELD), (2, LOST)])
def test_continued_program_keeps_its_lock_or_sees_the_loss(listens, ttls, state):
    program = Program()
    hold = program.acquire(listens=listens)
    program.agent.processes["program"].set_stopped(True)
    program.pass_time(ttls * TTL_MS, is_stopped=True)
    program.pass_time(2 * TTL_MS)  # Its timer's request must suffice to resume the renewals.
    assert hold.state is state
    assert program.is_held(hold) is (state is HELD)


def test_timer_keeps_requesting_deadlines_after_one_that_was_about_to_pass():
    # The agent would take a program whose timer has given up for stopped, and end its lock a day later.
    program = Program()
    hold = program.acquire()
    program.agent.processes["program"].set_stopped(True)
    program.pass_time(TTL_MS - 10 * TICK_MS, is_stopped=True)
    program.world.pass_time(hold.deadline_ms - program.clock() - 20)
    program.core.advance()
    program.start(program.background.pop()())
    assert 0 < hold.deadline_ms - program.clock() <= 20
    program.world.pass_time(15, grain_ms=1)
    program.pass_time(2 * TTL_MS)
    assert hold.deadline_ms > program.clock()
    assert program.is_held(hold)


def test_kernel_is_not_asked_about_a_process_whose_timer_runs():
    program = Program()
    program.acquire()
    for _ in range(60):
        program.pass_time(500)
        assert not program.agent.processes["program"].may_be_stopped
