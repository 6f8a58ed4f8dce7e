"""``holdfast.admin`` with a real router."""

from __future__ import annotations

import asyncio

import holdfast.admin
from holdfast.cluster import LocalCluster


async def test_concurrent_calls_without_a_connection_all_succeed(service: LocalCluster) -> None:
    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        expected = (await admin.tenant()).id
        await admin.close()
        assert [info.id for info in await asyncio.gather(*(admin.tenant() for _ in range(20)))] == [expected] * 20
