"""Tests the wait of ``holdfast acquire`` in simulated time."""

from __future__ import annotations

import asyncio
from functools import partial

import holdfast
from holdfast.testing.fixtures import holdfast_sim
from holdfast_cli.commands.lock import acquire_lock
from holdfast_cli.commands.pipeline import QUEUED_TTL_S_MAX, _try_then_queue

__all__ = ["holdfast_sim"]


async def test_waiter_queues_again_after_an_outage_that_outlasts_its_lease(holdfast_sim):
    other, client = await holdfast.connect(), await holdfast.connect()
    blocker = await other.lock("a").acquire()
    request = partial(acquire_lock, client, "a", False, False, None)
    waiting = asyncio.create_task(_try_then_queue(client, request, 600, 600))
    await holdfast_sim.advance(1)
    await holdfast_sim.cut_off(client)
    await holdfast_sim.advance(2 * QUEUED_TTL_S_MAX)
    assert (await other.get("a")).waiters == 0
    await holdfast_sim.heal(client)
    await holdfast_sim.advance(15)
    assert (await other.get("a")).waiters == 1
    await blocker.release()
    await (await waiting).release()
