"""A wait on ``lost`` changes nothing for a block: it acquires, or raises the loss of a grant that was handed over."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from holdfast import LockLost

from .test_lost_grants import KINDS, enter, enter_sync


async def watch(lock):
    return await lock.lost


async def wait_for_first(lock):
    tasks = [asyncio.create_task(lock.lost.wait()), asyncio.create_task(asyncio.Event().wait())]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[1].cancel()


WAITS = {
    "await": lambda lock: lock.lost,
    "method": lambda lock: lock.lost.wait(),
    "wait_for": lambda lock: asyncio.wait_for(lock.lost, 600),
    "wait_for function": lambda lock: asyncio.wait_for(watch(lock), 600),
    "shield": lambda lock: asyncio.shield(lock.lost),
    "wait_for shield": lambda lock: asyncio.wait_for(asyncio.shield(lock.lost.wait()), 600),
    "shield wait_for": lambda lock: asyncio.shield(asyncio.wait_for(lock.lost, 600)),
    "gather": lambda lock: asyncio.gather(lock.lost),
    "wait": wait_for_first,
}


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("is_lost_first", [False, True])
async def test_first_block_raises_the_loss_after_a_wait(holdfast_sim, wait, is_lost_first):
    lock = (await (await holdfast.connect()).lock("a").acquire()).hand_over()
    first, expiry = lock.token, asyncio.create_task(holdfast_sim.expire("a"))
    if is_lost_first:
        await expiry
    await WAITS[wait](lock)
    await expiry
    with pytest.raises(LockLost):
        await enter(lock)
    async with lock:
        assert lock.token > first


@pytest.mark.parametrize("kind", KINDS)
async def test_task_enters_every_kind_of_lock_after_its_wait(holdfast_sim, kind):
    lock = KINDS[kind](await holdfast.connect())
    await lock.acquire()
    await holdfast_sim.expire("a")
    await lock.lost
    assert await enter(lock)


@pytest.mark.parametrize("kind", KINDS)
def test_thread_enters_after_its_wait_unless_the_grant_was_handed_over(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    lock.acquire()
    holdfast_sync_sim.expire("a")
    assert lock.lost.wait(30)
    lock.lost.clear()
    assert enter_sync(lock)
    grant = lock.acquire().hand_over()
    holdfast_sync_sim.expire("a")
    assert grant.lost.wait(30)
    with pytest.raises(LockLost):
        enter_sync(grant)


def test_wait_of_an_earlier_job_of_the_pool_thread_does_not_count(holdfast_sync_sim):
    grant = holdfast.sync.connect().lock("a").acquire().hand_over()
    holdfast_sync_sim.expire("a")
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(grant.lost.wait, 30).result()
        assert isinstance(pool.submit(enter_sync, grant).exception(), LockLost)
