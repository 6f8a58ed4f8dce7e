"""The responses that a client leaves in the groups when it closes."""

import asyncio

import holdfast
from holdfast_common.protocol.frames import Kind
from tests.sdk.service import KEY
from tests.support.polling import until


def stored_responses(service):
    parts = [part for leader in service.leaders.values() for part in leader.machine._lock_table.clients]
    return sum(len(row.answers) for part in parts for row in part.values())


async def test_closing_client_acknowledges_its_failed_tries(service, client):
    async with client.lock("busy"):
        before = stored_responses(service)
        async with holdfast.connect(service.url, KEY) as job:
            await asyncio.gather(*(job.lock("busy", wait=0).acquire() for _ in range(200)), return_exceptions=True)
            assert stored_responses(service) > before + 100
        await until(lambda: stored_responses(service) <= before + 1)


async def test_client_with_few_responses_closes_without_a_further_write(service):
    async with holdfast.connect(service.url, KEY) as job, job.lock("a"):
        pass
    assert Kind.CANCEL not in [kind for _, kind, _ in service.operations]
