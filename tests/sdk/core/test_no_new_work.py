"""Tests that operations which a router rejects for lack of the meta group never cost the client its locks."""

from __future__ import annotations

import pytest

from holdfast.core.call import Call
from holdfast.errors import Unavailable
from holdfast.protocol.frames import Kind, MarkKind, Status, decode_answers
from holdfast.protocol.limits import ANSWERS_PER_CLIENT_MAX
from holdfast.protocol.messages import NO_NEW_WORK, decode_request
from tests.sdk.service import name_in
from tests.sdk.world import Peer, Promise, World, held

NEW_WORK = {Kind.ACQUIRE, Kind.OPEN, Kind.MARK, Kind.FORCE}


def lose_meta_group(world: World) -> None:
    world.refuse = lambda group, kinds: NO_NEW_WORK if NEW_WORK.intersection(kinds) else None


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


def move_during_outage(world: World, peer: Peer, *, is_applied: bool) -> bytes:
    """Cut the connection with one batch in flight, and connect to a router without the meta group. Return the batch."""
    world.flush()
    sent = bytes(decode_request(peer.up[0][3]).batch)
    if is_applied:
        world.deliver_up(peer)
    peer.cut()
    lose_meta_group(world)
    peer.connect()
    return sent


def offer(peer: Peer) -> Promise:
    promise = Promise()
    Call(peer.core, promise, Kind.MARK, name_in(1, "jobs/"), lease=MarkKind.OFFER)
    return promise


@pytest.mark.parametrize("is_applied", [True, False])
def test_offer_in_flight_during_a_move_gets_its_true_outcome_before_the_window_is_full(world, peer, is_applied):
    kept = held(peer.lock(name_in(1, "kept"), ttl_ms=1000))
    promise = offer(peer)
    sent = move_during_outage(world, peer, is_applied=is_applied)
    name = name_in(1, "new")
    for _ in range(ANSWERS_PER_CLIENT_MAX + 1):
        peer.lock(name).acquire()
    world.pass_time(3000, grain_ms=100)
    assert kept.believed
    assert promise.done()
    assert (promise.error is None) if is_applied else isinstance(promise.error, Unavailable), promise.error
    assert decode_answers(world.apply(None, 1, sent)[0]).statuses[0] != Status.OK or is_applied, "a late copy applied"


@pytest.mark.parametrize("is_applied", [True, False])
def test_session_opened_during_a_move_frees_the_window_after_its_deadline(world, peer, is_applied):
    held(peer.lock(name_in(1, "kept")))
    promise = peer.lock(name_in(1, "new"), session=peer.session()).acquire()
    move_during_outage(world, peer, is_applied=is_applied)
    world.pass_time(8000, grain_ms=100)
    assert isinstance(promise.error, Unavailable)
    writes = peer.core.group(1).writes
    assert writes.watermark == writes.next_seq
