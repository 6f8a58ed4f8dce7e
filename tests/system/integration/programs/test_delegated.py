"""A delegated hold on real servers, as other clients see it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from time import monotonic

import pytest
from redis.asyncio import Redis

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster
from holdfast.core.delegated import DelegatedHold
from holdfast.errors import LockTimeout, NotHeld, Unavailable
from holdfast_common.protocol.frames import Reason
from tests.system.integration.running import holdfast as command


class Agent:
    """A fake agent that keeps a delegated hold and reports its current user on request."""

    def __init__(self, client: holdfast.Client, name: str) -> None:
        self.core = client._transport.core
        self.hold = DelegatedHold(self.core, name, 30_000, 0, None, True, 16)
        self.is_used = True
        self.is_silent = False
        self.losses: list[Reason] = []

    async def acquire(self) -> Agent:
        granted = asyncio.get_running_loop().create_future()
        self.hold.acquire(granted, self)
        await granted
        assert self.hold.is_delegated
        return self

    def hold_recalled(self) -> None:
        if self.is_silent:
            return
        if self.is_used:
            self.hold.settle()
        else:
            self.hold.release(None)

    def hold_lost(self, reason: Reason, text: str) -> None:
        self.losses.append(reason)


@pytest.fixture
async def agent(service: LocalCluster, request: pytest.FixtureRequest) -> AsyncIterator[Agent]:
    async with holdfast.connect(service.url, service.api_key) as client:
        yield await Agent(client, f"delegated/{request.node.name}").acquire()


async def test_get_shows_current_user_of_delegated_hold(agent: Agent, client: holdfast.Client) -> None:
    agent.hold.metadata = b"job 7"
    token = agent.hold.grant_next()
    seen = await client.get(agent.hold.name)
    assert [(holder.token, holder.metadata, holder.delegated) for holder in seen.holders] == [(token, b"job 7", False)]
    with pytest.raises(LockTimeout):
        await client.lock(agent.hold.name, wait=0).acquire()


async def test_unused_delegated_hold_can_be_acquired_without_waiting(agent: Agent, client: holdfast.Client) -> None:
    agent.is_used = False
    async with client.lock(agent.hold.name, wait=0) as lock:
        assert lock.token > agent.hold.token


@pytest.mark.parametrize("is_used", [False, True])
async def test_redis_client_gets_delegated_lock_only_if_unused(
    agent: Agent, service: LocalCluster, is_used: bool
) -> None:
    agent.is_used = is_used
    async with Redis.from_url(service.resp_url) as redis:
        assert await redis.set(agent.hold.name, "mine", nx=True, px=30_000) is (None if is_used else True)
        token = await redis.execute_command("HOLDFAST.TOKEN", agent.hold.name, "mine")
    assert token is None if is_used else token > agent.hold.token


async def test_earlier_token_of_delegated_hold_is_not_valid(agent: Agent, client: holdfast.Client) -> None:
    before, token = agent.hold.token, agent.hold.grant_next()
    assert not await client.check(agent.hold.name, before)
    assert await client.check(agent.hold.name, token)
    with pytest.raises(NotHeld):
        await client.force_release(agent.hold.name, token=before)


@pytest.mark.long
async def test_unresponsive_agent_delays_other_clients_only_briefly(
    agent: Agent, client: holdfast.Client, service: LocalCluster, settings: dict[str, str]
) -> None:
    agent.is_silent = True
    name = agent.hold.name
    (listed,) = json.loads(command("list", name, "--json", environment=settings).stdout)
    assert listed["holders"][0]["delegated"]
    begun = monotonic()
    (holder,) = (await client.get(name)).holders
    assert holder.delegated
    assert 1 < monotonic() - begun < 4
    assert "delegated" in command("get", name, environment=settings).stdout
    with pytest.raises(Unavailable, match="could not determine the holder"):
        await client.check(name, agent.hold.token)
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        await admin.break_lock(name, "default", now=True)
    async with client.lock(name, wait=0):
        assert agent.losses == [Reason.FORCED]


async def test_admin_can_break_delegated_hold_in_use(agent: Agent, service: LocalCluster) -> None:
    token = agent.hold.grant_next()
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        await admin.break_lock(agent.hold.name, "default", reason="stuck")
        (_, note) = [record async for record in admin.audit(tenant="default", target=agent.hold.name)]
    assert note["before"] == {"holders": f"token {token} exclusive", "waiters": "0"}
    assert agent.losses == [Reason.FORCED]
