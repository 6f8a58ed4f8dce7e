"""Tests for throttling: releases and keepalives continue, while other operations wait or raise ``Throttled``."""

from __future__ import annotations

from random import Random

import pytest

from holdfast.core.base_channel import THROTTLE_JITTER, THROTTLE_PAUSE_MS_MAX
from holdfast.core.base_hold import State
from holdfast.core.call import Call
from holdfast.core.delegated import DelegatedHold
from holdfast.core.runtime import RETRIES_PER_S, RETRIES_PER_SEND, RETRIES_SAVED_MAX, RetryPace
from holdfast.errors import HoldfastError, LockTimeout, OutcomeUnknown, SessionLost, Throttled
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.operations import PRIORITY
from tests.sdk.service import name_in
from tests.sdk.world import Lock, Peer, Promise, World, held
from tests.support.sampling import mostly_long

A, B, C = name_in(1, "a"), name_in(1, "b"), name_in(1, "c")


def throttle(world: World, retry_after_ms: int, times: int = 1_000_000, code: Code = Code.THROTTLED) -> list[list[int]]:
    """Reject up to ``times`` batches as a router would. Return a list that collects the kinds of each rejected
    batch."""
    seen: list[list[int]] = []

    def refuse(group: int, kinds: list[int]) -> Refusal | None:
        if not bytes(kinds).translate(None, PRIORITY) or len(seen) >= times:
            return None
        seen.append(kinds)
        return Refusal(code, "the quota is used up", retry_after_ms, quota="rate", limit=100)

    world.refuse = refuse
    return seen


def raised(promise: Promise) -> BaseException | None:
    assert promise.done()
    return promise.error


def test_lease_of_a_throttled_acquire_is_measured_from_the_retry(world: World, peer: Peer) -> None:
    throttle(world, 3000, times=1)
    lock = peer.lock(A, ttl_ms=2000, renew=False)
    lock.acquire()
    world.settle()
    world.pass_time(3000 * (1 + THROTTLE_JITTER))
    assert (lock.state(), lock.believed) == (State.HELD, True)
    world.check()
    world.pass_time(2000)
    assert not lock.believed


def test_cancelling_one_acquire_of_a_split_batch_does_not_affect_the_others(world: World, peer: Peer) -> None:
    given_back, others = held(peer.lock(A)), [peer.lock(B), peer.lock(C)]
    throttle(world, 300, times=1)
    given_back.release()
    for other in others:
        other.acquire()
    world.settle()
    others[0].give_up()
    world.pass_time(600)
    assert [other.state() for other in others] == [State.IDLE, State.HELD]
    assert world.counts()["held"] == 1
    world.check()


def test_throttled_try_lock_succeeds_after_the_retry_delay(world: World, peer: Peer) -> None:
    refused = throttle(world, 200, times=1)
    lock = peer.lock(A)
    promise = lock.acquire()
    world.settle()
    world.pass_time(180)
    assert (len(refused), promise.done()) == (1, False)
    world.pass_time(200 * THROTTLE_JITTER + 60)
    assert (promise.error, lock.state()) == (None, State.HELD)


@pytest.mark.parametrize("code", [Code.THROTTLED, Code.OVERLOADED, Code.UNAVAILABLE])
def test_priority_operations_of_rejected_batch_are_resent_immediately(world: World, peer: Peer, code: Code) -> None:
    kept, given_back, wanted = held(peer.lock(A)), held(peer.lock(B)), peer.lock(C)
    seqs: list[int] = []
    released, asked = given_back.release(), wanted.acquire()
    assert kept.hold.lease is not None
    kept.hold.lease.renew()
    refused = throttle(world, 300, times=1, code=code)
    world.flush()
    (section,) = peer.sent
    seqs = section.seqs
    world.settle()
    assert refused == [[Kind.RELEASE, Kind.ACQUIRE, Kind.KEEPALIVE]]
    assert (released.done(), released.error, asked.done()) == (True, None, False)
    assert kept.hold.lease.renewed_ms > world.now_ms - 1
    world.step(300 * (1 + THROTTLE_JITTER))
    world.flush()
    (again,) = peer.sent
    assert again.seqs == seqs[1:2], "what was done before is not done, nor paid for, twice"
    assert again.watermark <= seqs[1]
    world.settle()
    assert wanted.state() == State.HELD
    world.check()


def test_releases_are_batched_while_throttled(world: World, peer: Peer) -> None:
    locks = [held(peer.lock(name_in(1, f"lock{n}"))) for n in range(11)]
    throttle(world, 4000, times=1)
    peer.lock(C).acquire()
    world.settle()
    for lock in locks:
        lock.release()
        world.flush()
    assert [len(section.kinds) for section in peer.sent] == [1]
    world.deliver_up(peer)
    world.deliver_down(peer)
    world.flush()
    assert [len(section.kinds) for section in peer.sent] == [10]


def test_release_does_not_inherit_deadline_of_old_batch(world: World, peer: Peer) -> None:
    first, second = held(peer.lock(A)), held(peer.lock(B))
    throttle(world, 20_000)
    peer.lock(C, wait_ms=60_000).acquire()
    world.settle()
    peer.cut()
    let_go = [first.release()]
    world.pass_time(3000)
    let_go.append(second.release())
    world.pass_time(2100)
    assert [promise.done() for promise in let_go] == [True, False]


def test_throttling_delays_ending_the_sessions_of_other_clients_but_not_the_clients_own(
    world: World, peer: Peer
) -> None:
    session = peer.session()
    held(peer.lock(A, session=session))
    throttle(world, 1000, times=1)
    peer.lock(C).acquire()
    world.settle()
    others = Promise()
    Call(peer.core, others, Kind.END, "", 0, Options(session=bytes(16)), peer.core.groups[1])
    session.core.end(None)
    world.flush()
    assert [list(section.kinds) for section in peer.sent] == [[Kind.END]], "the other's would be refused with it"
    world.settle()
    assert world.counts()["held"] == 0
    assert not others.done()
    world.pass_time(1500)
    assert others.done()


def test_router_has_priority_when_it_ends_a_session_by_id_for_a_caller(world: World, peer: Peer) -> None:
    peer.core.sessions_verified = True
    throttle(world, 1000, times=1, code=Code.OVERLOADED)
    peer.lock(C).acquire()
    ended = Promise()
    Call(peer.core, ended, Kind.END, "", 0, Options(session=bytes(16)), peer.core.groups[1])
    world.settle()
    assert ended.done()


def test_new_operations_wait_while_throttled_except_releases(world: World, peer: Peer) -> None:
    one, two = held(peer.lock(A)), held(peer.lock(B))
    refused = throttle(world, 1000, times=1)
    peer.lock(C).acquire()
    world.settle()
    others = [peer.lock(name_in(1, f"more{n}")) for n in range(10)]
    for other in others:
        other.acquire()
    letting_go = [one.release(), two.release()]
    world.settle()
    world.pass_time(900)
    assert len(refused) == 1, "nobody hammers"
    assert [promise.done() for promise in letting_go] == [True, True]
    world.pass_time(500)
    assert {other.state() for other in others} == {State.HELD}


def test_releases_queued_with_acquires_bypass_throttling(world: World, peer: Peer) -> None:
    locks = [held(peer.lock(name_in(1, f"lock{n}"))) for n in range(3)]
    wanted = [peer.lock(name_in(1, f"wanted{n}")) for n in range(3)]
    throttle(world, 1000, times=1)
    promises = []
    for lock, want in zip(locks, wanted, strict=True):
        promises.append(lock.release())
        want.acquire()
        world.flush()
    world.settle()
    assert [promise.done() for promise in promises] == [True] * 3
    world.pass_time(1500)
    assert {want.state() for want in wanted} == {State.HELD}
    assert peer.core.groups[1].writes.watermark == peer.core.groups[1].writes.next_seq


def test_call_raises_throttled_at_once_if_the_retry_delay_exceeds_its_timeout(world: World) -> None:
    peer = world.peer(timeout_ms=1000).register()
    throttle(world, 3000)
    began = world.now_ms
    promise = peer.lock(A).acquire()
    world.settle()
    error = raised(promise)
    assert isinstance(error, Throttled)
    assert (error.quota, error.limit, error.retry_after_ms) == ("rate", 100, 3000)
    second = peer.lock(B).acquire()
    world.pass_time(1000 / 8 + 40)
    assert isinstance(raised(second), Throttled)
    assert world.now_ms - began < 200


def test_timeout_while_throttled_raises_throttled(world: World) -> None:
    peer = world.peer(timeout_ms=1000).register()
    refused = throttle(world, 400)
    promise = peer.lock(A).acquire()
    world.settle()
    world.pass_time(1100)
    assert isinstance(raised(promise), Throttled)
    assert len(refused) in (2, 3)


def test_blocking_acquire_waits_for_quota_until_its_deadline(world: World) -> None:
    peer = world.peer(timeout_ms=1000).register()
    throttle(world, 1500, times=2)
    lock = peer.lock(A, wait_ms=10_000)
    lock.acquire()
    world.settle()
    world.pass_time(4000)
    assert lock.state() == State.HELD
    throttle(world, 1500)
    short = peer.lock(B, wait_ms=2000)
    promise = short.acquire()
    world.settle()
    world.pass_time(2100)
    assert isinstance(raised(promise), Throttled)
    session = peer.session()
    through = peer.lock(C, wait_ms=10_000, session=session)
    through.acquire()
    world.settle()
    world.pass_time(1000)
    throttle(world, 0, times=0)
    world.pass_time(2000)
    assert through.state() == State.HELD


def test_throttled_acquire_ends_on_cancel_or_close(world: World, peer: Peer) -> None:
    throttle(world, 800)
    given_up, closed = peer.lock(A, wait_ms=20_000), peer.lock(B, wait_ms=20_000)
    given_up.acquire()
    promise = closed.acquire()
    world.settle()
    given_up.give_up()
    assert given_up.state() == State.IDLE
    peer.core.release_all()
    world.settle()
    assert promise.done()
    throttle(world, 0, times=0)
    world.pass_time(2000)
    assert world.counts()["held"] == 0


def test_throttled_registration_is_retried_or_reported_to_callers(world: World) -> None:
    refused = throttle(world, 700, times=1)
    peer = world.peer()
    lock = peer.lock(A)
    lock.acquire()
    world.settle()
    world.pass_time(600)
    assert len(refused) == 1
    world.pass_time(1000)
    assert lock.state() == State.HELD
    throttle(world, 700)
    other = world.peer(timeout_ms=500)
    promise = other.lock(B).acquire()
    world.settle()
    world.pass_time(200)
    assert isinstance(raised(promise), Throttled)


def test_reads_are_throttled_but_status_queries_of_waiters_are_not(world: World, peer: Peer) -> None:
    holder = held(peer.lock(A))
    other = world.peer().register()
    waiting = other.lock(A, wait_ms=60_000)
    waiting.acquire()
    world.settle()
    assert waiting.state() == State.WAITING
    world.lose_event = lambda event: True
    holder.release()
    world.settle()
    refused = throttle(world, 500)
    promise = Promise()
    Call(other.core, promise, Kind.GET, A)
    other.core.groups[1].query_tickets()
    world.settle()
    assert refused == [[Kind.GET, Kind.TICKETS]]
    assert (waiting.state(), promise.done()) == (State.HELD, False)
    world.pass_time(6000)
    assert isinstance(raised(promise), Throttled)


def test_batch_that_may_have_been_applied_is_never_reported_as_throttled(world: World) -> None:
    peer = world.peer(timeout_ms=1000).register()
    lock = held(peer.lock(A))
    released = lock.release()
    wanted = peer.lock(B).acquire()
    world.flush()
    peer.cut()
    peer.connect()
    throttle(world, 5000)
    world.settle()
    assert (released.done(), released.error) == (True, None)
    world.pass_time(1200)
    assert not isinstance(raised(wanted), Throttled)
    throttle(world, 0, times=0)
    world.pass_time(10_000)
    assert world.counts()["held"] == 0


@pytest.mark.parametrize("seed", mostly_long(range(30), fast=4))
def test_random_rejections_and_disconnects_keep_invariants(seed: int) -> None:
    rng = Random(seed)
    world = World(seed=seed)
    peers = [world.peer(timeout_ms=2000) for _ in range(2)]

    def refuse(group: int, kinds: list[int]) -> Refusal | None:
        if bytes(kinds).translate(None, PRIORITY) and rng.random() < 0.5:
            code = rng.choice([Code.THROTTLED, Code.OVERLOADED, Code.UNAVAILABLE])
            return Refusal(code, "no", rng.choice([1, 50, 400, 3000]), quota="rate", limit=1)
        return None

    world.refuse = refuse
    promises: list[tuple[Lock, Promise]] = []
    for _ in range(150):
        peer = rng.choice(peers)
        lock = peer.lock(name_in(1, f"n{rng.randrange(6)}"), ttl_ms=3000, wait_ms=rng.choice([0, 0, 5000]))
        promises.append((lock, lock.acquire()))
        for other in rng.sample(peer.locks, min(3, len(peer.locks))):
            if other.state() == State.HELD:
                other.release()
        if rng.random() < 0.1:
            peer.cut()
        world.pass_time(rng.choice([0, 20, 200]))
        for one in peers:
            one.connect()
        world.settle()
        world.check()
    for _ in range(3):
        for lock, _ in promises:
            if lock.state() == State.HELD:
                lock.release()
        world.pass_time(8000)
    for _, promise in promises:
        assert promise.done()
        assert promise.error is None or isinstance(promise.error, HoldfastError)
        assert not isinstance(promise.error, OutcomeUnknown | SessionLost)
    world.refuse = lambda group, kinds: None
    world.pass_time(20_000)
    assert (world.counts()["held"], world.counts()["waiters"]) == (0, 0)
    for peer in peers:
        for group in peer.core.groups.values():
            assert group.writes.watermark == group.writes.next_seq, "nothing is under way for ever"


def test_retry_budget_delays_retries_without_dropping_them() -> None:
    budget = RetryPace(0.0)
    assert [budget.spend(0.0) for _ in range(int(RETRIES_SAVED_MAX))] == [0.0] * int(RETRIES_SAVED_MAX)
    assert budget.spend(0.0) == pytest.approx(1000 / RETRIES_PER_S)
    assert budget.spend(0.0) == pytest.approx(2000 / RETRIES_PER_S)
    budget.batches_sent += int(4 / RETRIES_PER_SEND)
    assert budget.spend(0.0) == 0.0
    assert budget.spend(10_000.0) == 0.0


def test_retries_to_overloaded_service_stay_within_budget(world: World, peer: Peer) -> None:
    tries = 0

    def refuse(group: int, kinds: list[int]) -> Refusal:
        nonlocal tries
        tries += 1
        return Refusal(Code.OVERLOADED, "no", 1)

    world.refuse = refuse
    for n in range(4):
        peer.lock(name_in(1 + n % 2, f"lock{n}")).acquire()
    world.settle()
    world.pass_time(4000, grain_ms=5)
    assert 5 < tries <= RETRIES_SAVED_MAX + 4 * RETRIES_PER_S + 4


def test_waiting_acquire_tries_again_long_before_a_long_retry_delay_ends(world: World, peer: Peer) -> None:
    throttle(world, 200_000, times=1)  # The rate is raised after this rejection.
    lock = peer.lock(A, wait_ms=600_000)
    lock.acquire()
    world.settle()
    world.pass_time(2 * THROTTLE_PAUSE_MS_MAX + 100)
    assert lock.state() == State.HELD


def test_new_call_is_sent_long_before_a_long_retry_delay_ends(world: World, peer: Peer) -> None:
    throttle(world, 200_000, times=1)
    refused = peer.lock(A).acquire()
    world.settle()
    world.pass_time(THROTTLE_PAUSE_MS_MAX + 100)
    assert isinstance(refused.error, Throttled)
    assert held(peer.lock(B)).believed


def test_session_acquire_that_is_throttled_until_its_deadline_raises_throttled(world: World, peer: Peer) -> None:
    throttle(world, 4500, times=1)  # This delays the session's lease.
    promise = peer.lock(A, wait_ms=1000, session=peer.session()).acquire()
    world.settle()
    world.pass_time(4000)
    world.refuse = lambda group, kinds: Refusal(Code.THROTTLED, "", 300) if Kind.ACQUIRE in kinds else None
    world.pass_time(2500)
    assert isinstance(raised(promise), Throttled)


@pytest.mark.parametrize(("throttled_ms", "error"), [(3000, LockTimeout), (7000, Throttled)])
def test_throttled_wait_of_an_agent_ends_before_its_process_gives_up(
    world: World, peer: Peer, throttled_ms: int, error: type[HoldfastError]
) -> None:
    held(world.peer().register().lock(A))
    throttle(world, 1000)
    lock = peer.lock(A)
    lock.hold = DelegatedHold(peer.core, A, 10_000, 10_000, None, True, 0)
    promise = lock.acquire()
    world.settle()
    world.pass_time(throttled_ms - 500)
    throttle(world, 0, times=0)
    world.pass_time(10_000 + 5000 - throttled_ms + 400)
    assert isinstance(raised(promise), error)
