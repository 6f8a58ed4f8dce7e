"""A session counts once against its quota on every interface, in a pool whose groups do not start at 1."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.admin import Admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import QuotaExceeded
from tests.support.restoring import RestoredCluster
from tests.system.integration import running

pytestmark = pytest.mark.long

NUMBERS = itertools.count()
NAMES = [f"name/{number}" for number in range(40)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


@pytest.fixture
async def admin(cluster: LocalCluster) -> AsyncIterator[Admin]:
    async with cluster.admin() as admin:
        if not any(pool.name == "wide" for pool in await admin.pools()):
            await admin.create_pool("wide", groups=16)
            await admin.wait_until_settled()
        yield admin


class Tenant:
    def __init__(self, admin: Admin, name: str, key: str, http: httpx.AsyncClient) -> None:
        self.admin, self.name, self.key, self.http = admin, name, key, http

    async def post(self, path: str, request_id: str = "", **body: object) -> httpx.Response:
        headers = {"authorization": f"Bearer {self.key}"} | ({"idempotency-key": request_id} if request_id else {})
        return await self.http.post(f"/v1/{path}", json=body, headers=headers)

    async def open(self, request_id: str = "") -> httpx.Response:
        return await self.post("sessions", request_id, ttl_ms=120_000)

    async def sessions_used(self) -> int:
        (usage,) = [each async for each in self.admin.usage(self.name)]
        return usage.quotas["sessions"].used


@pytest.fixture
async def create_tenant(cluster: LocalCluster, admin: Admin) -> AsyncIterator:
    async with httpx.AsyncClient(base_url=cluster.http_url, timeout=30) as http:

        async def create(sessions: int, pool: str = "wide") -> Tenant:
            name = f"tenant-{next(NUMBERS)}"
            created = await admin.create_tenant(name, plan="unlimited", sessions=sessions, pool=pool)
            return Tenant(admin, name, created.api_key, http)

        yield create


async def test_tenant_opens_exactly_its_quota_of_http_sessions(create_tenant) -> None:
    tenant = await create_tenant(100)
    opened = [await tenant.open(f"request-id-number-{number}" if number % 2 else "") for number in range(40)]
    opened += await asyncio.gather(*(tenant.open() for _ in range(60)))
    assert [each.status_code for each in opened if not each.is_success] == []
    refused = await tenant.open()
    assert (refused.status_code, refused.json()["quota"], refused.json()["limit"]) == (429, "sessions", 100)
    assert await tenant.sessions_used() == 100


async def test_http_and_sdk_sessions_share_the_quota(cluster: LocalCluster, create_tenant) -> None:
    tenant = await create_tenant(2)
    assert (await tenant.open()).is_success
    async with holdfast.connect(cluster.url, tenant.key) as client, client.session() as session:
        await asyncio.gather(*(session.lock(name).acquire() for name in NAMES))
        assert await tenant.sessions_used() == 2
        assert (await tenant.open()).status_code == 429
        async with client.session() as third:
            with pytest.raises(QuotaExceeded, match="sessions"):
                await third.lock("another").acquire()


async def test_session_at_the_quota_follows_the_growth_and_the_drain_of_its_pool(admin: Admin, create_tenant) -> None:
    tenant = await create_tenant(1, pool="default")
    session = (await tenant.open()).json()["session"]
    for groups in (4, 1):  # The new groups come after those of the other pool.
        await admin.set_cluster(groups=groups)
        await admin.wait_until_settled()
        grants = [(await tenant.post("acquire", name=name, session=session)).json() for name in NAMES]
        kept = (await tenant.post(f"sessions/{session}/keepalive")).json()
        assert sorted(lock["name"] for lock in kept["locks"]) == sorted(NAMES)
        assert await tenant.sessions_used() == 1
        for grant in grants:
            assert (await tenant.post("release", lock_id=grant["lock_id"])).is_success


async def test_session_counts_once_after_a_restore(cluster: LocalCluster, create_tenant, tmp_path: Path) -> None:
    """The restored formation lists the groups of both pools, and most groups of the wide one start without a share."""
    tenants = [await create_tenant(3, pool) for pool in ("default", "wide")]
    assert all([(await tenant.open()).is_success for tenant in tenants])  # These sessions are not restored.
    backup = str(tmp_path / "backup")
    done = running.holdfast("backup", backup, environment={**os.environ, **cluster.environment})
    assert done.returncode == 0, done.stderr
    with RestoredCluster(backup, tmp_path / "restored", operator_key=cluster.operator_key, closed_for="1s") as new:
        async with (
            new.admin() as admin,
            httpx.AsyncClient(base_url=new.http_url, timeout=30) as http,
        ):
            await admin.wait_until_settled()
            for old in tenants:
                tenant = Tenant(admin, old.name, old.key, http)
                assert (await tenant.post("acquire", name="after-the-closure", wait_ms=20_000)).is_success
                opened = [await tenant.open(f"request-id-number-{number}" if number else "") for number in range(4)]
                assert [each.status_code for each in opened] == [201, 201, 201, 429]
                session = opened[0].json()["session"]
                for name in NAMES:
                    assert (await tenant.post("acquire", name=name, session=session)).is_success
                kept = (await tenant.post(f"sessions/{session}/keepalive")).json()
                assert (len(kept["locks"]), await tenant.sessions_used()) == (len(NAMES), 3)
