"""Tests for delegated holds: local grants, recalls and settling."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import HELD_QUERIED_MAX
from holdfast.core.saved import SavedClient, SavedHold
from holdfast.errors import LockTimeout
from holdfast_common.protocol.frames import Event, EventKind, Kind, Reason, Status, encode
from holdfast_common.protocol.messages import Msg
from tests.sdk.world import Lock, Peer, Promise, World, held, name_in

A = name_in(1, "a")


class Delegated(Lock):
    """A delegated lock that handles recalls like an agent: it settles if it is in use, and is released otherwise."""

    hold: DelegatedHold

    def __init__(self, peer: Peer, tokens: int = 16, ttl_ms: int = 10_000, **more: Any) -> None:
        super().__init__(peer, A, ttl_ms, 0, **more)
        self.hold = DelegatedHold(peer.core, A, ttl_ms, 0, self.hold.options, True, tokens)
        self.is_used = True
        self.recalls = 0

    def hold_recalled(self) -> None:
        self.recalls += 1
        if self.is_used:
            self.hold.settle()
        else:
            self.hold.release(None)

    def idle(self) -> None:
        self.is_used = False
        self.hold.end_idle(False)

    def next(self) -> int:
        token = self.hold.grant_next()
        self.is_used = True
        self.hold.end_idle(True)
        return token


@pytest.fixture
def lock(peer: Peer) -> Delegated:
    lock = Delegated(peer)
    held(lock)
    return lock


def looked_at(world: World, peer: Peer) -> list[Any]:
    """Return the holders that a GET reports."""
    promise = Promise()
    Call(peer.core, promise, Kind.GET, A)
    world.pass_time(100)
    status, _, view = promise.result
    assert status == Status.OK
    holders: list[Any] = view[3]
    return holders


def test_local_grants_use_consecutive_tokens_without_requests(world: World, lock: Delegated) -> None:
    first = lock.hold.token
    assert (lock.hold.is_delegated, lock.hold.last_token) == (True, first + 15)
    world.log.clear()
    for number in range(1, 16):
        lock.idle()
        assert lock.next() == first + number
        world.check()
    assert not lock.hold.can_grant
    assert not world.log


def test_idle_delegated_lock_is_not_renewed(world: World, lock: Delegated) -> None:
    lock.idle()
    world.pass_time(5_000)
    assert Kind.KEEPALIVE not in world.kinds()
    lock.next()
    world.pass_time(20_000)
    assert lock.believed
    world.check()
    # The response to a keepalive arrives while the hold is idle.
    assert lock.hold.lease is not None
    lock.hold.lease.renew()
    lock.idle()
    world.settle()
    lock.next()
    world.pass_time(20_000)
    assert lock.believed
    lock.idle()
    world.pass_time(11_000)
    assert lock.losses == [Reason.EXPIRED]
    assert not lock.hold.can_grant


def test_other_client_acquires_idle_delegated_lock(world: World, lock: Delegated, other: Peer) -> None:
    lock.idle()
    assert held(other.lock(A)).hold.token > lock.hold.last_token
    assert lock.state() == State.IDLE


def test_recalled_lock_stays_with_the_caller_that_is_using_it(world: World, lock: Delegated, other: Peer) -> None:
    lock.idle()
    world.pass_time(1_000)
    token = lock.next()
    lock.hold.metadata = b"job 7"
    world.pass_time(500)
    trying, waiting = other.lock(A), other.lock(A, wait_ms=60_000)
    trying.acquire()
    waiting.acquire()
    world.settle()
    assert isinstance(trying.promise.error, LockTimeout)
    assert (lock.hold.is_delegated, lock.hold.token, lock.recalls) == (False, token, 1)
    (holder,) = looked_at(world, other)
    assert (holder[0], holder[6]) == (token, b"job 7")
    assert 500 <= holder[7] <= 700
    world.pass_time(30_000)
    assert lock.believed, "it is renewed again"
    done = lock.release()
    world.settle()
    assert done.done()
    assert waiting.believed


def test_release_waits_for_a_pending_request_to_end_the_delegation(world: World, peer: Peer, lock: Delegated) -> None:
    lock.hold.settle()
    done = lock.release()
    world.flush()
    assert [bytes(batch.kinds) for batch in peer.sent] == [bytes([Kind.SETTLE])]
    world.settle()
    assert done.done()
    assert world.kinds()[-1] == Kind.RELEASE
    assert lock.state() == State.IDLE


@pytest.mark.parametrize("is_used", [False, True])
def test_get_reports_current_user_of_delegated_lock(world: World, lock: Delegated, other: Peer, is_used: bool) -> None:
    if not is_used:
        lock.idle()
    holders = looked_at(world, other)
    assert [holder[0] for holder in holders] == ([lock.hold.token] if is_used else [])


def test_stealing_with_a_request_id_has_an_unknown_outcome_if_it_times_out_during_a_recall(world, peer, other):
    Delegated(peer).acquire()
    world.settle()
    peer.cut()
    promise = other.lock(A, wait_ms=50, steal=True, request=bytes(range(16))).acquire()
    world.pass_time(200)
    assert not promise.error.definite


def test_recall_that_arrives_before_grant_is_handled(world: World, peer: Peer, other: Peer) -> None:
    world.pass_time(20)
    lock = Delegated(peer)
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    waiting = other.lock(A, wait_ms=60_000)
    waiting.acquire()
    world.flush()
    world.deliver_up(other)
    peer.down.rotate(1)
    world.settle()
    assert (lock.recalls, lock.hold.is_delegated, lock.believed) == (1, False, True)
    lock.release()
    world.settle()
    assert waiting.believed


def lose_recalls(event: Event) -> bool:
    return event.kind == EventKind.RECALL


def test_lost_recall_is_detected_by_next_keepalive(world: World, lock: Delegated, other: Peer) -> None:
    world.lose_event = lose_recalls
    waiting = other.lock(A, wait_ms=60_000)
    waiting.acquire()
    world.settle()
    assert lock.recalls == 0
    world.pass_time(5_000)
    assert (lock.recalls, lock.believed) == (1, True)
    world.pass_time(20_000)
    assert lock.believed


def test_late_recall_does_not_affect_a_lock_that_is_no_longer_delegated(
    world: World, peer: Peer, lock: Delegated, other: Peer
) -> None:
    """The recall comes from a leader that was paused just after it wrote the entry."""
    late: list[Event] = []

    def keep_recalls(event: Event) -> bool:
        if event.kind == EventKind.RECALL:
            late.append(event)
        return event.kind == EventKind.RECALL

    world.lose_event = keep_recalls
    other.lock(A, wait_ms=60_000).acquire()
    world.pass_time(5_000)
    assert (lock.recalls, lock.hold.is_delegated) == (1, False)
    peer.core.message(Msg.EVENTS, lock.hold.group.number, 0, encode(late))
    assert lock.believed
    assert not lock.losses


@pytest.mark.parametrize("happens", ["a new leader", "a new connection"])
@pytest.mark.parametrize("other_locks", [0, HELD_QUERIED_MAX])
def test_lost_recall_is_detected_after_election_or_reconnect(
    world: World, peer: Peer, lock: Delegated, other: Peer, happens: str, other_locks: int
) -> None:
    for number in range(other_locks):
        peer.lock(name_in(1, f"b{number}")).acquire()
    world.settle()
    lock.idle()
    world.lose_event = lose_recalls
    waiting = other.lock(A, wait_ms=60_000)
    waiting.acquire()
    world.settle()
    if happens == "a new leader":
        world.elect(1)
    else:
        peer.cut()
        peer.connect()
    world.settle()
    assert lock.recalls == 1
    assert waiting.believed


def test_loss_of_one_of_many_locks_is_detected_after_a_handover(world: World, peer: Peer, other: Peer) -> None:
    lock = peer.lock(A)
    for each in (*(peer.lock(name_in(1, f"b{number}")) for number in range(HELD_QUERIED_MAX)), lock):
        each.acquire()
    world.settle()
    world.lose_event = lambda *_: True
    other.lock(A, steal=True, now=True).acquire()
    world.settle()
    assert not lock.losses
    peer.core.start(peer.core.tenant)
    world.settle()
    assert lock.losses


def test_recalled_lock_is_no_longer_granted_locally(world: World, lock: Delegated, other: Peer) -> None:
    lock.idle()
    lock.hold_recalled = lambda: None  # type: ignore[method-assign]
    other.lock(A).acquire()
    world.settle()
    assert lock.believed
    assert not lock.hold.can_grant


def test_lock_can_be_stolen_from_a_client_that_ignores_a_recall(
    world: World, peer: Peer, lock: Delegated, other: Peer
) -> None:
    lock.hold_recalled = lambda: None  # type: ignore[method-assign]
    thief = other.lock(A, steal=True)
    thief.acquire()
    world.pass_time(2_500)
    assert lock.losses == [Reason.STOLEN]
    lock.release()
    world.settle()
    assert thief.believed


def test_delegated_lock_that_was_left_to_its_caller_can_be_released_by_token(
    world: World, peer: Peer, lock: Delegated, other: Peer
) -> None:
    lock.hold.disown()
    world.settle()
    promise = Promise()
    Call(other.core, promise, Kind.RELEASE, A, lock.hold.token)
    world.settle()
    assert promise.result[0] == Status.OK
    assert held(other.lock(A)).believed


@pytest.mark.parametrize("is_recalled", [False, True])
def test_delegated_lock_survives_saving_and_resuming_the_client(
    world: World, peer: Peer, lock: Delegated, other: Peer, is_recalled: bool
) -> None:
    lock.idle()
    if is_recalled:
        lock.hold_recalled = lambda: None  # type: ignore[method-assign]
        other.lock(A, wait_ms=60_000).acquire()
        world.settle()
    saved, client = encode(lock.hold.save()), encode(peer.core.save())
    peer.cut()
    world.peers.remove(peer)
    again = Peer(world, 1, 5000.0)
    world.peers.append(again)
    again.core.resume(msgspec.msgpack.decode(client, type=SavedClient))
    resumed = Delegated(again)
    resumed.is_used = False
    resumed.hold.resume(msgspec.msgpack.decode(saved, type=SavedHold), resumed.promise, resumed)
    again.connect()
    world.pass_time(200)
    if is_recalled:
        assert (resumed.recalls, resumed.state()) == (1, State.IDLE)
    else:
        assert resumed.next() == lock.hold.token + 1
    world.check()
