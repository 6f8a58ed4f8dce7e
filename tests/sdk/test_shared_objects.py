"""Tasks that share one lock object. Each waits for its turn and gets its own grant."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import TypeVar

import pytest

import holdfast
from holdfast import AlreadyHeld, LockLost, LockTimeout, Reason
from holdfast.testing import Simulation

T = TypeVar("T")


async def test_tasks_sharing_lock_object_acquire_in_arrival_order(client: holdfast.Client) -> None:
    lock = client.lock("a")
    came: list[int] = []
    tokens: list[int] = []

    async def work(number: int) -> None:
        async with lock:
            came.append(number)
            tokens.append(lock.token)
            await asyncio.sleep(0.001)
            assert came[-1] == number, "no other task has entered meanwhile"

    await asyncio.gather(*(work(number) for number in range(8)))
    assert came == list(range(8))
    assert tokens == sorted(set(tokens))
    assert not lock.held


async def test_task_sharing_lock_object_times_out_after_wait(client: holdfast.Client) -> None:
    lock = client.lock("a", wait=0.05)
    async with lock:
        other = asyncio.create_task(lock.acquire())
        await asyncio.wait([other])
        assert isinstance(other.exception(), LockTimeout)
        assert lock.held


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("first", [{}, {"blocking": False}])
async def test_failed_acquire_does_not_cancel_the_acquire_of_a_task_that_runs_before_it_resumes(
    client: holdfast.Client, other: holdfast.Client, first: dict, in_block: bool
) -> None:
    theirs = await other.lock("{x}a").acquire()
    lock = client.lock("{x}a", wait=0)

    async def second() -> None:
        await client.try_lock("{x}b", renew=False)  # One response ends this call, and then the first acquire.
        with pytest.raises(LockTimeout):
            await (lock.__aenter__() if in_block else lock.acquire())

    tasks = [asyncio.create_task(second()), asyncio.create_task(lock.acquire(**first))]
    ended, refused = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 10)
    assert ended is None
    assert refused is False if first else isinstance(refused, LockTimeout)
    await theirs.release()


async def test_tasks_sharing_semaphore_object_hold_permits_concurrently(client: holdfast.Client) -> None:
    pool = client.semaphore("pool", 3)
    inside = most = 0

    async def work() -> None:
        nonlocal inside, most
        async with pool:
            inside += 1
            most = max(most, inside)
            await asyncio.sleep(0.01)
            inside -= 1

    await asyncio.gather(*(work() for _ in range(7)))
    assert most == 3


async def test_task_that_already_holds_a_lock_enters_its_block_through_a_hand_over(
    client: holdfast.Client,
) -> None:
    lock = client.lock("a", wait=0)
    async with (await lock.acquire()).hand_over() as grant:
        with pytest.raises(AlreadyHeld):
            await grant.acquire()
    await asyncio.wait_for(lock.acquire(), 5)
    with pytest.raises(AlreadyHeld):
        await lock.acquire()
    async with lock.hand_over() as grant:
        token = grant.token
    assert not await client.check("a", token)


@pytest.mark.parametrize("how", ["try_lock", "steal", "a task that has ended"])
async def test_lock_acquired_for_another_task_can_be_entered_once(client: holdfast.Client, how: str) -> None:
    if how == "a task that has ended":
        lock = (await asyncio.create_task(client.lock("a", wait=0.05).acquire())).hand_over()
    else:
        had = await getattr(client, how)("a", **({"wait": 0.05} if how == "steal" else {}))
        assert had is not None
        lock = had
    token = lock.token
    entered = asyncio.Event()

    async def work() -> None:
        async with lock:
            assert lock.token == token
            entered.set()
            await asyncio.sleep(0.1)

    worker = asyncio.create_task(work())
    await entered.wait()
    if how != "try_lock":
        with pytest.raises(LockTimeout):
            async with lock:
                pass
    await worker
    assert not (await client.get("a")).held


async def test_acquire_waits_for_a_lock_that_a_finished_task_never_released(client: holdfast.Client) -> None:
    lock = client.lock("a", wait=0.05)
    await asyncio.wait([asyncio.create_task(lock.acquire())])
    other = asyncio.create_task(lock.acquire())
    await asyncio.wait([other])
    assert isinstance(other.exception(), LockTimeout)
    await lock.release()


async def test_callback_is_called_even_if_it_is_added_after_the_session_was_lost(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    told: asyncio.Queue[Reason] = asyncio.Queue()
    session = client.session()
    await session.lock("a").acquire()
    await other.end_session(session.id, now=True)
    async with asyncio.timeout(10):
        await session.lost
        session.on_lost(lambda loss: told.put(loss.reason))
        assert await told.get() == Reason.SESSION_ENDED


async def test_task_can_release_lock_that_another_task_acquired(client: holdfast.Client) -> None:
    lock = client.lock("a")
    await lock.acquire()
    await asyncio.create_task(lock.release())
    assert not (await client.get("a")).held


async def test_late_release_does_not_release_grant_of_another_task(client: holdfast.Client) -> None:
    lock = client.lock("a", ttl=0.2, renew=False)
    await lock.acquire()
    async with asyncio.timeout(10):
        await lock.lost
    second = asyncio.Event()
    over = asyncio.Event()

    async def work() -> None:
        async with lock:
            second.set()
            await over.wait()
            assert lock.held

    worker = asyncio.create_task(work())
    await second.wait()
    with pytest.raises(LockLost):
        await lock.release()
    over.set()
    await worker


async def test_loss_cancels_block_that_was_entered_through_wait_for(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    with pytest.raises(LockLost):
        async with asyncio.timeout(10), contextlib.AsyncExitStack() as stack:
            await asyncio.wait_for(stack.enter_async_context(client.lock("a")), 5)
            await other.force_release("a")
            await asyncio.sleep(60)


async def test_on_lost_accepts_coroutines_and_callbacks_added_after_loss(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    told: asyncio.Queue[tuple[str, Reason]] = asyncio.Queue()

    async def later(reason: Reason) -> None:
        await asyncio.sleep(0)
        await told.put(("coroutine", reason))

    lock = await client.lock("a").acquire()
    lock.on_lost(later)
    await other.force_release("a", now=True)
    async with asyncio.timeout(10):
        assert await told.get() == ("coroutine", Reason.FORCED)
        lock.on_lost(lambda reason: told.put_nowait(("late", reason)))
        assert await told.get() == ("late", Reason.FORCED)


async def test_loss_in_block_under_wait_for_raises_lock_lost(client: holdfast.Client, other: holdfast.Client) -> None:
    async def work() -> None:
        async with client.lock("a"):
            await other.force_release("a")
            await asyncio.sleep(60)

    with pytest.raises(LockLost):
        await asyncio.wait_for(work(), 10)


async def test_unreferenced_lock_still_reports_its_loss(client: holdfast.Client, other: holdfast.Client) -> None:
    losses: asyncio.Queue[Reason] = asyncio.Queue()
    (await client.lock("a").acquire()).on_lost(losses.put_nowait)
    await other.force_release("a")
    assert await asyncio.wait_for(losses.get(), 10) == Reason.FORCED


async def test_acquire_from_another_event_loop_is_rejected(client: holdfast.Client) -> None:
    lock = client.lock("a", wait=0)
    with pytest.raises(RuntimeError, match="belongs to another event loop"):
        await asyncio.to_thread(asyncio.run, lock.acquire())
    await lock.acquire()
    await lock.release()


async def within(seconds: float, depth: int, call: Awaitable[T]) -> T:
    """Await the call under ``depth`` nested calls of ``wait_for``, each of which starts a task in Python 3.11."""
    return await (call if depth == 0 else asyncio.wait_for(within(seconds, depth - 1, call), seconds))


async def enter(lock: holdfast.Lock) -> int:
    async with lock:
        return lock.token


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("is_new", [False, True])
async def test_lock_acquired_under_wait_for_cannot_be_entered_by_another_task(
    client: holdfast.Client, depth: int, is_new: bool
) -> None:
    lock = client.lock("a", wait=0)
    if not is_new:
        await enter(lock)
    await within(10, depth, lock.acquire())
    token = lock.token
    with pytest.raises(LockTimeout):
        await asyncio.create_task(enter(lock))
    assert await enter(lock.hand_over()) == token


@pytest.mark.parametrize("depths", [(1, 1), (1, 2), (2, 1)])
@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize(
    "make", [lambda c: c.lock("a"), lambda c: c.semaphore("a", 1), lambda c: c.lock_all(["a", "b"])]
)
async def test_lock_acquired_under_wait_for_can_be_entered_under_wait_for(client, make, is_copy, depths) -> None:
    async def work(grant) -> None:
        async with grant:
            assert grant.held
            assert (await client.get("a")).holders[0].token == holder.token

    lock = make(client)
    if is_copy:
        neighbour = asyncio.create_task(lock(asyncio.sleep)(0))
        await asyncio.sleep(0)
    await within(10, depths[0], lock.acquire())
    (holder,) = (await client.get("a")).holders
    await within(10, depths[1], work(lock.hand_over()))
    assert not (await client.get("a")).held
    if is_copy:
        await neighbour


async def test_older_worker_cannot_enter_the_grant_of_the_task_that_waits_for_it(client: holdfast.Client) -> None:
    async def work() -> None:
        await may_start.wait()
        await enter(lock)

    lock, may_start = client.lock("a", wait=0), asyncio.Event()
    await asyncio.wait_for(lock.acquire(), 10)
    await lock.release()
    worker = asyncio.create_task(work())
    await asyncio.wait_for(lock.acquire(), 10)
    may_start.set()
    with pytest.raises(LockTimeout):
        await asyncio.wait_for(worker, 10)
    await lock.release()


@pytest.mark.parametrize(
    "make",
    [
        lambda c: c.lock("a", shared=True),
        lambda c: c.semaphore("a", 2),
        lambda c: c.lock_all(["a", "b"], shared=True),
        lambda c: c.claim_any(["a", "b"]),
    ],
)
async def test_worker_that_can_get_its_own_grant_leaves_that_of_the_task_that_waits_for_it(client, make) -> None:
    lock = make(client)
    await asyncio.wait_for(lock.acquire(), 10)
    await asyncio.wait_for(asyncio.create_task(lock(asyncio.sleep)(0)), 10)
    assert lock.held
    await lock.release()


@pytest.mark.parametrize("turns", range(12))
async def test_task_owns_a_lock_that_wait_for_returns_in_spite_of_a_cancellation(turns: int) -> None:
    async def work() -> None:
        await asyncio.wait_for(lock.acquire(), 10)
        with pytest.raises(LockTimeout):
            await asyncio.create_task(enter(lock))
        await lock.release()

    with Simulation():
        client = await holdfast.connect()
        lock = client.lock("a", wait=0)
        await enter(lock)
        task = asyncio.create_task(work())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def test_acquire_that_is_cancelled_after_a_grant_and_a_loss_leaves_the_object_unused(
    client: holdfast.Client,
) -> None:
    lock, me = client.lock("{x}a"), asyncio.current_task()

    async def cancel() -> None:
        await client.try_lock("{x}b", renew=False)  # One response ends this call, the acquire and the steal.
        me.cancel()

    async def steal() -> None:
        await (await client.steal("{x}a", now=True)).release()

    canceller = asyncio.create_task(cancel())
    await asyncio.sleep(0)
    thief = asyncio.create_task(steal())
    with pytest.raises(asyncio.CancelledError):
        await lock.acquire()
    me.uncancel()
    await asyncio.gather(canceller, thief)
    assert await asyncio.create_task(lock.acquire()) is lock


async def test_task_finds_its_grant_after_another_task_has_stopped_waiting(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    lock = client.lock("a")
    await asyncio.wait_for(lock.acquire(), 10)
    await lock.release()
    theirs = await other.lock("a").acquire()
    impatient = asyncio.create_task(enter(lock))

    async def hand_over() -> None:
        async with asyncio.timeout(10):
            while (await other.get("a")).waiters < 2:
                await asyncio.sleep(0.01)
        impatient.cancel()
        await theirs.release()

    await asyncio.sleep(0)
    helper = asyncio.create_task(hand_over())
    await asyncio.wait_for(lock.acquire(), 10)
    await helper
    await lock.release()
    assert not (await other.get("a")).held


@pytest.mark.parametrize("depths", [(0, 1), (1, 0), (1, 1)])
async def test_task_that_acquires_again_after_a_loss_refers_to_its_new_grant(
    client: holdfast.Client, other: holdfast.Client, depths: tuple[int, int]
) -> None:
    pool = client.semaphore("pool", 3)
    entered, ended = asyncio.Event(), asyncio.Event()

    async def neighbour() -> None:
        async with pool:
            entered.set()
            await ended.wait()

    task = asyncio.create_task(neighbour())
    await entered.wait()
    await within(10, depths[0], pool.acquire())
    await other.release(pool.id)
    await within(10, depths[1], pool.acquire())
    assert pool.held
    await pool.release()
    ended.set()
    await task
    assert not (await other.get("pool")).held


@pytest.mark.parametrize("depths", [(0, 0), (0, 1), (1, 0), (1, 1), (2, 2)])
@pytest.mark.parametrize("release", [lambda call: call, asyncio.shield, lambda call: asyncio.wait_for(call, 10)])
@pytest.mark.parametrize("is_first", [False, True])
async def test_worker_and_the_task_that_waits_for_it_each_release_their_own_permit(
    client: holdfast.Client, depths: tuple[int, int], release, is_first: bool
) -> None:
    pool = client.semaphore("pool", 4)
    entered, may_end = asyncio.Queue(), asyncio.Event()

    async def tokens() -> set[int]:
        return {holder.token for holder in (await client.get("pool")).holders}

    async def hold(depth: int, meanwhile) -> None:
        await within(10, depth, pool.acquire())
        token = pool.token
        entered.put_nowait(None)
        await meanwhile()
        before = await tokens()
        await release(pool.release())
        assert before - await tokens() == {token}

    async def start_and_join() -> None:
        await entered.get()
        worker = asyncio.create_task(hold(depths[1], may_end.wait))
        await entered.get()
        may_end.set()
        await asyncio.wait_for(worker, 10)

    if not is_first:
        done = asyncio.Event()
        neighbour = asyncio.create_task(hold(0, done.wait))
        await entered.get()
    await hold(depths[0], start_and_join)
    if not is_first:
        done.set()
        await neighbour


async def test_recipe_keeps_its_owner_when_a_second_acquire_is_rejected(client: holdfast.Client) -> None:
    claim = client.claim_any(["x", "y"])
    entered, ended = asyncio.Event(), asyncio.Event()

    async def neighbour() -> None:
        async with claim:
            entered.set()
            await ended.wait()

    task = asyncio.create_task(neighbour())
    await entered.wait()
    await asyncio.wait_for(claim.acquire(), 10)
    with pytest.raises(AlreadyHeld):
        await claim.acquire()
    await claim.release()
    ended.set()
    await task


async def test_lock_acquired_in_a_helper_task_belongs_to_the_task_that_awaited_it(client: holdfast.Client) -> None:
    lock = client.lock("a")
    for acquired in (asyncio.create_task(lock.acquire()), asyncio.wait_for(lock.acquire(), 5)):
        await acquired
        with pytest.raises(AlreadyHeld):
            await lock.acquire()
        with pytest.raises(AlreadyHeld):
            await asyncio.wait_for(lock.acquire(), 5)
        async with lock.hand_over():
            pass


async def test_worker_cannot_enter_the_job_run_of_the_task_that_waits_for_it() -> None:
    with Simulation():
        client = await holdfast.connect()
        job = client.once("job", every=86_400, timezone="UTC")
        await asyncio.wait_for(job.acquire(), 10)
        with pytest.raises(holdfast.NotDue):
            await asyncio.wait_for(asyncio.create_task(enter(job)), 10)
        assert job.held
        await job.release()
