"""Tests ``Client.renew`` in simulated time."""

from __future__ import annotations

from datetime import timedelta

import pytest

import holdfast
import holdfast.sync
from holdfast import InvalidArgument, LockLost, NotHeld, Reason
from holdfast.errors import InvalidLockID


async def test_renewed_grant_outlasts_its_first_lease_and_ends_with_the_new_one(holdfast_sim):
    holder, other = await holdfast.connect(), await holdfast.connect()
    lock_id = (await holder.lock("a", ttl=10, renew=False).acquire()).id
    assert 98 < await other.renew(lock_id, ttl=100) < 100
    await holdfast_sim.advance(98)
    assert await other.check(lock_id)
    await holdfast_sim.advance(3)
    successor = await other.try_lock("a", ttl=10, renew=False)
    with pytest.raises(NotHeld):
        await other.renew(lock_id, ttl=100)
    assert successor.held
    assert (await other.get("a")).holders[0].remaining <= 10


def test_thread_renews_by_id(holdfast_sync_sim):
    client = holdfast.sync.connect()
    lock_id = client.semaphore("a", 2, ttl=10, renew=False).acquire().id
    assert 3500 < client.renew(lock_id, timedelta(hours=1)) < 3600
    holdfast_sync_sim.advance(60)
    client.release(lock_id)
    assert not client.get("a").held


async def test_short_renewal_does_not_shorten_the_lease(holdfast_sim):
    holder, other = await holdfast.connect(), await holdfast.connect()
    lock = await holder.lock("a", ttl=100, renew=False).acquire()
    assert await other.renew(lock.id, ttl=1) > 98
    await holdfast_sim.advance(90)
    assert (lock.held, await other.try_lock("a")) == (True, None)


async def test_holder_keeps_renewing_after_a_renewal_by_id(holdfast_sim):
    holder, other = await holdfast.connect(), await holdfast.connect()
    async with holder.lock("a", ttl=10) as lock:
        await other.renew(lock.id, ttl=20)
        await holdfast_sim.advance(60)
        assert await lock.owned()
    assert await other.try_lock("a")


async def test_broken_lock_is_not_renewed(holdfast_sim):
    holder, other = await holdfast.connect(), await holdfast.connect()
    lock_id = (await holder.lock("a", ttl=10, renew=False).acquire()).id
    await other.force_release("a", reason="stuck")
    with pytest.raises(LockLost, match="stuck") as caught:
        await other.renew(lock_id, ttl=100)
    assert (caught.value.reason, caught.value.definite) == (Reason.FORCED, True)
    await holdfast_sim.advance(11)
    assert await other.try_lock("a")


async def test_invalid_renewal_is_rejected(holdfast_sim):
    client = await holdfast.connect()
    async with client.session() as session, session.lock("a") as lock:
        with pytest.raises(InvalidArgument, match="session"):
            await client.renew(lock.id, ttl=100)
        with pytest.raises(InvalidArgument, match="ttl must be"):
            await client.renew(lock.id, ttl=0)
        with pytest.raises(InvalidLockID):
            await client.renew(lock.id[:-2], ttl=100)
