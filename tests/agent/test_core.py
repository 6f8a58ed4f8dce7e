"""Tests for how the agent grants, renews and releases the locks of processes, on a simulated clock and network."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from holdfast.agent.core import Agent, Process
from holdfast.agent.idle import RECALLED_MS
from holdfast.agent.key_client import DEFAULTS, Settings, Upstream
from holdfast.agent.locks import DETACHED_MS
from holdfast.agent.saved import SavedKey, SavedProcess
from holdfast.core.agent_refusals import error_of
from holdfast.core.call import Call
from holdfast.errors import HoldfastError, InvalidArgument, LockLost, LockTimeout, NotHeld, Rejected
from holdfast.protocol.agent import (
    Acquire,
    AgentMsg,
    Claim,
    Claimed,
    ClaimedHold,
    Held,
    Listen,
    Look,
    Lost,
    Release,
    decode_claimed,
    decode_held,
    decode_lock_refusal,
    decode_lost,
    decode_seen,
)
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Kind, Options, Reason, Status, encode
from holdfast.protocol.limits import SETTLE_MS_MAX
from holdfast.protocol.messages import Msg, Refusal
from tests.sdk.world import Peer, Promise, World, name_in

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(2, "c")


class Wire:
    """A fake connection between a process and the agent."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.got: list[tuple[int, int, bytes]] = []
        self.number = 0
        process.connected(self)

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self.got.append((kind, request, body))

    def ask(self, kind: AgentMsg, what: Any = None) -> int:
        self.number += 1
        self.process.message(self, int(kind), self.number, b"" if what is None else encode(what))
        return self.number

    def acquire(self, name: str = A, ttl_ms: int = 10_000, wait_ms: int = 0, **more: Any) -> int:
        return self.ask(AgentMsg.ACQUIRE, Acquire(self.number + 100, name, ttl_ms, wait_ms, **more))

    def answer(self, number: int = 0) -> Any:
        """Return the response to the given or latest request. Raise the error if it was rejected."""
        found = [(kind, body) for kind, request, body in self.got if request == (number or self.number)]
        assert len(found) == 1, found
        kind, body = found[0]
        if kind == Msg.REFUSED:
            raise error_of(decode_lock_refusal(body))
        decoders = {
            AgentMsg.HELD: decode_held,
            AgentMsg.CLAIMED: decode_claimed,
            AgentMsg.DONE: lambda _: None,
            AgentMsg.SEEN: decode_seen,
        }
        return decoders[AgentMsg(kind)](body)  # type: ignore[operator]

    @property
    def losses(self) -> list[Lost]:
        return [decode_lost(body) for kind, _, body in self.got if kind == AgentMsg.LOST]


class Machine:
    """A simulated machine: an agent, its client of the service, and its processes."""

    def __init__(self, world: World, instance: str = "first", settings: Settings = DEFAULTS) -> None:
        self.world = world
        self.agent = Agent(instance)
        self.peer: Peer = world.peer()
        self.upstream = Upstream(self.peer.core, settings)

    def process(self, key: str = "p", *, end_is_seen: bool = True) -> Wire:
        return Wire(self.agent.process(key, self.upstream, end_is_seen=end_is_seen))

    def settle(self) -> None:
        self.world.settle()

    def pass_time(self, ms: float) -> None:
        for _ in range(int(ms // 1000)):
            self.world.pass_time(1000)
            self.agent.sweep()
        self.world.pass_time(ms % 1000)
        self.agent.sweep()


@pytest.fixture
def machine() -> Machine:
    return Machine(World())


def held(wire: Wire, name: str = A, **more: Any) -> Held:
    number = wire.acquire(name, **more)
    wire.process.upstream.core.driver.world.settle()  # type: ignore[attr-defined]
    got = wire.answer(number)
    assert isinstance(got, Held)
    return got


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
    before = machine.upstream.merged
    for number, wire in enumerate(wires):
        wire.acquire(name_in(1, f"many{number}-"))
    machine.world.flush()
    assert len(machine.peer.sent) == 1
    machine.settle()
    assert all(wire.answer() for wire in wires)
    assert machine.upstream.merged == before + 10


def test_remaining_time_of_queued_grant_counts_from_request(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    lock = held(first)
    asked_ms = machine.world.now_ms
    second.acquire(wait_ms=60_000)
    machine.pass_time(25_000)  # longer than the TTL
    first.ask(AgentMsg.RELEASE, Release(A, lock.token))
    machine.settle()
    until_ms = asked_ms + second.answer().remaining_ms
    assert machine.world.now_ms + 5_000 < until_ms < machine.world.now_ms + 10_000


def test_agent_renews_lock_and_look_reports_remaining_time(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire)
    machine.pass_time(60_000)
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
    assert wire.answer().remaining_ms > 6_000
    wire.ask(AgentMsg.LOOK, Look(A, lock.token, ttl_ms=60_000))
    machine.settle()
    assert wire.answer().remaining_ms > 59_000


def test_unrenewed_lock_expires_unless_renewed_by_look(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire, renews=False)
    machine.pass_time(8_000)
    wire.ask(AgentMsg.LOOK, Look(A, lock.token, renew=True))
    machine.settle()
    assert wire.answer().remaining_ms > 9_000
    machine.pass_time(11_000)
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
    with pytest.raises(LockLost):
        wire.answer()


def test_process_exit_releases_locks_and_cancels_waiters(machine: Machine) -> None:
    first, second, third = (machine.process(key) for key in "pqr")
    held(first, ttl_ms=600_000)
    held(second, B)
    first.acquire(B, wait_ms=60_000)
    third.acquire(A, wait_ms=60_000)
    machine.settle()
    first.process.ended()
    machine.settle()
    assert third.answer().token
    assert machine.world.counts()["waiters"] == 0
    assert [process.key for process in machine.agent.processes.values()] == ["q", "r"]


def test_unrenewed_lock_outlives_its_process(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    held(first, renews=False)
    second.acquire(A, wait_ms=60_000)
    first.process.ended()
    machine.pass_time(9_000)
    assert not second.got
    machine.pass_time(2_000)
    assert second.answer().token


def test_process_exit_applies_lock_delay(machine: Machine) -> None:
    first, second = machine.process("p"), machine.process("q")
    held(first, ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    second.acquire(A, wait_ms=60_000)
    first.process.ended()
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
    again.ask(AgentMsg.LOOK, Look(A, lock.token))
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
    again.ask(AgentMsg.LOOK, Look(A, lock.token))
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
def test_closed_connection_stops_renewal_only_if_it_may_hide_an_exec_and_the_client_reconnects(
    machine, hides_exec, reconnects
):
    wire = machine.process()
    wire.process.hides_exec = hides_exec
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


def test_successor_of_a_replaced_program_frees_only_the_renewed_locks_that_it_requests(machine):
    old, new = machine.process("old"), machine.process("new")
    held(old, A), held(old, B, renews=False), held(old, C)
    new.process.predecessors = [old.process]
    old.process.replaced()
    held(new, A)
    with pytest.raises(LockTimeout):
        held(new, B)
    assert machine.world.counts()["held"] == 3
    machine.pass_time(11_000)
    assert machine.world.counts()["held"] == 1


@pytest.mark.parametrize("hides_exec", [False, True])
def test_later_client_of_a_process_waits_for_the_lease_unless_an_exec_is_proven(machine, hides_exec):
    old, new = machine.process("old"), machine.process("new")
    held(old)
    old.process.hides_exec, new.process.predecessors = hides_exec, [old.process]
    old.process.disconnected(old)
    with pytest.raises(LockTimeout):
        held(new)
    machine.pass_time(11_000)
    assert machine.world.counts()["held"] == int(not hides_exec)


def test_lock_with_unread_grant_is_renewed_only_for_limited_time(machine: Machine) -> None:
    """The caller was interrupted before it read the response, and could not send a CANCEL."""
    wire, other = machine.process(), machine.process()
    known, unknown = held(wire, ttl_ms=100_000), held(wire, B, ttl_ms=100_000)
    wire.process.disconnected(wire, unread=True)
    machine.pass_time(DETACHED_MS + 110_000)
    other.ask(AgentMsg.LOOK, Look(A, known.token))
    assert other.answer().remaining_ms
    other.ask(AgentMsg.LOOK, Look(B, unknown.token))
    with pytest.raises(LockLost):
        other.answer()


def test_silent_process_keeps_lock_until_max_hold(machine: Machine) -> None:
    wire = machine.process()
    lock = held(wire, max_hold_ms=60_000)
    machine.pass_time(50_000)
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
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


def test_renewing_stolen_lock_reports_reason(machine: Machine) -> None:
    """The reason is reported even though the loss event was dropped."""
    wire = machine.process()
    lock = held(wire)
    machine.world.lose_event = lambda event: True
    broken = Promise()
    Call(machine.world.peer().core, broken, Kind.FORCE, A, 0, Options(now=True, reason="deploy"))
    machine.pass_time(3_000)
    assert broken.result[0] == Status.OK
    wire.ask(AgentMsg.LOOK, Look(A, lock.token, renew=True))
    machine.settle()
    with pytest.raises(LockLost, match="deploy"):
        wire.answer()


def test_lost_lock_is_released_after_deadline_reported_to_process(machine: Machine) -> None:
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
    for kind, what in ((AgentMsg.RELEASE, Release(A, lock.token)), (AgentMsg.LOOK, Look(A, lock.token))):
        other.ask(kind, what)
        with pytest.raises(NotHeld):
            other.answer()


def test_locks_in_different_groups_may_share_token(machine: Machine) -> None:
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
    wire.ask(AgentMsg.LOOK, Look(elsewhere, there.token))
    assert wire.answer().remaining_ms


# Delegated holds.


def release(wire: Wire, name: str, token: int) -> None:
    wire.ask(AgentMsg.RELEASE, Release(name, token))
    wire.answer()


def came_back(machine: Machine, name: str = A, ttl_ms: int = 30_000) -> int:
    """Leave the lock delegated to the agent and idle, and return its last token."""
    wire = machine.process("before")
    for _ in range(2):
        token = held(wire, name, ttl_ms=ttl_ms).token
        release(wire, name, token)
    machine.settle()
    assert len(machine.upstream.idle)
    return token


def test_reused_lock_is_granted_locally_to_any_process(machine: Machine) -> None:
    before = came_back(machine)
    machine.world.log.clear()
    for process in "pqr":
        wire = machine.process(process)
        wire.acquire(A, ttl_ms=30_000)
        lock = wire.answer()
        assert lock.token == before + 1
        assert 29_000 < lock.remaining_ms < 30_000
        before = lock.token
        release(wire, A, lock.token)
    machine.settle()
    assert not machine.world.kinds()
    assert (machine.upstream.granted, machine.upstream.granted_here) == (5, 3)


def test_process_gets_response_before_lock_is_released_upstream(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent then waits for the process's next request, so that it shares a batch with the release."""
    wire = machine.process()
    lock = held(wire)
    answered: list[bool] = []
    monkeypatch.setattr(machine.peer, "flush_soon", lambda: answered.append(wire.got[-1][0] == AgentMsg.DONE))
    release(wire, A, lock.token)
    assert answered == [True]


def test_local_grant_is_not_valid_beyond_lease(machine: Machine) -> None:
    came_back(machine)
    machine.pass_time(1_500)
    wire = machine.process()
    wire.acquire(A, ttl_ms=30_000)
    lock = wire.answer()
    assert 28_000 < lock.remaining_ms < 28_500
    machine.pass_time(60_000)  # it is renewed again
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
    assert wire.answer().remaining_ms > 19_000


def test_acquire_with_different_options_goes_to_service(machine: Machine) -> None:
    for more in ({"ttl_ms": 20_000}, {"ttl_ms": 30_000, "options": Options(lock_delay_ms=1_000)}):
        came_back(machine)
        wire = machine.process()
        wire.acquire(A, **more)
        assert not wire.got
        machine.settle()
        lock = wire.answer()
        wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
        machine.settle()


def test_disconnected_agent_stops_granting_before_recall_could_time_out(machine: Machine) -> None:
    came_back(machine)
    machine.peer.flush_soon = lambda: None  # From now on no request is sent.
    wire, began_ms, granted_ms = machine.process(), machine.peer.core.clock(), []
    for _ in range(10):
        number = wire.acquire(A, ttl_ms=30_000)
        if not any(request == number for _, request, _ in wire.got):
            break
        granted_ms.append(machine.peer.core.clock() - began_ms)
        wire.ask(AgentMsg.RELEASE, Release(A, wire.answer(number).token))
        machine.world.now_ms += 400
    assert SETTLE_MS_MAX - 500 < granted_ms[-1] < SETTLE_MS_MAX * 0.99


def test_name_in_steady_use_is_always_granted_by_the_agent(machine: Machine) -> None:
    came_back(machine)
    wire = machine.process()
    for _ in range(10):
        machine.pass_time(700)
        release(wire, A, held(wire, A, ttl_ms=30_000).token)
    assert machine.upstream.granted_here == 10


def test_idle_lock_is_released_in_time_and_not_renewed(machine: Machine) -> None:
    came_back(machine)
    assert machine.world.counts()["held"] == 1
    machine.world.log.clear()
    machine.pass_time(SETTLE_MS_MAX + 2_000)
    assert machine.world.counts()["held"] == 0
    assert machine.world.kinds() == [Kind.RELEASE]


def test_excess_idle_locks_are_released_in_one_batch() -> None:
    machine = Machine(World(), settings=Settings(idle_locks=20))
    for number in range(25):
        came_back(machine, name_in(1, f"many{number}-"))
        assert len(machine.upstream.idle) <= 20
    assert machine.world.counts()["held"] == len(machine.upstream.idle) > 15


def test_idle_limit_of_zero_disables_delegation() -> None:
    machine = Machine(World(), settings=Settings(idle_locks=0))
    wire = machine.process()
    for _ in range(3):
        lock = held(wire)
        wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
        assert wire.got[-1][0] == AgentMsg.HELD
        machine.settle()
        assert machine.world.counts()["held"] == 0


def test_try_lock_from_another_client_gets_idle_lock(machine: Machine) -> None:
    token = came_back(machine)
    other = Machine(machine.world, "other")
    lock = held(other.process("o"))
    assert lock.token > token
    other.upstream.idle.close()
    other.process("o").process.ended()
    machine.settle()
    wire = machine.process()
    for _ in range(3):  # it is not kept again soon
        wire.ask(AgentMsg.RELEASE, Release(A, held(wire, ttl_ms=30_000).token))
        machine.settle()
        assert not len(machine.upstream.idle)
    machine.pass_time(RECALLED_MS)
    came_back(machine)


def test_recalled_lock_stays_with_its_process(machine: Machine) -> None:
    came_back(machine)
    other = Machine(machine.world, "other")
    wire, trying, waiting = machine.process(), other.process("t"), other.process("w")
    wire.acquire(A, ttl_ms=30_000, options=Options(metadata=b"me"))
    lock = wire.answer()
    trying.acquire()
    waiting.acquire(wait_ms=60_000)
    machine.settle()
    with pytest.raises(LockTimeout):
        trying.answer()
    machine.pass_time(40_000)
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
    assert wire.answer().remaining_ms > 19_000
    assert not waiting.got
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    assert wire.got[-1][0] == AgentMsg.HELD, "the service has to hear of it"
    machine.settle()
    wire.answer()
    assert waiting.answer().token > lock.token


def test_local_process_does_not_overtake_waiter_in_service(machine: Machine) -> None:
    came_back(machine)
    first, second, third = (machine.process(key) for key in "pqr")
    first.acquire(A, ttl_ms=30_000)
    token = first.answer().token
    second.acquire(A, ttl_ms=30_000, wait_ms=60_000)
    first.ask(AgentMsg.RELEASE, Release(A, token))
    third.acquire(A, ttl_ms=30_000, wait_ms=60_000)
    assert not second.got
    assert not third.got
    machine.settle()
    assert second.answer().token > token
    assert not third.got


def test_delegated_lock_passes_to_next_process_after_exit(machine: Machine) -> None:
    came_back(machine)
    first, second = machine.process("p"), machine.process("q")
    first.acquire(A, ttl_ms=30_000)
    first.process.ended()
    second.acquire(A, ttl_ms=30_000)
    assert second.answer().token == first.answer().token + 1


def test_no_local_grants_with_rejected_api_key(machine: Machine) -> None:
    came_back(machine)
    machine.upstream.idle.close()
    wire = machine.process()
    wire.acquire(A, ttl_ms=30_000)
    assert not wire.got


def test_agent_setting_caps_max_hold() -> None:
    machine = Machine(World(), settings=Settings(max_hold_ms=60_000))
    for name, max_hold_ms in ((A, 0), (B, 3_600_000), (C, 10_000)):
        held(machine.process(), name, max_hold_ms=max_hold_ms)
    machine.pass_time(30_000)
    assert machine.world.counts()["held"] == 2
    machine.pass_time(45_000)
    assert machine.world.counts()["held"] == 0


def test_unrenewed_local_grant_lasts_full_ttl(machine: Machine) -> None:
    came_back(machine)
    wire = machine.process()
    wire.acquire(A, ttl_ms=30_000, renews=False)
    lock = wire.answer()
    release(wire, A, lock.token)
    machine.pass_time(1_800)
    again = held(wire, ttl_ms=30_000, renews=False)
    assert again.remaining_ms > 29_000


def test_renewal_during_recall_extends_lease(machine: Machine) -> None:
    came_back(machine)
    other = Machine(machine.world, "other")
    other.peer.register()
    wire = machine.process()
    wire.acquire(A, ttl_ms=30_000, renews=False)
    lock = wire.answer()
    machine.pass_time(20_000)
    other.process("o").acquire(wait_ms=60_000)
    machine.world.flush()
    wire.ask(AgentMsg.LOOK, Look(A, lock.token, renew=True))
    machine.world.deliver_up(other.peer)
    machine.settle()
    assert wire.answer().remaining_ms > 29_000


def test_lock_extended_to_long_ttl_does_not_block_name_after_agent_crash(machine: Machine) -> None:
    came_back(machine)
    wire = machine.process()
    wire.acquire(A, ttl_ms=30_000)
    lock = wire.answer()
    wire.ask(AgentMsg.LOOK, Look(A, lock.token, ttl_ms=3_600_000))
    machine.settle()
    assert wire.answer().remaining_ms > 3_500_000
    wire.ask(AgentMsg.RELEASE, Release(A, lock.token))
    machine.settle()
    wire.answer()
    after_a_crash(machine)
    assert machine.world.counts()["held"] == 0


# A new agent.


def after_a_crash(machine: Machine) -> Machine:
    """Crash the agent and start a new one."""
    machine.peer.cut()
    machine.world.peers.remove(machine.peer)
    return Machine(machine.world, "second")


def claim(wire: Wire, *holds: ClaimedHold, instance: str = "first") -> int:
    return wire.ask(AgentMsg.CLAIM, Claim(instance, list(holds)))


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
    wire.ask(AgentMsg.LOOK, Look(A, lock.token))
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
    wire.process.ended()
    second.pass_time(11_000)
    assert second.world.counts()["held"] == 0
    assert not second.upstream.adopted


def test_only_one_process_can_reclaim_lock(machine: Machine) -> None:
    lock = held(machine.process())
    second = after_a_crash(machine)
    first, other = second.process(), second.process("q")
    for wire in (first, other):
        claim(wire, ClaimedHold(A, lock.token, 10_000))
        second.settle()
    assert first.answer()[0].remaining_ms
    assert not other.answer()[0].remaining_ms


def test_reclaim_from_same_agent_does_not_adopt_lock(machine: Machine) -> None:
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


def test_steal_of_reclaimed_lock_is_reported(machine: Machine) -> None:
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
        process.leave()
    machine.peer.core.release_all()
    machine.settle()
    counts = machine.world.counts()
    assert (counts["held"], counts["waiters"]) == (1, 0)
    second = after_a_crash(machine)
    again = second.process()
    claim(again, ClaimedHold(A, lock.token, 10_000))
    second.settle()
    assert again.answer()[0].remaining_ms > 9_000


def test_lock_left_at_shutdown_is_free_when_next_agent_releases_it(machine: Machine) -> None:
    token = came_back(machine)
    wire, ordinary = machine.process(), held(machine.process(), B, ttl_ms=60_000, options=Options(lock_delay_ms=1))
    wire.acquire(A, ttl_ms=30_000)
    assert wire.answer().token == token + 1
    wire.process.leave()
    machine.upstream.idle.close()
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
        wire.process.leave()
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
    wire.process.leave()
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


def test_delegated_lock_is_reclaimed_with_token_in_use(machine: Machine) -> None:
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
    holding.ask(AgentMsg.LOOK, Look(A, token + 2))
    assert holding.answer().remaining_ms > 19_000
    assert not other.got


def reloaded(machine: Machine, welcome=None) -> Machine:
    """Reload the agent as soon as its state can be saved. Its processes are not resumed."""
    until_ms = machine.world.now_ms + 5_000
    while not machine.upstream.is_settled:
        assert machine.world.now_ms < until_ms
        machine.pass_time(20)
    saved = encode(machine.upstream.save("", welcome))
    again = after_a_crash(machine)
    again.upstream.resume(msgspec.msgpack.decode(saved, type=SavedKey))
    return again


def refuse_once(machine: Machine, code: Code) -> None:
    """Deliver the messages that are currently in flight."""
    refusals = [Refusal(code, "not now")]
    machine.world.refuse = lambda group, kinds: refusals.pop() if refusals else None
    machine.settle()
    assert not refusals


@pytest.mark.parametrize("code", [Code.MOVED, Code.FORBIDDEN])
def test_reload_waits_for_release_retry(machine: Machine, code: Code) -> None:
    wire = machine.process()
    wire.ask(AgentMsg.RELEASE, Release(A, held(wire, ttl_ms=600_000).token))
    refuse_once(machine, code)
    reloaded(machine).pass_time(2_000)
    assert machine.world.counts()["held"] == 0
    assert len(wire.got) == 2


def test_reload_does_not_wait_for_retries_with_rejected_key(machine: Machine) -> None:
    came_back(machine)
    machine.upstream.idle.close()
    refuse_once(machine, Code.FORBIDDEN)
    assert machine.upstream.is_settled


def test_lock_delay_of_reclaimed_lock_survives_reload(machine: Machine) -> None:
    lock = held(machine.process(), ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.leave()
    machine.settle()
    second = after_a_crash(machine)
    claim(second.process(), ClaimedHold(A, lock.token, 600_000, lock_delay_ms=5_000))
    second.settle()
    second.process().process.ended()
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
    wire.ask(AgentMsg.LOOK, Look(A, token + 1))
    assert wire.answer().remaining_ms > 19_000


def test_idle_locks_are_released_in_time_after_reload(machine: Machine) -> None:
    came_back(machine, ttl_ms=60_000)
    again = reloaded(machine)
    again.pass_time(SETTLE_MS_MAX + 2_000)
    assert machine.world.counts()["held"] == 0


def test_lock_delay_survives_reload(machine: Machine) -> None:
    held(machine.process(), ttl_ms=600_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.ended()
    machine.pass_time(3_000)
    again = reloaded(machine)
    again.pass_time(1_900)
    assert machine.world.counts()["held"] == 1
    again.pass_time(4_000)
    assert machine.world.counts()["held"] == 0


def test_lock_delay_survives_agent_shutdown(machine: Machine) -> None:
    held(machine.process(), ttl_ms=10_000, options=Options(lock_delay_ms=5_000))
    machine.process().process.ended()
    machine.pass_time(1_000)
    machine.upstream.idle.close()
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
    assert machine.peer.core.is_settled
    assert all(process.is_settled for process in processes)
    client, saved = machine.peer.core.save(), [encode(process.save()) for process in processes]
    again = after_a_crash(machine)
    again.peer.core.resume(client)
    for process, state, wire in zip(processes, saved, (claiming, holding, waiting), strict=True):
        wire.process = again.agent.process(process.key, again.upstream, end_is_seen=True)
        wire.process.resume(msgspec.msgpack.decode(state, type=SavedProcess), [wire])
        wire.process.upstream_ready()
    again.pass_time(30_000)
    holding.ask(AgentMsg.RELEASE, Release(B, lock.token))
    holding.ask(AgentMsg.RELEASE, Release(C, lost.token))
    again.settle()
    with pytest.raises(LockLost):
        holding.answer()
    assert waiting.answer(stealing).token > lost.token
    claiming.ask(AgentMsg.LOOK, Look(A, crashed.token))
    again.settle()
    assert claiming.answer().remaining_ms > 12_000
    assert waiting.answer(asked).token > lock.token
    again.process("s").acquire(A, wait_ms=60_000, options=Options(steal=True))
    again.pass_time(20_000)
    assert [loss.token for loss in claiming.losses] == [crashed.token]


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
