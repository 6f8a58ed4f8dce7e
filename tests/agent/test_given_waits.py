"""Tests that a given wait covers an outage for each kind of client, with and without an agent."""

from __future__ import annotations

import asyncio
import os

import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.messages import Refusal
from tests.sdk.service import KEY, Service
from tests.support.agent import AgentProcess

OUTAGE_S = 6.5
"""An outage that outlasts the agent's own timeout, and the TTL."""

pytestmark = pytest.mark.long


async def in_task(url, name, held_by, wait):
    client = holdfast.connect(url, KEY, lazy=True, timeout=2, held_by=held_by)
    async with client, client.lock(name, ttl=3, wait=wait) as lock:
        return lock.held_by


def in_thread(url, name):
    with holdfast.sync.connect(url, KEY, lazy=True, timeout=2) as client, client.lock(name, ttl=3, wait=60) as lock:
        return lock.held_by


@pytest.mark.parametrize("outage", ["no router", "no majority"])
async def test_acquire_that_starts_in_an_outage_gets_its_lock(tmp_path, outage):
    service = Service()
    await service.start()
    agent = AgentProcess(tmp_path / "agent.sock", env={**os.environ, "HOLDFAST_URL": service.url})
    await asyncio.to_thread(agent.start)
    try:
        service.deaf = outage == "no router"
        service.refuse = lambda group, kinds: Refusal(Code.OUTCOME_UNKNOWN, "no majority")
        calls = asyncio.gather(
            in_task(service.url, "a", "client", 60),
            in_task(agent.url, "b", "client", 60),
            in_task(agent.url, "c", "agent", 60),
            asyncio.to_thread(in_thread, service.url, "d"),
            asyncio.to_thread(in_thread, agent.url, "e"),
        )
        too_short = asyncio.gather(
            in_task(agent.url, "f", "agent", 3), in_task(service.url, "g", "client", None), return_exceptions=True
        )
        await asyncio.wait([calls], timeout=OUTAGE_S)
        assert not calls.done()
        assert [type(error) for error in await too_short] == [holdfast.Unavailable] * 2
        service.deaf, service.refuse = False, lambda group, kinds: None
        assert await calls == ["client", "client", "agent", "client", "agent"]
    finally:
        await asyncio.to_thread(agent.stop)
        await service.stop()
