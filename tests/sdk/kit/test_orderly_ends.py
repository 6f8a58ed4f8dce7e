"""Tests in simulated time for the end of a client's block, and of the block of a session that was ended."""

import asyncio
import contextlib

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost, Reason

NAMES = [f"part/{number}" for number in range(10)]


@pytest.mark.parametrize("error", [None, KeyError, asyncio.CancelledError])
async def test_lock_that_was_passed_on_outlasts_the_block_of_its_client(holdfast_sim, error):
    worker = await holdfast.connect()
    with contextlib.suppress(KeyError, asyncio.CancelledError):
        async with holdfast.connect() as web:
            lock = await web.lock("a", ttl=30, renew=False).acquire()
            lock_id = lock.id
            await worker.renew(lock_id, ttl=60)
            if error is not None:
                raise error
    assert await lock.lost == Reason.RELEASED
    assert await worker.check(lock_id)
    await worker.release(lock_id)
    assert await worker.try_lock("a")


@pytest.mark.parametrize(
    ("renew", "read", "stays"),
    [(False, "id", True), (False, "token", True), (False, "name", False), (True, "id", False)],
)
@pytest.mark.parametrize("permits", [False, True])
def test_close_keeps_only_unrenewed_locks_that_may_have_been_passed_on(holdfast_sync_sim, permits, renew, read, stays):
    web, other = holdfast.sync.connect(), holdfast.sync.connect()
    lock = web.semaphore("a", 2, ttl=30, renew=renew) if permits else web.lock("a", ttl=30, renew=renew)
    getattr(lock.acquire(), read)
    web.close()
    assert (lock.held, other.get("a").held) == (False, stays)
    holdfast_sync_sim.advance(31)
    assert not other.get("a").held


def test_block_that_close_interrupts_gets_an_error_and_keeps_a_passed_lock(holdfast_sync_sim):
    web, worker = holdfast.sync.connect(), holdfast.sync.connect()
    with pytest.raises(LockLost), web.lock("a", renew=False) as lock:
        lock_id = lock.id
        web.close()
    assert worker.check(lock_id)


@pytest.mark.parametrize("error", [None, KeyError, asyncio.CancelledError])
async def test_block_of_an_ended_session_releases_its_locks(holdfast_sim, error):
    client, other = await holdfast.connect(), await holdfast.connect()
    with contextlib.suppress(KeyError, asyncio.CancelledError):
        async with client.session(ttl=300) as session:
            await asyncio.gather(*(session.lock(name).acquire() for name in NAMES))
            await other.end_session(session.id)
            assert sorted((await session.lost).names) == NAMES
            await holdfast_sim.advance(2)
            assert await other.try_lock(NAMES[0]) is None
            if error is not None:
                raise error
    assert all([await other.try_lock(name) for name in NAMES])


def test_block_of_an_ended_session_releases_its_locks_in_a_thread(holdfast_sync_sim):
    client, other = holdfast.sync.connect(), holdfast.sync.connect()
    with client.session(ttl=300) as session:
        locks = [session.lock(name).acquire() for name in NAMES]
        other.end_session(session.id)
        holdfast_sync_sim.advance(2)
        assert session.lost.wait(10)
    assert not any(other.get(name).held for name in NAMES)
    with pytest.raises(LockLost):
        locks[0].release()
