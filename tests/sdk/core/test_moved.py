"""Tests how the client core retries after MOVED, and what it carries over to a name's new group."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.errors import ClientClosed, LockLost, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, MarkKind, Options, Reason, Status, encode
from holdfast_common.protocol.limits import WAIT_MS_MAX
from holdfast_common.protocol.messages import Msg, Refusal
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine.move_records import ExportSlots
from tests.sdk.moving import move_request, with_owner
from tests.sdk.service import TABLE, TENANT, name_in
from tests.sdk.world import Promise, held

A = name_in(1, "jobs/a")
MOVED = Refusal(Code.MOVED, "not here")


def hand_over(world):
    """Move the slot of ``A`` to group 2, without telling any client."""
    source, target = world.leaders.values()
    source.apply(move_request(encode(ExportSlots(1, (slot_of(TENANT, A),)))))
    target.apply(move_request(source.machine.exported))


def announce_table(peer):
    peer.core.message(Msg.TABLE, 0, 0, encode(with_owner(TABLE, A, 2)))


def postpone(world, for_ms):
    """Respond to everything with MOVED for a while, and return the list of the times of these responses."""
    times, until_ms = [], world.now_ms + for_ms
    world.refuse = lambda group, kinds: times.append(world.now_ms) or MOVED if world.now_ms < until_ms else None
    return times


def test_acquire_backs_off_while_it_is_postponed(world, peer):
    times = postpone(world, 20_000)
    lock = peer.lock(A, wait_ms=WAIT_MS_MAX)
    lock.acquire()
    world.pass_time(20_600)
    assert lock.state() == State.HELD
    assert times[5] - times[0] <= 200
    assert len(times) < 80


def test_postponed_acquire_gets_a_lock_that_opens_just_before_its_wait_ends(world, peer):
    postpone(world, 5_930)
    lock = peer.lock(A, wait_ms=6_000)
    lock.acquire()
    world.pass_time(6_000, grain_ms=10)
    assert lock.state() == State.HELD


@pytest.mark.parametrize(
    ("detail", "cause"), [(None, "is moving to another shard group"), (42_000, "stays closed for another 42 s")]
)
@pytest.mark.parametrize("steal", [False, True])
def test_try_that_stays_postponed_names_the_cause(world, peer, detail, cause, steal):
    lock = peer.lock(A, steal=steal)
    promise = lock.acquire()
    lock.hold.on_response(Kind.ACQUIRE, Status.MOVED, 0, 0, detail, 1, world.now_ms)
    world.step(peer.core.timeout_ms)
    assert isinstance(promise.error, Unavailable)
    assert cause in str(promise.error)


def test_lock_in_a_session_does_not_depend_on_the_group_that_it_was_first_sent_to(world, peer):
    hand_over(world)
    lock = peer.lock(A, session=peer.session(ttl_ms=900))
    lock.acquire()
    world.settle()
    announce_table(peer)
    world.pass_time(1000)
    assert lock.state() == State.HELD
    assert (len(peer.core.group(1).leases), len(peer.core.group(2).leases)) == (0, 1)


def test_write_to_the_new_group_does_not_overtake_one_that_the_old_group_has_refused(world, peer):
    hand_over(world)
    offer, withdrawal = Promise(), Promise()
    Call(peer.core, offer, int(Kind.MARK), A, lease=int(MarkKind.OFFER))
    world.settle()
    announce_table(peer)
    Call(peer.core, withdrawal, int(Kind.WITHDRAW), A)
    world.settle()
    world.pass_time(100)
    assert [kind for group, kind, _ in world.log if group == 2] == [Kind.MARK, Kind.WITHDRAW]
    assert (offer.result[0], withdrawal.result[0]) == (Status.OK, Status.OK)
    assert not any(group.writes.order.queues for group in peer.core.known_groups())


def test_acquire_behind_an_abandoned_write_goes_to_the_new_group(world, peer):
    hand_over(world)
    Call(peer.core, breaking := Promise(), int(Kind.FORCE), A, options=Options(now=True))
    world.flush()
    breaking.drop()
    lock = peer.lock(A)
    lock.acquire()
    announce_table(peer)
    world.pass_time(100)
    assert lock.state() == State.HELD
    assert (2, Kind.FORCE, A) not in world.log


def test_release_after_a_move_reports_that_the_lock_had_been_broken(world, peer, other):
    lock = held(peer.lock(A))
    world.lose_event = lambda event: True
    Call(other.core, Promise(), int(Kind.FORCE), A, options=Options(now=True))
    world.settle()
    hand_over(world)
    announce_table(peer)
    released = lock.release()
    world.pass_time(100)
    assert isinstance(released.error, LockLost)
    assert released.error.reason == Reason.FORCED


@pytest.mark.parametrize("has_session", [False, True])
def test_release_fails_if_the_client_is_closed_before_its_next_attempt(world, peer, has_session):
    lock = held(peer.lock(A, session=peer.session() if has_session else None))
    postpone(world, 1_000)
    released = lock.release()
    world.settle()
    assert not released.done()
    peer.core.release_all()
    world.settle()
    peer.core.close()
    assert isinstance(released.error, ClientClosed)
