"""Cached "not held" answers that the processes of a machine share."""

from __future__ import annotations

import pytest

from holdfast.errors import Forbidden, InvalidArgument, Overloaded, Unavailable
from holdfast.protocol.agent import AgentMsg
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Kind
from holdfast.protocol.limits import CACHE_TTL_MS_MAX
from holdfast.protocol.messages import Welcome
from tests.sdk.service import TENANT
from tests.sdk.world import World

from .test_core import A, B, C, Machine, came_back, held, refuse_once, reloaded


@pytest.fixture
def machine() -> Machine:
    made = Machine(World())
    made.peer.register()
    return made


def seen(machine: Machine, name: str = A) -> list[int]:
    """The tokens of its holders."""
    wire = machine.process("reader")
    wire.ask(AgentMsg.GET, name)
    machine.pass_time(100)
    return [holder.token for holder in wire.answer().holders]


def test_the_service_is_asked_once_for_all_processes(machine: Machine) -> None:
    wires = [machine.process(key) for key in "pqr"]
    for wire in wires:
        wire.ask(AgentMsg.GET, A)
    machine.settle()
    assert [wire.answer().held for wire in wires] == [0, 0, 0]
    assert not seen(machine)
    assert machine.world.kinds() == [Kind.ACQUIRE]


def test_an_acquire_from_elsewhere_is_seen(machine: Machine) -> None:
    assert not seen(machine)
    lock = held(Machine(machine.world, "other").process())
    assert seen(machine) == [lock.token]


def test_an_acquire_on_this_machine_needs_no_recall(machine: Machine) -> None:
    assert not seen(machine)
    machine.world.lose_event = lambda event: True
    lock = held(machine.process(), ttl_ms=600_000)
    assert seen(machine) == [lock.token]


def test_an_entry_is_not_believed_by_an_agent_that_slept(machine: Machine) -> None:
    assert not seen(machine)
    machine.world.peers.remove(machine.peer)
    other = Machine(machine.world, "other").process()
    other.acquire(ttl_ms=600_000)
    machine.world.pass_time(CACHE_TTL_MS_MAX)
    machine.world.peers.append(machine.peer)
    assert seen(machine) == [other.answer().token]


def test_an_idle_lock_makes_way_and_one_granted_here_is_seen(machine: Machine) -> None:
    came_back(machine)
    machine.world.log.clear()
    assert not seen(machine)
    assert machine.world.kinds() == [Kind.RELEASE, Kind.ACQUIRE]
    token = came_back(machine)
    held(machine.process(), ttl_ms=30_000)
    assert seen(machine) == [token + 1]


def test_a_reload_answers_reads_and_its_entries_refuse_no_try(machine: Machine) -> None:
    wire = machine.process()
    wire.ask(AgentMsg.GET, A)
    refuse_once(machine, Code.MOVED)
    again = reloaded(machine)
    assert not wire.answer().held
    trying = again.process()
    trying.acquire()
    again.pass_time(CACHE_TTL_MS_MAX + 100)
    assert seen(again) == [trying.answer().token]


def test_nothing_is_told_under_a_key_that_the_service_refuses(machine: Machine) -> None:
    assert not seen(machine)
    machine.peer.cut()
    machine.upstream.idle.close()
    wire = machine.process()
    wire.ask(AgentMsg.GET, A)
    machine.pass_time(6_000)
    with pytest.raises(Unavailable):
        wire.answer()


def test_a_name_that_cannot_or_may_not_be_read_is_refused(machine: Machine) -> None:
    machine.peer.core.start(TENANT, role="locks", prefix="mine/")
    with pytest.raises(Forbidden):
        seen(machine)
    with pytest.raises(InvalidArgument):
        seen(machine, "")


def test_the_prefix_of_a_key_holds_right_after_a_reload(machine):
    again = reloaded(machine, Welcome(1, "cluster", TENANT, role="locks", prefix="mine/"))
    with pytest.raises(Forbidden):
        seen(again)


def test_a_full_cache_leaves_it_to_the_service(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast._client.negative_cache.CACHED_MAX", 2)
    assert not any(seen(machine, name) for name in (A, B, C))
    assert machine.world.kinds() == [Kind.ACQUIRE, Kind.ACQUIRE, Kind.GET]


def test_reads_that_wait_are_bounded(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.agent.reads.READS_MAX", 2)
    wire = machine.process()
    _, last, beyond = (wire.ask(AgentMsg.GET, A) for _ in range(3))
    machine.settle()
    assert not wire.answer(last).held
    with pytest.raises(Overloaded):
        wire.answer(beyond)
    assert not seen(machine, B)
