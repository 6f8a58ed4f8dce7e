"""``held`` and ``owned()`` ignore other callers' grants if the caller's own latest acquire has failed."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from tests.sdk.ownership.callers import KINDS, Interleaving, in_thread
from tests.sdk.programs import GEVENT, output_at

FAILURES = (holdfast.HoldfastError, TimeoutError)
THREAD_ATTEMPTS = {
    "acquire": lambda lock: lock.acquire(),
    "try": lambda lock: lock.acquire(blocking=False),
    "invalid": lambda lock: lock.acquire(timeout=-5),
    "block": lambda lock: lock(lambda: None)(),
}


async def run_block(lock):
    async with lock:
        pass


async def cancel_acquire(lock):
    async with asyncio.timeout(0):
        await lock.acquire(timeout=60)


TASK_ATTEMPTS = THREAD_ATTEMPTS | {
    "block": run_block,
    "cancelled": cancel_acquire,
    "never_started": lambda lock: asyncio.wait_for(lock.acquire(), 0),
    "wait_for": lambda lock: asyncio.wait_for(lock.acquire(), 60),
    "wait_for_block": lambda lock: asyncio.wait_for(run_block(lock), 60),
    "shield": lambda lock: asyncio.shield(lock.acquire()),
}


def view(lock):
    return {lock.held, lock.owned()}


async def task_view(lock):
    calls = (lock.owned(), asyncio.wait_for(lock.owned(), 60), asyncio.shield(lock.owned()))
    return {lock.held, *[await call for call in calls]}


@pytest.mark.parametrize("attempt", THREAD_ATTEMPTS)
@pytest.mark.parametrize("kind", KINDS)
def test_failed_thread_does_not_own_the_lock(holdfast_sync_sim, kind, attempt):
    def fail():
        with contextlib.suppress(*FAILURES):
            THREAD_ATTEMPTS[attempt](lock)
        return view(lock)

    with ThreadPoolExecutor(1) as pool, (lock := KINDS[kind](holdfast.sync.connect())):
        assert pool.submit(fail).result() == {False}
        assert pool.submit(view, lock).result() == in_thread(view, lock) == view(lock) == {True}


@pytest.mark.parametrize("attempt", TASK_ATTEMPTS)
@pytest.mark.parametrize("kind", KINDS)
async def test_failed_task_does_not_own_the_lock(holdfast_sim, kind, attempt):
    async def fail():
        with contextlib.suppress(*FAILURES):
            await TASK_ATTEMPTS[attempt](lock)
        return await task_view(lock)

    async with (lock := KINDS[kind](await holdfast.connect())):
        assert await asyncio.create_task(fail()) == {False}
        assert await asyncio.gather(fail()) == [{False}]
        assert await asyncio.create_task(task_view(lock)) == await task_view(lock) == {True}


@pytest.mark.parametrize("kind", KINDS)
def test_failed_thread_does_not_own_a_later_grant_until_it_is_handed_over(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    with holdfast.sync.connect().lock("a"), pytest.raises(FAILURES):
        lock.acquire()
    in_thread(lock.acquire)
    assert view(lock) == {False}
    handed = in_thread(lock.hand_over)
    assert view(handed) == {True}
    handed.release()


def test_failed_thread_owns_the_result_of_try_lock_that_is_handed_over(holdfast_sync_sim):
    lock = in_thread(holdfast.sync.connect().try_lock, "a")
    assert not lock.acquire(blocking=False)
    assert view(in_thread(lock.hand_over)) == {True}
    lock.release()


@pytest.mark.parametrize("kind", ["exclusive", "semaphore", "reentrant"])
def test_failed_thread_may_release_and_is_a_helper_again_after_a_success(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    in_thread(lock.acquire)
    for succeed in (lock(lambda: None), lambda: lock.acquire().release()):
        with pytest.raises(FAILURES):
            lock.acquire()
        lock.release()
        succeed()
        in_thread(lock.acquire)
        assert view(lock) == {True}
    lock.release()


@pytest.mark.parametrize("kind", ["exclusive", "session", "claim_any"])
def test_thread_still_owns_its_grant_after_already_held(holdfast_sync_sim, kind):
    with (lock := KINDS[kind](holdfast.sync.connect())):
        with pytest.raises(holdfast.AlreadyHeld):
            lock.acquire()
        assert view(lock) == {True}


@pytest.mark.parametrize("second", ["acquire", "wait_for", "shield"])
@pytest.mark.parametrize("first", ["acquire", "wait_for", "shield"])
async def test_task_still_owns_its_grant_after_a_second_acquire_has_failed(holdfast_sim, first, second):
    lock = (await holdfast.connect()).lock("a", wait=0)
    await TASK_ATTEMPTS[first](lock)
    with pytest.raises(FAILURES):
        await TASK_ATTEMPTS[second](lock)
    assert await task_view(lock) == {True}
    await lock.release()


def test_failed_thread_does_not_own_a_grant_that_arrives_during_its_check(holdfast_sync_sim):
    client = holdfast.sync.connect()
    lock, modules = client.lock("a"), "holdfast._client.ownership.threads"
    for place in itertools.count():
        with client.lock("a"):
            assert not lock.acquire(blocking=False)
        with Interleaving(lambda: in_thread(lock.acquire), place, modules=modules, event="line") as interleaving:
            assert view(lock) == {False}
        if not interleaving.has_acted:
            break
        lock.release()


async def test_lock_does_not_keep_a_failed_task_alive(holdfast_sim):
    async def fail():
        assert not await lock.acquire(blocking=False)
        return weakref.ref(asyncio.current_task())

    async with (await holdfast.connect()).lock("a") as lock:
        (task_ref,) = await asyncio.gather(fail())
        await holdfast_sim.advance(1)
        gc.collect()
        assert task_ref() is None


@pytest.mark.long
@pytest.mark.parametrize("order", GEVENT)
async def test_failed_greenlet_does_not_own_the_lock(service, order):
    pytest.importorskip("gevent")
    program = f"""{GEVENT[order]}
import gevent
import holdfast.sync

with holdfast.sync.connect() as client, client.lock("a") as lock:
    print(*gevent.spawn(lambda: (lock.acquire(blocking=False), lock.held, lock.owned())).get())
    print(gevent.spawn(lock.owned).get())
"""
    assert await output_at(service.url, program) == "False False False\nTrue"
