"""Each acquire has its own grant, and the lock objects around it keep their released shape."""

from __future__ import annotations

import asyncio
import contextvars
import copy

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost, NotHeld
from holdfast.testing import Simulation
from tests.sdk.ownership.callers import KINDS, in_thread

RECIPE_CLASSES = ("Once", "Claim", "LockSet", "Leadership")
SEVERAL_GRANTS = {
    "semaphore": lambda client: client.semaphore("a", 3),
    "claim_any": lambda client: client.claim_any(["a", "b", "c"]),
}


@pytest.mark.parametrize("module", [holdfast, holdfast.sync])
def test_public_classes_are_made_of_at_most_six_of_ours(module):
    classes = [each for name in module.__all__ if isinstance(each := getattr(module, name), type)]
    assert not [each for each in classes if sum(base.__module__.startswith("holdfast") for base in each.__mro__) > 6]
    assert all(issubclass(getattr(module, name), module.Lock) for name in RECIPE_CLASSES)


async def test_copies_of_a_subclass_are_of_that_subclass(holdfast_sim):
    class CountingLock(holdfast.Lock):
        async def release(self):
            releases.append(self.token)
            await super().release()

    async def work():
        await (await lock.acquire()).release()

    client, releases = await holdfast.connect(), []
    lock = CountingLock(client.lock("a")._grant.transport, "a", 30_000, 30_000, None, None, True)
    await asyncio.gather(work(), work())
    assert len(set(releases)) == 2


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "reentrant"])
def test_block_releases_the_grant_that_its_body_has_acquired_again(holdfast_sync_sim, kind):
    client = holdfast.sync.connect()
    lock = KINDS[kind](client)
    with lock as held:
        lock.release()
        assert lock.acquire() is held
        assert client.get("a").held
    assert not client.get("a").held


@pytest.mark.parametrize("helper", [asyncio.gather, asyncio.shield])
@pytest.mark.parametrize("kind", SEVERAL_GRANTS)
async def test_task_releases_the_grant_that_its_helper_has_acquired(holdfast_sim, kind, helper):
    async def work():
        await helper(lock.acquire())
        assert (lock.name, lock.token) != first
        await lock.release()

    lock = SEVERAL_GRANTS[kind](await holdfast.connect())
    held = await lock.acquire()
    first = held.name, held.token
    await asyncio.gather(work())
    assert await held.owned()
    await held.release()


@pytest.mark.parametrize("is_broken", [False, True])
def test_reconnection_shows_each_reentrant_hold_of_a_session_its_true_state(holdfast_sync_sim, is_broken):
    client = holdfast.sync.connect()
    with client.session() as session:
        locks = [session.lock("a", reentrant=True).acquire() for _ in range(2)]
        holdfast_sync_sim.cut_off(client)
        if is_broken:
            holdfast.sync.connect().force_release("a", now=True)
        holdfast_sync_sim.heal(client)
        holdfast_sync_sim.advance(1)
        assert [lock.held for lock in locks] == [not is_broken] * 2


def test_release_after_already_held_in_a_session_spares_the_holder(holdfast_sync_sim):
    client = holdfast.sync.connect()
    with client.session() as session:
        lock = client.lock("a", session=session)
        in_thread(lock.acquire)
        with pytest.raises(holdfast.AlreadyHeld):
            lock.acquire()
        with pytest.raises(NotHeld):
            lock.release()


def test_locked_of_a_claim_asks_for_the_claimed_name(holdfast_sync_sim):
    client = holdfast.sync.connect()
    claim = client.claim_any(["a", "b"])
    with claim:
        assert claim.locked()


def test_acquire_on_a_closed_client_keeps_the_loss(holdfast_sync_sim):
    client = holdfast.sync.connect()
    lock = client.lock("a").acquire()
    client.close()
    with pytest.raises(holdfast.ClientClosed):
        lock.acquire()
    with pytest.raises(LockLost):
        lock.release()


def test_handed_over_lock_that_another_client_released_can_be_reused(holdfast_sync_sim):
    client = holdfast.sync.connect()
    lock = client.lock("a").acquire().hand_over()
    holdfast.sync.connect().release(lock.id)
    holdfast_sync_sim.advance()
    lock.acquire()
    holdfast_sync_sim.spawn(lock.release).result()
    assert not lock.locked()


def test_subclass_may_call_the_inherited_finalizer(holdfast_sync_sim):
    client = holdfast.sync.connect()
    calls = []

    class Mine(holdfast.sync.Lock):
        def __del__(self):
            super().__del__()
            calls.append(1)

    client.lock("a").__class__ = Mine
    assert calls


def test_shallow_copy_of_a_used_semaphore_has_its_own_grant(holdfast_sync_sim):
    client = holdfast.sync.connect()
    permit = client.semaphore("a", 2)
    with permit:
        pass
    with copy.copy(permit) as other, permit:
        assert other.token != permit.token


@pytest.mark.parametrize("in_block", [False, True])
async def test_child_task_follows_its_parent_to_the_next_grant(in_block):
    with Simulation() as sim:
        client = await holdfast.connect()
        permits, go, end = client.semaphore("a", 2), asyncio.Event(), asyncio.Event()

        async def stranger():
            async with permits:
                await end.wait()
                return permits.held

        async def child():
            await go.wait()
            token = permits.token if in_block else None  # Only a block passes its token on to a task.
            await permits.release()
            return token

        other = asyncio.create_task(stranger())
        await sim.advance()
        await (permits.__aenter__() if in_block else permits.acquire())
        helper = asyncio.create_task(child())
        await (permits.release() if in_block else client.force_release("a", token=permits.token, now=True))
        await permits.acquire()
        token = permits.token
        go.set()
        seen = await helper
        end.set()
        assert (seen, await other) == (token if in_block else None, True)
        assert not await client.check("a", token)


async def test_task_sees_the_loss_of_a_shielded_acquire_after_another_task_has_the_lock(holdfast_sim):
    async def take():
        return (await lock.acquire()).token

    client = await holdfast.connect()
    lock = client.lock("a")
    await asyncio.shield(lock.acquire())
    await client.force_release("a", now=True)
    other = asyncio.create_task(take())
    await holdfast_sim.advance()
    assert (lock.held, lock.loss) == (False, holdfast.Reason.FORCED)
    with pytest.raises(LockLost):
        await lock.release()
    assert await client.check("a", await other)
    await lock.release()


async def test_late_release_frees_a_stolen_grant_whose_copy_was_forgotten(holdfast_sim):
    async def release_later():
        await is_stolen.wait()
        await lock.release()

    async def take():
        return await lock.acquire(), asyncio.create_task(release_later())

    client, is_stolen = await holdfast.connect(), asyncio.Event()
    lock = await client.semaphore("a", 2).acquire()
    [(_kept_copy, releaser)] = await asyncio.gather(take())
    steal = asyncio.create_task((await holdfast.connect()).steal("a"))
    await holdfast_sim.advance()
    with pytest.raises(LockLost):
        await lock.release()
    is_stolen.set()
    with pytest.raises(LockLost):
        await asyncio.gather(releaser)
    await holdfast_sim.advance(1)
    await steal.result().release()


async def test_shielded_late_release_leaves_the_lost_grant_of_another_task(holdfast_sim):
    async def lose_and_release():
        await lock.acquire()
        await client.force_release("a", now=True)
        await may_release.wait()
        await lock.release()

    client, may_release = await holdfast.connect(), asyncio.Event()
    lock = client.lock("a")
    token = (await asyncio.shield(lock.acquire())).token
    await client.force_release("a", now=True)
    other = asyncio.create_task(lose_and_release(), context=contextvars.Context())
    await holdfast_sim.advance()
    with pytest.raises(LockLost) as loss:
        await asyncio.shield(lock.release())
    may_release.set()
    with pytest.raises(LockLost) as others_loss:
        await other
    assert token == loss.value.token < others_loss.value.token


async def test_recipe_shows_the_loss_of_a_shielded_acquire_rather_than_an_earlier_grant(holdfast_sim):
    async def hold(seconds):
        async with claims:
            await asyncio.sleep(seconds)

    client = await holdfast.connect()
    claims = client.claim_any(["a", "b"])
    other = asyncio.create_task(hold(60))
    await holdfast_sim.advance()
    await hold(0)
    await client.force_release((await asyncio.shield(claims.acquire())).name, now=True)
    await asyncio.gather(hold(0))
    assert claims.loss == holdfast.Reason.FORCED
    other.cancel()
    await asyncio.wait([other])
