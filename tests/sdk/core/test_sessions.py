"""Tests for the sessions of a client core: their leases in each group, their locks and their end."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.errors import (
    AlreadyHeld,
    LockLost,
    SessionLost,
    Unavailable,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options, Reason
from holdfast_common.protocol.limits import WAIT_MS_MAX
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import name_in
from tests.sdk.world import Peer, Promise, World, held

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(1, "c")


def test_session_opens_a_lease_in_a_shard_group_with_its_first_acquire_there(world: World, peer: Peer) -> None:
    session = peer.session()
    for name in (A, B, C):
        peer.lock(name, session=session).acquire()
    world.settle()
    assert world.kinds() == [Kind.OPEN, Kind.ACQUIRE, Kind.ACQUIRE, Kind.ACQUIRE]


@pytest.mark.parametrize("reentrant", [False, True])
def test_acquire_that_is_cancelled_and_repeated_while_the_session_opens_is_sent_once(
    world: World, peer: Peer, reentrant: bool
) -> None:
    lock = peer.lock(A, session=peer.session(), reentrant=reentrant)
    lock.acquire()
    lock.give_up()
    held(lock).release()
    world.settle()
    assert world.kinds() == [Kind.OPEN, Kind.ACQUIRE, Kind.RELEASE]
    assert world.counts()["held"] == 0


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize("is_client_closed", [False, True])
def test_release_reports_a_break_although_the_session_ends_before_the_response(
    world: World, peer: Peer, other: Peer, is_client_closed: bool, is_broken: bool
) -> None:
    session = peer.session()
    lock = held(peer.lock(A, session=session))
    world.lose_event = lambda event: True
    if is_broken:
        Call(other.core, Promise(), int(Kind.FORCE), A, options=Options(now=True))
        world.settle()
    released = lock.release()
    if is_client_closed:
        peer.core.release_all()
    else:
        session.core.end(Promise())
    world.pass_time(100)
    assert released.done()
    assert isinstance(released.error, LockLost if is_broken else type(None))


def test_empty_session_is_not_renewed(world: World, peer: Peer) -> None:
    session = peer.session(ttl_ms=3000)
    lock = held(peer.lock(A, session=session))
    lock.release()
    world.pass_time(2000)
    assert world.counts()["sessions"] == 0
    assert held(peer.lock(A, session=session))
    assert session.losses == []


def test_acquire_reopens_a_session_in_a_group_where_it_is_ending(world: World, peer: Peer) -> None:
    session = peer.session(ttl_ms=3000)
    held(peer.lock(A, session=session)).release()
    world.settle()
    while Kind.END not in [kind for section in peer.sent for kind in section.kinds]:
        world.step(20)
        world.flush()
    lock = peer.lock(A, session=session)
    lock.acquire()
    world.settle()
    assert lock.state() == State.HELD
    world.pass_time(10_000)
    assert lock.believed


@pytest.mark.parametrize("pending", [Kind.OPEN, Kind.END])
def test_each_acquire_times_out_while_a_request_of_its_session_is_overdue(
    world: World, peer: Peer, pending: Kind
) -> None:
    lock = peer.register().lock(A, wait_ms=WAIT_MS_MAX, session=peer.session(ttl_ms=60_000))
    if pending == Kind.END:
        held(lock).release()
        world.settle()
    else:
        lock.acquire()
    while pending not in [kind for section in peer.sent for kind in section.kinds]:
        world.step(20)
        world.flush()
    peer.cut()
    world.pass_time(6000)
    lock.acquire()
    world.pass_time(4000)
    lock.give_up()
    for _ in range(2):
        promise = lock.acquire()
        world.pass_time(peer.core.timeout_ms - 100)
        assert not promise.done()
        world.pass_time(120)
        assert isinstance(promise.error, Unavailable)
    lock.acquire()
    peer.connect()
    world.pass_time(10_000)
    assert lock.believed


def test_session_reopens_in_a_group_that_refused_to_end_it_for_longer_than_the_ttl(world: World, peer: Peer) -> None:
    """A group without a leader keeps the lease, and would refuse to open another one."""
    session = peer.session(ttl_ms=3000)
    held(peer.lock(A, session=session)).release()
    world.settle()
    group = peer.core.group_of(A).number
    world.run = lambda group: None  # type: ignore[method-assign]  # no leader: no time passes in the group
    refuse(world, Code.UNAVAILABLE, "no leader")
    world.pass_time(6000)
    del world.run
    accept(world)
    world.elect(group)
    world.pass_time(2000)
    lock = held(peer.lock(A, session=session))
    assert lock.believed
    assert session.losses == []


def test_ending_session_releases_all_locks(world: World, peer: Peer) -> None:
    session = peer.session()
    locks = [held(peer.lock(name_in(1 + n % 2, f"lock{n}"), session=session)) for n in range(6)]
    waiting = peer.lock(locks[0].hold.name, wait_ms=60_000)
    waiting.acquire()
    world.settle()
    promise = Promise()
    session.core.end(promise)
    assert not any(lock.believed for lock in locks)
    world.settle()
    assert promise.done()
    assert world.counts()["sessions"] == 0
    assert waiting.state() == State.HELD
    late = peer.lock(A, session=session)
    late.acquire()
    assert isinstance(late.promise.error, SessionLost)


def test_acquire_in_flight_holds_nothing_after_session_ends(world: World, peer: Peer) -> None:
    session = peer.session()
    held(peer.lock(B, session=session))
    lock = peer.lock(A, session=session)
    promise = lock.acquire()
    world.flush()
    session.core.end(None)
    world.flush()
    peer.up.reverse()
    world.settle()
    assert isinstance(promise.error, SessionLost)
    assert world.counts()["held"] == 0


def test_session_cannot_acquire_a_lock_twice_unless_it_is_reentrant(world: World, peer: Peer) -> None:
    session = peer.session()
    held(peer.lock(A, session=session))
    again = peer.lock(A, session=session).acquire()
    world.settle()
    assert isinstance(again.error, AlreadyHeld)


def test_reentrant_holds_share_a_token_and_are_lost_together(world: World, peer: Peer, other: Peer) -> None:
    session = peer.session()
    outer = held(peer.lock(A, session=session, reentrant=True))
    inner = held(peer.lock(A, session=session, reentrant=True))
    assert outer.hold.token == inner.hold.token
    inner.release()
    world.settle()
    assert outer.believed
    assert world.held(1, A, outer.hold.token)
    inner = held(peer.lock(A, session=session, reentrant=True))
    other.lock(A, wait_ms=60_000, steal=True).acquire()
    world.settle()
    assert outer.losses == inner.losses == [Reason.STOLEN]


def test_losing_one_session_lock_keeps_the_others(world: World, peer: Peer, other: Peer) -> None:
    session = peer.session()
    one, two = held(peer.lock(A, session=session)), held(peer.lock(B, session=session))
    thief = other.lock(A, wait_ms=60_000, steal=True)
    thief.acquire()
    world.settle()
    assert one.losses == [Reason.STOLEN]
    one.release()
    world.settle()
    assert thief.state() == State.HELD
    world.pass_time(30_000)
    assert two.believed
