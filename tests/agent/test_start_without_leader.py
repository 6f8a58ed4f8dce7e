"""Tests of an agent that starts while a group has no leader."""

from __future__ import annotations

from math import inf

import pytest

from holdfast.core.call import Call
from holdfast_common.protocol.agent import AgentMsg, ClaimedHold, Release
from holdfast_common.protocol.frames import Kind
from tests.sdk.world import Promise, World

from .machine import A, Machine, Wire, after_a_crash, claim, held

TTL_MS = 30_000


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
    first = Machine(World())
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS, is_released=is_release_pending))
    if not is_release_pending:
        elect(second)
    wire.ask(AgentMsg.RELEASE, Release(A, token))
    elect(second)
    wire.answer()
    assert second.world.counts()["held"] == 0


def test_lock_handed_over_without_leader_is_free_after_a_release_by_token() -> None:
    first = Machine(World())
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
    first = Machine(World())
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
    first = Machine(World())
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
    first = Machine(World())
    token = delegated_token(first)
    second, wire = restart_without_leader(first, shuts_down=False)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    elect(second)
    assert wire.answer()[0].remaining_ms > TTL_MS - 1_000


def test_reclaim_does_not_wait_for_a_leader() -> None:
    """Only a pending request makes the agent leave a router that cannot reach the group."""
    first = Machine(World())
    token = held(first.process(), ttl_ms=TTL_MS).token
    second, wire = restart_without_leader(first)
    claim(wire, ClaimedHold(A, token, TTL_MS))
    second.settle()
    assert wire.answer()[0].remaining_ms > TTL_MS - 1_000
