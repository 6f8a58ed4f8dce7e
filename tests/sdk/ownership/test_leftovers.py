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


class Witness:
    """A callback for a loss, which lives as long as the record of its grant."""

    def __call__(self, reason):
        pass


def drop(lock, alive):
    alive.add(witness := Witness())
    lock.on_lost(witness)


@pytest.mark.usefixtures("without_collector")
async def test_task_forgets_dropped_locks_when_their_session_ends(holdfast_sim):
    client, alive = await holdfast.connect(), weakref.WeakSet()
    async with client.session() as session:
        for number in range(30):
            drop(await session.lock(str(number)).acquire(), alive)
        await holdfast_sim.advance()
        assert len(alive) == 30
    await holdfast_sim.advance()
    assert not alive


async def test_task_forgets_a_dropped_lock_one_ttl_after_its_loss(holdfast_sim):
    client, alive = await holdfast.connect(), weakref.WeakSet()
    drop(await client.lock("a", ttl=10).acquire(), alive)
    await client.force_release("a")
    await holdfast_sim.advance(11)
    gc.collect()
    assert not alive


def test_thread_forgets_dropped_locks_when_their_session_ends(holdfast_sync_sim):
    client, alive = holdfast.sync.connect(), weakref.WeakSet()
    with client.session() as session:
        for number in range(30):
            drop(session.lock(str(number)).acquire(), alive)
        holdfast_sync_sim.advance(2)
        assert len(alive) == 30
    holdfast_sync_sim.advance()
    assert not alive


@pytest.mark.parametrize("kind", ["lock", "session"])
async def test_broken_lock_without_an_object_passes_on_when_its_lease_ends(holdfast_sim, kind):
    client, other, may_end = await holdfast.connect(), await holdfast.connect(), asyncio.Event()

    async def work():
        await (client.lock("a", ttl=60) if kind == "lock" else client.session(ttl=60).lock("a")).acquire()
        await may_end.wait()

    worker = asyncio.create_task(work())
    await holdfast_sim.advance()
    await other.force_release("a")
    await holdfast_sim.advance(20)
    gc.collect()
    assert await other.try_lock("a") is None
    may_end.set()
    await worker
    await holdfast_sim.advance()
    assert await other.try_lock("a") is None
    await holdfast_sim.advance(60)
    async with other.lock("a", wait=0):
        pass


def test_thread_keeps_the_other_names_of_a_dropped_set_when_it_ends_long_after_a_loss(holdfast_sync_sim):
    client, other = holdfast.sync.connect(), holdfast.sync.connect()

    def work():
        client.lock_all(["a", "b"], ttl=10).acquire()
        other.force_release("a")
        client.lock("gate", wait=60).acquire().release()

    with other.lock("gate"):
        worker = holdfast_sync_sim.spawn(work)
        holdfast_sync_sim.advance(30)
        gc.collect()
        assert other.get("b").held
    worker.result()
    holdfast_sync_sim.advance(30)
    assert other.get("b").held


def test_thread_keeps_the_other_names_of_a_dropped_set_that_has_lost_one(holdfast_sync_sim):
    client, other = holdfast.sync.connect(), holdfast.sync.connect()
    client.lock_all(["a", "b"], ttl=10).acquire()
    other.force_release("a")
    holdfast_sync_sim.advance(30)
    assert [other.get(name).held for name in "ab"] == [False, True]
