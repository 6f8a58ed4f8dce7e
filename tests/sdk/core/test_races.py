"""Regression tests for races between messages, responses and calls in the client core."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.errors import ClientClosed, LockLost, OutcomeUnknown, SessionLost, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import EventKind, Kind, Reason
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import name_in
from tests.sdk.world import Lock, Peer, Promise, Session, World, held

TTL = 10_000
HOUR = 3_600_000
A, B = name_in(1, "a"), name_in(1, "b")


def moved_once(world: World) -> None:
    once = iter([Refusal(Code.MOVED, "moved")])
    world.refuse = lambda group, kinds: next(once, None)


def arrive(peer: Peer) -> None:
    """Apply the requests that the peer has sent, without delivering the responses."""
    while peer.up:
        peer.world.deliver_up(peer)


def test_session_reopened_in_a_group_does_not_inherit_the_old_change_counter(
    world: World, peer: Peer, other: Peer
) -> None:
    session = peer.session(TTL)
    first = held(other.lock(A, TTL))
    one = peer.lock(A, wait_ms=60_000, session=session)
    one.acquire()
    world.settle()
    first.release()
    world.settle()
    assert one.state() == State.HELD, "by an event, so under a raised change number"
    one.release()
    world.settle()
    while not any(Kind.END in section.kinds for section in peer.sent):
        world.step(20)
        world.flush()
    two = peer.lock(B, session=session)
    two.acquire()
    world.settle()
    assert two.state() == State.HELD
    world.lose_event = lambda event: event.kind == EventKind.LOST
    thief = other.lock(B, TTL, wait_ms=60_000, steal=True)
    thief.acquire()
    world.settle()
    for _ in range(1000):
        world.step(20)
        world.settle()
        world.check()


def test_fetching_the_held_locks_does_not_vouch_for_a_later_keepalive(world: World, peer: Peer, other: Peer) -> None:
    session = peer.session(TTL)
    one = held(peer.lock(A, session=session))
    held(peer.lock(B, session=session))
    part = one.hold.lease
    assert part is not None
    world.lose_event = lambda event: event.kind == EventKind.LOST
    told = one.hold.until_ms
    world.step(TTL / 3 + 20)
    world.flush()
    keepalive = peer.up.popleft()
    part.fetch_holds()
    world.flush()
    world.deliver_up(peer)
    old_view = peer.down.pop()
    thief = other.lock(A, TTL, wait_ms=60_000, steal=True)
    thief.acquire()
    world.flush()
    arrive(other)
    peer.up.appendleft(keepalive)
    world.deliver_up(peer)
    peer.down.append(old_view)
    world.settle()
    assert one.hold.until_ms <= told


def test_fetching_the_held_locks_does_not_undo_a_reentrant_acquire_in_flight(world: World, peer: Peer) -> None:
    session = peer.session(TTL)
    first = held(peer.lock(A, session=session, reentrant=True))
    assert first.hold.lease is not None
    first.hold.lease.fetch_holds()
    world.flush()
    arrive(peer)
    second = peer.lock(A, session=session, reentrant=True)
    second.acquire()
    first.release()
    world.settle()
    assert second.state() == State.HELD
    world.check()


def test_fetching_the_held_locks_detects_one_that_was_acquired_and_lost_meanwhile(
    world: World, peer: Peer, other: Peer
) -> None:
    session = peer.session(TTL)
    part = held(peer.lock(A, session=session)).hold.lease
    assert part is not None
    part.fetch_holds()
    world.flush()
    look = peer.up.popleft()
    late = held(peer.lock(B, session=session))
    world.lose_event = lambda event: event.kind == EventKind.LOST
    thief = other.lock(B, TTL, wait_ms=60_000, steal=True)
    thief.acquire()
    world.settle()
    assert late.believed
    peer.up.append(look)
    world.settle()
    assert late.losses == [Reason.STOLEN]


@pytest.mark.parametrize("told", ["by event", "by a look at the holds"])
def test_acquire_raises_lock_lost_if_the_loss_is_reported_before_the_grant(
    world: World, peer: Peer, other: Peer, told: str
) -> None:
    session = peer.session(TTL)
    part = held(peer.lock(A, session=session)).hold.lease
    assert part is not None
    late = peer.lock(B, session=session)
    late.acquire()
    world.flush()
    world.deliver_up(peer)
    answer = peer.down.popleft()
    world.lose_event = lambda event: event.kind == EventKind.LOST and told != "by event"
    thief = other.lock(B, TTL, wait_ms=60_000, steal=True)
    thief.acquire()
    world.settle()
    if told != "by event":
        part.fetch_holds()
        world.settle()
    peer.down.append(answer)
    world.settle()
    assert isinstance(late.promise.error, LockLost)
    assert not late.believed
    assert thief.state() == State.HELD, "what nobody believes in is let go"


@pytest.mark.parametrize("losses_listed", [1000, 3])
def test_locks_not_listed_as_held_count_as_lost_when_the_list_of_losses_is_truncated(
    world: World, peer: Peer, other: Peer, monkeypatch: pytest.MonkeyPatch, losses_listed: int
) -> None:
    monkeypatch.setattr("holdfast_shard.machine.table.lease_table.REMEMBERED_MAX", losses_listed)
    monkeypatch.setattr("holdfast.core.session.LOST_REMEMBERED_MAX", losses_listed)
    session = peer.session(300_000)
    mine = [held(peer.lock(f"{{{A}}}{at}", session=session)) for at in range(8)]
    peer.cut()
    for lock in mine[:5]:
        other.lock(lock.hold.name, TTL, wait_ms=3_600_000, steal=True).acquire()
        world.settle()
    peer.connect()
    world.pass_time(300_000, grain_ms=500)
    assert not any(lock.believed for lock in mine[:5])
    assert all(lock.believed for lock in mine[5:])


def test_undecodable_response_does_not_strand_caller(world: World, peer: Peer) -> None:
    promise = peer.lock(A).acquire()
    world.flush()
    arrive(peer)
    kind, group, request, _ = peer.down.popleft()
    with pytest.raises(msgspec.DecodeError):
        peer.core.message(kind, group, request, b"\xc1")
    peer.cut()
    peer.connect()
    world.settle()
    world.pass_time(20_000)
    assert promise.done()


def test_closing_fails_calls_waiting_for_retry(world: World, peer: Peer) -> None:
    world.refuse = lambda group, kinds: Refusal(Code.MOVED, "moved")
    acquire = peer.lock(A).acquire()
    get = Promise()
    Call(peer.core, get, Kind.GET, B)
    world.settle()
    peer.core.release_all()
    peer.core.close()
    assert isinstance(acquire.error, ClientClosed)
    assert isinstance(get.error, ClientClosed)


def test_ending_a_session_times_out_if_the_request_to_open_it_got_no_response(world: World, peer: Peer) -> None:
    session = peer.session(TTL)
    asked = peer.lock(A, session=session).acquire()
    for _ in range(300):
        world.step(20)
        world.flush()
    assert asked.error
    ended = Promise()
    session.core.end(ended)
    for _ in range(300):
        world.step(20)
        world.flush()
    assert isinstance(ended.error, OutcomeUnknown)


def test_redirected_keepalive_keeps_lock(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A, TTL))
    moved_once(world)
    world.pass_time(2 * TTL)
    assert lock.losses == []
    assert lock.believed


def test_acquire_cancelled_during_backoff_is_not_retried(world: World, peer: Peer) -> None:
    lock = peer.lock(A)
    lock.acquire()
    moved_once(world)
    world.settle()
    lock.give_up()
    lock.acquire()
    world.flush()
    world.step(40)
    world.flush()
    assert sum(section.kinds.count(Kind.ACQUIRE) for section in peer.sent) == 1


def ending(world: World, peer: Peer) -> tuple[Session, Promise]:
    """Return a session whose idle part is ending, and an acquire that waits for that part."""
    session = peer.session(TTL)
    first = held(peer.lock(A, session=session))
    part = first.hold.lease
    assert part is not None
    first.release()
    world.settle()
    part.on_unused()
    world.flush()
    asked = peer.lock(B, session=session).acquire()
    world.flush()
    return session, asked


def test_closing_the_client_fails_an_acquire_that_waits_for_its_session_to_end_in_a_group(
    world: World, peer: Peer
) -> None:
    _, asked = ending(world, peer)
    peer.core.release_all()
    peer.core.close()
    assert isinstance(asked.error, ClientClosed)


def test_session_is_not_reopened_in_a_group_while_the_client_closes(world: World, peer: Peer) -> None:
    _, asked = ending(world, peer)
    peer.core.release_all()
    world.settle()
    assert isinstance(asked.error, ClientClosed)
    peer.core.close()
    assert world.leaders[1].machine.counts()["held"] == 0


def test_session_can_be_ended_while_it_is_already_ending_in_one_group(world: World, peer: Peer) -> None:
    session, asked = ending(world, peer)
    ended = Promise()
    session.core.end(ended)
    world.settle()
    assert ended.done()
    assert ended.error is None
    assert isinstance(asked.error, SessionLost)


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.OUTCOME_UNKNOWN])
def test_acquire_times_out_while_waiting_for_its_session_to_end_in_a_group(
    world: World, peer: Peer, code: Code
) -> None:
    world.refuse = lambda group, kinds: Refusal(code, "no leader") if Kind.END in kinds else None
    session, asked = ending(world, peer)
    world.pass_time(3 * TTL)
    assert asked.done()
    world.refuse = lambda group, kinds: None
    world.pass_time(2 * TTL)
    assert held(peer.lock(B, session=session))


def test_one_timeout_covers_both_ending_and_reopening_a_session_in_a_group(world: World, peer: Peer) -> None:
    refused = {Kind.END}
    world.refuse = lambda group, kinds: Refusal(Code.UNAVAILABLE, "no leader") if refused & set(kinds) else None
    _, asked = ending(world, peer)
    world.pass_time(0.8 * peer.core.timeout_ms)
    assert not asked.done()
    refused = {Kind.OPEN}
    world.pass_time(0.2 * peer.core.timeout_ms + 20)
    assert isinstance(asked.error, Unavailable)
    refused = set()
    world.pass_time(2 * TTL)
    assert world.counts()["held"] == world.counts()["waiters"] == 0


def test_redirected_manual_renewal_completes(world: World, peer: Peer) -> None:
    lock = peer.lock(A, TTL, renew=False)
    held(lock)
    moved_once(world)
    renewed = Promise()
    assert lock.hold.lease is not None
    lock.hold.lease.renew(renewed)
    world.pass_time(1000)
    assert renewed.done()
    assert renewed.error is None


def test_lock_is_kept_when_the_request_to_fetch_held_locks_is_redirected(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A, TTL))
    moved_once(world)
    assert lock.hold.lease is not None
    lock.hold.lease.fetch_holds()
    world.pass_time(1000)
    assert lock.losses == []
    assert lock.believed


def test_rejected_keepalive_is_retried_after_pause(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A, TTL))
    refused = 0

    def refuse(group: int, kinds: list[int]) -> Refusal | None:
        nonlocal refused
        if Kind.KEEPALIVE not in kinds:
            return None
        refused += 1
        return Refusal(Code.INVALID, "no")

    world.refuse = refuse
    world.pass_time(TTL * 0.9)
    assert 2 < refused < 2 * TTL / 500
    world.refuse = lambda group, kinds: None
    world.pass_time(TTL)
    assert lock.losses == []
    assert lock.believed


def answered_late(world: World, peer: Peer, lock: Lock, meanwhile: Callable[[], object]) -> None:
    """Deliver the response to an acquire only after an election, and drop the events that came before it."""
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    answer = peer.down.pop()
    world.lose_event = lambda event: True
    meanwhile()
    world.settle()
    world.elect(1)
    world.settle()
    world.lose_event = lambda event: False
    peer.down.append(answer)
    world.settle()


@pytest.mark.parametrize("is_released", [True, False])
def test_session_keeps_its_lease_while_the_holder_of_its_only_lock_cleans_up_after_a_steal(
    world: World, peer: Peer, other: Peer, is_released: bool
) -> None:
    session = peer.session(TTL)
    robbed, thief = held(peer.lock(A, session=session)), other.lock(A, HOUR, wait_ms=HOUR, steal=True)
    deadline_ms = robbed.hold.until_ms
    thief.acquire()
    world.pass_time(TTL / 2 if is_released else deadline_ms - world.now_ms, 250)
    assert (robbed.losses, thief.state()) == ([Reason.STOLEN], State.WAITING)
    if is_released:
        robbed.release()
    world.pass_time(TTL / 3 + 500, 250)
    assert thief.state() == State.HELD
    assert not peer.core.holds_locks
    assert not session.losses


def test_waiter_whose_response_arrives_late_detects_the_grant_that_it_missed(
    world: World, peer: Peer, other: Peer
) -> None:
    holder, waiter = held(other.lock(A, HOUR)), peer.lock(A, HOUR, wait_ms=HOUR)
    answered_late(world, peer, waiter, holder.release)
    assert waiter.state() == State.HELD


def test_holder_whose_response_arrives_late_detects_that_its_lock_was_stolen(
    world: World, peer: Peer, other: Peer
) -> None:
    robbed, thief = peer.lock(A, HOUR), other.lock(A, HOUR, wait_ms=HOUR, steal=True)
    answered_late(world, peer, robbed, thief.acquire)
    assert robbed.losses == [Reason.STOLEN]
    robbed.release()
    world.settle()
    assert thief.state() == State.HELD
