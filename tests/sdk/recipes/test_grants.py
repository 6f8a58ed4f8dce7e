"""Several callers share one recipe object. Each acquire returns its own grant, and ambiguous calls raise an error."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync

from .wire import in_use

ORDERS = ("{q}/1", "{q}/2")


async def offered(client):
    return [info.name async for info in client.list("{q}/") if info.marks]


@pytest.fixture
async def claim(client):
    await client.offer(*ORDERS)
    return client.claim_any(prefix="{q}/")


@pytest.fixture
async def worker():
    """Acquire in a task that stays alive, and return the grant."""
    tasks = []

    async def acquire(lock):
        granted = asyncio.Future()

        async def work():
            granted.set_result(await lock.acquire())
            await asyncio.Event().wait()

        tasks.append(asyncio.create_task(work()))
        return await granted

    yield acquire
    for task in tasks:
        task.cancel()


@pytest.mark.parametrize("finished", [0, 1])
async def test_helper_task_finishes_the_work_item_that_acquire_returned(client, claim, worker, finished):
    orders = [await claim.acquire(), await worker(claim)]
    await asyncio.shield(orders[finished].done())
    assert await offered(client) == [orders[1 - finished].name]
    assert orders[1 - finished].held


async def test_claim_that_holds_two_work_items_rejects_calls_from_an_unrelated_task(client, claim, worker):
    await worker(claim)
    await worker(claim)
    assert claim
    assert not claim.held
    for attribute in ("name", "token", "id", "lost"):
        with pytest.raises(holdfast.NotHeld, match="several grants"):
            getattr(claim, attribute)
    for call in (claim.done, claim.release):
        with pytest.raises(holdfast.NotHeld, match="several grants"):
            await call()
    assert await offered(client) == await in_use(client) == list(ORDERS)


async def test_claim_that_holds_one_work_item_can_be_used_from_any_task(client, claim, worker):
    for name in ORDERS:
        assert (await worker(claim)).name == claim.name
        await asyncio.shield(claim.done())
        assert claim.name == name
    assert await offered(client) == []


async def test_claim_acquired_under_wait_for_belongs_to_the_waiting_task(client, claim, worker):
    other = await worker(claim)
    await asyncio.wait_for(claim.acquire(), 60)
    await claim.done()
    assert await offered(client) == [other.name]


async def test_calling_done_twice_does_not_finish_the_work_item_of_another_task(client, claim, worker):
    other = await worker(claim)
    await claim.acquire()
    await claim.done()
    with pytest.raises(holdfast.NotHeld):
        await claim.done()
    assert await offered(client) == [other.name]


async def test_lost_work_item_is_not_confused_with_the_next_one_that_its_task_claims(sim, client, claim):
    first = await claim.acquire()
    await sim.expire(first.name)
    second = await claim.acquire()
    with pytest.raises(holdfast.LockLost):
        await first.done()
    assert second.held
    assert await offered(client) == list(ORDERS)


async def test_calling_acquire_on_a_finished_work_item_claims_the_next_one(client, claim):
    order = await claim.acquire()
    await order.done()
    await order.acquire()
    assert order.name == ORDERS[1]
    await order.done()
    assert await offered(client) == []


async def test_callback_of_one_work_item_is_not_called_for_another(sim, claim, worker):
    first, second, losses = await worker(claim), await worker(claim), []
    claim.on_lost(lambda _: losses.append("any"))
    first.on_lost(lambda _: losses.append("first"))
    await sim.expire(second.name)
    assert losses == ["any"]


async def test_lost_signal_obtained_before_acquire_reports_loss(sim, claim):
    lost = claim.lost
    await claim.acquire()
    await sim.expire(claim.name)
    assert lost.is_set()


async def test_job_that_lost_its_lock_cannot_record_success_for_the_run_that_replaced_it(sim, client, worker):
    job = client.once("job", every=3600, retry=True)
    first = await worker(job)
    await sim.expire("job")
    with pytest.raises(holdfast.LockLost):
        await first.release()
    second = await worker(job)
    with pytest.raises(holdfast.LockLost):
        await first.done()
    await second.release()
    assert await job.acquire(blocking=False)


@pytest.mark.parametrize(
    "recipe", [lambda client: client.election("a").campaign(), lambda client: client.lock_all(["a"])]
)
async def test_releasing_a_grant_that_has_ended_does_not_release_the_next_grant(client, worker, recipe):
    lock = recipe(client)
    first = await worker(lock)
    await first.release()
    second = await worker(lock)
    with pytest.raises(holdfast.NotHeld):
        await first.release()
    assert second.held


@pytest.mark.parametrize("released", [0, 1])
async def test_helper_task_releases_the_permit_that_acquire_returned(client, worker, released):
    semaphore = client.semaphore("pool", 2)
    permits = [await worker(semaphore), await worker(semaphore)]
    kept = sorted(holder.token for holder in (await client.get("pool")).holders)[1 - released]
    await asyncio.shield(permits[released].release())
    assert [holder.token for holder in (await client.get("pool")).holders] == [kept]


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_helper_thread_finishes_the_work_item_that_acquire_returned():
    client = holdfast.sync.connect()
    client.offer(*ORDERS)
    claim = client.claim_any(prefix="{q}/")
    with ThreadPoolExecutor(1) as worker, ThreadPoolExecutor(1) as helper:
        first, second = claim.acquire(), worker.submit(claim.acquire).result(10)
        with pytest.raises(holdfast.NotHeld, match="several grants"):
            helper.submit(claim.done).result(10)
        helper.submit(second.done).result(10)
        assert [info.name for info in client.list()] == [first.name]
        helper.submit(claim.done).result(10)
    assert list(client.list()) == []


@pytest.mark.parametrize("is_own_client", [False, True])
async def test_work_item_released_by_id_is_not_confused_with_that_of_another_task(
    client, other, claim, worker, is_own_client
):
    await claim.acquire()
    await (client if is_own_client else other).release(claim.id)
    second = await worker(claim)
    with pytest.raises(holdfast.NotHeld, match="several grants"):
        await asyncio.shield(claim.done())
    with pytest.raises(holdfast.LockLost):
        await claim.done()
    assert second.held


@pytest.mark.parametrize("is_own_client", [False, True])
async def test_late_release_after_a_release_by_id_leaves_the_next_holder_alone(client, other, worker, is_own_client):
    lock = await client.lock("a").acquire()
    await (client if is_own_client else other).release(lock.id)
    second = await worker(lock)
    with contextlib.suppress(holdfast.LockLost):
        await lock.release()
    assert await client.check("a", second.token)


async def test_late_release_of_a_lock_acquired_under_wait_for_leaves_the_next_holder_alone(sim, client, worker):
    lock = await asyncio.wait_for(client.lock("a").acquire(), 60)
    await sim.expire("a")
    second = await worker(lock)
    with pytest.raises(holdfast.LockLost):
        await lock.release()
    assert await client.check("a", second.token)


async def test_shielded_release_of_a_shared_semaphore_releases_the_permit_of_its_task(client, worker):
    semaphore = client.semaphore("pool", 2)
    kept = (await worker(semaphore)).token
    await semaphore.acquire()
    await asyncio.shield(semaphore.release())
    assert [holder.token for holder in (await client.get("pool")).holders] == [kept]


@pytest.mark.parametrize("helper", [asyncio.shield, asyncio.create_task])
async def test_run_is_recorded_when_a_helper_task_exits_the_block_of_the_job(client, helper):
    job, stack = client.once("job", every=3600, retry=True), contextlib.AsyncExitStack()
    await stack.enter_async_context(job)
    assert repr(job) == "<holdfast.Once 'job' held>"
    await helper(stack.aclose())
    assert await in_use(client) == []
    with pytest.raises(holdfast.NotDue):
        await job.acquire()


async def test_helper_task_exits_the_block_of_its_caller_or_raises_if_that_is_ambiguous(client, claim):
    entered = asyncio.Future()

    async def work():
        async with claim as order:
            entered.set_result(order)
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    other = await entered
    mine = await claim.__aenter__()
    with pytest.raises(holdfast.NotHeld, match="several grants"):
        await asyncio.shield(claim.__aexit__(None, None, None))
    await asyncio.create_task(claim.__aexit__(None, None, None))
    assert (mine.held, other.held) == (False, True)
    task.cancel()
