"""Tasks that share one lock object. Each waits for its turn and gets its own grant."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

import holdfast
from holdfast import AlreadyHeld, LockLost, LockTimeout, Reason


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


async def test_task_that_already_holds_a_lock_enters_its_block_without_acquiring_it_again(
    client: holdfast.Client,
) -> None:
    lock = client.lock("a", wait=0)
    async with await lock.acquire():
        with pytest.raises(AlreadyHeld):
            await lock.acquire()
    await asyncio.wait_for(lock.acquire(), 5)
    with pytest.raises(AlreadyHeld):
        await lock.acquire()
    async with lock:
        token = lock.token
    assert not await client.check("a", token)


@pytest.mark.parametrize("how", ["try_lock", "steal", "a task that has ended"])
async def test_lock_acquired_for_another_task_can_be_entered_once(client: holdfast.Client, how: str) -> None:
    if how == "a task that has ended":
        lock = await asyncio.create_task(client.lock("a", wait=0.05).acquire())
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


async def test_unreferenced_lock_is_released_when_its_task_ends_unless_its_id_was_read(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    heard: list[Reason] = []
    ids: list[str] = []

    async def forget() -> None:
        (await client.lock("forced").acquire()).on_lost(heard.append)
        await client.lock("dropped").acquire()
        ids.append((await client.lock("named").acquire()).id)
        await other.force_release("forced")
        await asyncio.sleep(0.05)
        assert (await other.get("dropped")).held, "its task may still rely on it"

    async def forget_and_wait() -> None:
        await asyncio.create_task(forget())
        await asyncio.wait_for(other.lock("dropped").acquire(), 2)
        await asyncio.wait_for(other.lock("forced").acquire(), 2)

    with pytest.warns(ResourceWarning, match="'dropped' was not released by the task"):
        await forget_and_wait()
    assert heard == [Reason.FORCED]
    assert (await other.get("named")).held
    await asyncio.wait_for(client.lock("mine").acquire(), 5)
    await asyncio.sleep(0.05)
    assert (await other.get("mine")).held, "the task that awaited the acquire still runs"


async def test_acquire_from_another_event_loop_is_rejected(client: holdfast.Client) -> None:
    lock = client.lock("a", wait=0)
    with pytest.raises(RuntimeError, match="belongs to another event loop"):
        await asyncio.to_thread(asyncio.run, lock.acquire())
    await lock.acquire()
    await lock.release()


async def test_lock_acquired_in_a_helper_task_belongs_to_the_task_that_awaited_it(client: holdfast.Client) -> None:
    lock = client.lock("a")
    for acquired in (asyncio.create_task(lock.acquire()), asyncio.wait_for(lock.acquire(), 5)):
        await acquired
        with pytest.raises(AlreadyHeld):
            await lock.acquire()
        with pytest.raises(AlreadyHeld):
            await asyncio.wait_for(lock.acquire(), 5)
        async with lock:
            pass
