"""Tests that a session of the SDK counts once against its quota, in however many groups it holds locks."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.errors import QuotaExceeded
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import QuotaShare
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import TENANT, name_in
from tests.sdk.world import Lock, Peer, Promise, World, held

A, B = name_in(1, "a"), name_in(2, "b")
TTL_MS = 3000


def allot(world: World, *sessions: int) -> None:
    for leader, share in zip(world.leaders.values(), sessions, strict=True):
        leader.allot(QuotaShare(TENANT, 2, 10, 10, share))


def take_down(world: World, down: int) -> None:
    world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader", 100) if group == down else None


def acquire_both(peer: Peer) -> list[Lock]:
    session = peer.session(TTL_MS)
    locks = [peer.lock(name, session=session) for name in (A, B)]
    for lock in locks:
        lock.acquire()
    return locks


def test_session_that_enters_two_groups_at_once_counts_once(world: World, peer: Peer) -> None:
    locks = acquire_both(peer)
    world.settle()
    assert [lock.state() for lock in locks] == [State.HELD] * 2
    assert world.counts()["sessions"] == 1


@pytest.mark.parametrize(("other_share", "first_group_leases"), [(0, 1), (1, 0)])
def test_session_counts_until_its_last_lock_is_released(
    world: World, peer: Peer, other_share: int, first_group_leases: int
) -> None:
    allot(world, 1, other_share)
    first, second = acquire_both(peer)
    world.settle()
    first.release()
    world.pass_time(2 * TTL_MS)
    assert (second.state(), world.counts()["sessions"]) == (State.HELD, 1)
    assert len(peer.core.group(1).leases) == first_group_leases
    second.release()
    world.pass_time(TTL_MS)
    assert world.counts()["sessions"] == 0


def test_session_counts_when_it_locks_again_just_after_its_counted_part_has_ended(world: World, peer: Peer) -> None:
    session = peer.session(TTL_MS)
    held(peer.lock(A, session=session)).release()
    world.pass_time(TTL_MS / 4)
    held(peer.lock(B, session=session)).release()
    world.pass_time(TTL_MS / 4)
    held(peer.lock(B, session=session))
    assert world.counts()["sessions"] == 1


def test_session_counts_in_the_group_with_room_and_the_next_one_gets_no_lock(world: World, peer: Peer) -> None:
    allot(world, 0, 1)
    locks = acquire_both(peer)
    world.pass_time(1000)
    assert [lock.state() for lock in locks] == [State.HELD] * 2
    session = peer.session()
    refused = [peer.lock(name_in(group, "other"), session=session).acquire() for group in (1, 2)]
    world.pass_time(1000)
    assert [type(each.error) for each in refused] == [QuotaExceeded] * 2


def test_group_that_is_down_does_not_keep_a_session_from_opening_in_another(world: World, peer: Peer) -> None:
    take_down(world, 1)
    _, second = acquire_both(peer)
    world.pass_time(1100)
    assert second.state() == State.HELD


def test_session_survives_the_outage_of_a_group_in_which_it_only_counts(world: World, peer: Peer) -> None:
    allot(world, 1, 0)
    session = peer.session(TTL_MS)
    first, second = (held(peer.lock(name, session=session)) for name in (A, B))
    first.release()
    world.pass_time(TTL_MS)
    take_down(world, 1)
    world.pass_time(2 * TTL_MS)
    assert second.state() == State.HELD
    assert held(peer.lock(name_in(2, "later"), session=session))


@pytest.mark.parametrize("is_used_again", [False, True])
def test_end_needs_a_group_that_is_down_only_if_the_session_does_more_than_count_there(
    world: World, peer: Peer, is_used_again: bool
) -> None:
    allot(world, 1, 0)
    session = peer.session(TTL_MS)
    first, _ = (held(peer.lock(name, session=session)) for name in (A, B))
    first.release()
    world.pass_time(TTL_MS)
    if is_used_again:
        held(peer.lock(A, session=session))
    take_down(world, 1)
    session.core.end(ended := Promise())
    world.pass_time(1100)
    assert (ended.done(), ended.error) == (not is_used_again, None)
