"""Tests that reads and notifications pay for large lists of holders on every interface, and ordinary ones do not."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from itertools import count

import grpc
import httpx
import pytest
from redis.asyncio import Redis

import holdfast
from holdfast import admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import locks_pb2 as pb
from holdfast_common.protocol.frames import Answers, HolderView, Kind, LockPage, LockView, Status, encode
from holdfast_common.protocol.messages import WatchUpdate
from holdfast_router.admission.limiter import notification_count
from holdfast_router.dispatch.holder_rows import (
    BYTES_PER_ROW,
    FREE_BYTES,
    holder_rows,
    notification_rows,
    response_rows,
)
from tests.router.grpc.calling import Api

pytestmark = pytest.mark.suite("test-integration")

HOLDERS, METADATA = 100, "m" * 1000
PRICE = 50
"""About the cost of ``HOLDERS`` holders with ``METADATA``."""
NUMBERS = count()


def view(holders: int, metadata_bytes: int = 80) -> LockView:
    holder = HolderView(1, 1, 1, 1, 1, b"", bytes(metadata_bytes), 0, 0, "free")
    return LockView("name", 0, 0, [holder] * holders, held=holders)


def response(*results: object, status: int = Status.OK) -> bytes:
    zeros = [0] * len(results)
    return encode(Answers(bytes([status] * len(results)), zeros, zeros, dict(enumerate(results))))


def test_holders_are_free_up_to_the_limit() -> None:
    assert holder_rows([(40, FREE_BYTES)]) == 0
    assert holder_rows([(40, FREE_BYTES + BYTES_PER_ROW)]) == 1


def test_holders_that_are_not_described_count_too() -> None:
    assert holder_rows([(10_000, 100)]) > holder_rows([(256, 256 * 100)]) > 0


def test_large_messages_about_ordinary_locks_cost_no_more() -> None:
    assert notification_rows(encode(WatchUpdate(False, [view(1, 1024)] * 1000))) == 0
    assert response_rows(bytes([Kind.LIST]), response(LockPage([view(1, 1024)] * 1000, ""))) == 0
    assert response_rows(bytes([Kind.GET] * 100), response(*[view(30)] * 100)) == 0


def test_semaphores_in_one_notification_share_the_free_bytes() -> None:
    assert notification_rows(encode(WatchUpdate(False, [view(30)]))) == 0
    assert notification_rows(encode(WatchUpdate(False, [view(30)] * 10))) > 0


def test_rejected_reads_and_other_kinds_have_no_holders() -> None:
    assert response_rows(bytes([Kind.GET]), response("x" * 5000, status=Status.INVALID)) == 0
    assert response_rows(bytes([Kind.GET, Kind.HISTORY]), response(view(1), ["x" * 5000])) == 0


def test_each_watcher_adds_a_sixteenth_of_the_price_of_holders() -> None:
    assert [notification_count(watchers, 64) for watchers in (0, 16)] == [16, 16 + 32]


class Tenant:
    """A tenant with a shared lock ``crowd``. Its rate is so low that its remaining burst shows its charges."""

    def __init__(self, cluster: LocalCluster, key: str, client: holdfast.Client, http: httpx.AsyncClient) -> None:
        self.cluster, self.key, self.client, self.http = cluster, key, client, http
        self.locks: list[holdfast.Lock] = []

    async def remaining(self) -> int:
        found = re.search(r"r=(\d+)", (await self.http.get("/v1/locks/other")).headers["RateLimit"])
        assert found is not None
        return int(found[1])

    async def cost(self, request: Awaitable[object]) -> int:
        before = await self.remaining()
        await request
        return before - await self.remaining() - 1

    async def join(self, name: str = "crowd", metadata: str = METADATA) -> None:
        lock = self.client.lock(name, shared=True, ttl=3600, metadata=metadata)
        self.locks.append(lock)
        await lock.acquire()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture
async def tenant(cluster: LocalCluster) -> AsyncIterator[Tenant]:
    async with AsyncExitStack() as stack:
        operator = await stack.enter_async_context(admin.connect(cluster.url, cluster.operator_key))
        key = (await operator.create_tenant(f"crowded-{next(NUMBERS)}", rate=1, burst=2000)).api_key
        client = await stack.enter_async_context(holdfast.connect(cluster.url, key))
        http = httpx.AsyncClient(base_url=cluster.http_url, headers={"Authorization": f"Bearer {key}"}, trust_env=False)
        tenant = Tenant(cluster, key, client, await stack.enter_async_context(http))
        await asyncio.gather(*(tenant.join() for _ in range(HOLDERS)))
        yield tenant


async def by_sdk(tenant: Tenant, name: str) -> None:
    await tenant.client.get(name)


async def by_list(tenant: Tenant, name: str) -> None:
    [lock async for lock in tenant.client.list(name)]


async def by_http(tenant: Tenant, name: str) -> None:
    (await tenant.http.get(f"/v1/locks/{name}")).raise_for_status()


async def by_grpc(tenant: Tenant, name: str) -> None:
    async with grpc.aio.insecure_channel(tenant.cluster.grpc_address) as channel:
        await Api(channel, tenant.key).locks("Get", pb.GetRequest(name=name))


async def by_administration(tenant: Tenant, name: str) -> None:
    async with admin.connect(tenant.cluster.url, tenant.key) as client:
        await client.lock(name)


@pytest.mark.parametrize("read", [by_sdk, by_list, by_http, by_grpc, by_administration])
async def test_read_pays_for_many_holders(tenant: Tenant, read: Callable[[Tenant, str], Awaitable[None]]) -> None:
    await tenant.join("alone")
    ordinary = await tenant.cost(read(tenant, "alone"))
    assert ordinary <= 6
    assert PRICE / 2 < await tenant.cost(read(tenant, "crowd")) < PRICE + 15


async def test_charges_without_lock_operations_show_as_use_of_the_rate(cluster: LocalCluster) -> None:
    async with admin.connect(cluster.url, cluster.api_key) as own, asyncio.timeout(60):
        while not (usages := [each async for each in own.usage() if each.quotas["rate"].used]):
            await asyncio.sleep(0.01)
    assert (usages[0].reads, usages[0].writes) == (0, 0)


async def test_read_by_operator_is_not_charged(tenant: Tenant) -> None:
    async with admin.connect(tenant.cluster.url, tenant.key) as own:
        [usage] = [each async for each in own.usage()]
    async with admin.connect(tenant.cluster.url, tenant.cluster.operator_key) as operator:
        assert await tenant.cost(operator.lock("crowd", tenant=usage.tenant)) <= 0


async def test_redis_commands_pay_for_large_sets_and_many_holders(tenant: Tenant) -> None:
    await asyncio.gather(*(tenant.join(metadata="") for _ in range(900)))
    async with Redis.from_url(f"redis://:{tenant.key}@{tenant.cluster.resp_address}") as redis:
        await redis.zadd("small", {"a": 1})
        await redis.zadd("large", {letter * 3900: 1 for letter in "abcd"})

        def read_ten(command: str, name: str) -> Awaitable[object]:
            async def read() -> None:
                for _ in range(10):
                    await redis.execute_command(command, name)

            return read()

        assert await tenant.cost(read_ten("ZCARD", "small")) <= 10
        assert 40 < await tenant.cost(read_ten("ZCARD", "large")) <= 60
        assert 12 < await tenant.cost(read_ten("GET", "crowd")) <= 30


async def sdk_watch(tenant: Tenant) -> AsyncIterator[None]:
    async with aclosing(tenant.client.watch(prefix="cr")) as states:
        async for _ in states:
            yield


async def http_watch(tenant: Tenant) -> AsyncIterator[None]:
    async with tenant.http.stream("GET", "/v1/watch", params={"name": "crowd"}, timeout=30) as stream:
        async for line in stream.aiter_lines():
            if line.startswith("data:"):
                yield


@pytest.mark.parametrize(("watch", "copies"), [(sdk_watch, 1), (http_watch, 2)])
async def test_notification_pays_for_many_holders(
    tenant: Tenant, watch: Callable[[Tenant], AsyncIterator[None]], copies: int
) -> None:
    async with aclosing(watch(tenant)) as events:
        await anext(events)

        async def change() -> None:
            await tenant.join()
            await anext(events)

        assert (copies - 0.5) * PRICE < await tenant.cost(change()) < (copies + 0.5) * PRICE


async def test_holder_renews_and_releases_in_debt(tenant: Tenant) -> None:
    lock = tenant.client.lock("own", ttl=30)
    await lock.acquire()
    await asyncio.gather(*(tenant.client.get("crowd") for _ in range(60)), return_exceptions=True)
    assert (await tenant.http.post("/v1/acquire", json={"name": "new", "ttl_ms": 30_000})).status_code == 429
    await lock.renew()
    await lock.release()
