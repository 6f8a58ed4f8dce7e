"""Each acquire has its own grant, and the lock objects around it keep their released shape."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from tests.sdk.ownership.callers import KINDS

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
    lock = CountingLock(client.lock("a").transport, "a", 30_000, 30_000, None, None, True)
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
