"""The SDK's seeded programs, with locks that a real agent holds."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from tests.sdk.ownership.test_random_programs import Tasks, Threads


@pytest.mark.long
async def test_callers_of_the_agent_are_never_inside_together(service, agent):
    url = f"holdfast+unix://{agent.path}"
    async with holdfast.connect(url, service.api_key, held_by="agent") as tasks:
        with holdfast.sync.connect(url, service.api_key) as threads:
            async with tasks.lock("nested", reentrant=True) as lock:
                assert lock.held_by == "agent"
            for kind in ("lock", "reentrant"):
                for seed in range(12):
                    await Tasks(tasks, kind, seed).run()
                    await asyncio.to_thread(Threads(threads, kind, seed).run)
