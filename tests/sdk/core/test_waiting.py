"""Tests for acquires that a client core cancels, or that wait in a queue."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.claim import ClaimHold
from holdfast.errors import (
    LockTimeout,
    Unavailable,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import EventKind, Kind, Mode, Options, encode
from holdfast_common.protocol.limits import (
    CACHE_TTL_MS_MAX,
)
from holdfast_common.protocol.messages import Msg, Refusal
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import name_in
from tests.sdk.world import Peer, World, held

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(1, "c")


# Cancellation.


def test_acquire_cancelled_before_sending_is_not_sent(world: World, peer: Peer) -> None:
    lock = peer.lock(A)
    lock.acquire()
    lock.give_up()
    world.settle()
    assert Kind.ACQUIRE not in world.kinds()
    assert world.counts()["held"] == 0


def test_claim_cancelled_before_sending_does_not_send_its_prefix_as_a_name(world: World, peer: Peer) -> None:
    """The prefix may belong to another group, and a router of an earlier release then rejects the whole batch."""
    peer.register()
    group = peer.core.group_of(A)
    lock, claim = peer.lock(A), peer.lock(B)
    claim.hold = ClaimHold(peer.core, group, "orders/", 10_000, 0, Options())
    lock.acquire()
    claim.acquire()
    claim.give_up()
    world.settle()
    assert [(kind, name) for _, kind, name in world.log[-2:]] == [(Kind.ACQUIRE, A), (Kind.RELEASE, "")]


def test_acquire_cancelled_in_flight_holds_nothing(world: World, peer: Peer) -> None:
    lock = peer.lock(A, ttl_ms=60_000)
    lock.acquire()
    world.flush()
    lock.give_up()
    world.settle()
    assert world.counts()["held"] == 0
    assert peer.core.group(1).writes.watermark == peer.core.group(1).writes.next_seq


def test_cancel_request_that_overtakes_its_acquire_makes_the_acquire_void(world: World, peer: Peer) -> None:
    lock = peer.lock(A, ttl_ms=60_000)
    lock.acquire()
    world.flush()
    late = peer.up.popleft()
    # The router reports that the outcome is unknown.
    peer.down.append((Msg.REFUSED, late[1], late[2], encode(Refusal(Code.OUTCOME_UNKNOWN, "lost", 1000))))
    world.deliver_down(peer)
    lock.give_up()
    world.flush()
    peer.up.append(late)
    world.settle()
    assert world.kinds() == [Kind.CANCEL, Kind.ACQUIRE]
    assert world.counts()["held"] == 0


def test_acquire_is_not_acknowledged_while_it_is_being_cancelled(world: World, peer: Peer) -> None:
    session = peer.session()
    outer = held(peer.lock(A, session=session, reentrant=True))
    inner = peer.lock(A, session=session, reentrant=True)
    inner.acquire()
    world.flush()
    seq = peer.sent[0].seqs[0]
    peer.lock(B).acquire()
    world.flush()
    inner.give_up()
    world.flush()
    # The window is full: the cancel leaves after the answer to its acquire.
    while Kind.CANCEL not in [kind for section in peer.sent for kind in section.kinds]:
        world.deliver_up(peer)
        world.deliver_down(peer)
        world.flush()
    assert next(section for section in peer.sent if Kind.CANCEL in section.kinds).watermark <= seq
    world.settle()
    outer.release()
    world.settle()
    assert world.held(1, A, outer.hold.token) is False


def test_cancelled_waiter_leaves_queue(world: World, peer: Peer, other: Peer) -> None:
    held(other.lock(A))
    lock = peer.lock(A, wait_ms=60_000)
    lock.acquire()
    world.settle()
    for _ in range(3):
        held(peer.lock(B)).release()
        world.settle()
    lock.give_up()
    world.settle()
    assert world.counts()["waiters"] == 0


def test_cancelled_session_waiter_leaves_queue(world: World, peer: Peer, other: Peer) -> None:
    held(other.lock(A))
    session = peer.session()
    lock = peer.lock(A, wait_ms=60_000, session=session)
    lock.acquire()
    world.settle()
    for _ in range(3):
        held(peer.lock(B)).release()
        world.settle()
    lock.give_up()
    world.settle()
    assert world.counts()["waiters"] == 0


def test_waiter_cancelled_during_grant_releases_lock(world: World, peer: Peer, other: Peer) -> None:
    first = held(other.lock(A))
    lock = peer.lock(A, ttl_ms=60_000, wait_ms=60_000)
    lock.acquire()
    world.settle()
    first.release()
    world.flush()
    world.deliver_up(other)
    assert peer.down, "the grant is on its way"
    lock.give_up()
    world.settle()
    assert world.counts()["held"] == 0


def test_reused_lock_object_ignores_the_response_to_a_cancelled_acquire(world: World, peer: Peer, other: Peer) -> None:
    lock = peer.lock(A, ttl_ms=60_000)
    lock.acquire()
    world.flush()
    lock.give_up()
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    world.deliver_down(peer)
    assert lock.state() == State.ACQUIRING
    world.settle()
    assert lock.state() == State.HELD
    assert world.held(1, A, lock.hold.token)


# Tickets.


def test_wait_times_out(world: World, peer: Peer, other: Peer) -> None:
    held(other.lock(A, ttl_ms=60_000))
    promise = peer.lock(A, wait_ms=1000).acquire()
    world.pass_time(1020)
    assert isinstance(promise.error, LockTimeout)
    assert world.counts()["waiters"] == 0


def test_wait_times_out_while_disconnected(world: World, peer: Peer, other: Peer) -> None:
    held(other.lock(A, ttl_ms=60_000))
    promise = peer.lock(A, wait_ms=1000).acquire()
    world.settle()
    peer.cut()
    world.pass_time(1600)
    assert isinstance(promise.error, Unavailable)


@pytest.mark.parametrize("ttl_ms", [1000, 60_000], ids=["its lease ends first", "its lease lives on"])
def test_try_lock_that_waits_for_a_cache_entry_times_out_while_disconnected(
    world: World, peer: Peer, other: Peer, ttl_ms: int
) -> None:
    """The acquire was queued. It must not be retried with a new timeout, whether or not its lease expires."""
    held(other.lock(A, CACHE_TTL_MS_MAX, renew=False, mode=int(Mode.CACHE)))
    promise = peer.lock(A, ttl_ms=ttl_ms).acquire()
    world.flush()
    world.deliver_up(peer)
    world.deliver_down(peer)
    peer.cut()
    world.pass_time(peer.core.timeout_ms + 520)
    assert isinstance(promise.error, Unavailable)


def test_try_lock_acquires_a_free_lock_after_its_place_in_the_queue_expired(world, peer, other):
    cached = held(other.lock(A, CACHE_TTL_MS_MAX, renew=False, mode=int(Mode.CACHE)))
    lock = peer.lock(A, ttl_ms=300)
    promise = lock.acquire()
    world.flush()
    world.deliver_up(peer)
    world.deliver_down(peer)
    peer.cut()
    world.pass_time(CACHE_TTL_MS_MAX + 100)
    assert cached.state() != State.HELD
    peer.connect()
    world.pass_time(200)
    assert (promise.error, lock.state()) == (None, State.HELD)


def test_redirected_try_lock_keeps_original_deadline(world: World, peer: Peer) -> None:
    refuse(world, Code.MOVED)
    promise = peer.lock(A).acquire()
    world.pass_time(peer.core.timeout_ms / 2)
    accept(world)
    peer.cut()
    world.pass_time(peer.core.timeout_ms / 2 + 20)
    assert isinstance(promise.error, Unavailable)


def test_waiter_that_times_out_releases_a_lock_whose_grant_event_was_lost(
    world: World, peer: Peer, other: Peer
) -> None:
    session = peer.session()
    first = held(other.lock(A))
    lock = peer.lock(A, wait_ms=1000, session=session)
    promise = lock.acquire()
    world.settle()
    world.lose_event = lambda event: event.kind == EventKind.GRANTED
    world.pass_time(900)
    first.release()
    world.pass_time(1000)
    assert isinstance(promise.error, LockTimeout)
    assert held(other.lock(A))


def test_resent_acquire_asks_for_its_status_if_the_first_attempt_was_queued(
    world: World, peer: Peer, other: Peer
) -> None:
    """The response and the grant event were sent over a connection that is closed."""
    first = held(other.lock(A))
    lock = peer.lock(A, ttl_ms=600_000, wait_ms=600_000)
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    peer.cut()
    first.release()
    world.flush()
    world.deliver_up(other)
    world.lose_event = lambda event: True
    peer.connect()
    world.settle()
    assert lock.state() == State.HELD


@pytest.mark.parametrize("how", ["reconnect", "election", "the same leader"])
def test_waiters_ask_for_their_status_when_events_may_have_been_lost(
    world: World, peer: Peer, other: Peer, how: str
) -> None:
    first = held(other.lock(A))
    lock = peer.lock(A, wait_ms=60_000)
    lock.acquire()
    world.settle()
    world.lose_event = lambda event: True
    first.release()
    world.settle()
    assert lock.state() == State.WAITING
    if how == "election":
        world.elect(1)
        world.settle()
        world.elect(1)
    elif how == "the same leader":
        same = encode([world.leaders[1].role])
        for _ in range(2):
            peer.core.message(Msg.ROLES, 0, 0, same)
            world.settle()
    else:
        peer.cut()
        peer.connect()
    world.settle()
    assert lock.state() == State.HELD


def test_grant_is_applied_even_if_it_arrives_before_the_response_that_the_acquire_was_queued(
    world: World, peer: Peer, other: Peer
) -> None:
    world.pass_time(20)  # Otherwise the recent leader announcement triggers a ticket query.
    first = held(other.lock(A))
    lock = peer.lock(A, wait_ms=60_000)
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    first.release()
    world.flush()
    world.deliver_up(other)
    assert [kind for kind, _, _, _ in peer.down] == [Msg.ANSWERS, Msg.EVENTS]
    peer.down.reverse()
    world.settle()
    assert lock.state() == State.HELD
    assert world.kinds().count(Kind.RELEASE) == 1


def test_waiter_requeues_after_disconnect_longer_than_lease(world: World, peer: Peer, other: Peer) -> None:
    first = held(other.lock(A, ttl_ms=60_000))
    lock = peer.lock(A, ttl_ms=1000, wait_ms=60_000)
    lock.acquire()
    world.settle()
    peer.cut()
    world.pass_time(2000)
    peer.connect()
    world.settle()
    assert lock.state() == State.WAITING
    first.release()
    world.settle()
    assert lock.state() == State.HELD
    assert world.counts()["waiters"] == 0


def test_waiter_whose_lease_expires_as_its_wait_ends_releases_a_later_grant(
    world: World, peer: Peer, other: Peer
) -> None:
    """The client ends the wait itself, sooner than it would while the lease lasts."""
    first = held(other.lock(A, ttl_ms=60_000))
    promise = peer.lock(A, ttl_ms=1010, wait_ms=1000).acquire()
    world.flush()
    world.step(200)  # The lease starts later in the group than in the client, so it also ends later.
    world.deliver_up(peer)
    world.deliver_down(peer)
    peer.cut()
    first.release()
    world.pass_time(830)
    assert isinstance(promise.error, Unavailable)
    assert world.counts()["held"] == 1
    peer.connect()
    world.settle()
    assert held(other.lock(A))
