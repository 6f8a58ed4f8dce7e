"""A client's writes to one name take effect in the order of their calls, also after a cancellation or a timeout."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import Call, CoordinatingCall
from holdfast.errors import OutcomeUnknown, Unavailable
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import REFUSABLE, Kind, MarkKind, Options, Status
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import name_in
from tests.sdk.world import Peer, Promise, World, held, section_of

NAME, OTHER = name_in(1, "jobs/a"), name_in(1, "jobs/b")


def write(peer: Peer, kind: Kind, name: str = NAME, token: int = 0, value: bytes = b"") -> Promise:
    promise = Promise()
    lease = int(MarkKind.OFFER) if kind == Kind.MARK else 0
    CoordinatingCall(peer.core, promise, int(kind), name, token, Options(metadata=value), lease=lease)
    return promise


def refuse_once(world: World, code: Code, retry_after_ms: int) -> None:
    refusals = [Refusal(code, "not now", retry_after_ms)]
    world.refuse = lambda group, kinds: refusals.pop() if refusals else None


def lose_requests(peer: Peer) -> None:
    """Drop the client's pending requests. The client resends them when the responses are overdue."""
    peer.world.flush()
    assert peer.up
    peer.up.clear()


def view_of(peer: Peer, name: str = NAME) -> list:
    Call(peer.core, promise := Promise(), int(Kind.GET), name)
    peer.world.settle()
    return promise.result[2]


def value_of(peer: Peer) -> bytes:
    return view_of(peer)[3][0][6]


def is_offered(peer: Peer, name: str = NAME) -> bool:
    return bool(view_of(peer, name)[6])


@pytest.mark.parametrize("code", [Code.THROTTLED, Code.OVERLOADED])
def test_cancelled_write_is_left_out_of_a_refused_batch(world: World, peer: Peer, code: Code) -> None:
    refuse_once(world, code, 1000)
    cancelled, kept = write(peer, Kind.MARK), write(peer, Kind.MARK, OTHER)
    world.settle()
    cancelled.drop()
    world.pass_time(2000)
    assert kept.result[0] == Status.OK
    assert (is_offered(peer), is_offered(peer, OTHER)) == (False, True)
    assert peer.core.can_save


def test_write_cancelled_before_sending_is_never_sent(world: World, peer: Peer) -> None:
    write(peer, Kind.MARK).drop()
    world.settle()
    assert (world.log, peer.core.can_save, peer.core.group(1).writes.order.queues) == ([], True, {})


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_later_value_stays_when_the_earlier_write_is_sent_again(world: World, peer: Peer, is_cancelled: bool) -> None:
    token = held(peer.lock(NAME, ttl_ms=60_000)).hold.token
    refuse_once(world, Code.OUTCOME_UNKNOWN, 1000)
    world.rng.random = lambda: 1.0  # The refused copy is not applied.
    old = write(peer, Kind.PROCLAIM, token=token, value=b"old")
    world.settle()
    new = write(peer, Kind.PROCLAIM, token=token, value=b"new")
    if is_cancelled:
        old.drop()
    world.pass_time(2000)
    assert (new.result[0], value_of(peer)) == (Status.OK, b"new")


def test_withdrawal_waits_for_an_offer_that_timed_out(world: World, peer: Peer) -> None:
    offer = write(peer, Kind.MARK)
    lose_requests(peer)
    world.pass_time(5100)
    assert isinstance(offer.error, OutcomeUnknown)
    withdrawal = write(peer, Kind.WITHDRAW)
    world.pass_time(4000)
    assert (withdrawal.result[0], is_offered(peer)) == (Status.OK, False)


def test_priority_operations_do_not_overtake_an_abandoned_offer(world: World, peer: Peer) -> None:
    lock, other = held(peer.lock(NAME, ttl_ms=60_000)), held(peer.lock(OTHER, ttl_ms=60_000))
    world.log.clear()
    offer = write(peer, Kind.MARK)
    lose_requests(peer)
    world.pass_time(5100)
    assert offer.done()
    write(peer, Kind.FINISH, token=lock.hold.token)
    lock.release()
    other.release()
    world.pass_time(4000)
    expected = [(Kind.RELEASE, OTHER), (Kind.MARK, NAME), (Kind.FINISH, NAME), (Kind.RELEASE, NAME)]
    assert [(kind, name) for _, kind, name in world.log] == expected


def test_forced_release_that_timed_out_does_not_release_a_lock_the_client_acquires_later(
    world: World, peer: Peer
) -> None:
    Call(peer.core, Promise(), int(Kind.FORCE), NAME, options=Options(now=True))
    lose_requests(peer)
    world.pass_time(5100)
    lock = peer.lock(NAME, ttl_ms=60_000)
    lock.acquire()
    world.pass_time(4000)
    assert (lock.state(), lock.losses) == (State.HELD, [])


def test_writes_behind_an_unanswered_one_fail_at_their_deadline(world: World, peer: Peer) -> None:
    world.refuse = lambda group, kinds: Refusal(Code.OUTCOME_UNKNOWN, "no leader") if Kind.FORCE in kinds else None
    Call(peer.core, Promise(), int(Kind.FORCE), NAME)
    world.pass_time(5100)
    promises = [write(peer, Kind.MARK), peer.lock(NAME).acquire()]
    world.pass_time(5100)
    assert [type(promise.error) for promise in promises] == [Unavailable, Unavailable]
    assert not is_offered(peer)


def test_concurrent_writes_to_one_name_share_batches(world: World, peer: Peer) -> None:
    token = held(peer.lock(NAME)).hold.token
    world.copies.clear()
    promises = [write(peer, Kind.PROCLAIM, token=token, value=b"first")]
    world.flush()
    promises += [write(peer, Kind.PROCLAIM, token=token, value=b"%d" % number) for number in range(1500)]
    for promise in promises[1:1200]:
        promise.drop()
    world.settle()
    assert all(promise.done() for promise in promises)
    assert (len(world.copies), value_of(peer)) == (2, b"1499")


def test_withdrawing_an_offer_is_marked_as_safe_to_refuse(world: World, peer: Peer) -> None:
    write(peer, Kind.WITHDRAW)
    world.flush()
    assert peer.sent[0].leases == [REFUSABLE]


def test_keepalives_are_sent_even_when_delayed_batches_fill_the_send_window(world: World, peer: Peer) -> None:
    lock, delayed = held(peer.lock(NAME, ttl_ms=300)), []
    for step in range(100):
        Call(peer.core, Promise(), int(Kind.RELEASE), OTHER, step + 1)
        world.step(20)
        world.flush()
        while peer.up:
            batch = section_of(peer.up[0][0], peer.up[0][3])
            # A router delays the flood, unless the batch has a keepalive that is due.
            if batch is not None and Kind.KEEPALIVE not in batch.kinds:
                delayed.append(peer.up.popleft())
            else:
                world.deliver_up(peer)
        while peer.down:
            world.deliver_down(peer)
    assert delayed
    assert (lock.state(), lock.losses) == (State.HELD, [])


def test_busy_client_keeps_its_locks_while_every_response_takes_three_slow_syncs(world: World, peer: Peer) -> None:
    step_ms, steps_per_commit, locks = 100, 44, []
    for number in range(11):  # Their renewals are due at different times.
        locks.append(held(peer.lock(name_in(1, f"steady/{number}"), ttl_ms=10_000)))
        world.pass_time(300)
    sent_at_step: list[int] = []
    for step in range(250):
        Call(peer.core, Promise(), int(Kind.RELEASE), OTHER, step + 1)
        world.step(step_ms)
        world.flush()
        sent_at_step += [step] * (len(peer.up) - len(sent_at_step))
        while sent_at_step and sent_at_step[0] + steps_per_commit <= step:
            del sent_at_step[0]
            world.deliver_up(peer)
        while peer.down:
            world.deliver_down(peer)
    assert [lock.state() for lock in locks] == [State.HELD] * len(locks)
