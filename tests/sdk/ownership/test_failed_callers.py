"""A caller whose latest acquire has failed neither owns another caller's grant, nor can it end that grant."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import queue
import weakref
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

import holdfast
import holdfast.sync
from tests.sdk.ownership.callers import KINDS, LOCKS, RECIPES, Interleaving, in_thread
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


ENDINGS = [
    *itertools.product(KINDS, ["release", "hand_over"]),
    ("claim_any", "done"),
    ("once", "done"),
    ("campaign", "resign"),
]
TASK_ENDINGS = [*ENDINGS, ("once", "record_success")]
WRAPPERS = [
    lambda call: call,
    asyncio.shield,
    asyncio.gather,
    asyncio.create_task,
    lambda call: asyncio.wait_for(call, 60),
]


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


@pytest.mark.parametrize(("kind", "ending"), ENDINGS)
def test_failed_thread_cannot_end_the_holders_grant(holdfast_sync_sim, kind, ending):
    def fail(attempt):
        with contextlib.suppress(*FAILURES):
            attempt(lock)
        with pytest.raises(holdfast.NotHeld):
            getattr(lock, ending)()

    lock = KINDS[kind](holdfast.sync.connect())
    lock.acquire()
    for attempt in THREAD_ATTEMPTS.values():
        in_thread(fail, attempt)
        assert view(lock) == {True}
    lock.release()


@pytest.mark.parametrize(("kind", "ending"), TASK_ENDINGS)
async def test_failed_task_cannot_end_the_holders_grant(holdfast_sim, kind, ending):
    async def fail(attempt):
        with contextlib.suppress(*FAILURES):
            await attempt(lock)
        for wrapper in WRAPPERS:
            with pytest.raises(holdfast.NotHeld):
                await wrapper(getattr(lock, ending)())

    lock = KINDS[kind](await holdfast.connect())
    await asyncio.shield(lock.acquire())  # The task that ran the acquire has ended, but its caller has not.
    for attempt in TASK_ATTEMPTS.values():
        await asyncio.create_task(fail(attempt))
        assert await lock.owned()
    await lock.release()


@pytest.mark.parametrize("holder", ["block", "acquire"])
@pytest.mark.parametrize("kind", KINDS)
def test_failed_thread_cannot_leave_the_holders_block(holdfast_sync_sim, kind, holder):
    def fail():
        with contextlib.suppress(*FAILURES):
            lock.__enter__()
        with contextlib.suppress(holdfast.NotHeld) if kind in RECIPES else pytest.raises(holdfast.NotHeld):
            lock.__exit__(None, None, None)

    lock = KINDS[kind](holdfast.sync.connect())
    with lock if holder == "block" else contextlib.nullcontext(lock.acquire()):
        in_thread(fail)
        assert view(lock) == {True}
        lock.release()


@pytest.mark.parametrize("holder", ["block", "acquire"])
@pytest.mark.parametrize("kind", KINDS)
async def test_failed_task_cannot_leave_the_holders_block(holdfast_sim, kind, holder):
    async def fail():
        with contextlib.suppress(*FAILURES):
            await lock.__aenter__()
        with contextlib.suppress(holdfast.NotHeld) if kind in RECIPES else pytest.raises(holdfast.NotHeld):
            await lock.__aexit__(None, None, None)

    lock = KINDS[kind](await holdfast.connect())
    async with lock if holder == "block" else contextlib.nullcontext(await asyncio.shield(lock.acquire())):
        await asyncio.gather(fail())
        assert await lock.owned()
        await lock.release()


@pytest.mark.parametrize("kind", KINDS)
def test_failed_thread_ends_the_block_of_a_generator_that_it_resumes(holdfast_sync_sim, kind):
    def hold():
        with lock:
            yield

    def fail_and_resume():
        with contextlib.suppress(*FAILURES):
            lock.acquire()
        next(generator, None)

    lock, generator = KINDS[kind](holdfast.sync.connect()), hold()
    next(generator)
    in_thread(fail_and_resume)
    assert not lock.locked()


@pytest.mark.parametrize("kind", KINDS)
async def test_failed_task_ends_the_block_of_a_generator_that_it_resumes(holdfast_sim, kind):
    async def hold():
        async with lock:
            yield

    async def fail_and_resume():
        with contextlib.suppress(*FAILURES):
            await lock.acquire()
        await anext(generator, None)

    lock, generator = KINDS[kind](await holdfast.connect()), hold()
    await anext(generator)
    await asyncio.gather(fail_and_resume())
    assert not await lock.locked()


@pytest.mark.parametrize("kind", LOCKS)
async def test_failed_task_leaves_a_block_that_a_helper_has_entered_for_it(holdfast_sim, kind):
    client = await holdfast.connect()
    lock = LOCKS[kind](client)
    async with client.lock("a"):
        assert not await lock.acquire(blocking=False)
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.shield(stack.enter_async_context(lock))
    assert not await lock.locked()


@pytest.mark.parametrize("reentrant", [False, True])
def test_failed_thread_cannot_release_another_threads_shared_lock(holdfast_sync_sim, reentrant):
    def fail():
        assert not lock.acquire(blocking=False)
        with pytest.raises(holdfast.NotHeld, match="latest acquire has failed"):
            lock.release()

    def write():
        with client.lock("a"):
            pass

    client = holdfast.sync.connect()
    with ThreadPoolExecutor(1) as pool, client.lock("a", shared=True, reentrant=reentrant) as lock:
        pool.submit(write)
        while not client.get("a").waiters:  # A waiting writer keeps further readers out.
            holdfast_sync_sim.advance(0.01)
        in_thread(fail)
        assert view(lock) == {True}


def test_failed_job_cannot_release_the_grant_of_its_threads_earlier_job(holdfast_sync_sim):
    def fail():
        assert not lock.acquire(blocking=False)
        lock.release()

    lock = holdfast.sync.connect().lock("a")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        assert isinstance(pool.submit(fail).exception(), holdfast.NotHeld)
        pool.submit(lock.release).result()


async def test_failed_task_releases_a_grant_only_when_no_task_may_be_using_it(holdfast_sim):
    async def take():
        await lock.acquire()
        return asyncio.create_task(may_end.wait())

    lock, may_end = (await holdfast.connect()).lock("a"), asyncio.Event()
    async with (await holdfast.connect()).lock("a"):
        assert not await lock.acquire(blocking=False)
    taker = asyncio.create_task(take())
    await holdfast_sim.advance(1)
    with pytest.raises(holdfast.NotHeld):
        await lock.release()
    may_end.set()
    await taker.result()
    await lock.release()
    assert not await lock.locked()


def test_failed_thread_does_not_confirm_the_loss_of_a_running_block(holdfast_sync_sim):
    def fail():
        assert not lock.acquire(blocking=False)
        with pytest.raises(holdfast.NotHeld):
            lock.release()
        assert other.try_lock("a") is None

    lock, other = holdfast.sync.connect().lock("a"), holdfast.sync.connect()
    with pytest.raises(holdfast.LockLost), lock:
        other.force_release("a")
        in_thread(fail)


@pytest.mark.parametrize("kind", KINDS)
def test_failed_thread_does_not_own_an_earlier_grant_until_it_is_handed_over(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    in_thread(lock.acquire)
    with pytest.raises(FAILURES):
        lock.acquire()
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
def test_failed_thread_is_a_helper_again_after_a_success(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    in_thread(lock.acquire)
    for succeed in (lock(lambda: None), lambda: lock.acquire().release()):
        with pytest.raises(FAILURES):
            lock.acquire()
        in_thread(lock.hand_over).release()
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
    def hold():
        acquired.put(lock.acquire())
        checked.get(timeout=30)
        lock.release()

    def start_holder():
        pool.submit(hold)
        acquired.get(timeout=30)

    acquired, checked = queue.SimpleQueue(), queue.SimpleQueue()
    client = holdfast.sync.connect()
    lock, modules = client.lock("a"), "holdfast._client.ownership.threads"
    for place in itertools.count():
        with client.lock("a"):
            assert not lock.acquire(blocking=False)
        with ThreadPoolExecutor(1) as pool:
            with Interleaving(start_holder, place, modules=modules, event="line") as interleaving:
                assert view(lock) == {False}
            checked.put(None)
        if not interleaving.has_acted:
            break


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


@pytest.mark.parametrize("kind", LOCKS)
def test_release_of_a_failed_caller_raises_during_a_hand_over(holdfast_sync_sim, kind):
    def start_hand_over():
        handing.append(holder.submit(lock.hand_over))
        wait(handing, 0.01)  # At some places, it waits for this thread.

    client = holdfast.sync.connect()
    for place in itertools.count():
        lock, handing = LOCKS[kind](client), []
        with ThreadPoolExecutor(1) as holder:
            holder.submit(lock.acquire).result()
            with contextlib.suppress(holdfast.AlreadyHeld):  # A session refuses at once.
                assert not lock.acquire(blocking=False)
            with Interleaving(start_hand_over, place, event="return"), pytest.raises(holdfast.NotHeld):
                lock.release()
            handed = handing[0].result() if handing else holder.submit(lock.hand_over).result()
        handed.release()
        if not handing:
            return


@pytest.mark.parametrize("kind", ["exclusive", "lock_all"])
async def test_shielded_release_of_a_failed_caller_leaves_another_callers_loss(holdfast_sim, kind):
    async def fail_and_release():
        with pytest.raises(holdfast.LockTimeout):
            await run_block(lock)
        with pytest.raises(holdfast.NotHeld):
            await asyncio.shield(lock.release())

    lock = KINDS[kind](await holdfast.connect(), wait=2)
    await asyncio.shield(lock.acquire())
    rival = asyncio.create_task((await holdfast.connect()).lock("a").acquire())
    await holdfast_sim.advance(0.5)
    failing = asyncio.create_task(fail_and_release())
    await holdfast_sim.advance(0.5)
    await holdfast_sim.expire("a")
    await holdfast_sim.advance(2)
    await failing
    with pytest.raises(holdfast.LockLost):
        await lock.release()
    await (await rival).release()
