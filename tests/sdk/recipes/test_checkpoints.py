"""Checkpoints in both Python clients."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from holdfast import CheckpointInfo, Client
from holdfast._steps import checkpoint
from holdfast.testing import Simulation, SyncSimulation
from holdfast_common.protocol.frames import Kind, Reason

from .wire import Wire


async def stored(client: Client, name: str = "a") -> bytes | None:
    checkpoint = (await client.get(name)).checkpoint
    return checkpoint and checkpoint.data


async def test_next_holder_loads_the_last_save(client: Client, other: Client) -> None:
    async with client.lock("a") as lock:
        assert await lock.load_checkpoint() == b""
        await lock.save_checkpoint("é")
        await lock.save_checkpoint(b"\xff")
        token = lock.token
    assert (await other.get("a")).checkpoint == CheckpointInfo(b"\xff", token, restored=False)
    async with other.lock("a") as lock:
        assert await lock.load_checkpoint() == b"\xff"
        await lock.save_checkpoint("")
    assert [info async for info in other.list()] == []


def test_threads_load_and_save_under_each_kind_of_hold(holdfast_sync_sim: SyncSimulation) -> None:
    with holdfast.sync.connect() as client, client.session() as session:
        client.offer("{work}/a")
        holds = [
            client.lock("{work}/a"), session.lock("{work}/a"), client.lock("{work}/a", reentrant=True),
            client.lock("{work}/a", tree=True), client.election("{work}/a").campaign(),
            client.once("{work}/a", every=60),
            client.claim_any(prefix="{work}/"),
        ]  # fmt: skip
        for number, hold in enumerate(holds):
            with hold as held:
                assert int(held.load_checkpoint() or 0) == number
                held.save_checkpoint(str(number + 1))


async def test_failed_job_keeps_its_saves(sim: Simulation, client: Client) -> None:
    with pytest.raises(ZeroDivisionError):
        async with client.once("a", every=60, retry=True) as run:
            await run.save_checkpoint("7")
            raise ZeroDivisionError
    async with client.once("a", every=60, retry=True) as run:
        assert await run.load_checkpoint() == b"7"


async def test_refused_data_and_holds_leave_the_checkpoint(client: Client) -> None:
    async with client.lock("a") as lock:
        await lock.save_checkpoint("old")
        for data, cause in (("x" * 1025, "at most 1024 bytes, got 1025"), (7, "bytes or a string, got int")):
            with pytest.raises(holdfast.InvalidArgument, match=f"a checkpoint must be {cause}"):
                await lock.save_checkpoint(data)
    for hold in (client.lock("a", shared=True), client.semaphore("a", 1)):
        async with hold as held:
            assert await held.load_checkpoint() == b"old"
            with pytest.raises(holdfast.InvalidArgument, match="exclusively"):
                await held.save_checkpoint("new")
            assert held.held
    async with client.lock_all(["a", "b"]) as both:
        with pytest.raises(holdfast.InvalidArgument, match=r"client\.lock\(name\)"):
            await both.save_checkpoint("new")
    with pytest.raises(holdfast.NotHeld):
        await lock.save_checkpoint("new")
    assert await stored(client) == b"old"


async def test_save_that_a_steal_overtakes_loses_the_lock(sim: Simulation, client: Client, other: Client) -> None:
    lock = await client.lock("a").acquire()
    await lock.save_checkpoint("old")
    await sim.cut_off(client)
    thief = await sim.steal("a")
    saving = asyncio.create_task(lock.save_checkpoint("late"))
    await sim.heal(client)
    with pytest.raises(holdfast.LockLost):
        await saving
    assert not lock.held
    assert await thief.load_checkpoint() == b"old"


async def test_save_of_a_broken_lock_gives_the_reason(sim: Simulation, client: Client, other: Client) -> None:
    lock = await client.lock("a").acquire()
    await sim.cut_off(client)
    await other.force_release("a")
    saving = asyncio.create_task(lock.save_checkpoint("late"))
    await sim.heal(client)
    with pytest.raises(holdfast.LockLost) as lost:
        await saving
    assert (lost.value.reason, await stored(other)) == (Reason.FORCED, None)


async def test_late_task_of_an_earlier_grant_cannot_save(client: Client) -> None:
    lock, may_go = client.lock("a"), asyncio.Event()

    async def late() -> None:
        await may_go.wait()
        await lock.save_checkpoint("stale")

    async with lock:
        task = asyncio.create_task(late())
    async with lock:
        may_go.set()
        with pytest.raises(holdfast.NotHeld):
            await task
    assert await stored(client) is None


async def test_concurrent_saves_keep_their_order_after_another_user_of_the_token(client: Client) -> None:
    async with client.session() as session, session.lock("a", reentrant=True) as first:
        for number in range(5):
            await first.save_checkpoint(f"first {number}")
        async with session.lock("a", reentrant=True) as second:
            await asyncio.gather(*(second.save_checkpoint(f"second {number}") for number in range(3)))
            assert await second.load_checkpoint() == b"second 2"
        await first.save_checkpoint("first again")
        assert await first.load_checkpoint() == b"first again"


@pytest.mark.parametrize("is_applied", [False, True])
async def test_abandoned_saves_never_undo_a_later_one_of_another_lock_object(
    sim: Simulation, client: Client, wire: Wire, is_applied: bool
) -> None:
    async with client.session(ttl=600) as session, session.lock("a", reentrant=True) as first:
        second = await session.lock("a", reentrant=True).acquire()
        wire.cut_off_at(Kind.MARK, is_applied=is_applied)
        abandoned = [asyncio.create_task(first.save_checkpoint(f"abandoned {number}")) for number in range(3)]
        await sim.advance(0.1)
        for task in abandoned:
            task.cancel()
        later = asyncio.create_task(second.save_checkpoint("later"))
        await sim.heal(client)
        await later
        await sim.advance(30)
        assert await first.load_checkpoint() == b"later"


async def test_late_save_after_a_refused_one_does_not_undo_another_clients_save(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    async with client.lock("a", ttl=600) as lock:
        await lock.save_checkpoint("first")
        with pytest.raises(holdfast.InvalidArgument):
            await lock.save_checkpoint("x" * 2000)
        wire.cut_off_at(Kind.MARK, 2)
        late = asyncio.create_task(lock.save_checkpoint("late"))
        await sim.advance(0.1)
        late.cancel()
        assert await checkpoint.save(other._transport, "a", lock.token, "later", 1, may_renumber=True) == 2
        await sim.heal(client)
        await sim.advance(5)
        assert await lock.load_checkpoint() == b"later"


async def test_own_saves_need_one_request_each(client: Client, wire: Wire) -> None:
    async with client.lock("a") as lock:
        for number in range(5):
            await lock.save_checkpoint(str(number))
    assert wire.count(Kind.MARK) == 5


async def test_cached_read_and_watch_show_each_save(sim: Simulation, client: Client, other: Client) -> None:
    seen = []

    async def watch() -> None:
        async for info in other.watch("a"):
            seen.append((info.held, info.checkpoint and info.checkpoint.data))

    assert (await other.get("a", cache=True)).checkpoint is None
    watching = asyncio.create_task(watch())
    await sim.advance(2)
    async with client.lock("a") as lock:
        for data in "12":
            await sim.advance(1)
            await lock.save_checkpoint(data)
        await sim.advance(1)
    await sim.advance(1)
    assert seen == [(False, None), (True, None), (True, b"1"), (True, b"2"), (False, b"2")]
    assert [(await other.get("a", cache=True)).checkpoint.data for _ in range(3)] == [b"2"] * 3
    watching.cancel()
