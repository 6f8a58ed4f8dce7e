"""Ended grants leave nothing behind."""

import asyncio
import gc
import weakref

import pytest

import holdfast.sync
from holdfast.testing import SyncSimulation
from tests.sdk.ownership.callers import KINDS, in_thread


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("kind", KINDS)
async def test_lock_that_a_task_returns_is_freed_without_the_collector(holdfast_sim, kind):
    client = await holdfast.connect()
    (lock,) = await asyncio.gather(KINDS[kind](client).acquire())
    await asyncio.gather(lock.release())
    lock = weakref.ref(lock)
    await holdfast_sim.advance()
    assert lock() is None


@pytest.mark.parametrize("run", [asyncio.create_task, lambda job: asyncio.wait_for(asyncio.wait_for(job, 60), 60)])
async def test_busy_recipe_forgets_the_grants_of_awaited_tasks(holdfast_sim, run):
    claims, alive = (await holdfast.connect()).claim_any(["a", "b"]), weakref.WeakSet()

    async def job():
        async with claims as claim:
            alive.add(claim)

    async def worker():
        for _ in range(30):
            await run(job())
        return len(alive)

    async with claims:
        assert await asyncio.create_task(worker()) < 5


def test_semaphore_forgets_copies_that_were_handed_over(holdfast_sync_sim):
    slots, alive = holdfast.sync.connect().semaphore("a", 2), weakref.WeakSet()

    def request():
        alive.add(permit := slots.acquire())
        permit.hand_over().release()

    with slots:
        for _ in range(30):
            in_thread(request)
        assert len(alive) < 5


def test_failed_acquire_does_not_outlive_its_simulation():
    with SyncSimulation(stall_after=60):
        lock = holdfast.sync.connect(lazy=True).lock("a")
        with holdfast.sync.connect().lock("a"):
            assert not lock.acquire(blocking=False)
    with SyncSimulation(stall_after=60) as simulation:
        simulation.spawn(lock.acquire).result()
        assert lock.held
        lock.release()
