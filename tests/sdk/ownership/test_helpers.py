"""A helper gets the token of the grant under which it was started, or none."""

import asyncio
import contextlib
import threading
from contextvars import Context, copy_context

import pytest

import holdfast.sync
from holdfast import LockLost, NotHeld
from tests.sdk.ownership.callers import KINDS, LOCKS, Interleaving, in_thread


def token_of(lock):
    return lock.tokens["a"] if hasattr(type(lock), "tokens") else lock.token


async def read(lock):
    return token_of(lock)


@pytest.mark.parametrize("kind", KINDS)
async def test_helpers_of_a_task_get_no_later_token(holdfast_sim, kind):
    lock = KINDS[kind](await holdfast.connect())
    with contextlib.suppress(KeyError):
        async with lock:
            context = copy_context()
            assert in_thread(context.run, token_of, lock) == await asyncio.create_task(read(lock)) == token_of(lock)
            raise KeyError  # A job stays due.
    async with lock:
        assert not in_thread(context.run, lambda: lock.held)
        with pytest.raises(NotHeld):
            in_thread(context.run, token_of, lock)
        with pytest.raises(NotHeld):
            await asyncio.create_task(read(lock), context=context)


@pytest.mark.parametrize("kind", KINDS)
def test_helper_of_a_thread_gets_no_later_token(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    with contextlib.suppress(KeyError), lock:
        context = copy_context()
        assert in_thread(context.run, token_of, lock) == token_of(lock)
        raise KeyError
    with lock, pytest.raises(NotHeld):
        in_thread(context.run, token_of, lock)


@pytest.mark.parametrize("first", ["block", "acquire"])
@pytest.mark.parametrize("kind", KINDS)
def test_job_without_context_gets_a_token_only_from_an_object_with_one_grant(holdfast_sync_sim, kind, first):
    lock = KINDS[kind](holdfast.sync.connect())
    with lock if first == "block" else contextlib.nullcontext(lock.acquire()):
        assert in_thread(token_of, lock) == token_of(lock)
        lock.release()
    lock.acquire()
    with pytest.raises(NotHeld, match="pass the number"):
        in_thread(token_of, lock)
    if kind != "lock_all":
        with pytest.raises(NotHeld, match="pass the number"):
            in_thread(lambda: lock.id)
    assert in_thread(lambda: lock.held)
    token, handed = token_of(lock), lock.hand_over()
    assert in_thread(token_of, handed) == token
    with handed:
        assert in_thread(token_of, handed) == token


@pytest.mark.parametrize("kind", KINDS)
async def test_task_or_thread_without_context_gets_no_token_of_a_second_grant(holdfast_sim, kind):
    lock = KINDS[kind](await holdfast.connect())
    await lock.acquire()
    assert in_thread(token_of, lock) == await asyncio.create_task(read(lock)) == token_of(lock)
    await lock.release()
    async with lock:
        with pytest.raises(NotHeld, match="pass the number"):
            in_thread(token_of, lock)
        with pytest.raises(NotHeld, match="pass the number"):
            await asyncio.create_task(read(lock), context=Context())
        assert in_thread(copy_context().run, token_of, lock) == token_of(lock)


@pytest.mark.parametrize("kind", LOCKS)
def test_job_gets_no_token_while_the_second_acquire_returns(holdfast_sync_sim, kind):
    def read_late():
        with pytest.raises(NotHeld):
            in_thread(token_of, lock)

    lock = LOCKS[kind](holdfast.sync.connect())
    lock.acquire().release()
    with Interleaving(read_late, modules="holdfast._client.grant", event="return") as interleaving:
        lock.acquire()
    assert interleaving.has_acted
    lock.release()


@pytest.mark.parametrize("place", range(16))
def test_job_gets_no_token_after_two_first_grants_at_the_same_time(holdfast_sync_sim, place):
    def overtake():
        other.start()
        other.join(0.1)  # At some places, it waits for this thread.

    lock = holdfast.sync.connect().lock("a", shared=True)
    other = threading.Thread(target=lambda: lock.acquire().release())
    with Interleaving(overtake, place, modules="holdfast._client.ownership.sharing", event="line") as interleaving:
        lock.acquire()
    if not interleaving.has_acted:
        other.start()
    other.join()
    with pytest.raises(NotHeld):
        in_thread(token_of, lock)
    lock.release()


def test_job_of_a_second_permit_does_not_get_the_token_of_the_first(holdfast_sync_sim):
    with holdfast.sync.connect().semaphore("a", 2) as slots:
        in_thread(slots(lambda: None))
        with pytest.raises(NotHeld):
            in_thread(token_of, slots)


@pytest.mark.parametrize("kind", LOCKS)
def test_current_token_raises_the_loss_of_its_own_call(holdfast_sync_sim, kind):
    lock, contexts = LOCKS[kind](holdfast.sync.connect()), []

    @lock
    def lose():
        contexts.append(copy_context())
        holdfast.sync.connect().force_release("a", now=True)

    with contextlib.suppress(LockLost):
        lose()
    with lock, pytest.raises(LockLost):
        contexts[0].run(holdfast.current_token)


@pytest.mark.parametrize("kind", LOCKS)
def test_acquire_after_a_loss_in_a_block_serves_only_later_helpers(holdfast_sync_sim, kind):
    lock = LOCKS[kind](holdfast.sync.connect())
    with lock:
        earlier = copy_context()
        holdfast.sync.connect().force_release("a", now=True)
        with pytest.raises(LockLost):
            lock.release()
        lock.acquire()
        assert in_thread(copy_context().run, token_of, lock) == lock.token
        with pytest.raises(LockLost):
            in_thread(earlier.run, token_of, lock)
        lock.release()


async def test_helper_thread_does_not_count_as_the_running_task(holdfast_sim):
    async def other_holder(context):
        async with slots:
            return in_thread(context.run, token_of, slots)

    slots = (await holdfast.connect()).semaphore("a", 2)
    async with slots:
        assert await asyncio.create_task(other_holder(copy_context())) == slots.token


async def test_block_keeps_its_token_while_it_acquires_the_next_permit(holdfast_sim):
    slots = (await holdfast.connect()).semaphore("a", 2)
    async with slots:
        token, acquire = slots.token, asyncio.create_task(slots.acquire())
        await asyncio.sleep(1)
        assert slots.token == await asyncio.create_task(read(slots)) == token < acquire.result().token
    await acquire.result().release()


async def test_helper_gets_no_token_of_an_acquire_that_outlives_the_block(holdfast_sim):
    lock = (await holdfast.connect()).lock("a")
    async with lock:
        context = copy_context()
        await lock.release()
        acquire = asyncio.create_task(lock.acquire())
    await acquire
    with pytest.raises(NotHeld):
        in_thread(context.run, token_of, lock)
    await lock.release()


async def test_helper_follows_an_acquire_that_was_called_before_the_release(holdfast_sim):
    lock = (await holdfast.connect()).lock("a")
    async with lock:
        acquire = lock.acquire()
        await lock.release()
        await acquire
        assert await asyncio.create_task(read(lock)) == lock.token


def notes_of(work, *arguments):
    with pytest.raises((NotHeld, LockLost)) as raised:
        work(*arguments)
    return "".join(getattr(raised.value, "__notes__", ()))


@pytest.mark.parametrize("kind", KINDS)
async def test_task_of_an_earlier_block_learns_why_it_has_no_token(holdfast_sim, kind):
    lock = KINDS[kind](await holdfast.connect())
    with contextlib.suppress(KeyError):
        async with lock:
            context = copy_context()
            raise KeyError

    async def notes():
        return notes_of(token_of, lock)

    assert not await asyncio.create_task(notes(), context=context)
    async with lock:
        assert "earlier block" in await asyncio.create_task(notes(), context=context)
        assert "earlier block" in in_thread(context.run, notes_of, token_of, lock)


@pytest.mark.parametrize("kind", KINDS)
def test_thread_of_an_earlier_block_learns_why_it_has_no_token(holdfast_sync_sim, kind):
    lock = KINDS[kind](holdfast.sync.connect())
    with contextlib.suppress(KeyError), lock:
        context = copy_context()
        raise KeyError
    assert not in_thread(context.run, notes_of, token_of, lock)
    with lock:
        assert "earlier block" in in_thread(context.run, notes_of, token_of, lock)


@pytest.mark.parametrize("kind", LOCKS)
def test_helper_of_an_earlier_call_learns_why_it_has_no_token_or_id(holdfast_sync_sim, kind):
    lock = LOCKS[kind](holdfast.sync.connect())
    context = lock(copy_context)()

    @lock
    def later_call():
        assert "earlier block" in in_thread(context.run, notes_of, holdfast.current_token)
        assert "earlier block" in in_thread(context.run, notes_of, lambda: lock.id)

    later_call()


def test_helper_of_a_running_block_that_has_released_gets_no_note(holdfast_sync_sim):
    lock = holdfast.sync.connect().lock("a")
    with lock:
        lock.release()
        in_thread(lock.acquire)
        assert not in_thread(copy_context().run, notes_of, token_of, lock)
