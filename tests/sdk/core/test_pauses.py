"""A client that pauses between its writes keeps its number for as long as its connection lives."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.client_number import UNUSED_MS
from holdfast.errors import Unavailable
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from holdfast_common.protocol.messages import Msg
from tests.sdk.core.test_restored_copies import NAME, cycle, number_of
from tests.sdk.service import TENANT
from tests.sdk.world import Lock, Peer, World


def acquire_after(pause_ms: float, timeout_ms: float = 5000.0) -> tuple[Peer, Lock]:
    """Start an acquire after a pause, and deliver nothing."""
    world = World()
    peer = world.peer(timeout_ms).register()
    world.step(pause_ms)
    lock = peer.lock(NAME)
    lock.acquire()
    world.flush()
    return peer, lock


def sent_kinds(peer: Peer) -> list[int]:
    return [kind for kind, *_ in peer.up]


@pytest.mark.parametrize("reconnects", [False, True])
def test_pausing_client_leaves_one_record_for_each_connection(reconnects: bool) -> None:
    world = World()
    peer = world.peer().register()
    if reconnects:
        peer.cut()
        peer.connect()
    for _ in range(5):
        world.pass_time(UNUSED_MS + 1000, 1000)
        cycle(peer)
    assert world.leaders[1].machine.counts()["clients"] == 1 + reconnects


def test_only_the_first_write_after_a_pause_waits_for_a_ping() -> None:
    peer, lock = acquire_after(UNUSED_MS)
    assert sent_kinds(peer) == [Msg.PING]
    peer.world.settle()
    lock.release()
    peer.world.settle()
    lock.acquire()
    peer.world.flush()
    assert sent_kinds(peer) == [Msg.OPS]


def test_write_without_a_pong_is_never_sent_and_fails_definitely() -> None:
    peer, lock = acquire_after(UNUSED_MS)
    peer.core.message(Msg.PONG, 0, 0, b"")  # This is the response to another PING.
    for _ in range(51):
        peer.world.step(100)
        peer.world.flush()
    assert isinstance(lock.promise.error, Unavailable)
    assert set(sent_kinds(peer)) == {Msg.PING}


@pytest.mark.parametrize("timeout_ms", [500.0, 5000.0])
def test_write_that_waits_for_the_ping_leaves_a_silent_router_as_early_as_any_other(timeout_ms: float) -> None:
    def time_to_leave_ms(pause_ms: float, timeout_ms: float) -> int:
        peer, _ = acquire_after(pause_ms, timeout_ms)
        for elapsed_ms in range(0, 10_000, 10):
            if peer.drops:
                return elapsed_ms
            peer.world.step(10)
        pytest.fail("the client has stayed with the silent router")

    assert time_to_leave_ms(UNUSED_MS, timeout_ms) <= time_to_leave_ms(0.0, 5000.0)


def test_move_to_another_router_ends_the_wait_for_the_ping() -> None:
    peer, lock = acquire_after(UNUSED_MS)
    before, (_, _, request, _) = number_of(peer), peer.up[0]
    assert peer.core.requests_in_flight, "an optional move must wait for the PONG"
    peer.cut()
    peer.connect()
    peer.core.message(Msg.PONG, 0, request, b"")
    peer.world.settle()
    assert lock.state() == State.HELD
    assert number_of(peer) != before


def test_copy_that_moves_without_noticing_its_dead_connection_takes_a_new_number() -> None:
    world = World()
    peer = world.peer().register()
    before = number_of(peer)
    world.step(UNUSED_MS)
    peer.core.start(TENANT)
    cycle(peer)
    assert number_of(peer) != before


def test_pong_that_was_part_of_the_snapshot_proves_nothing() -> None:
    peer, lock = acquire_after(UNUSED_MS)
    before = number_of(peer)
    lock.give_up()
    peer.world.deliver_up(peer)
    peer.world.step(UNUSED_MS)
    peer.world.deliver_down(peer)
    peer.is_restored = True
    cycle(peer)
    assert number_of(peer) != before


def test_client_that_the_group_has_forgotten_registers_again() -> None:
    world = World()
    peer = world.peer().register()
    world.pass_time(2 * CLIENT_IDLE_MS, 10_000)
    assert world.counts()["clients"] == 0
    lock = peer.lock(NAME)
    lock.acquire()
    world.pass_time(100)
    assert lock.state() == State.HELD


def test_client_that_is_never_copied_sends_no_ping() -> None:
    """A router runs such a client for its HTTP, gRPC and Redis interfaces."""
    world = World()
    peer = world.peer().register()
    peer.core.may_be_copied = False
    world.step(UNUSED_MS)
    peer.lock(NAME).acquire()
    world.flush()
    assert sent_kinds(peer) == [Msg.OPS]
