"""Tests for the traffic between a client core and the groups: batching, retries, timeouts and registration."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.errors import (
    ClientClosed,
    InvalidArgument,
    OutcomeUnknown,
    Unavailable,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Event, EventKind, Kind, Options, decode_batch, encode
from holdfast_common.protocol.limits import (
    ANSWERS_PER_CLIENT_MAX,
    BATCH_BYTES_MAX,
    CLIENT_IDLE_MS,
    METADATA_BYTES_MAX,
    NAME_BYTES_MAX,
    OPERATIONS_PER_BATCH_MAX,
    SLOTS,
)
from holdfast_common.protocol.messages import Msg, SlotTable, decode_request
from holdfast_common.protocol.names import slot_of
from tests.sdk.core.refusals import accept, refuse
from tests.sdk.service import GROUPS, TABLE, name_in
from tests.sdk.world import Peer, Promise, World, held

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(1, "c")


# Batches and the in-flight window.


def test_operations_issued_together_share_one_batch(world: World, peer: Peer) -> None:
    for n in range(100):
        peer.lock(name_in(1, f"lock{n}")).acquire()
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [100]
    assert peer.sent[0].seqs == list(range(peer.sent[0].watermark, peer.sent[0].watermark + 100))


def test_operations_are_batched_while_batch_is_in_flight(world: World, peer: Peer) -> None:
    for n in range(10):
        peer.lock(name_in(1, f"lock{n}")).acquire()
        world.flush()
    assert [len(section.kinds) for section in peer.sent] == [1]
    world.deliver_up(peer)
    world.deliver_down(peer)
    world.flush()
    assert len(peer.sent[-1].kinds) == 9


def test_number_of_operations_in_a_batch_is_limited(world: World, peer: Peer) -> None:
    for n in range(OPERATIONS_PER_BATCH_MAX + 1):
        peer.lock(A, wait_ms=0, metadata=b"%d" % n).acquire()
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [OPERATIONS_PER_BATCH_MAX]
    world.deliver_up(peer)
    world.deliver_down(peer)
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [1]


def test_full_batch_is_sent_while_another_is_in_flight(world: World, peer: Peer) -> None:
    peer.lock(A, wait_ms=0).acquire()
    world.flush()
    for n in range(2 * OPERATIONS_PER_BATCH_MAX + 1):
        peer.lock(A, wait_ms=0, metadata=b"%d" % n).acquire()
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [1, OPERATIONS_PER_BATCH_MAX]


def test_queued_batch_is_sent_when_earlier_batch_gets_no_response(world: World, peer: Peer) -> None:
    peer.lock(A).acquire()
    world.flush()
    peer.up.clear()
    second = peer.lock(B)
    second.acquire()
    world.flush()
    assert not peer.sent
    world.pass_time(2000)
    assert second.state() == State.HELD


def test_batch_size_in_bytes_is_limited(world: World, peer: Peer) -> None:
    name = next(n for n in (f"{k:04}" + "é" * ((NAME_BYTES_MAX - 4) // 2) for k in range(100)) if _group(n) == 1)
    for _ in range(2 * BATCH_BYTES_MAX // (NAME_BYTES_MAX + METADATA_BYTES_MAX)):
        peer.lock(name, metadata=b"x" * METADATA_BYTES_MAX).acquire()
    world.flush()
    sizes = [len(decode_request(body).batch) for _, _, _, body in peer.up]
    assert len(sizes) == 2
    assert BATCH_BYTES_MAX / 3 < max(sizes) <= BATCH_BYTES_MAX


def _group(name: str) -> int:
    return GROUPS[slot_of(1, name) % len(GROUPS)]


def test_client_has_no_more_operations_in_flight_than_the_group_can_store_responses_for(
    world: World, peer: Peer
) -> None:
    stuck = peer.lock(A)
    stuck.acquire()
    world.flush()
    world.copies.clear()
    first = peer.up.popleft()
    locks = [peer.lock(B, metadata=b"%d" % n) for n in range(2 * ANSWERS_PER_CLIENT_MAX)]
    for lock in locks:
        lock.acquire()
    world.settle()
    seqs = [seq for _, section in world.copies for seq in decode_batch(section).seqs]
    watermark = decode_batch(decode_request(first[3]).batch).watermark
    assert max(seqs) < watermark + ANSWERS_PER_CLIENT_MAX
    peer.up.append(first)
    world.settle()
    assert stuck.state() == State.HELD
    assert all(lock.promise.done() for lock in locks)


# Retries.


@pytest.mark.parametrize("code", [Code.NOT_LEADER, Code.UNAVAILABLE, Code.OVERLOADED, Code.OUTCOME_UNKNOWN])
def test_rejected_operation_is_retried_with_same_sequence_number(world: World, peer: Peer, code: Code) -> None:
    refuse(world, code, retry_after_ms=5)
    lock = peer.lock(A)
    lock.acquire()
    world.flush()
    sent = peer.sent[0]
    world.pass_time(300)
    accept(world)
    world.pass_time(600)
    assert lock.state() == State.HELD
    assert {decode_batch(section).seqs[0] for _, section in world.copies} == {sent.seqs[0]}
    assert world.counts()["held"] == 1


def test_client_waits_for_the_retry_after_interval_before_it_retries(world: World, peer: Peer) -> None:
    refuse(world, Code.OVERLOADED, retry_after_ms=1000)
    peer.lock(A).acquire()
    world.settle()
    accept(world)
    world.pass_time(990)
    assert world.kinds() == []
    world.pass_time(500)
    assert world.kinds() == [Kind.ACQUIRE]


def test_acquire_is_resent_when_response_is_lost_with_connection(world: World, peer: Peer) -> None:
    lock = peer.lock(A)
    lock.acquire()
    world.flush()
    world.deliver_up(peer)
    peer.cut()
    peer.connect()
    world.settle()
    assert lock.state() == State.HELD
    assert world.kinds() == [Kind.ACQUIRE, Kind.ACQUIRE]
    assert world.counts()["held"] == 1


def test_release_succeeds_when_response_is_lost(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A))
    promise = lock.release()
    world.flush()
    world.deliver_up(peer)
    peer.cut()
    peer.connect()
    world.settle()
    assert promise.done()
    assert promise.error is None


def test_invalid_operation_fails_without_retry(world: World, peer: Peer) -> None:
    refuse(world, Code.INVALID, "no such thing")
    promise = peer.lock(A).acquire()
    world.settle()
    assert isinstance(promise.error, InvalidArgument)


def test_queued_operations_are_sent_after_permanent_rejection(world: World, peer: Peer) -> None:
    refuse(world, Code.INVALID, "no such thing")
    for n in range(4):
        peer.lock(name_in(1, f"lock{n}")).acquire()
        world.flush()
    under_way = len(peer.sent)
    for _ in range(under_way):
        world.deliver_up(peer)
    accept(world)
    while peer.down:
        world.deliver_down(peer)
    peer.lock(name_in(1, "lock4")).acquire()
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [5 - under_way]


# Timeouts.


def test_acquire_that_was_never_sent_raises_unavailable_and_needs_no_cancel_request(world: World, peer: Peer) -> None:
    peer.cut()
    promise = peer.lock(A).acquire()
    world.pass_time(5100)
    assert isinstance(promise.error, Unavailable)
    peer.connect()
    world.pass_time(1000)
    assert Kind.ACQUIRE not in world.kinds()
    assert Kind.CANCEL not in world.kinds()


def test_rejected_acquire_times_out_without_sending_a_cancel_request(world: World, peer: Peer) -> None:
    refuse(world, Code.UNAVAILABLE, "no quorum")
    promise = peer.lock(A).acquire()
    world.pass_time(5600)
    assert isinstance(promise.error, Unavailable)
    assert "no quorum" in str(promise.error)
    accept(world)
    world.pass_time(1000)
    assert world.kinds() == []


def test_acquire_without_response_is_cancelled(world: World, peer: Peer, other: Peer) -> None:
    """After the quorum returns, the failed acquire must not hold the lock."""
    refuse(world, Code.OUTCOME_UNKNOWN)
    promise = peer.lock(A, ttl_ms=60_000).acquire()
    world.pass_time(5600)
    assert isinstance(promise.error, Unavailable)
    accept(world)
    world.pass_time(1000)
    assert world.counts()["held"] == 0
    assert held(other.lock(A))


def test_release_without_response_raises_outcome_unknown_and_is_retried(world: World, peer: Peer, other: Peer) -> None:
    lock = held(peer.lock(A, ttl_ms=60_000))
    refuse(world, Code.OUTCOME_UNKNOWN)
    promise = lock.release()
    world.pass_time(5600)
    assert isinstance(promise.error, OutcomeUnknown)
    assert not lock.believed
    accept(world)
    world.pass_time(1000)
    assert held(other.lock(A))
    assert lock.state() == State.IDLE


def test_unsent_release_is_sent_after_reconnect(world: World, peer: Peer, other: Peer) -> None:
    lock = held(peer.lock(A, ttl_ms=60_000))
    peer.cut()
    promise = lock.release()
    world.pass_time(12_000)
    assert isinstance(promise.error, Unavailable)
    peer.connect()
    world.settle()
    assert held(other.lock(A))


def test_rejected_keepalive_is_retried(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A, ttl_ms=30_000))
    world.pass_time(9000)
    refuse(world, Code.UNAVAILABLE)
    world.pass_time(8000)
    accept(world)
    world.pass_time(60_000)
    assert lock.believed


def test_new_operation_does_not_inherit_deadline_of_old_batch(world: World, peer: Peer) -> None:
    peer.cut()
    first = peer.lock(A).acquire()
    world.pass_time(3000)
    second = peer.lock(B).acquire()
    world.pass_time(2100)
    assert first.done()
    assert not second.done()


# Registration.


def test_client_registers_once_per_group(world: World) -> None:
    peer = world.peer()
    for n in range(10):
        held(peer.lock(name_in(1, f"lock{n}")))
    assert world.counts()["clients"] == 1


def test_registration_is_retried(world: World) -> None:
    peer = world.peer()
    refuse(world, Code.NOT_LEADER)
    lock = peer.lock(A)
    lock.acquire()
    world.pass_time(1000)
    peer.cut()
    peer.connect()
    accept(world)
    world.pass_time(1000)
    assert lock.state() == State.HELD


def test_client_registers_again_after_the_group_has_forgotten_it(world: World, peer: Peer) -> None:
    before = peer.core.group(1).writes.client
    world.step(CLIENT_IDLE_MS + 1000)
    lock = peer.lock(A)
    lock.acquire()
    world.pass_time(50)
    assert lock.state() == State.HELD
    assert peer.core.group(1).writes.client != before


def test_queued_operations_of_old_registration_do_not_affect_new_one(world: World, peer: Peer) -> None:
    """A cancel names a sequence number, which belongs to a different acquire after a new registration."""
    peer.core.may_be_copied = False  # As in a router. Another client drops its number after such a pause by itself.
    world.step(CLIENT_IDLE_MS + 1000)
    doomed = [peer.lock(name_in(1, f"doomed{n}")) for n in range(2)]
    for lock in doomed:
        lock.acquire()
        world.flush()
    for lock in doomed:
        lock.give_up()
    world.flush()
    locks = [peer.lock(name_in(1, f"lock{n}")) for n in range(10)]
    for lock in locks:
        lock.acquire()
    world.pass_time(200)
    assert all(lock.state() == State.HELD for lock in locks)
    for lock in locks:
        assert world.held(1, lock.hold.name, lock.hold.token)


def test_cancel_from_old_registration_does_not_cancel_new_acquire(world: World, peer: Peer) -> None:
    peer.core.may_be_copied = False
    world.step(CLIENT_IDLE_MS + 1000)
    doomed = [peer.lock(name_in(1, f"doomed{n}")) for n in range(2)]
    for lock in doomed:
        lock.acquire()
        world.flush()
    locks = [peer.lock(name_in(1, f"lock{n}")) for n in range(10)]
    for lock in locks:
        lock.acquire()
    # Cancel after the acquires, which would get the same sequence numbers under a new registration.
    for lock in doomed:
        lock.give_up()
    world.pass_time(200)
    for lock in locks:
        assert lock.state() == State.HELD
        assert world.held(1, lock.hold.name, lock.hold.token)


# Slots.


def test_operation_follows_its_hash_slot_to_another_shard_group(world: World) -> None:
    peer = world.peer()
    other_way = b"".join(GROUPS[(slot + 1) % len(GROUPS)].to_bytes(2, "little") for slot in range(SLOTS))
    peer.core.message(Msg.TABLE, 0, 0, encode(SlotTable(2, other_way)))
    lock = peer.lock(A)
    lock.acquire()
    promise = Promise()
    Call(peer.core, promise, Kind.GET, A)
    world.pass_time(100)
    assert lock.state() == State.ACQUIRING
    peer.core.message(Msg.TABLE, 0, 0, encode(SlotTable(3, TABLE.groups)))
    world.pass_time(100)
    assert lock.state() == State.HELD
    assert promise.done()
    lock.release()
    world.settle()
    assert world.counts()["held"] == 0


def test_older_slot_table_is_ignored(world: World, peer: Peer) -> None:
    peer.core.message(Msg.TABLE, 0, 0, encode(SlotTable(0, b"\x07\x00" * SLOTS)))
    assert held(peer.lock(A))


# Events, liveness and closing.


def test_events_for_another_client_are_ignored(world: World, peer: Peer, other: Peer) -> None:
    held(other.lock(A))
    lock = peer.lock(A, wait_ms=60_000)
    lock.acquire()
    world.settle()
    stranger = Event(1, 4711, int(EventKind.GRANTED), lock.hold.seq, lock.hold.seq, A, 99, 1000, 1, 0)
    peer.core.message(Msg.EVENTS, 1, 0, encode([stranger]))
    assert lock.state() == State.WAITING


def test_silent_router_is_pinged_and_then_dropped(world: World, peer: Peer) -> None:
    peer.lock(A).acquire()
    world.flush()
    for _ in range(100):
        world.step(50)
        world.flush()
    assert Msg.PING in [kind for kind, _, _, _ in peer.up]
    assert peer.drops == ["the router is not responding"]


@pytest.mark.parametrize("silent_ms", [3900, 7000])
def test_router_that_was_silent_during_a_wait_is_pinged_before_it_is_dropped(
    world: World, peer: Peer, other: Peer, silent_ms: int
) -> None:
    held(other.lock(A, ttl_ms=3_600_000))
    peer.lock(A, ttl_ms=3_600_000, wait_ms=60_000).acquire()
    world.settle()
    peer.core.advance()
    world.now_ms += silent_ms
    peer.lock(B).acquire()
    world.flush()

    peer.core.advance()

    assert peer.drops == []
    assert Msg.PING in [kind for kind, _, _, _ in peer.up]


def test_router_is_not_pinged_without_pending_requests(world: World, peer: Peer) -> None:
    held(peer.lock(A, ttl_ms=3_600_000))
    for _ in range(200):
        world.step(50)
        world.flush()
    assert peer.drops == []
    assert not peer.up


def test_closing_releases_all_locks_and_cancels_waiters(world: World, peer: Peer, other: Peer) -> None:
    session = peer.session()
    held(peer.lock(A))
    held(peer.lock(B, session=session))
    held(other.lock(C))
    waiting = peer.lock(C, wait_ms=60_000)
    promise = waiting.acquire()
    world.settle()
    peer.core.release_all()
    world.settle()
    peer.core.close()
    assert world.counts()["held"] == 1
    assert world.counts()["waiters"] == 0
    assert promise.done()
    late = peer.lock(A).acquire()
    assert isinstance(late.error, ClientClosed)


def test_closing_fails_pending_calls(world: World, peer: Peer) -> None:
    peer.cut()
    promise = peer.lock(A).acquire()
    read = Promise()
    Call(peer.core, read, Kind.LIST, "", 0, Options(), peer.core.group(1))
    peer.core.close()
    assert isinstance(promise.error, ClientClosed)
    assert isinstance(read.error, ClientClosed)


def test_closing_reports_unknown_outcome_for_sent_writes(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A))
    release = Promise()
    Call(peer.core, release, Kind.RELEASE, A, lock.hold.token)
    world.flush()
    peer.core.close()
    assert isinstance(release.error, OutcomeUnknown)


def test_forked_child_holds_no_locks(world: World, peer: Peer) -> None:
    lock = held(peer.lock(A))
    peer.core.forked()
    assert not lock.believed
    world.step(20_000)
    assert not peer.up
