"""Tests ``max_duration`` in simulated time."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from math import inf, nan

import pytest

import holdfast
import holdfast.sync
from holdfast import InvalidArgument, LockLost, Reason

ACQUIRES = {
    "lock": lambda client, **limit: client.lock("a", **limit).acquire(),
    "shared": lambda client, **limit: client.lock("a", shared=True, **limit).acquire(),
    "reentrant": lambda client, **limit: client.lock("a", reentrant=True, **limit).acquire(),
    "lazy": lambda client, **limit: client.lock("a", release="lazy", **limit).acquire(),
    "unrenewed": lambda client, **limit: client.lock("a", ttl=600, renew=False, **limit).acquire(),
    "try_lock": lambda client, **limit: client.try_lock("a", **limit),
    "steal": lambda client, **limit: client.steal("a", **limit),
    "semaphore": lambda client, **limit: client.semaphore("a", 1, **limit).acquire(),
    "session": lambda client, **limit: client.lock("a", session=client.session(), **limit).acquire(),
    "session permit": lambda client, **limit: client.semaphore("a", 1, session=client.session(), **limit).acquire(),
    "once": lambda client, **limit: client.once("a", every=3600, **limit).acquire(),
    "claim": lambda client, **limit: client.try_any(["a"], **limit),
    "lock_all": lambda client, **limit: client.lock_all(["0", "a", "b"], **limit).acquire(),
    "election": lambda client, **limit: client.election("a", **limit).campaign(handle_sigterm=False).acquire(),
}
each_kind = pytest.mark.parametrize("acquire", ACQUIRES.values(), ids=ACQUIRES)


@each_kind
async def test_hung_task_loses_its_lock_before_the_name_is_freed(holdfast_sim, acquire):
    client = await holdfast.connect()
    lock, reasons = await acquire(client, max_duration=40), []
    lock.on_lost(reasons.append)
    await holdfast_sim.advance(39)
    await lock.renew()
    assert lock.remaining() == pytest.approx(1)
    await holdfast_sim.advance(1.1)
    assert (lock.held, reasons, (await client.get("a")).held) == (False, [Reason.EXPIRED], True)
    await holdfast_sim.advance(0.5)
    successor = await client.try_lock("a")
    with pytest.raises(LockLost, match="max_duration of 40 s"):
        await lock.release()
    assert await successor.owned()


@each_kind
def test_hung_thread_loses_its_lock_before_the_name_is_freed(holdfast_sync_sim, acquire):
    client = holdfast.sync.connect()
    lock = acquire(client, max_duration=timedelta(seconds=5))
    holdfast_sync_sim.advance(5.1)
    assert (lock.held, lock.lost.is_set(), client.get("a").held) == (False, True, True)
    holdfast_sync_sim.advance(0.5)
    assert client.try_lock("a")
    with pytest.raises(LockLost, match="max_duration"):
        lock.release()


@each_kind
def test_duration_outside_its_range_is_rejected(holdfast_sync_sim, acquire):
    client = holdfast.sync.connect()
    for invalid in (0, 0.099, -1, nan, inf, "5", timedelta(days=366, seconds=1)):
        with pytest.raises(InvalidArgument, match="max_duration must be"):
            acquire(client, max_duration=invalid)
    assert acquire(client, max_duration=timedelta(days=366)).held


async def test_tasks_that_share_an_object_each_get_the_full_duration(holdfast_sim):
    lock, began = (await holdfast.connect()).lock("a", max_duration=5), holdfast_sim.now

    async def hang():
        with pytest.raises(LockLost, match="max_duration"):
            async with lock:
                await asyncio.Event().wait()
        return round((holdfast_sim.now - began).total_seconds())

    async with holdfast_sim.skipping():
        assert await asyncio.gather(hang(), hang(), hang()) == [5, 10, 15]


async def test_limit_applies_although_no_timer_runs(holdfast_sim):
    client = await holdfast.connect()
    lock = await client.lock("a", max_duration=0.1).acquire()
    await lock.extend(600)
    await holdfast_sim.pause(client)
    await holdfast_sim.advance(0.101)
    assert not lock.held
    with pytest.raises(LockLost, match="max_duration"):
        _ = lock.token


def test_stopped_holder_learns_of_the_limit_although_its_lease_has_expired_too(holdfast_sync_sim):
    with pytest.raises(LockLost, match="max_duration"), holdfast.sync.connect().lock("a", ttl=2, max_duration=1):
        holdfast_sync_sim.pause()
        holdfast_sync_sim.advance(3)
        holdfast_sync_sim.resume()


def test_earlier_grant_does_not_shorten_the_next_one(holdfast_sync_sim):
    lock = holdfast.sync.connect().lock("a", max_duration=5)
    for seconds in (5.1, 6):
        with pytest.raises(LockLost), lock:
            holdfast_sync_sim.advance(seconds)
        for _ in range(2):
            with lock:
                holdfast_sync_sim.advance(4.9)
                assert lock.owned()


def test_lock_delay_follows_the_loss(holdfast_sync_sim):
    client = holdfast.sync.connect()
    hung = client.try_lock("a", max_duration=1, lock_delay=5)
    holdfast_sync_sim.advance(6)
    assert (hung.held, client.try_lock("a")) == (False, None)
    holdfast_sync_sim.advance(1)
    assert client.try_lock("a")


def test_close_does_not_shorten_the_lock_delay_of_a_block_that_has_exceeded_the_limit(holdfast_sync_sim):
    client, other = holdfast.sync.connect(), holdfast.sync.connect()
    with pytest.raises(LockLost), client.lock("a", ttl=30, max_duration=5, lock_delay=10):
        holdfast_sync_sim.advance(6)
        client.close()
        holdfast_sync_sim.advance(1)
        is_held = other.get("a").held
    assert is_held
    holdfast_sync_sim.advance(40)
    assert other.try_lock("a")


def test_session_loses_all_holds_of_the_name_and_keeps_other_names(holdfast_sync_sim):
    client = holdfast.sync.connect()
    session = client.session()
    other = session.lock("{a}/other").acquire()
    holds = [session.lock("{a}", reentrant=True, max_duration=limit).acquire() for limit in (5, None)]
    holdfast_sync_sim.advance(6)
    assert not any(hold.held for hold in holds)
    assert client.try_lock("{a}")
    assert other.owned()


def test_late_release_does_not_end_a_newer_reentrant_hold(holdfast_sync_sim):
    session = holdfast.sync.connect().session()
    hung = session.lock("a", reentrant=True, max_duration=5).acquire()
    holdfast_sync_sim.advance(5.1)
    newer = session.lock("a", reentrant=True).acquire()
    holdfast_sync_sim.advance(1)
    with pytest.raises(LockLost):
        hung.release()
    holdfast_sync_sim.advance(1)
    assert newer.owned()


def test_overlong_run_is_not_recorded_as_a_success(holdfast_sync_sim):
    job = holdfast.sync.connect().once("a", every=3600, retry=True, max_duration=5)
    with pytest.raises(LockLost, match="max_duration"), job:
        holdfast_sync_sim.advance(6)
    assert job(lambda: "ran again")() == "ran again"
