"""Tests the wait of ``holdfast acquire`` in simulated time."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import holdfast
import holdfast.sync
from holdfast.testing.fixtures import holdfast_sim, holdfast_sync_sim
from holdfast_cli.commands import pipeline
from holdfast_cli.commands.lock import acquire_lock
from holdfast_cli.commands.pipeline import QUEUED_TTL_S_MAX, _try_then_queue

__all__ = ["holdfast_sim", "holdfast_sync_sim"]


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


@pytest.mark.parametrize("outage_s", [15, 700])
def test_acquire_waits_out_an_outage_that_begins_after_the_grant(holdfast_sync_sim, monkeypatch, capsys, outage_s):
    wait_for_lock = pipeline.wait_for_lock

    async def cut_off_after_grant(client, *arguments):
        monkeypatch.setattr(pipeline, "wait_for_lock", wait_for_lock)
        held = await wait_for_lock(client, *arguments)
        client._transport.cut_off()
        client._core.after(outage_s * 1000, client._transport.heal)
        return held

    monkeypatch.setattr(pipeline, "wait_for_lock", cut_off_after_grant)
    with holdfast_sync_sim.skipping(all_threads=True):
        assert pipeline.acquire("a", ttl="30s", wait="1h") == 0
    assert holdfast.sync.connect().check(capsys.readouterr().out.strip())
