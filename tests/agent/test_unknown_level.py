"""Tests of an agent that starts while a group has no leader, so that it does not know the group's level yet."""

from __future__ import annotations

from math import inf

import pytest

from holdfast.core.call import Call
from holdfast_common.protocol.agent import AgentMsg, ClaimedHold, Release
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.levels import NEWEST, OLDEST, REVOKING_LEVEL, STAMP_MIN
from holdfast_shard.machine import build_entry
from holdfast_shard.machine.records import Control
from tests.sdk.service import Leader
from tests.sdk.world import Promise, World

from .machine import A, Machine, Wire, after_a_crash, claim, held

TTL_MS = 30_000


def machine_at(level: int) -> Machine:
    """Return a machine whose lock ``A`` gets the tokens that a real group of this level issues."""
    world = World()
    leader = world.leaders[1] = Leader(1, lambda: world.now_ms, level)
    if level > OLDEST:
        entry = build_entry(leader.term, leader.elapsed_ms, [], Control(level, STAMP_MIN))
        leader.machine.apply(leader.machine.applied_index + 1, leader.term, entry)
    return Machine(world)


def restart_without_leader(machine: Machine, *, shuts_down: bool = True) -> tuple[Machine, Wire]:
    """Replace the agent with one to which no router has announced the leader of ``A``."""
    if shuts_down:
        machine.agent.shut_down([machine.upstream])
        machine.settle()
    second = after_a_crash(machine)
    group = second.peer.core.group_of(A)
    group.level, group.leader_announced_ms = 0, -inf
    return second, second.process()


def delegated_token(machine: Machine) -> int:
    """Reuse ``A`` until the agent grants it locally, and return the token with which it is then held."""
    wire = machine.process()
    for _ in range(2):
        wire.ask(AgentMsg.RELEASE, Release(A, held(wire, ttl_ms=TTL_MS).token))
    return held(wire, ttl_ms=TTL_MS).token


def elect(machine: Machine) -> None:
    machine.world.elect(1)
    machine.settle()


@pytest.mark.parametrize("is_release_pending", [False, True])
def test_lock_reclaimed_without_leader_is_free_after_its_release(is_release_pending: bool) -> None:
    first = machine_at(NEWEST)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS, is_released=is_release_pending))
    if not is_release_pending:
        elect(second)
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    elect(second)
    wire.answer()
    assert second.world.counts()["held"] == 0


def test_lock_reclaimed_at_a_router_that_has_missed_an_upgrade_is_free_after_its_release() -> None:
    first = machine_at(NEWEST)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    group = second.peer.core.group_of(A)
    group.level, group.leader_announced_ms = OLDEST, second.world.now_ms
    claim(wire, ClaimedHold(A, token, TTL_MS))
    elect(second)
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    second.settle()
    assert second.world.counts()["held"] == 0


def test_lock_handed_over_without_leader_is_free_after_a_release_by_token() -> None:
    first = machine_at(NEWEST)
    token = held(first.process(), ttl_ms=TTL_MS, renews=False).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS, renews=False))
    wire.ask(AgentMsg.HAND_OVER, [Release(A, token)])
    elect(second)
    wire.answer()
    Call(second.world.peer().core, Promise(), Kind.RELEASE, A, token)
    second.settle()
    assert second.world.counts()["held"] == 0


def test_lock_left_again_without_leader_is_free_when_third_agent_releases_it() -> None:
    first = machine_at(NEWEST)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    third, wire = restart_without_leader(second)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    elect(third)
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    third.settle()
    wire.answer()
    assert third.world.counts()["held"] == 0


def test_delegated_lock_left_by_a_reloaded_agent_without_leader_is_free_after_its_release() -> None:
    first = machine_at(NEWEST)
    token = delegated_token(first)
    group = first.peer.core.group_of(A)
    group.level, group.leader_announced_ms = 0, -inf  # A reload does not save them.
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    elect(second)
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    second.settle()
    wire.answer()
    assert second.world.counts()["held"] == 0


def test_delegated_lock_reclaimed_without_leader_is_kept() -> None:
    first = machine_at(NEWEST)
    token = delegated_token(first)
    second, wire = restart_without_leader(first, shuts_down=False)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    elect(second)
    assert wire.answer()[0].remaining_ms > TTL_MS - 1_000


@pytest.mark.parametrize("level", [OLDEST, REVOKING_LEVEL, NEWEST])
def test_reclaim_does_not_wait_for_the_level(level: int) -> None:
    """Only a pending request makes the agent leave a router that cannot reach the group."""
    first = machine_at(level)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    second.settle()
    assert wire.answer()[0].remaining_ms > TTL_MS - 1_000


@pytest.mark.parametrize(("level", "is_announced"), [(OLDEST, False), (REVOKING_LEVEL, True)])
def test_group_that_is_known_to_be_old_gets_no_settle(level: int, is_announced: bool) -> None:
    """Its routers may be old too, and would reject the whole batch."""
    first = machine_at(level)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    if is_announced:
        elect(second)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    second.settle()
    assert Kind.SETTLE not in second.world.kinds()


def test_router_that_announces_no_level_gets_no_settle() -> None:
    """It is of release 0.2, and would reject the whole batch."""
    first = machine_at(REVOKING_LEVEL)
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    second.peer.core.group_of(A).leader_announced_ms = second.world.now_ms
    claim(wire, ClaimedHold(A, token, TTL_MS))
    second.settle()
    assert Kind.SETTLE not in second.world.kinds()
