"""Reentrant locks without a session. They have ``wait=0``, so a caller that must wait gets ``LockTimeout``."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import holdfast
import holdfast.sync
from holdfast import AlreadyHeld, LockLost, LockTimeout, NotHeld
from holdfast.testing import Simulation


@pytest.fixture
async def sim():
    with Simulation() as simulation:
        yield simulation


@pytest.fixture
async def client(sim):
    return await holdfast.connect(lazy=True)


@pytest.fixture
def new(client):
    return partial(client.lock, "a", reentrant=True, wait=0)


@pytest.fixture
def new_sync(holdfast_sync_sim):
    return partial(holdfast.sync.connect().lock, "a", reentrant=True, wait=0)


async def test_task_nests_with_one_token_and_the_outermost_exit_releases(client, new):
    async with new() as outer:
        async with outer, new() as inner, await client.try_lock("a", reentrant=True) as tried:
            assert outer.token == inner.token == tried.token
            assert await asyncio.wait_for(inner.acquire(timeout=1), 30) is True
            await asyncio.shield(inner.release())
        assert (await outer.owned(), inner.held) == (True, False)
    assert not await outer.locked()
    with pytest.raises(NotHeld):
        await outer.release()


async def test_child_tasks_other_clients_and_ordinary_locks_wait(new):
    other = await holdfast.connect()
    async with new() as lock:
        children = await asyncio.gather(lock.acquire(), lock(asyncio.sleep)(0), return_exceptions=True)
        assert list(map(type, children)) == [LockTimeout] * 2
        assert not await other.try_lock("a", reentrant=True)
        assert not await new(reentrant=False).acquire(blocking=False)


async def test_levels_can_end_in_any_order(new):
    async with new():
        inner = await new().acquire()
    assert await inner.owned()
    await inner.release()
    assert not await inner.locked()


async def test_caller_of_wait_for_nests_the_lock_that_its_helper_acquired(new):
    async def acquire():
        return await new().acquire()

    outer = await asyncio.wait_for(acquire(), 30)
    async with new() as inner:
        assert inner.token == outer.token


async def test_shared_lock_nests_in_an_exclusive_one_but_cannot_be_upgraded(new):
    async with new() as outer, new(shared=True) as inner:
        assert inner.token == outer.token
    async with new(shared=True):
        with pytest.raises(AlreadyHeld, match="as a shared lock"):
            await new().acquire()


@pytest.mark.parametrize("is_block", [False, True])
async def test_loss_cancels_the_body_and_reaches_each_object_once(sim, new, is_block):
    outer, inner, losses = new(max_duration=5), new(), []
    outer.on_lost(lambda _: losses.append("outer"))
    inner.on_lost(lambda _: losses.append("inner"))
    lost = outer.lost

    async def work():
        if not is_block:
            await outer.acquire()
        with pytest.raises(LockLost):
            async with outer, inner, outer:
                await asyncio.Future()
        assert not asyncio.current_task().cancelling()
        for call in () if is_block else (inner.acquire, outer.release):
            with pytest.raises(LockLost):
                await call()

    task = asyncio.create_task(work())
    await sim.advance(6)
    await task
    assert (losses, lost.is_set()) == (["outer", "inner"], True)
    async with outer:
        assert not outer.lost.is_set()


async def test_cancellation_of_an_inner_block_keeps_the_outer_one(new):
    async with new() as lock:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), lock:
                await asyncio.Future()
        assert await lock.owned()
    assert not await lock.locked()


@pytest.mark.usefixtures("holdfast_sync_sim")
@pytest.mark.parametrize("name", ["a", lambda depth: "a"])
def test_decorated_function_can_call_itself(name):
    client = holdfast.sync.connect()
    lock = client.lock(name, reentrant=True, wait=0)

    @lock
    def tokens(depth):
        return {*(tokens(depth - 1) if depth else ()), lock.token}

    assert len(tokens(3)) == 1
    assert not client.get("a").held


def test_next_job_of_a_pool_thread_waits(new_sync):
    lock = new_sync()
    with ThreadPoolExecutor(1) as pool:
        assert [pool.submit(lock.acquire, False).result() for _ in range(2)] == [True, False]
    lock.release()
    assert not lock.locked()


def test_thread_sees_a_loss_at_every_level(holdfast_sync_sim, new_sync):
    with pytest.raises(LockLost), new_sync() as outer:
        with pytest.raises(LockLost), new_sync() as inner:
            holdfast_sync_sim.expire("a")
            assert inner.lost.wait(30)
        with pytest.raises(LockLost):
            outer.acquire()
    with outer:
        assert (outer.held, outer.lost.is_set()) == (True, False)


def test_release_inside_a_block_ends_only_that_level(new_sync):
    with contextlib.ExitStack() as stack:
        lock = stack.enter_context(new_sync())
        with lock:
            lock.release()
        assert lock.owned()
    assert not lock.locked()
