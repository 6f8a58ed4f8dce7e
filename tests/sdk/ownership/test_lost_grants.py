"""The first block on a grant that was handed over enters it or raises its loss, and never acquires in its place."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost

KINDS = {
    "lock": lambda client: client.lock("a"),
    "lazy": lambda client: client.lock("a", release="lazy"),
    "shared": lambda client: client.lock("a", shared=True),
    "semaphore": lambda client: client.semaphore("a", 2),
    "lock_all": lambda client: client.lock_all(["a", "b"]),
    "claim": lambda client: client.claim_any(["a"]),
    "election": lambda client: client.election("a").campaign(handle_sigterm=False),
}
HANDED_OVER = KINDS | {"reentrant": lambda client: client.lock("a", reentrant=True)}


@pytest.fixture
async def client(holdfast_sim):
    return await holdfast.connect()


async def enter(lock):
    async with lock:
        return lock.held


def enter_sync(lock):
    with lock:
        return lock.held


async def take(lock):
    await lock.acquire()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("helper", [lambda call: call, asyncio.gather, lambda call: asyncio.wait_for(call, 30)])
async def test_block_on_the_hand_over_of_an_acquire_raises_the_loss_once(holdfast_sim, client, kind, helper):
    lock = KINDS[kind](client)
    await helper(take(lock))
    lock = lock.hand_over()
    await holdfast_sim.expire("a")
    with pytest.raises(LockLost):
        async with lock:
            pytest.fail("the block has run")
    assert await enter(lock)


@pytest.mark.parametrize("kind", HANDED_OVER)
async def test_task_raises_the_loss_of_a_grant_that_was_handed_to_it(holdfast_sim, client, kind):
    grant = (await HANDED_OVER[kind](client).acquire()).hand_over()
    await holdfast_sim.expire("a")
    with pytest.raises(LockLost):
        grant.hand_over()  # This does not tell the worker.
    with pytest.raises(LockLost):
        await asyncio.create_task(grant(asyncio.sleep)(0))
    assert await enter(grant)


@pytest.mark.parametrize("kind", HANDED_OVER)
def test_thread_raises_the_loss_of_a_grant_that_was_handed_to_it(holdfast_sync_sim, kind):
    grant = HANDED_OVER[kind](holdfast.sync.connect()).acquire().hand_over()
    holdfast_sync_sim.expire("a")
    with ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(enter_sync, grant).exception(), LockLost)
    assert enter_sync(grant)


@pytest.mark.parametrize(
    "acquire",
    [
        lambda client: client.lock("a").acquire().hand_over(),
        lambda client: client.try_lock("a"),
        lambda client: client.try_lock("a", reentrant=True),
        lambda client: client.steal("a"),
    ],
)
@pytest.mark.parametrize("call", [enter_sync, lambda lock: lock.release()])
def test_block_acquires_only_after_a_block_or_a_release_has_raised_the_loss(holdfast_sync_sim, acquire, call):
    lock = acquire(holdfast.sync.connect())
    holdfast_sync_sim.expire("a")
    for each in (lambda lock: lock.token, lambda lock: lock.renew(), call):
        with pytest.raises(LockLost):
            each(lock)
    assert enter_sync(lock)


async def test_loss_that_was_raised_to_a_monitoring_task_is_still_raised_by_the_block(holdfast_sim, client):
    lock = (await client.lock("a").acquire()).hand_over()
    await holdfast_sim.expire("a")
    with pytest.raises(LockLost):
        await asyncio.create_task(lock.renew())
    with pytest.raises(LockLost):
        await enter(lock)


async def test_error_that_precedes_the_grant_does_not_count_as_its_loss(holdfast_sim, client):
    lock = client.lock("a")
    with pytest.raises(holdfast.NotHeld):
        await lock.renew()
    with pytest.raises(holdfast.NotHeld):
        lock.hand_over()
    lock = (await lock.acquire()).hand_over()
    await holdfast_sim.expire("a")
    with pytest.raises(LockLost):
        await enter(lock)


async def test_block_raises_a_loss_whose_timer_has_not_fired(client, monkeypatch):
    lock, losses = await client.try_lock("a", max_duration=5), []
    lock.on_lost(losses.append)
    core = client._transport.core
    later_ms = core.clock() + 6000
    with monkeypatch.context() as patch, pytest.raises(LockLost):
        patch.setattr(core, "clock", lambda: later_ms)
        await enter(lock)
    await asyncio.sleep(0)
    assert losses == [holdfast.Reason.EXPIRED]


@pytest.mark.parametrize("is_own_client", [False, True])
async def test_release_by_id_is_a_loss_only_if_another_client_has_sent_it(holdfast_sim, client, is_own_client):
    lock = (await client.lock("a").acquire()).hand_over()
    await (client if is_own_client else await holdfast.connect()).release(lock.id)
    await holdfast_sim.advance()
    with contextlib.nullcontext() if is_own_client else pytest.raises(LockLost):
        assert await enter(lock)


@pytest.mark.parametrize("kind", ["lock", "lock_all"])
async def test_unrelated_block_acquires_and_leaves_the_loss_to_the_task_that_was_given_the_grant(
    holdfast_sim, client, kind
):
    async def work(grant):
        await may_start.wait()
        await enter(grant)

    async def request():
        await lock.acquire()
        return asyncio.create_task(work(lock.hand_over()))

    lock, may_start = KINDS[kind](client), asyncio.Event()
    [worker] = await asyncio.gather(request())
    await holdfast_sim.expire("a")
    if kind == "lock_all":  # The rest of the set stays held for the worker.
        await holdfast_sim.expire("b")
    assert await asyncio.create_task(enter(lock))
    may_start.set()
    with pytest.raises(LockLost):
        await worker
    assert await enter(lock)


def test_block_of_another_thread_acquires_and_leaves_the_loss_to_the_owner(holdfast_sync_sim):
    lock = holdfast.sync.connect().lock("a").acquire()
    holdfast_sync_sim.expire("a")
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(enter_sync, lock).result()
    with pytest.raises(LockLost):
        lock.release()


def test_block_after_the_client_was_closed_says_so(holdfast_sync_sim):
    with holdfast.sync.connect() as client:
        lock = client.try_lock("a")
    with pytest.raises(holdfast.ClientClosed):
        enter_sync(lock)


async def lose_and_forget(holdfast_sim, lock):
    """Expire all grants, and use the object until it has dropped their handles."""
    await holdfast_sim.advance(1)
    await holdfast_sim.expire("a")
    for _ in range(30):
        assert await asyncio.create_task(enter(lock))


@pytest.mark.parametrize("successor", ["caller", "awaiter", "child"])
async def test_each_of_many_blocks_raises_the_loss_of_its_own_grant(holdfast_sim, client, successor):
    async def child(lock):
        await may_enter.wait()
        return await enter(lock)

    async def parent():
        await lock.acquire()
        return asyncio.create_task(child(lock.hand_over()))

    async def work():
        if successor == "child":
            return await (await asyncio.gather(parent()))[0]
        await asyncio.gather(lock.acquire() if successor == "caller" else take(lock))
        return await child(lock.hand_over())

    lock, may_enter = client.lock("a", shared=True), asyncio.Event()
    workers = asyncio.gather(*(work() for _ in range(100)), return_exceptions=True)
    await lose_and_forget(holdfast_sim, lock)
    may_enter.set()
    assert {type(result) for result in await workers} == {LockLost}


async def test_object_forgets_the_losses_that_no_task_can_take_over(holdfast_sim, client):
    lock, tasks = client.lock("a", shared=True), weakref.WeakSet()
    for _ in range(100):
        tasks.add(asyncio.create_task(take(lock)))
    await lose_and_forget(holdfast_sim, lock)
    gc.collect()
    assert len(tasks) < 80
