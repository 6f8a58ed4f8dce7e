"""A grant that ``gather`` or ``shield`` has acquired for a task stays that task's after its loss, like a direct one."""

import asyncio

import pytest

import holdfast
from holdfast import LockLost, LockTimeout, NotHeld

TTL_S = 300
KINDS = {
    "lock": lambda client, **options: client.lock("a", **options),
    "reentrant": lambda client, **options: client.lock("a", reentrant=True, **options),
    "semaphore": lambda client, **options: client.semaphore("a", 1, **options),
    "lock_all": lambda client, **options: client.lock_all(["a", "b"], **options),
    "claim": lambda client, **options: client.claim_any(["a"], **options),
}
HELPERS = {"direct": lambda call: call, "gather": asyncio.gather, "shield": asyncio.shield}

each_helper = pytest.mark.parametrize("helper", HELPERS.values(), ids=HELPERS)


@pytest.fixture
async def client(holdfast_sim):
    return await holdfast.connect()


async def revoke(holdfast_sim):
    """Take the lock from its holder, who keeps others out until it releases the lock or the lease ends."""
    await (await holdfast.connect()).force_release("a")
    await holdfast_sim.advance(1)


async def start_holder(lock, helper):
    """Start a task that holds the lock until the returned event is set."""
    has_lock, may_release = asyncio.Event(), asyncio.Event()

    async def hold():
        await helper(lock.acquire())
        has_lock.set()
        await may_release.wait()
        await lock.release()

    task = asyncio.create_task(hold())
    await has_lock.wait()
    return task, may_release


async def enter(lock):
    async with lock:
        pass


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("use", [enter, lambda lock: lock.acquire()], ids=["block", "acquire"])
@each_helper
async def test_other_task_waits_until_the_holder_has_released_its_revoked_grant(
    holdfast_sim, client, kind, helper, use
):
    lock = KINDS[kind](client, ttl=TTL_S, wait=5)
    holder, may_release = await start_holder(lock, helper)
    await revoke(holdfast_sim)
    async with holdfast_sim.skipping():
        with pytest.raises(LockTimeout):
            await use(lock)
    may_release.set()
    with pytest.raises(LockLost):
        await holder
    await use(lock)


@each_helper
async def test_refused_acquire_does_not_free_the_lock_that_an_ended_session_has_spared(holdfast_sim, client, helper):
    session, other = client.session(ttl=TTL_S), await holdfast.connect()
    lock = session.lock("a")
    holder, may_release = await start_holder(lock, helper)
    await session.end()
    with pytest.raises(holdfast.SessionLost):
        await lock.acquire()
    assert await other.try_lock("a") is None
    may_release.set()
    with pytest.raises(LockLost):
        await holder
    assert await other.lock("a", wait=5).acquire()


@each_helper
async def test_stray_release_of_a_failed_caller_does_not_take_the_holders_loss(holdfast_sim, client, helper):
    lock = client.lock("a", ttl=TTL_S, wait=5)
    holder, may_release = await start_holder(lock, helper)
    await revoke(holdfast_sim)
    async with holdfast_sim.skipping():
        assert not await lock.acquire(timeout=1)
    with pytest.raises(NotHeld):
        await asyncio.shield(lock.release())
    assert await (await holdfast.connect()).try_lock("a") is None
    may_release.set()
    with pytest.raises(LockLost):
        await holder


@pytest.mark.parametrize("is_in_copy", [False, True])
@pytest.mark.parametrize("again", [None, *HELPERS])
@pytest.mark.parametrize("helper", [asyncio.gather, asyncio.shield])
async def test_task_does_not_wait_for_its_own_revoked_grant(holdfast_sim, client, helper, again, is_in_copy):
    lock = client.lock("a", ttl=TTL_S, wait=5)
    if is_in_copy:  # The task arrives while another one uses the object.
        holder, may_release = await start_holder(lock, helper)
        asyncio.get_running_loop().call_later(0.01, may_release.set)
    await helper(lock.acquire())
    await revoke(holdfast_sim)
    await (enter(lock) if again is None else HELPERS[again](lock.acquire()))
    if is_in_copy:
        await holder


@each_helper
async def test_task_that_the_holder_awaits_does_not_free_the_revoked_grant(holdfast_sim, client, helper):
    lock = client.lock("a", ttl=TTL_S, wait=5)
    await helper(lock.acquire())
    await revoke(holdfast_sim)
    async with holdfast_sim.skipping():
        with pytest.raises(LockTimeout):
            await asyncio.gather(enter(lock))


@each_helper
async def test_task_finds_its_own_revoked_grant_among_those_of_many_others(holdfast_sim, client, helper):
    permits = client.semaphore("a", 40, ttl=TTL_S, wait=5)
    await helper(permits.acquire())
    first = await start_holder(permits, helper)
    await permits.release()
    await helper(permits.acquire())
    others = [first, *[await start_holder(permits, helper) for _ in range(38)]]
    await revoke(holdfast_sim)
    await permits.acquire()
    for holder, may_release in others:
        may_release.set()
        with pytest.raises(LockLost):
            await holder
