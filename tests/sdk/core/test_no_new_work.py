"""Tests that acquires which a router rejects for lack of the meta group never cost the client a lock that it holds."""

from __future__ import annotations

from holdfast.errors import Unavailable
from holdfast.protocol.frames import Kind
from holdfast.protocol.limits import ANSWERS_PER_CLIENT_MAX
from holdfast.protocol.messages import NO_NEW_WORK
from tests.sdk.service import name_in
from tests.sdk.world import Peer, World, held


def lose_meta_group(world: World) -> None:
    world.refuse = lambda group, kinds: NO_NEW_WORK if Kind.ACQUIRE in kinds else None


def test_holder_keeps_its_lock_while_more_acquires_are_rejected_than_its_window_holds(world: World, peer: Peer) -> None:
    kept = held(peer.lock(name_in(1, "kept"), ttl_ms=1000))
    lose_meta_group(world)
    name = name_in(1, "new")
    promises = [peer.lock(name).acquire() for _ in range(ANSWERS_PER_CLIENT_MAX + 1)]
    world.pass_time(6000, grain_ms=100)
    assert kept.believed
    assert all(isinstance(promise.error, Unavailable) for promise in promises)


def test_acquire_that_was_in_flight_during_a_move_is_undone_and_frees_the_window(world: World, peer: Peer) -> None:
    kept = held(peer.lock(name_in(1, "kept"), ttl_ms=1000))
    promise = peer.lock(name_in(1, "new"), ttl_ms=60_000).acquire()
    world.flush()
    world.deliver_up(peer)
    peer.cut()
    assert world.counts()["held"] == 2
    lose_meta_group(world)
    peer.connect()
    world.pass_time(8000, grain_ms=100)
    assert isinstance(promise.error, Unavailable)
    assert (kept.believed, world.counts()["held"]) == (True, 1)
    writes = peer.core.group(1).writes
    assert writes.watermark == writes.next_seq
