"""Tests the simulation in asynchronous tests."""

from __future__ import annotations

import asyncio
import os
from datetime import UTC, datetime, timedelta
from math import inf, nan
from typing import Any

import pytest
import uvloop

import holdfast
import holdfast.sync
from holdfast import Reason
from holdfast.testing import Simulation, Stalled, SyncSimulation
from holdfast_common.protocol.limits import WAITERS_PER_LOCK_MAX


async def hold(client: holdfast.Client, name: str) -> None:
    async with client.lock(name):
        await asyncio.Event().wait()


async def test_lock_is_renewed_for_simulated_hour(holdfast_sim: Simulation) -> None:
    async with holdfast.connect() as client, client.lock("a") as lock:
        await holdfast_sim.advance(timedelta(hours=1))
        assert await client.check("a", lock.token)
    assert holdfast_sim.now == datetime(2030, 1, 1, 1, tzinfo=UTC)


@pytest.mark.long
async def test_tasks_beyond_a_full_queue_get_the_lock_in_order(holdfast_sim: Simulation) -> None:
    count = WAITERS_PER_LOCK_MAX + 200
    client, order, go = await holdfast.connect(), [], asyncio.Event()

    async def work(number: int) -> None:
        async with client.lock("a"):
            order.append(number)
            await go.wait()

    tasks = asyncio.gather(*map(work, range(count)))
    await holdfast_sim.advance(1)
    assert (await client.get("a")).waiters == WAITERS_PER_LOCK_MAX
    go.set()
    await tasks
    assert order == list(range(count))


async def test_lock_passes_to_waiter_exactly_at_lease_deadline(holdfast_sim: Simulation) -> None:
    client = await holdfast.connect()
    first = await client.lock("a", ttl=30, renew=False).acquire()
    second = asyncio.create_task(client.lock("a").acquire())
    await holdfast_sim.advance(29.999)
    assert not first.held
    assert not second.done()
    await holdfast_sim.advance(0.001)
    assert second.result().held


async def test_forced_expiry_ends_one_lease_without_advancing_the_clock(holdfast_sim: Simulation) -> None:
    client, began = await holdfast.connect(), holdfast_sim.now
    bystander = await client.lock("b").acquire()
    holder = asyncio.create_task(hold(client, "a"))
    waiter = asyncio.create_task(client.lock("a", wait=1).acquire())
    await holdfast_sim.expire("a")
    with pytest.raises(holdfast.LockLost) as lost:
        holder.result()
    assert lost.value.reason == Reason.EXPIRED
    assert waiter.result().held
    assert bystander.held
    assert holdfast_sim.now == began


async def test_forced_expiry_starts_the_lock_delay(holdfast_sim: Simulation) -> None:
    client = await holdfast.connect()
    lock = await client.lock("a", lock_delay=5).acquire()
    await holdfast_sim.advance(7)
    await holdfast_sim.expire(lock.name)
    await holdfast_sim.advance(4.9)
    assert await client.try_lock("a") is None
    await holdfast_sim.advance(0.1)
    assert await client.try_lock("a")


async def test_forced_expiry_ends_all_locks_of_the_lease(holdfast_sim: Simulation) -> None:
    async with holdfast.connect() as client, client.session() as session:
        locks = [session.lock("{t}a", shared=True), client.lock("{t}a", shared=True), session.lock("{t}b")]
        for lock in locks:
            await lock.acquire()
        await holdfast_sim.expire("{t}a")
        assert [lock.lost.value for lock in locks] == [Reason.EXPIRED] * 3
        assert [info async for info in client.list()] == []


async def test_lock_stolen_from_inside_its_own_block_stays_with_the_thief(holdfast_sim: Simulation) -> None:
    client = await holdfast.connect()
    with pytest.raises(holdfast.LockLost) as lost:
        async with client.lock("a"):
            await holdfast_sim.steal("a")
    assert lost.value.reason == Reason.STOLEN
    await holdfast_sim.advance(100)
    assert await client.try_lock("a") is None


@pytest.mark.parametrize(("seconds", "survives"), [(25, True), (31, False)])
async def test_lock_survives_outage_shorter_than_ttl(holdfast_sim: Simulation, seconds: int, survives: bool) -> None:
    client, changes = await holdfast.connect(), []
    client.on_connection(changes.append)
    lock = await client.lock("a", ttl=30).acquire()
    await holdfast_sim.cut_off("a")
    await holdfast_sim.advance(seconds)
    await holdfast_sim.heal("a")
    await holdfast_sim.advance(60)
    assert lock.held == await lock.locked() == survives
    assert changes == [False, True]


async def test_global_outage_affects_new_clients(holdfast_sim: Simulation) -> None:
    began = holdfast_sim.now
    await holdfast_sim.cut_off()
    with pytest.raises(holdfast.Unavailable, match="the test has cut"):
        async with holdfast_sim.skipping():
            await holdfast.connect(timeout=5)
    assert holdfast_sim.now - began == timedelta(seconds=5)
    await holdfast_sim.heal()
    assert (await holdfast.connect()).connected


async def test_paused_holder_learns_of_loss_on_resume(holdfast_sim: Simulation) -> None:
    holder = asyncio.create_task(hold(await holdfast.connect(), "a"))
    await holdfast_sim.pause("a")
    await holdfast_sim.advance(31)
    assert await (await holdfast.connect()).try_lock("a")
    assert not holder.done()
    await holdfast_sim.resume("a")
    assert isinstance(holder.exception(), holdfast.LockLost)


async def test_paused_client_sends_nothing(holdfast_sim: Simulation) -> None:
    client, other = await holdfast.connect(), await holdfast.connect()
    lock = await client.lock("a").acquire()
    await holdfast_sim.pause(client)
    release = asyncio.create_task(lock.release())
    await holdfast_sim.advance(1)
    assert (await other.get("a")).holders
    await holdfast_sim.resume(client)
    assert release.done()
    assert not (await other.get("a")).holders


async def test_watch_catches_up_after_outage(holdfast_sim: Simulation) -> None:
    watch = (await holdfast.connect()).watch("a")
    assert not (await anext(watch)).holders
    await holdfast_sim.cut_off()
    stolen = await holdfast_sim.steal("a")
    await holdfast_sim.heal()
    assert (await anext(watch)).holders[0].token == stolen.token
    await stolen.release()
    assert not (await anext(watch)).holders


async def test_close_and_release_by_id_need_no_simulated_time(holdfast_sim: Simulation) -> None:
    other = await holdfast.connect()
    async with holdfast.connect() as client:
        locks = [await client.lock(f"n{number}").acquire() for number in range(9)]
        await other.release(locks[0].id)
        assert len([info async for info in other.list()]) == 8
    assert [info async for info in other.list()] == []


async def test_async_and_sync_clients_share_locks_regardless_of_url(holdfast_sim: Simulation) -> None:
    lock = holdfast.sync.connect("holdfast+unix:///nonexistent/agent.sock").lock("a").acquire()
    client = await holdfast.connect("holdfasts://simulation.invalid", "hf_other")
    waiter = asyncio.create_task(client.lock("a").acquire())
    await holdfast_sim.advance(100)
    assert not waiter.done()
    lock.release()
    assert (await waiter).held


def test_runs_are_deterministic_with_asyncio_and_uvloop() -> None:
    async def run() -> list[object]:
        history: list[object] = []

        async def work(number: int) -> None:
            async with holdfast.connect() as client:
                lock = await client.lock("a", ttl=3, renew=False).acquire()
                history.append((number, lock.token, client.session().id, sim.now))
                await lock.lost

        with Simulation() as sim:
            async with sim.skipping():
                await asyncio.gather(*map(work, range(5)))
        return history

    def run_with(new_loop: Any) -> list[object]:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            return runner.run(run())

    first = run_with(asyncio.new_event_loop)
    assert len(first) == 5
    assert first == run_with(asyncio.new_event_loop) == run_with(uvloop.new_event_loop)


async def test_call_that_needs_simulated_time_raises_stalled() -> None:
    with Simulation(stall_after=0.3) as sim:
        await sim.cut_off()
        with pytest.raises(Stalled, match="skipping"):
            await holdfast.connect()


async def test_exit_closes_clients_and_restores_environment() -> None:
    before = dict(os.environ)
    with Simulation() as sim:
        client = await holdfast.connect()
        await sim.steal("a")
        waiter = asyncio.create_task(client.lock("a").acquire())
        await sim.advance()
    with pytest.raises(holdfast.ClientClosed):
        await waiter
    assert os.environ == before
    with pytest.raises(holdfast.InvalidArgument, match="not a service URL"):
        holdfast.connect("nonsense", "hf_key")
    with pytest.raises(RuntimeError, match="does not run"):
        await sim.steal("a")


async def test_invalid_arguments_give_clear_errors(holdfast_sim: Simulation) -> None:
    for seconds in (-1, nan, inf, "1h"):
        with pytest.raises(holdfast.InvalidArgument, match="number of seconds"):
            await holdfast_sim.advance(seconds)
    with pytest.raises(holdfast.NotHeld, match="'typo'"):
        await holdfast_sim.expire("typo")
    with pytest.raises(holdfast.InvalidArgument, match="must be a lock name"):
        await holdfast_sim.pause(3)
    with pytest.raises(holdfast.InvalidArgument, match="time zone"):
        Simulation(start=holdfast_sim.now.replace(tzinfo=None))
    with pytest.raises(RuntimeError, match="holdfast_sim"):
        SyncSimulation().advance(1)
