"""Behaviour that all recipes share: cancellation, timeouts, losses, closing, and clusters that are too old."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast.testing import Simulation
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import GroupRole, Msg

from .wire import Wire, in_use

Recipe = Callable[[Client], holdfast.Lock]
RECIPES: dict[str, Recipe] = {
    "once": lambda client: client.once("x/1", every=0.1, wait=5),
    "once with retry": lambda client: client.once("x/1", every=0.1, wait=5, retry=True),
    "claim": lambda client: client.claim_any(["x/1"], wait=5),
    "claim by prefix": lambda client: client.claim_any(prefix="x/", wait=5),
    "lock_all": lambda client: client.lock_all(["a", "x/1", "z"], wait=5),
    "campaign": lambda client: client.election("x/1").campaign(wait=5),
}


@pytest.fixture(params=RECIPES)
async def lock(request: pytest.FixtureRequest, client: Client, other: Client) -> holdfast.Lock:
    await other.offer("x/1")
    return RECIPES[request.param](client)


async def use(lock: holdfast.Lock, *, for_ever: bool = False) -> None:
    async with lock:
        if for_ever:
            await asyncio.Event().wait()


@pytest.mark.long
@pytest.mark.parametrize("contended", [False, True])
async def test_cancellation_at_any_step_leaves_nothing_held(
    sim: Simulation, other: Client, lock: holdfast.Lock, contended: bool
) -> None:
    for turns in range(100):
        blocker = await other.lock("x/1" if contended else "y").acquire()
        task = asyncio.create_task(use(lock))
        for turn in range(turns):
            if turn == 15:
                blocker._grant.cancel_or_release()
            await asyncio.sleep(0)
        if not task.cancel():
            await task
            return
        blocker._grant.cancel_or_release()
        await sim.advance(0.1)
        assert task.cancelled()
        assert await in_use(other) == []
    pytest.fail("the task never completed")


async def test_timeout_leaves_nothing_held(sim: Simulation, other: Client, lock: holdfast.Lock) -> None:
    async with other.lock("x/1"), sim.skipping():
        with pytest.raises(holdfast.LockTimeout):
            await use(lock)
    assert await in_use(other) == []


async def test_outage_during_limited_wait_raises_unavailable(sim: Simulation, lock: holdfast.Lock) -> None:
    await sim.cut_off()
    task = asyncio.create_task(use(lock))
    await sim.advance(6)
    assert isinstance(task.exception(), holdfast.Unavailable)


async def test_losing_one_lock_ends_the_block_and_releases_the_others(
    sim: Simulation, other: Client, lock: holdfast.Lock
) -> None:
    task = asyncio.create_task(use(lock, for_ever=True))
    await sim.advance(100)
    await other.force_release("x/1", reason="enough")
    with pytest.raises(holdfast.LockLost, match=r"'x/1'.*enough"):
        await task
    await sim.advance()
    assert await in_use(other) == []


async def test_entering_block_after_loss_raises_lock_lost(sim: Simulation, lock: holdfast.Lock) -> None:
    grant = await lock.acquire()
    await sim.expire("x/1")
    with pytest.raises(holdfast.LockLost):
        await use(grant)


async def test_closing_client_fails_waiting_acquire(
    sim: Simulation, client: Client, other: Client, lock: holdfast.Lock
) -> None:
    async with other.lock("x/1"):
        task = asyncio.create_task(use(lock))
        await sim.advance()
        await client.close()
        with pytest.raises(holdfast.ClientClosed):
            await task
    assert await in_use(other) == []


@pytest.mark.parametrize("level", [3, 8])
async def test_recipes_raise_version_mismatch_instead_of_sending_a_request_to_an_older_cluster(
    client: Client, wire: Wire, level: int
) -> None:
    wire.link.core.message(Msg.ROLES, 0, 0, encode([GroupRole(group, 2, 1, True, level) for group in (1, 2, 3)]))
    errors = await asyncio.gather(
        use(client.once("a", every=1)), use(client.claim_any(prefix="a/")), client.try_any(["a"]), client.offer("a/1"),
        client.withdraw("a/1"), client.gate("a", 1), client.election("a").candidates(), return_exceptions=True,
    )  # fmt: skip
    assert all(isinstance(error, holdfast.VersionMismatch) and "upgrade the cluster" in str(error) for error in errors)
    assert wire.batches == []
