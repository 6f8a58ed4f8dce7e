"""A caller whose try has failed may use only a grant that a helper has since acquired before it returned."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest

import holdfast
import holdfast.sync
from holdfast import NotHeld
from tests.sdk.ownership.callers import KINDS, in_thread


async def in_plain_thread(work):
    (thread := threading.Thread(target=work)).start()
    thread.join()


HELPERS = {
    "to_thread": asyncio.to_thread,
    "run_in_executor": lambda work: asyncio.get_running_loop().run_in_executor(None, work),
    "anyio": anyio.to_thread.run_sync,
    "Thread": in_plain_thread,
}


def fail(lock):
    with holdfast.sync.connect().lock("a"):
        assert not lock.acquire(blocking=False)


def check_refused(lock):
    assert not lock.held
    assert not lock.owned()
    with pytest.raises(NotHeld, match="hand_over"):
        lock.release()
    assert lock.locked()


@pytest.mark.parametrize("helper", HELPERS)
@pytest.mark.parametrize("kind", ["exclusive", "semaphore", "reentrant", "session", "lock_all"])
async def test_caller_releases_what_its_helper_has_acquired(holdfast_sync_sim, kind, helper):
    lock = KINDS[kind](holdfast.sync.connect())
    for _ in range(3):
        fail(lock)
        await HELPERS[helper](lock.acquire)
        assert lock.held
        assert lock.owned()
        lock.release()
        assert not lock.locked()


async def test_failure_of_another_task_in_the_thread_does_not_take_the_grant_away(holdfast_sync_sim):
    async def try_too():
        assert not lock.acquire(blocking=False)

    lock = holdfast.sync.connect().lock("a")
    fail(lock)
    await asyncio.to_thread(lock.acquire)
    await asyncio.create_task(try_too())
    lock.release()
    assert not lock.locked()


@pytest.mark.parametrize("has_failed_before", [False, True])
def test_thread_cannot_release_the_grant_that_has_made_it_fail(holdfast_sync_sim, has_failed_before):
    lock = holdfast.sync.connect().lock("a")
    if has_failed_before:
        fail(lock)
    in_thread(lock.acquire)
    assert not lock.acquire(blocking=False)
    check_refused(lock)


@pytest.mark.parametrize("has_failed_before", [False, True])
async def test_task_cannot_release_the_grant_that_has_made_it_fail(holdfast_sim, has_failed_before):
    async def start_up():
        await lock.acquire()

    client = await holdfast.connect()
    lock = client.lock("a")
    if has_failed_before:
        async with client.lock("a"):
            assert not await lock.acquire(blocking=False)
    starter = asyncio.create_task(start_up())
    await holdfast_sim.advance(1)
    assert starter.done()
    assert not await lock.acquire(blocking=False)
    with pytest.raises(NotHeld):
        await lock.release()


async def test_task_cannot_release_a_grant_that_was_requested_during_its_failed_wait(holdfast_sim):
    async def start_up():
        await asyncio.sleep(0)
        await lock.acquire()

    client = await holdfast.connect()
    lock = client.lock("a")
    async with client.lock("a"):
        starter, clock = asyncio.create_task(start_up()), asyncio.create_task(holdfast_sim.advance(1))
        assert not await lock.acquire(timeout=0.2)
        await clock
    await holdfast_sim.advance(1)
    assert starter.done()
    with pytest.raises(NotHeld):
        await lock.release()


@pytest.mark.parametrize("in_block", [False, True])
def test_thread_cannot_release_a_later_grant_that_is_in_use(holdfast_sync_sim, in_block):
    def hold():
        lock.acquire()
        is_held.set()
        may_end.wait(30)

    lock, is_held, may_end = holdfast.sync.connect().lock("a"), threading.Event(), threading.Event()
    fail(lock)
    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        stack.callback(may_end.set)
        if in_block:
            pool.submit(lock.__enter__).result()
        else:
            pool.submit(hold)
            assert is_held.wait(30)
        check_refused(lock)
