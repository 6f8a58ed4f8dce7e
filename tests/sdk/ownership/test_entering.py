"""Which block enters an existing grant. The locks have ``wait=0``, so a block that must wait raises ``LockTimeout``."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

import holdfast
import holdfast.sync
from holdfast import AlreadyHeld, InvalidArgument, LockLost, LockTimeout, NotHeld
from holdfast.testing import Simulation
from tests.sdk.ownership.callers import KINDS, Interleaving, in_thread


@pytest.fixture(params=["lazy", *(["eager"] if hasattr(asyncio, "eager_task_factory") else [])])
async def sim(request):
    with Simulation() as simulation:
        simulation.is_eager = request.param == "eager"
        yield simulation


@pytest.fixture
async def lock(sim):
    client = await holdfast.connect()
    if sim.is_eager:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    yield client.lock("a", wait=0)
    asyncio.get_running_loop().set_task_factory(None)


@pytest.fixture
def sync_lock(holdfast_sync_sim):
    return holdfast.sync.connect().lock("a", wait=0)


async def enter(lock):
    async with lock:
        return lock.token


def enter_sync(lock):
    with lock:
        return lock.token


async def take(lock):
    await lock.acquire()


async def in_group(call):
    async with asyncio.TaskGroup() as group:
        group.create_task(call)


HELPERS = [
    lambda call: call, asyncio.gather, asyncio.shield, asyncio.create_task, in_group,
    lambda call: asyncio.wait_for(call, 30), lambda call: asyncio.wait([asyncio.create_task(call)]),
    lambda call: asyncio.wait_for(asyncio.gather(asyncio.shield(call)), 30),
]  # fmt: skip


@pytest.mark.parametrize("helper", HELPERS)
@pytest.mark.parametrize("acquire", [holdfast.Lock.acquire, take])
async def test_task_that_awaited_the_acquire_enters_only_through_a_hand_over(lock, helper, acquire):
    async def stranger():
        await is_held.wait()
        await enter(lock)

    is_held = asyncio.Event()
    other = asyncio.create_task(stranger())
    await helper(acquire(lock))
    token = lock.token
    is_held.set()
    with pytest.raises(LockTimeout):
        await other
    with pytest.raises(AlreadyHeld, match=r"'async with lock\.hand_over\(\):'"):
        await enter(lock)
    assert await enter(lock.hand_over()) == token


async def test_lock_that_a_task_has_returned_can_be_entered_after_a_late_await(sim, lock):
    async def acquire():
        return await lock.acquire()

    task = asyncio.create_task(acquire())
    await sim.advance()
    with pytest.raises(LockTimeout):
        await asyncio.create_task(enter(lock))
    assert lock.token == await enter((await task).hand_over())


async def test_task_that_only_inherits_the_context_of_a_finished_task_waits(lock):
    async def next_request():
        await asyncio.sleep(0)
        await enter(application["state"]["lock"])

    async def request():
        await lock.acquire()
        return asyncio.create_task(next_request())

    application = {"state": {"lock": lock}}
    with pytest.raises(LockTimeout):
        await (await asyncio.create_task(request()))


async def test_sibling_and_awaiter_do_not_enter_beside_the_task_that_will_release(lock):
    async def release():
        await may_end.wait()
        await lock.release()

    async def request():
        await lock.acquire()
        return asyncio.create_task(release()), asyncio.create_task(enter(lock))

    may_end = asyncio.Event()
    releaser, sibling = await asyncio.create_task(request())
    with pytest.raises(LockTimeout):
        await sibling
    with pytest.raises(AlreadyHeld):
        await enter(lock)
    may_end.set()
    await releaser


async def test_next_job_of_a_worker_task_waits_only_after_a_hand_over(lock):
    with pytest.raises(AlreadyHeld):
        for job in (take, enter):
            await job(lock)
    grant = lock.hand_over()
    with pytest.raises(LockTimeout):
        await enter(lock)
    await grant.release()


async def test_late_release_by_a_background_task_does_not_end_the_next_block(sim, lock):
    await asyncio.gather(take(lock))
    await sim.expire("a")

    async def next_request():
        async with lock:
            with pytest.raises(LockLost):
                await asyncio.gather(lock.release())
            assert lock.held

    await asyncio.create_task(next_request())


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize(
    "make", [lambda c: c.lock("a"), lambda c: c.lock("a", reentrant=True), lambda c: c.lock_all(["a"])]
)
async def test_each_background_task_releases_only_the_grant_of_its_request(sim, make, order):
    lock = make(await holdfast.connect())

    async def release(may_end):
        await may_end.wait()
        await asyncio.shield(lock.release())

    async def request():
        await lock.acquire()
        return (may_end := asyncio.Event()), asyncio.create_task(release(may_end))

    jobs = await asyncio.gather(request())
    await sim.expire("a")
    jobs += await asyncio.gather(request())
    for number in order:
        jobs[number][0].set()
        await sim.advance(40)
        assert await lock.locked() == (number == order[0] == 0)
    assert [type(task.exception()) for _, task in jobs] == [LockLost, type(None)]


@pytest.mark.parametrize("is_released", [False, True])
def test_release_that_may_be_late_leaves_the_next_grant_for_one_ttl(holdfast_sync_sim, sync_lock, is_released):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sync_lock.acquire).result()
        holdfast_sync_sim.expire("a")
        assert sync_lock.lost.wait(30)
        pool.submit(sync_lock.acquire).result()
        assert isinstance(pool.submit(sync_lock.release).exception(), LockLost)
        assert sync_lock.owned()
        if is_released:
            sync_lock.release()
        else:
            holdfast_sync_sim.advance(70)
        pool.submit(sync_lock.acquire).result()
        sync_lock.release()


def test_lost_grant_that_was_released_through_its_own_object_delays_no_release(holdfast_sync_sim):
    locks = holdfast.sync.connect().lock_all(["a"])
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(locks.acquire).result()
        holdfast_sync_sim.expire("a")
        assert first.lost.wait(30)
        pool.submit(locks.acquire).result()
    with pytest.raises(LockLost):
        first.release()
    locks.release()


async def test_child_and_awaiter_do_not_enter_beside_a_task_that_releases_through_an_attribute(lock):
    class Service:
        async def reindex(self):
            await may_end.wait()
            await self.lock.release()

        async def request(self):
            self.lock = await lock.acquire()
            return asyncio.create_task(self.reindex()), asyncio.create_task(enter(lock))

    may_end = asyncio.Event()
    releaser, child = await asyncio.create_task(Service().request())
    with pytest.raises(LockTimeout):
        await child
    with pytest.raises(AlreadyHeld):
        await enter(lock)
    may_end.set()
    await releaser


async def test_block_that_was_not_handed_the_grant_explains_its_wait(sim, caplog):
    lock = await (await holdfast.connect()).lock("a", wait=20).acquire()
    worker = asyncio.create_task(enter(lock))
    await sim.advance(25)
    assert caplog.text.count("hand_over()") == 1
    with pytest.raises(LockTimeout, match="hand_over"):
        await worker


def test_block_on_a_wrapper_raises_if_its_caller_has_acquired_through_the_wrapper(sync_lock):
    class Wrapper:
        def acquire(self):
            return sync_lock.acquire().token

        def __enter__(self):
            return sync_lock.__enter__()

        def __exit__(self, *error):
            sync_lock.__exit__(*error)

    @contextlib.contextmanager
    def held():
        with sync_lock:
            yield

    for manager in (Wrapper(), held()):
        token = Wrapper().acquire()
        with pytest.raises(AlreadyHeld), manager:
            pytest.fail("the block has run")
        assert enter_sync(sync_lock.hand_over()) == token


async def test_handed_over_grant_keeps_its_callbacks_and_excludes_its_former_owner(sim, lock):
    losses = []
    lock.on_lost(losses.append)
    with pytest.raises(NotHeld):
        lock.hand_over()
    async with lock:
        with pytest.raises(InvalidArgument, match="when its block ends"):
            lock.hand_over()
    grant = (await lock.acquire()).hand_over()
    with pytest.raises(LockTimeout):
        await enter(lock)
    await sim.expire("a")
    assert losses == [grant.loss] != [lock.loss]


@pytest.mark.parametrize("run", [asyncio.to_thread, anyio.to_thread.run_sync, lambda job: sync_to_async(job)()])
async def test_second_dependency_on_a_reused_pool_thread_waits(sync_lock, run):
    def dependency():
        with sync_lock:
            yield

    first = dependency()
    await run(first.__next__)
    with pytest.raises(LockTimeout):
        await run(dependency().__next__)
    first.close()
    assert not sync_lock.locked()


def trace(*_):
    return trace


@pytest.mark.parametrize("tracer", [None, trace])
def test_second_call_of_a_handler_in_one_thread_raises(sync_lock, tracer, request):
    request.addfinalizer(lambda before=sys.gettrace(): sys.settrace(before))  # noqa: B008
    sys.settrace(tracer)

    def handle(method):
        if method == "POST":
            sync_lock.acquire()
        else:
            enter_sync(sync_lock)

    with pytest.raises(AlreadyHeld):
        for method in ("POST", "PUT"):
            handle(method)
    sync_lock.release()


def test_grant_of_a_finished_thread_is_not_entered(sync_lock):
    thread = threading.Thread(target=sync_lock.acquire)
    thread.start()
    thread.join()
    with pytest.raises(LockTimeout):
        enter_sync(sync_lock)
    with pytest.raises(NotHeld):
        sync_lock.release()
    assert sync_lock.locked()


def test_lock_that_a_helper_function_has_acquired_can_be_passed_to_another(sync_lock):
    def acquire():
        return sync_lock.acquire()

    assert acquire().token == enter_sync(sync_lock.hand_over())


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_worker_enters_the_result_of_a_recipe_but_not_the_shared_object():
    locks = holdfast.sync.connect().lock_all(["a", "b"], wait=0)
    grant = locks.acquire()
    with ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(locks(list)).exception(), LockTimeout)
        assert grant.tokens == pool.submit(grant(lambda: grant.tokens)).result()
    assert not grant.held


@pytest.mark.parametrize("finish", [lambda lock: lock.release(), lambda lock: lock.hand_over()(asyncio.sleep)(0)])
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "reentrant"])
async def test_block_of_a_task_that_holds_the_lock_raises_and_leaves_the_grant(holdfast_sim, kind, finish):
    lock = KINDS[kind](await holdfast.connect())
    await lock.acquire()
    with pytest.raises(AlreadyHeld, match=r"'async with lock\.hand_over\(\):'"):
        await lock(asyncio.sleep)(0)
    assert lock.held
    await finish(lock)
    assert not await lock.locked()


@pytest.mark.parametrize("finish", [lambda lock: lock.release(), lambda lock: lock.hand_over()(list)()])
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "reentrant"])
def test_block_of_a_thread_that_holds_the_lock_raises_and_leaves_the_grant(holdfast_sync_sim, kind, finish):
    lock = KINDS[kind](holdfast.sync.connect())
    lock.acquire()
    with pytest.raises(AlreadyHeld, match=r"'with lock\.hand_over\(\):'"), lock:
        pytest.fail("the block has run")
    assert lock.held
    finish(lock)
    assert not lock.locked()


def test_block_that_meets_a_closing_client_releases_the_grant_that_was_handed_over(holdfast_sync_sim):
    rival = holdfast.sync.connect().lock("a", wait=1)
    for place in itertools.count():
        client = holdfast.sync.connect()
        grant = client.lock("a").acquire().hand_over()
        closing = Interleaving(lambda client=client: in_thread(client.close), place, event="return")
        with contextlib.suppress(holdfast.ClientClosed, LockLost), closing, grant:
            pass
        with rival:
            if not closing.has_acted:
                return
