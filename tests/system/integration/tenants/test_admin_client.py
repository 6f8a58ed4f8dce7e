"""``holdfast.admin`` with a real router."""

from __future__ import annotations

import asyncio

import holdfast.admin
from holdfast.cluster import LocalCluster
from tests.sdk.programs import AS_ON_WINDOWS, output_at


async def test_concurrent_calls_without_a_connection_all_succeed(service: LocalCluster) -> None:
    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        expected = (await admin.tenant()).id
        await admin.close()
        assert [info.id for info in await asyncio.gather(*(admin.tenant() for _ in range(20)))] == [expected] * 20


async def test_admin_works_without_the_functions_that_windows_lacks(service: LocalCluster) -> None:
    program = """
import holdfast.admin

async def main():
    async with holdfast.admin.connect(os.environ["HOLDFAST_URL"]) as admin:
        print(bool((await admin.tenant()).id))

asyncio.run(main())
"""
    assert await output_at(service.url, AS_ON_WINDOWS + program, service.api_key) == "True"
