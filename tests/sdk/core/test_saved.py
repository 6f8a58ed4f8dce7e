"""Tests for saving a client and resuming it in the next run of its program."""

from __future__ import annotations

import msgspec

from holdfast.core.base_hold import State
from holdfast.core.saved import SavedClient, SavedHold
from holdfast.errors import LockTimeout
from holdfast_common.protocol.frames import Reason, encode
from tests.sdk.world import Lock, Peer, World, held, name_in

A, B = name_in(1, "a"), name_in(1, "b")


def next_run(world: World, peer: Peer, *locks: Lock) -> tuple[Peer, list[Lock]]:
    """Save the client and its locks, and resume them in a new peer."""
    client = encode(peer.core.save())
    holds = [encode(lock.hold.save()) for lock in locks]
    peer.cut()
    world.peers.remove(peer)
    again = Peer(world, 1, 5000.0)
    world.peers.append(again)
    again.core.resume(msgspec.msgpack.decode(client, type=SavedClient))
    resumed = []
    for body in holds:
        saved = msgspec.msgpack.decode(body, type=SavedHold)
        lock = again.lock(saved.name, saved.ttl_ms, saved.wait_ms)
        lock.hold.options = saved.options
        lock.hold.resume(saved, lock.promise, lock)
        resumed.append(lock)
    return again, resumed


def test_resumed_lock_is_renewed_and_released(world: World, peer: Peer, other: Peer) -> None:
    lock = held(peer.lock(A, ttl_ms=2_000))
    again, (lock,) = next_run(world, peer, lock)
    assert lock.believed
    world.pass_time(500)
    again.connect()
    world.pass_time(10_000)
    world.check()
    assert lock.believed
    lock.release()
    world.settle()
    assert held(other.lock(A)).hold.token > lock.hold.token
    assert held(again.lock(B)).state() == State.HELD


def test_resumed_waiter_keeps_queue_position(world: World, peer: Peer, other: Peer) -> None:
    first = held(other.lock(A))
    waiting, given_up = peer.lock(A, wait_ms=60_000), peer.lock(A, wait_ms=5_000)
    for lock in (waiting, given_up):
        lock.acquire()
        world.settle()
    later = other.lock(A, wait_ms=60_000)
    later.acquire()
    world.settle()
    again, (waiting, given_up) = next_run(world, peer, waiting, given_up)
    world.pass_time(1_000)
    again.connect()
    world.pass_time(5_000)
    assert isinstance(given_up.promise.error, LockTimeout)
    first.release()
    world.settle()
    assert waiting.promise.done()
    assert waiting.believed
    assert later.state() == State.WAITING


def test_resumed_waiter_queues_again_if_its_place_expired_before_it_reconnected(
    world: World, peer: Peer, other: Peer
) -> None:
    first = held(other.lock(A))
    waiting = peer.lock(A, ttl_ms=1_000, wait_ms=60_000)
    waiting.acquire()
    world.settle()
    again, (waiting,) = next_run(world, peer, waiting)
    world.pass_time(3_000)
    again.connect()
    first.release()
    world.pass_time(1_000)
    assert waiting.believed


def test_resumed_attempt_to_steal_a_lock_has_an_unknown_outcome_if_it_times_out(
    world: World, peer: Peer, other: Peer
) -> None:
    held(other.lock(A, ttl_ms=600_000))
    thief = peer.lock(A, wait_ms=5_000, steal=True)
    thief.acquire()
    world.settle()
    again, (thief,) = next_run(world, peer, thief)
    again.connect()
    world.pass_time(6_000)
    assert isinstance(thief.promise.error, LockTimeout)
    assert not thief.promise.error.definite


def test_resumed_client_detects_grants_and_losses_it_missed(world: World, peer: Peer, other: Peer) -> None:
    first = held(other.lock(A))
    granted, stolen = peer.lock(A, wait_ms=60_000), held(peer.lock(B, ttl_ms=3_000))
    granted.acquire()
    world.settle()
    again, (granted, stolen) = next_run(world, peer, granted, stolen)
    first.release()
    thief = other.lock(B, wait_ms=60_000, steal=True)
    thief.acquire()
    world.settle()
    again.connect()
    world.pass_time(4_000)
    assert granted.believed
    assert stolen.losses == [Reason.STOLEN]
    assert thief.believed
    world.check()
