"""A client registers with its first batch where it can, and with a separate request elsewhere."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import REGISTRATION_INDEX, Kind, decode_batch
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import name_in
from tests.sdk.world import Peer, World, held

NAME = name_in(1)


def test_only_the_first_batch_carries_the_registration(world: World) -> None:
    held(world.peer().lock(NAME)).release()
    world.settle()
    assert world.kinds() == [Kind.ACQUIRE, Kind.RELEASE]
    assert [REGISTRATION_INDEX in decode_batch(batch).options for _, batch in world.copies] == [True, False]


def test_first_batch_whose_response_is_lost_is_applied_once(world: World) -> None:
    peer = world.peer()
    lock = peer.lock(NAME)
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    peer.cut()
    peer.connect()
    world.settle()
    assert (lock.state(), world.counts()["clients"]) == (State.HELD, 1)


def test_cancel_that_overtakes_the_first_batch_undoes_it(world: World) -> None:
    peer = world.peer()
    lock = peer.lock(NAME)
    lock.acquire()
    world.flush()
    lock.give_up()
    world.step(1000)
    peer.up.reverse()
    world.settle()
    assert (world.kinds(), world.counts()["held"]) == ([Kind.CANCEL, Kind.ACQUIRE], 0)


@pytest.mark.parametrize("is_behind", [False, True])
def test_forgotten_client_needs_a_separate_registration_only_if_the_router_clock_is_behind(
    world: World, peer: Peer, is_behind: bool
) -> None:
    world.step(CLIENT_IDLE_MS + 1000)
    if is_behind:
        peer.core.set_router_time(1)
    lock = peer.lock(NAME)
    lock.acquire()
    world.pass_time(100)
    assert (lock.state(), Kind.REGISTER in world.kinds()) == (State.HELD, is_behind)


def test_late_undo_of_a_grant_does_not_cancel_an_acquire_of_the_next_registration(world: World) -> None:
    peer = world.peer()
    undelivered = held(peer.lock(NAME, request=b"r" * 16)).hold
    undelivered.disown()
    for _ in range(2):
        world.step(CLIENT_IDLE_MS + 1000)
    other = peer.lock(name_in(1, "other"))
    other.acquire()
    world.pass_time(100)
    assert other.hold.seq == undelivered.seq
    undelivered.release_grant()
    world.settle()
    assert world.held(1, other.hold.name, other.hold.token)


def test_retried_end_of_a_session_does_not_end_a_lease_of_the_next_registration(world: World) -> None:
    peer = world.peer()
    session = peer.session()
    held(peer.lock(NAME, session=session))
    refuse(world, Code.UNAVAILABLE)
    session.core.end(None)
    world.pass_time(CLIENT_IDLE_MS + 30_000, 1000)
    while not peer.core.group(1).writes.is_idle:  # Recover in the pause between two attempts to end the session.
        world.pass_time(20)
    accept(world)
    other = peer.lock(name_in(1, "other"))
    other.acquire()
    world.pass_time(1500, 5)
    assert other.believed
    assert world.held(1, other.hold.name, other.hold.token)
