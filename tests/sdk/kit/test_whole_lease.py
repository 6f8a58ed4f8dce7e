"""Tests that a lease starts whole after a wait, in simulated time."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync

KINDS = {
    "exclusive": lambda client: client.lock("{b}", ttl=18, renew=False),
    "shared": lambda client: client.lock("{b}", ttl=18, renew=False, shared=True),
    "tree": lambda client: client.lock("{b}", ttl=18, renew=False, tree=True),
    "semaphore": lambda client: client.semaphore("{b}", 2, ttl=18, renew=False),
    "claim": lambda client: client.claim_any(["{b}"], ttl=18, wait=60),
    "set": lambda client: client.lock_all(["a", "{b}", "{c}"], ttl=18),
    "once": lambda client: client.once("{b}", every=3600, ttl=18, wait=60),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_task_gets_a_whole_lease_after_a_wait(holdfast_sim, kind):
    first, second = await holdfast.connect(), await holdfast.connect()
    blocker = await first.lock("{b}").acquire()

    async def remaining():
        async with KINDS[kind](second) as lock:
            return lock.remaining()

    waiting = asyncio.create_task(remaining())
    await holdfast_sim.advance(11)
    await blocker.release()
    assert 17.5 < await waiting < 18


@pytest.mark.parametrize("kind", KINDS)
def test_thread_gets_a_whole_lease_after_a_wait(holdfast_sync_sim, kind):
    first, second = holdfast.sync.connect(), holdfast.sync.connect()
    blocker = first.lock("{b}").acquire()

    def remaining():
        with KINDS[kind](second) as lock:
            return lock.remaining()

    waiting = holdfast_sync_sim.spawn(remaining)
    holdfast_sync_sim.advance(5)
    blocker.release()
    assert 17.5 < waiting.result(30) < 18
