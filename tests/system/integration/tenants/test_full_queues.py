"""More callers than the quotas ``waiters`` and ``waiters_per_lock`` allow all get their turn."""

from __future__ import annotations

import asyncio
import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.support.agent import AgentProcess

CALLERS = 12


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 4, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def agent_url(cluster):
    with tempfile.TemporaryDirectory() as folder:
        agent = AgentProcess(Path(folder) / "agent", env=os.environ | cluster.environment)
        agent.start()
        yield agent.url
        agent.stop()


@pytest.fixture(params=["waiters", "waiters_per_lock"])
def quota(request):
    return request.param


@pytest.fixture
async def key(cluster, quota):
    """A tenant's API key. With one waiter for four groups, most groups have a share of 0."""
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        return (await admin.create_tenant(f"t{os.urandom(6).hex()}", **{quota: 1})).api_key


async def in_session(client):
    async with client.session() as session, session.lock("a"):
        await asyncio.sleep(0)


async def in_block(lock):
    async with lock:
        await asyncio.sleep(0)


KINDS = {
    "lock": lambda client: in_block(client.lock("a")),
    "semaphore": lambda client: in_block(client.semaphore("a", 2)),
    "session": in_session,
    "lock_all": lambda client: in_block(client.lock_all(["a", "b", "c"])),
    "claim": lambda client: in_block(client.claim_any(["a", "b"])),
    "election": lambda client: in_block(client.election("a").campaign("leader")),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_all_tasks_get_their_turn(cluster, key, kind):
    async with holdfast.connect(cluster.url, key) as client, asyncio.timeout(60):
        await asyncio.gather(*(KINDS[kind](client) for _ in range(CALLERS)))


@pytest.mark.parametrize("held_by", ["client", "agent"])
async def test_tasks_keep_their_order_for_each_name_behind_an_agent(agent_url, key, held_by):
    order = {name: [] for name in "abcdef"}

    async def work(name, number):
        async with client.lock(name):
            order[name].append(number)
            await asyncio.sleep(0)

    async with holdfast.connect(agent_url, key, held_by=held_by) as client, asyncio.timeout(60):
        await work("a", -1)  # Connect first.
        await asyncio.gather(*(work(name, number) for number in range(CALLERS) for name in order))
    assert order == {name: sorted(numbers) for name, numbers in order.items()}


@pytest.mark.parametrize("has_agent", [False, True])
def test_all_threads_get_their_turn(cluster, agent_url, key, has_agent):
    def work(_):
        with client.lock("a", wait=60) as lock:
            return lock.token

    url = agent_url if has_agent else cluster.url
    with holdfast.sync.connect(url, key) as client, ThreadPoolExecutor(CALLERS) as pool:
        assert len(set(pool.map(work, range(3 * CALLERS)))) == 3 * CALLERS


async def test_wait_ends_with_the_quota_and_http_is_refused_at_once(cluster, agent_url, key, quota):
    async with holdfast.connect(cluster.url, key) as client, client.lock("a"), asyncio.timeout(60):
        queued = asyncio.create_task(in_block(client.lock("a")))
        while not (await client.get("a")).waiters:
            await asyncio.sleep(0.01)
        for url in (cluster.url, agent_url):
            with holdfast.sync.connect(url, key) as other, pytest.raises(holdfast.QuotaExceeded, match=quota) as caught:
                await asyncio.to_thread(other.lock("a", wait=0.7).acquire)
            assert (caught.value.which, caught.value.limit) == (quota, 1)
        async with httpx.AsyncClient(base_url=cluster.http_url, headers={"Authorization": f"Bearer {key}"}) as http:
            response = await http.post("/v1/acquire", json={"name": "a", "wait_ms": 240_000})
        assert (response.status_code, response.json()["code"]) == (429, "quota-exceeded")
        queued.cancel()
