"""Tests what a program learns about its quotas, with and without an agent: the limit in errors, and the log."""

import asyncio
import contextlib
import itertools
import json
import urllib.error
import urllib.request

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from tests.support.polling import until

NUMBERS = itertools.count()


@pytest.fixture
async def operator(service):
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        yield admin


async def key_with(operator, **quotas):
    return (await operator.create_tenant(f"feedback-{next(NUMBERS)}", **quotas)).api_key


@pytest.fixture(params=["direct", pytest.param("agent", marks=pytest.mark.long)])
def url(request, service):
    return service.url if request.param == "direct" else f"holdfast+unix://{request.getfixturevalue('agent').path}"


@pytest.mark.parametrize("threads", [False, True])
async def test_throttled_client_logs_one_warning(operator, url, threads, caplog):
    key = await key_with(operator, rate=40, burst=1)

    def warnings():
        return [record.getMessage() for record in caplog.records if "throttled" in record.getMessage()]

    def in_thread():
        with holdfast.sync.connect(url, key) as client:
            for number in range(8):
                with client.lock(f"lock-{number}"):
                    pass

    if threads:
        await asyncio.to_thread(in_thread)
    else:
        async with holdfast.connect(url, key) as client:
            for number in range(8):
                async with client.lock(f"lock-{number}"):
                    pass
    await until(warnings)
    (warning,) = warnings()
    assert "quota 'rate' (40 operations per second)" in warning


@pytest.mark.long
async def test_quota_error_names_the_limit_of_the_tenant(service, operator, url):
    key = await key_with(operator, held=10)
    async with holdfast.connect(url, key) as client, contextlib.AsyncExitStack() as stack:
        held = []
        async with asyncio.timeout(30):
            while len(held) < 10:
                with contextlib.suppress(holdfast.QuotaExceeded):  # A group's share can arrive late under load.
                    held.append(await stack.enter_async_context(client.lock(f"lock-{len(held)}")))
        with pytest.raises(holdfast.QuotaExceeded, match="the tenant's limit is 10") as caught:
            await stack.enter_async_context(client.lock("another"))
        assert (caught.value.which, caught.value.limit) == ("held", 10)

        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{service.http_url}/v1/locks/more/acquire", b"{}", headers)
        with pytest.raises(urllib.error.HTTPError) as refused:
            await asyncio.to_thread(urllib.request.urlopen, request)
        with refused.value as response:
            assert json.load(response)["limit"] == 10


@pytest.mark.long
async def test_waiter_that_is_rejected_in_the_queue_learns_the_limit(service, operator, monkeypatch):
    async def is_rejected(client, name):
        try:
            async with client.lock(name):
                return False
        except holdfast.QuotaExceeded as error:
            return error.limit == 1

    async def enqueue(client):
        lock = client.lock("wanted", wait=60)
        task = asyncio.create_task(lock.acquire())
        while not (task.done() or (await client.get("wanted")).waiters):
            await asyncio.sleep(0.01)
        return lock, task

    created = await operator.create_tenant("queued")
    async with holdfast.connect(service.url, created.api_key) as client, contextlib.AsyncExitStack() as stack:
        for number in range(20):
            await stack.enter_async_context(client.lock(f"lock-{number}"))
        holder = client.lock("wanted")
        await holder.acquire()
        async with asyncio.timeout(30):
            waiter, waiting = await enqueue(client)
            await operator.set_tenant("queued", held=1)
            monkeypatch.setattr("holdfast.core.refusals.SHARE_PAUSES_MS", ())
            while not all([await is_rejected(client, f"probe-{number}") for number in range(40)]):
                pass  # Not every group has its smaller share yet.
            while True:  # The lock still passes to its waiter until the tenant's usage has been reported.
                await holder.release()
                await asyncio.wait([waiting])
                if waiting.exception() is not None:
                    break
                holder, (waiter, waiting) = waiter, await enqueue(client)
        with pytest.raises(holdfast.QuotaExceeded, match="the tenant's limit is 1") as caught:
            await waiting
        assert caught.value.limit == 1


async def test_burst_follows_the_rate_unless_it_was_chosen(operator):
    assert (await operator.create_tenant("bursts", rate=20)).tenant.quotas["burst"] == 40
    changes = [{"rate": 5000}, {"held": 3}, {"rate": 30, "burst": 7}, {"rate": 50}, {"plan": "free", "rate": 8}]
    bursts = [(await operator.set_tenant("bursts", **change)).quotas["burst"] for change in changes]
    assert bursts == [10_000, 10_000, 7, 7, 16]
