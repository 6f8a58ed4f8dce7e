"""Bills and refusals match the calls that clients have made, however often a call was attempted."""

import asyncio
import csv
import os
import re
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from uuid import uuid4

import grpc
import httpx
import pytest
import redis.asyncio
from google.protobuf.duration_pb2 import Duration

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.admin.days import csv_rows
from tests.router.grpc.calling import Api
from tests.support.agent import AgentProcess

pytestmark = pytest.mark.long

TTL_S = 600
"""Long enough that no test pays for a renewal."""
INTERFACES = ("sdk", "agent", "http", "grpc", "redis")


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 4, 1), history_size="64MiB", history_interval=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def agent_url(cluster):
    with tempfile.TemporaryDirectory() as folder:
        agent = AgentProcess(Path(folder) / "agent", env=os.environ | cluster.environment)
        agent.start()
        yield agent.url
        agent.stop()


class Shop:
    """A tenant with a client for each interface."""

    def __init__(self, cluster, admin, made, clients):
        self.cluster, self.admin, self.id, self.clients = cluster, admin, made.tenant.id, clients
        self._locks = []

    async def acquire(self, interface, name, *, wait=0, ttl=TTL_S, metadata=""):
        """Make one call, and return whether it was granted. Any failure must be a refusal."""
        client = self.clients[interface]
        if interface == "http":
            body = {"name": name, "ttl_ms": 1000 * ttl, "wait_ms": 1000 * wait, "metadata": metadata}
            response = await client.post("/v1/acquire", json=body)
            assert response.status_code in (200, 429), response.text
            return response.is_success
        try:
            if interface == "grpc":
                fields = {"ttl": Duration(seconds=ttl), "wait": Duration(seconds=wait), "metadata": metadata.encode()}
                await client.acquire(name, **fields)
            elif interface == "redis":
                assert await client.set(name, metadata or "x", nx=True, ex=ttl)
            else:
                self._locks.append(client.lock(name, ttl=ttl, wait=wait, metadata=metadata.encode()))
                await self._locks[-1].acquire()
        except (holdfast.QuotaExceeded, holdfast.Throttled, grpc.aio.AioRpcError, redis.ResponseError):
            return False
        return True

    async def counts(self):
        """Return the writes and the refusals in each place that shows them."""
        usage, (key,) = await anext(self.admin.usage(self.id)), await self.admin.key_usage(self.id)
        days = [day async for day in self.admin.usage_days(self.id)]
        page, history = (await self.clients["http"].get("/metrics")).text, (await self.admin.stats(self.id)).total
        own = {"authorization": f"Bearer {self.cluster.operator_key}"}
        router_page = (await self.clients["http"].get("/metrics", headers=own)).text

        def metric(text, pattern):
            return sum(map(float, re.findall(rf"^holdfast_{pattern}\S* (\S+)$", text, re.MULTILINE)))

        writes = {
            "usage": usage.writes,
            "csv": sum(int(row[-3]) for row in csv.reader(csv_rows(days).splitlines())),
            "metrics": metric(page, "tenant_writes_total"),
            "key": key.writes,
        }
        refusals = {
            "usage": sum(usage.refusals.values()),
            "metrics": metric(page, "tenant_(?:quota_)?refusals_total"),
            "history": sum(history.refusals.values()) if history else 0,
            "key": key.refused,
            "key metrics": metric(page, r'key_operations_total\S*kind="refused"'),
            "router metrics": metric(router_page, rf'key_operations_total(?=\S*"{self.id}")\S*kind="refused"'),
        }
        return writes, refusals

    async def check(self, *, writes, refused, billed_refusals=0):
        """Wait until all places show these counts. A group bills the refusals that no client repeats."""
        for _ in range(40):
            shown_writes, shown_refusals = await self.counts()
            key_writes = shown_writes.pop("key")
            if {*shown_writes.values()} == {writes + billed_refusals} and {*shown_refusals.values()} == {refused}:
                return key_writes
            await asyncio.sleep(0.25)
        pytest.fail(f"expected {writes} writes and {refused} refusals, got {shown_writes} and {shown_refusals}")


@asynccontextmanager
async def new_shop(cluster, agent_url, **quotas):
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        admin = await enter(holdfast.admin.connect(cluster.url, cluster.operator_key))
        made = await admin.create_tenant(uuid4().hex, plan="unlimited", **quotas)
        key, (host, port) = made.api_key, cluster.resp_address.rsplit(":", 1)
        headers = {"authorization": f"Bearer {key}"}
        clients = {
            "sdk": await enter(holdfast.connect(cluster.url, key)),
            "agent": await enter(holdfast.connect(agent_url, key)),
            "http": await enter(httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=60)),
            "grpc": Api(await enter(grpc.aio.insecure_channel(cluster.grpc_address)), key),
            "redis": await enter(redis.asyncio.Redis(host=host, port=int(port), password=key)),
        }
        yield Shop(cluster, admin, made, clients)


@pytest.mark.parametrize("interface", INTERFACES)
async def test_calls_at_the_held_quota_count_once(cluster, agent_url, interface):
    """The names are all in one group, so the calls that succeed have to wait for the shares of the others."""
    async with new_shop(cluster, agent_url, held=4) as shop:
        assert [await shop.acquire(interface, f"{{one}}/{number}") for number in range(4)] == [True] * 4
        await shop.check(writes=4, refused=0)
        assert not any(await asyncio.gather(*(shop.acquire(interface, f"more/{number}") for number in range(6))))
        assert await shop.check(writes=4, refused=6) == 4


@pytest.mark.parametrize("interface", INTERFACES[:-1])
async def test_calls_at_the_waiters_quota_count_once(cluster, agent_url, interface):
    async with new_shop(cluster, agent_url, waiters=0) as shop:
        assert await shop.acquire("http", "a")
        assert not any(await asyncio.gather(*(shop.acquire(interface, "a", wait=20) for _ in range(3))))
        await shop.check(writes=1, refused=3)


async def test_calls_at_the_sessions_quota_count_once(cluster, agent_url):
    async with new_shop(cluster, agent_url, sessions=0) as shop:
        with pytest.raises(holdfast.QuotaExceeded):
            async with shop.clients["sdk"].session() as session:
                await session.lock("a").acquire()
        await shop.check(writes=0, refused=1)
        assert (await shop.clients["http"].post("/v1/sessions", json={})).status_code == 429
        # Opening a session is priced per group, and the router ends the refused one in each.
        await shop.check(writes=len((await shop.admin.cluster()).groups[1:]), refused=2)


async def test_calls_beyond_a_limit_count_once(cluster, agent_url):
    async with new_shop(cluster, agent_url, ttl_ms=1000 * TTL_S, metadata_bytes=4) as shop:
        for interface in INTERFACES[:-1]:
            assert not await shop.acquire(interface, "a", ttl=TTL_S + 1)
            assert not await shop.acquire(interface, "a", metadata="too long")
        await shop.check(writes=0, refused=8, billed_refusals=8)


@pytest.mark.parametrize("interface", INTERFACES)
async def test_throttled_calls_are_refusals_only_if_they_fail(cluster, agent_url, interface):
    async with new_shop(cluster, agent_url, rate=10, burst=2) as shop:
        granted = await asyncio.gather(*(shop.acquire(interface, f"{{one}}/{number}", wait=20) for number in range(12)))
        await shop.check(writes=sum(granted), refused=granted.count(False))


async def test_set_of_locks_that_is_refused_is_one_refusal(cluster, agent_url):
    async with new_shop(cluster, agent_url, held=0) as shop:
        with pytest.raises(holdfast.QuotaExceeded):
            await shop.clients["sdk"].lock_all(["a", "b", "c"]).acquire()
        await shop.check(writes=0, refused=1)


async def test_cancelled_wait_is_free_and_one_write_of_its_key(cluster, agent_url):
    async with new_shop(cluster, agent_url) as shop:
        assert await shop.acquire("sdk", "{one}/a")
        waiting = asyncio.create_task(shop.acquire("sdk", "{one}/a", wait=50))
        while not (await shop.clients["sdk"].get("{one}/a")).waiters:
            assert not waiting.done()
        waiting.cancel()
        await asyncio.wait([waiting])
        assert await shop.acquire("sdk", "{one}/b")  # This follows the cancellation to the group.
        assert await shop.check(writes=2, refused=0) == 3


async def test_calls_count_once_while_slots_move(cluster, agent_url):
    async with new_shop(cluster, agent_url) as shop:
        names = [f"queued/{number}" for number in range(12)]
        http = shop.clients["http"]
        grants = [
            (await http.post("/v1/acquire", json={"name": name, "ttl_ms": 1000 * TTL_S})).json() for name in names
        ]
        waits = asyncio.gather(*(shop.acquire(INTERFACES[n % 2 * 2], name, wait=50) for n, name in enumerate(names)))
        await shop.admin.set_cluster(groups=6)
        calls = 3 * len(names)
        moving = asyncio.ensure_future(shop.admin.wait_until_settled(50))
        while not moving.done():
            grant = (await http.post("/v1/acquire", json={"name": f"http/{calls}"})).json()
            assert (await http.post("/v1/release", json={"lock_id": grant["lock_id"]})).is_success
            async with shop.clients["sdk"].lock(f"sdk/{calls}"):
                calls += 4
        assert [bool(group.slots) for group in moving.result().groups[1:]] == [True] * 6
        for grant in grants:
            assert (await http.post("/v1/release", json={"lock_id": grant["lock_id"]})).is_success
        assert all(await waits)
        await shop.check(writes=calls, refused=0)
