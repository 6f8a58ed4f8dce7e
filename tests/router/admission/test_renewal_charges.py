"""Tests that a due renewal costs the same on every interface, and that a tenant learns when renewals use its rate."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from redis.asyncio import Redis
from redis.exceptions import ResponseError

import holdfast
from holdfast import admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2, locks_pb2
from holdfast.v1.types_pb2 import GrantRef
from loadtests.harness.local_agent import local_agent
from loadtests.harness.routers import Router, routers_of
from tests.router.grpc.calling import Api

pytestmark = pytest.mark.suite("test-integration")

LEASES, TTL_MS = 20, 2400
TTL_S = TTL_MS / 1000
ADVICE = "so hold locks in sessions or use a longer TTL"
EXTEND = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end"
NUMBERS = count()


@dataclass
class Tenant:
    id: str
    key: str
    cluster: LocalCluster
    operator: admin.Admin
    client: holdfast.Client
    http: httpx.AsyncClient
    grpc: Api
    redis: Redis

    async def post(self, path: str, **body: object) -> Any:
        return (await self.http.post(f"/v1/{path}", json=body)).raise_for_status().json()

    async def usage(self) -> admin.TenantUsage:
        [usage] = [each async for each in self.operator.usage(self.id)]
        return usage

    async def charged(self) -> float:
        page = await self.http.get("/metrics", headers={"Authorization": f"Bearer {self.cluster.operator_key}"})
        series = f'holdfast_admission_charged_total{{tenant="{self.id}"}}'
        return sum(float(line.split()[-1]) for line in page.text.splitlines() if line.startswith(series))

    async def after_writes(self, writes: int) -> tuple[int, float]:
        """Wait until the tenant has this many writes. Return their number, and what its rate was charged."""
        async with asyncio.timeout(60):
            while (usage := await self.usage()).writes < writes:
                await asyncio.sleep(0.05)
        return usage.writes, await self.charged()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture
async def tenant(cluster: LocalCluster) -> AsyncIterator[Tenant]:
    async with AsyncExitStack() as stack:
        operator = await stack.enter_async_context(admin.connect(cluster.url, cluster.operator_key))
        key = (await operator.create_tenant(name := f"renewing-{next(NUMBERS)}")).api_key
        headers, limits = {"Authorization": f"Bearer {key}"}, httpx.Limits(max_connections=None)
        http = httpx.AsyncClient(base_url=cluster.http_url, headers=headers, limits=limits, timeout=60, trust_env=False)
        yield Tenant(
            name, key, cluster, operator,
            await stack.enter_async_context(holdfast.connect(cluster.url, key)),
            await stack.enter_async_context(http),
            Api(await stack.enter_async_context(grpc.aio.insecure_channel(cluster.grpc_address)), key),
            await stack.enter_async_context(Redis.from_url(f"redis://:{key}@{cluster.resp_address}")),
        )  # fmt: skip


async def renew_regularly(renew: Callable[[], Awaitable[object]]) -> None:
    while True:
        await asyncio.sleep(TTL_S / 3)
        await renew()


async def sdk_lock(tenant: Tenant, name: str) -> None:
    async with tenant.client.lock(name, ttl=TTL_S):
        await asyncio.Future()


async def sdk_session(tenant: Tenant, name: str) -> None:
    async with tenant.client.session(ttl=TTL_S) as session, session.lock(name):
        await asyncio.Future()


async def http_renewal(tenant: Tenant, name: str) -> None:
    grant = await tenant.post("acquire", name=name, ttl_ms=TTL_MS)
    await renew_regularly(lambda: tenant.post("renew", lock_id=grant["lock_id"], ttl_ms=TTL_MS))


async def http_batch(tenant: Tenant, name: str) -> None:
    grant = await tenant.post("acquire", name=name, ttl_ms=TTL_MS)
    renewal = {"op": "renew", "lock_id": grant["lock_id"], "ttl_ms": TTL_MS}
    await renew_regularly(lambda: tenant.post("batch", operations=[renewal]))


async def http_session(tenant: Tenant, name: str) -> None:
    session = await tenant.post("sessions", ttl_ms=TTL_MS)
    await renew_regularly(lambda: tenant.post(f"sessions/{session['session']}/keepalive"))


async def http_waiter(tenant: Tenant, name: str) -> None:
    await tenant.post("acquire", name="busy", ttl_ms=TTL_MS, wait_ms=60_000)


async def http_campaign(tenant: Tenant, name: str) -> None:
    await tenant.post("campaign", name="busy", ttl_ms=TTL_MS, wait_ms=60_000)


async def http_stream(tenant: Tenant, name: str) -> None:
    await tenant.post("hold", name=name, ttl_ms=TTL_MS)


async def http_resumable_stream(tenant: Tenant, name: str) -> None:
    await tenant.post("hold", name=name, ttl_ms=TTL_MS, resumable=True)


async def http_limited_stream(tenant: Tenant, name: str) -> None:
    headers = {"Accept": "text/event-stream; max-step=0"}
    stream = await tenant.http.post(
        "/v1/hold", json={"name": name, "ttl_ms": TTL_MS, "resumable": True}, headers=headers
    )
    grant = httpx.Response(200, text=stream.text.split("data:")[1].splitlines()[0]).json()
    resume = {"lock_id": grant["lock_id"], "secret": grant["secret"], "ttl_ms": TTL_MS}
    while True:
        (await tenant.http.post("/v1/hold/resume", json=resume, headers=headers)).raise_for_status()


async def grpc_waiter(tenant: Tenant, name: str) -> None:
    await tenant.grpc.acquire("busy", ttl=timedelta(seconds=TTL_S), wait=timedelta(seconds=60))


async def grpc_renewal(tenant: Tenant, name: str) -> None:
    ttl = timedelta(seconds=TTL_S)
    request = locks_pb2.RenewRequest(
        grant=GrantRef(lock_id=(await tenant.grpc.acquire(name, ttl=ttl)).lock_id), ttl=ttl
    )
    await renew_regularly(lambda: tenant.grpc.locks("Renew", request))


async def redis_key(tenant: Tenant, name: str) -> None:
    await tenant.redis.set(name, "mine", px=TTL_MS, nx=True)
    await renew_regularly(lambda: tenant.redis.eval(EXTEND, 1, name, "mine", TTL_MS))


async def price_of_renewal(tenant: Tenant, keep_lease: Callable[[Tenant, str], Any]) -> float:
    """Keep many leases, and return what the rate is charged for each write once all of them exist."""
    tasks = [asyncio.create_task(keep_lease(tenant, f"lease/{number}")) for number in range(LEASES)]
    try:
        writes_before, charged_before = await tenant.after_writes(4 * LEASES)
        writes, charged = await tenant.after_writes(writes_before + 6 * LEASES)
        return (charged - charged_before) / (writes - writes_before)
    finally:
        ended = [task for task in tasks if not task.cancel()]
        await asyncio.wait(tasks)
        assert not [task.result() for task in ended]


@pytest.mark.parametrize(
    "keep_lease",
    [
        sdk_lock, sdk_session, http_renewal, http_batch, http_session, http_waiter, http_campaign, http_stream,
        http_resumable_stream, http_limited_stream, grpc_waiter, grpc_renewal, redis_key,
    ],
)  # fmt: skip
async def test_due_renewal_costs_a_tenth(tenant: Tenant, keep_lease: Callable[[Tenant, str], Any]) -> None:
    await tenant.post("acquire", name="busy", ttl_ms=600_000)
    assert 0.07 < await price_of_renewal(tenant, keep_lease) < 0.13


async def test_due_renewal_of_an_agent_costs_a_tenth(tenant: Tenant) -> None:
    with local_agent(tenant.cluster) as (_, url):
        async with holdfast.connect(url, tenant.key) as tenant.client:
            assert 0.07 < await price_of_renewal(tenant, sdk_lock) < 0.13


async def test_early_and_failing_renewals_cost_a_whole_operation(tenant: Tenant) -> None:
    lock = await tenant.client.lock("sdk", ttl=600).acquire()
    grant = await tenant.post("acquire", name="http", ttl_ms=600_000)
    await tenant.redis.set("redis", "mine", px=600_000, nx=True)
    renewals: list[Callable[[], Awaitable[object]]] = [
        lock.renew,
        lambda: tenant.post("renew", lock_id=grant["lock_id"], ttl_ms=600_000),
        lambda: tenant.redis.pexpire("redis", 600_000),
        lambda: tenant.http.post("/v1/renew", json={"name": "free", "token": 1 + next(NUMBERS)}),
        lambda: tenant.post("batch", operations=[{"op": "renew", "lock_id": "wrong"}, {"op": "get", "name": "a"}]),
    ]
    for renew, cost in zip(renewals, (1, 1, 1, 1, 2), strict=True):
        await renew()
        before = await tenant.charged()
        for _ in range(20):
            await renew()
        assert 20 * cost - 1 <= await tenant.charged() - before <= 20 * cost + 1


@pytest.fixture
def other_router(cluster: LocalCluster) -> Iterator[Router]:
    with routers_of(cluster, 2) as routers:
        yield routers[1]


async def test_every_interface_and_usage_name_renewals_at_another_router(tenant: Tenant, other_router: Router) -> None:
    async with holdfast.connect(other_router.url, tenant.key) as holder, asyncio.timeout(60):
        locks = await asyncio.gather(*(holder.lock(f"lease/{number}", ttl=TTL_S).acquire() for number in range(100)))
        await tenant.operator.set_tenant(tenant.id, rate=1, burst=20)
        while ADVICE not in (response := await tenant.http.get("/v1/locks/other")).text:
            await asyncio.sleep(0.01)
        assert response.status_code == 429

        async def until_advised(error_type: type[Exception], call: Callable[[], Awaitable[object]]) -> None:
            while True:
                try:
                    await call()
                except error_type as error:
                    if ADVICE in str(error):
                        return

        await asyncio.gather(
            until_advised(holdfast.Throttled, lambda: tenant.client.get("other")),
            until_advised(grpc.aio.AioRpcError, lambda: tenant.grpc.acquire(f"other/{next(NUMBERS)}")),
            until_advised(ResponseError, lambda: tenant.redis.set(f"other/{next(NUMBERS)}", "mine", nx=True, px=1000)),
        )
        [usage] = (await tenant.grpc.admin("ListUsage", admin_pb2.ListUsageRequest())).tenants
        assert usage.renewal_rate > 1
        command = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("holdfast"), "usage", "--tenant", tenant.id,
            env={**os.environ, **tenant.cluster.environment}, stdout=PIPE, stderr=PIPE,
        )  # fmt: skip
        assert ADVICE in (await command.communicate())[1].decode()
        assert all(lock.held for lock in locks)
