"""The work of a call does not grow with the number of callers. The tests count the SDK's function calls."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync

FEW, MANY = 25, 150
GROWTH_MAX = 1.3


class CallCounter:
    """A profile function that counts the calls in the SDK's lock objects."""

    def __init__(self):
        self.count = 0

    def __call__(self, frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith(("holdfast._client", "holdfast._sync")):
            self.count += 1

    @contextlib.contextmanager
    def counting(self):
        before = sys.getprofile()
        sys.setprofile(self)
        try:
            yield
        finally:
            sys.setprofile(before)


async def block(lock, _):
    async with lock:
        await asyncio.sleep(0)
        assert lock.held


async def acquire_and_release(lock, _):
    await asyncio.wait_for(lock.acquire(), 60)
    await asyncio.sleep(0)
    await lock.release()


async def acquire_and_block(lock, _):
    await lock.acquire()
    async with lock.hand_over():
        await asyncio.sleep(0)


async def take_over_from_helper(lock, _):
    async def helper():
        await lock.acquire()

    await asyncio.create_task(helper())
    async with lock.hand_over():
        await asyncio.sleep(0)


async def leave_to_child(lock, number):
    async def parent():
        await lock.acquire()
        return asyncio.create_task(block(lock.hand_over(), number))

    await (await asyncio.gather(parent()))[0]


async def watch(lock, _):
    async with lock:
        lock.on_lost(lambda reason: None)
        await asyncio.sleep(0)


async def mixed(lock, number):
    await (block if number % 2 else acquire_and_release)(lock, number)


async def hand_over(lock, number):
    await asyncio.create_task(block((await lock.acquire()).hand_over(), number))


async def cancel(lock, number):
    task = asyncio.create_task(block(lock, number))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])


KINDS = {
    "lock": lambda client: client.lock("a"),
    "shared": lambda client: client.lock("a", shared=True),
    "reentrant": lambda client: client.lock("a", shared=True, reentrant=True),
    "lock_all": lambda client: client.lock_all(["a"], shared=True),
}


async def calls_per_task(work, lock, count):
    counter = CallCounter()
    with counter.counting():
        await asyncio.gather(*(work(lock, number) for number in range(count)))
    return counter.count / count


@pytest.mark.parametrize(
    ("kind", "work"),
    [
        *(("shared", work) for work in (acquire_and_release, acquire_and_block, hand_over, cancel)),
        *(("shared", work) for work in (take_over_from_helper, leave_to_child)),
        *((kind, watch) for kind in ("reentrant", "lock_all")),
        *((kind, mixed) for kind in KINDS),
    ],
)
async def test_work_per_task_does_not_grow_with_the_tasks_on_one_object(holdfast_sim, kind, work):
    lock = KINDS[kind](await holdfast.connect())
    assert await calls_per_task(work, lock, MANY) < GROWTH_MAX * await calls_per_task(work, lock, FEW)


async def test_work_per_timeout_does_not_grow_with_the_holders(holdfast_sim):
    async def calls_with(count):
        permits = [client.semaphore(str(count), count, wait=0) for _ in range(count + 1)]
        await permits[0].acquire()
        await asyncio.gather(*(take(permit) for permit in permits[1:-1]))
        with pytest.raises(holdfast.LockTimeout) as timeout:
            await permits[-1].acquire()
        assert timeout.value.held_by_caller
        return await calls_per_task(lambda lock, _: take(lock), permits[-1], FEW)

    async def take(permit):
        await permit.acquire(blocking=False)

    client = await holdfast.connect()
    few = await calls_with(FEW)
    await holdfast_sim.advance(1)
    assert await calls_with(MANY) < GROWTH_MAX * few


async def test_timeout_finds_a_recent_hold_of_its_caller_behind_many_newer_ones(holdfast_sim):
    async def share(count):
        return await asyncio.gather(*(asyncio.create_task(take()) for _ in range(count)))

    async def take():
        return (await client.lock("a", shared=True).acquire()).hand_over()

    async def is_held_by_caller():
        with pytest.raises(holdfast.LockTimeout) as timeout:
            await client.lock("a", wait=0).acquire()
        return timeout.value.held_by_caller

    client = await holdfast.connect()
    others = await share(FEW)
    assert not await is_held_by_caller()
    async with client.lock("a", shared=True):
        others += await share(FEW)
        assert await is_held_by_caller()


async def test_each_of_many_tasks_enters_the_grant_that_its_finished_helper_has_returned(holdfast_sim):
    async def acquire():
        grant = await lock.acquire()
        tokens[asyncio.current_task()] = grant.token
        return grant

    async def work():
        helper = asyncio.create_task(acquire())
        await may_enter.wait()
        async with (await helper).hand_over() as grant:
            assert grant.token == tokens[helper]

    lock, may_enter, tokens = (await holdfast.connect()).semaphore("a", FEW, wait=0), asyncio.Event(), {}
    workers = asyncio.gather(*(work() for _ in range(FEW)))
    await holdfast_sim.advance(1)
    may_enter.set()
    await workers


@pytest.mark.parametrize("kind", ["shared", "reentrant", "lock_all"])
def test_work_per_block_does_not_grow_with_the_threads_on_one_object(holdfast_sync_sim, kind):
    def hold(barrier):
        with lock:
            barrier.wait(60)
            barrier.wait(60)

    def calls_beside(count):
        barrier, counter = threading.Barrier(count + 1), CallCounter()
        with ThreadPoolExecutor(count) as pool:
            holders = [pool.submit(hold, barrier) for _ in range(count)]
            barrier.wait(60)
            for context in (contextlib.nullcontext(), counter.counting()):  # The first block updates the index.
                with context, contextlib.ExitStack() as stack:
                    stack.enter_context(lock)
            barrier.wait(60)
        assert not any(holder.exception() for holder in holders)
        return counter.count

    lock = KINDS[kind](holdfast.sync.connect())
    assert calls_beside(60) < 2 * calls_beside(6)
