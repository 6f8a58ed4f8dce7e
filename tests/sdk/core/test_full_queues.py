"""Tests for acquires that the quotas ``waiters`` and ``waiters_per_lock`` refuse, and that the client holds back."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.lines import FLIGHT_MAX, PROBE_PAUSE_MS_MAX
from holdfast.errors import AlreadyHeld, ClientClosed, QuotaExceeded, SessionLost, Unauthenticated, Unavailable
from holdfast_common.protocol.frames import Mode
from holdfast_common.protocol.limits import WAIT_MS_MAX
from tests.sdk.service import name_in
from tests.sdk.world import Lock, Peer, World, held

from .test_shares import LONGEST_MS, allot, asked

TTL_MS = 600_000
PROBE_MS = 1.25 * PROBE_PAUSE_MS_MAX + 100
BOTH_QUOTAS = pytest.mark.parametrize("quota", ["waiters", "waiters_per_lock"])


def limit(world: World, version: int = 2, **quotas: int) -> None:
    allot(world, version, **{"held": 10_000, "waiters": 10_000, "sessions": 100} | quotas)


def wait_for(peer: Peer, names: list[str], wait_ms: int = WAIT_MS_MAX, **more) -> list[Lock]:
    locks = [peer.lock(name, TTL_MS, wait_ms, **more) for name in names]
    for lock in locks:
        lock.acquire()
    peer.world.settle()
    return locks


def serve_in_order(world: World, holder: Lock, locks: list[Lock]) -> None:
    """Pass the lock on without letting any time pass, so that no timer helps."""
    for lock in locks:
        holder.release()
        world.settle()
        assert lock.state() == State.HELD
        holder = lock


@pytest.fixture
def holder(other: Peer) -> Lock:
    return held(other.lock("a", TTL_MS))


@BOTH_QUOTAS
def test_callers_are_served_in_order_and_refill_the_queue_without_refusals(world, peer, holder, quota):
    limit(world, **{quota: 3})
    locks = wait_for(peer, ["a"] * 300)
    before = asked(world)
    locks += wait_for(peer, ["a"] * 5)
    serve_in_order(world, holder, locks)
    assert asked(world) - before == len(locks) - 3


def test_burst_is_refused_only_up_to_one_flight(world, peer, holder):
    limit(world, waiters_per_lock=200)
    before = asked(world)
    wait_for(peer, ["a"] * 2000)
    assert world.counts()["waiters"] == 200
    assert asked(world) - before <= 200 + FLIGHT_MAX


def test_many_readers_get_a_free_lock_at_once(world, peer):
    limit(world)
    assert {lock.state() for lock in wait_for(peer, ["a"] * 500, 1, mode=Mode.SHARED)} == {State.HELD}


@BOTH_QUOTAS
def test_wait_ends_with_an_error_that_names_the_quota(world, peer, holder, quota):
    limit(world, **{quota: 1})
    wait_for(peer, ["a"])
    locks = wait_for(peer, ["a"] * 200, 3000)
    world.pass_time(2950)
    assert not any(lock.promise.done() for lock in locks)
    world.pass_time(100)
    errors = [lock.promise.error for lock in locks]
    assert {(type(error), error.which, error.limit, error.definite) for error in errors} == {
        (QuotaExceeded, quota, 1, True)
    }


@BOTH_QUOTAS
def test_quota_of_zero_fails_all_callers_at_once(world, peer, holder, quota):
    limit(world, **{quota: 0})
    locks = wait_for(peer, ["a"] * 500)
    world.pass_time(LONGEST_MS + 100)
    assert {lock.promise.error.which for lock in locks} == {quota}


def test_try_does_not_wait_behind_held_back_callers(world, peer, holder):
    limit(world, waiters_per_lock=1)
    wait_for(peer, ["a"] * 3)
    assert wait_for(peer, ["a"], 0)[0].promise.done()


@BOTH_QUOTAS
@pytest.mark.parametrize("names", [1, 200])
def test_retries_do_not_grow_with_callers_or_names(world, peer, other, quota, names):
    limit(world, **{quota: 1})
    names = [name_in(1, f"n{number}") for number in range(names)]
    wait_for(other, names * 2)
    for lock in other.locks:
        if lock.state() == State.ACQUIRING:
            lock.give_up()
    wait_for(peer, names * (1000 // len(names)))
    before = asked(world)
    world.pass_time(20_000, 100)
    assert 0 < asked(world) - before <= 32


def test_names_take_the_places_that_the_client_vacates_in_order(world, peer, other):
    limit(world, waiters=1)
    names = [name_in(1, f"n{number}") for number in range(20)]
    holders, locks = wait_for(other, names), wait_for(peer, names)
    for holder, lock in zip(holders, locks, strict=True):
        world.pass_time(500)
        assert lock.state() == State.WAITING
        serve_in_order(world, holder, [lock])


def test_freed_locks_are_acquired_while_others_use_up_waiters(world, peer, other):
    limit(world, waiters=1)
    names = [name_in(1, f"n{number}") for number in range(30)]
    holders = wait_for(other, names)
    wait_for(other, names[:1])
    locks, next_ones = wait_for(peer, names[1:]), wait_for(peer, names[1:])
    held(peer.lock(name_in(1, "free"), wait_ms=1000))
    for holder in holders[1:]:
        holder.release()
    world.pass_time(5 * PROBE_MS)
    assert {lock.state() for lock in locks} == {State.HELD}
    serve_in_order(world, locks[0], next_ones[:1])


@BOTH_QUOTAS
def test_raised_quota_is_used(world, peer, holder, quota):
    limit(world, **{quota: 1})
    wait_for(peer, ["a"] * 300)
    limit(world, 3)
    world.pass_time(PROBE_MS)
    assert world.counts()["waiters"] == 300


def test_acquire_that_overtakes_a_refused_one_in_its_batch_is_taken_back(world, peer):
    limit(world, waiters_per_lock=1)
    holder, queued = wait_for(peer, ["a"] * 2)
    first, second = (peer.lock("a", TTL_MS, WAIT_MS_MAX) for _ in range(2))
    first.acquire()
    holder.release()
    second.acquire()
    world.settle()
    serve_in_order(world, queued, [first, second])


def test_other_client_gets_a_place_while_a_line_drains(world, peer, other, holder):
    limit(world, waiters_per_lock=16)
    locks = wait_for(peer, ["a"] * 100)
    serve_in_order(world, holder, locks[:10])
    assert wait_for(other, ["a"])[0].state() == State.WAITING


def test_cancelled_callers_leave_nothing_behind(world, peer, holder):
    limit(world, waiters_per_lock=2)
    locks = wait_for(peer, ["a"] * 10)
    for lock in locks[::2]:
        lock.give_up()
    world.settle()
    serve_in_order(world, holder, locks[1::2])
    before = asked(world)
    world.pass_time(2 * PROBE_MS)
    assert (asked(world), world.counts()["waiters"]) == (before, 0)


def test_steal_goes_ahead_of_held_back_callers(world, peer, other, holder):
    limit(world, waiters_per_lock=1)
    queued, behind = wait_for(peer, ["a"] * 2)
    [thief] = wait_for(peer, ["a"], steal=True)
    queued.give_up()
    world.settle()
    assert (thief.state(), behind.state()) == (State.WAITING, State.ACQUIRING)


@pytest.mark.parametrize(
    ("end", "error"),
    [
        (lambda core: core.release_all(), ClientClosed),
        (lambda core: core.close(), ClientClosed),
        (lambda core: core.fail_waits(Unauthenticated("revoked")), Unauthenticated),
    ],
)
def test_held_back_callers_fail_with_their_client(world, peer, holder, end, error):
    limit(world, waiters_per_lock=1)
    locks = wait_for(peer, ["a"] * 2000)[1:]
    end(peer.core)
    assert {type(lock.promise.error) for lock in locks} == {error}


def test_exit_sends_no_held_back_acquire(world, peer, holder):
    limit(world, waiters_per_lock=1)
    wait_for(peer, ["a"] * 3)
    peer.core.release_renewed()
    world.pass_time(PROBE_MS)
    assert world.counts()["waiters"] == 0


def test_outage_ends_only_the_waits_without_a_limit_and_only_after_their_ttl(world, peer, other, holder):
    limit(world, waiters_per_lock=1)
    [queued] = wait_for(other, ["a"])
    patient, unlimited = wait_for(peer, ["a"] * 3, 2 * TTL_MS), wait_for(peer, ["a"] * 300)
    peer.cut()
    world.pass_time(TTL_MS - 5000, 5000)
    assert {lock.promise.error for lock in unlimited} == {None}
    world.pass_time(3 * peer.core.timeout_ms + PROBE_MS)
    assert {type(lock.promise.error) for lock in unlimited} == {Unavailable}
    peer.connect()
    serve_in_order(world, holder, [queued])
    world.pass_time(PROBE_MS)
    serve_in_order(world, queued, patient)


@pytest.mark.parametrize("is_sent", [False, True])
def test_burst_that_blocks_its_client_for_the_timeout_is_no_outage(world, peer, holder, is_sent):
    limit(world, waiters_per_lock=3)
    locks = [peer.lock("a", TTL_MS, WAIT_MS_MAX) for _ in range(200)]
    for lock in locks:
        lock.acquire()
    if is_sent:
        world.flush()
    world.step(peer.core.timeout_ms + 1000)
    world.pass_time(100)
    serve_in_order(world, holder, locks)


def test_sessions_keep_their_order_and_an_ended_one_leaves_the_line(world, peer, holder):
    limit(world, waiters_per_lock=1)
    sessions = [peer.session() for _ in range(5)]
    locks = [wait_for(peer, ["a"], session=session)[0] for session in sessions]
    sessions[2].core.end(None)
    assert isinstance(locks.pop(2).promise.error, SessionLost)
    serve_in_order(world, holder, locks)


def test_session_that_holds_the_lock_does_not_wait_in_line(world, peer):
    limit(world, waiters_per_lock=1)
    session = peer.session()
    wait_for(peer, ["a"], session=session, reentrant=True)
    wait_for(peer, ["a"] * 3)
    assert wait_for(peer, ["a"], session=session, reentrant=True)[0].state() == State.HELD
    assert isinstance(wait_for(peer, ["a"], session=session)[0].promise.error, AlreadyHeld)


def test_wait_without_a_limit_ends_after_a_day(world, peer, other, holder):
    limit(world, waiters_per_lock=1)
    wait_for(other, ["a"])
    [lock] = wait_for(peer, ["a"])
    world.step(WAIT_MS_MAX + 100)
    assert lock.promise.error.which == "waiters_per_lock"


def test_busy_lock_does_not_keep_the_other_lines_from_retrying(world, peer, other):
    limit(world, waiters=1)
    busy, rare = name_in(1, "busy"), name_in(2, "rare")
    others = wait_for(other, [rare, rare])
    [delayed], workers = wait_for(peer, [rare]), wait_for(peer, [busy] * 3)
    for lock in others:
        lock.release()
        world.settle()
    for _ in range(50):
        workers.pop(0).release()
        world.settle()
        workers += wait_for(peer, [busy])
        world.pass_time(10, 10)
    assert delayed.state() is State.HELD


@pytest.mark.parametrize("has_newcomer", [False, True])
def test_freed_lock_among_many_delayed_names_is_taken_for_a_newcomer_or_as_the_wait_ends(
    world, peer, other, has_newcomer
):
    limit(world, waiters=1)
    names = [name_in(1, f"name {number}") for number in range(50)]
    holders = wait_for(other, [*names, names[0]])
    delayed = wait_for(peer, names, 10_000)
    world.pass_time(1000)
    holders[40].release()
    world.pass_time(1000)
    if has_newcomer:
        wait_for(peer, [names[40]], 5000)
    world.pass_time(100 if has_newcomer else 8500)
    assert delayed[40].state() is State.HELD
    assert has_newcomer or {type(lock.promise.error) for lock in delayed[:40]} == {QuotaExceeded}
