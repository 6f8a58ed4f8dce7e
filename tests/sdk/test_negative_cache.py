"""The negative cache, which remembers names that are not held."""

from __future__ import annotations

import asyncio
import time

import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.frames import Kind
from tests.sdk.service import KEY, Service


async def test_cached_result_sends_no_second_request(client: holdfast.Client, service: Service) -> None:
    assert (await client.get("a", cache=True)).holders == ()
    asked = len(service.operations)
    assert (await client.get("a", cache=True)).holders == ()
    assert len(service.operations) == asked


async def test_cache_never_reports_a_lock_as_free_after_an_acquire_has_completed(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    assert (await client.get("a", cache=True)).holders == ()
    async with other.lock("a") as lock:
        (holder,) = (await client.get("a", cache=True)).holders
        assert holder.token == lock.token
    assert (await client.get("a", cache=True)).holders == ()


async def test_held_lock_is_not_cached(client: holdfast.Client, other: holdfast.Client, service: Service) -> None:
    async with other.lock("a"):
        for _ in range(2):
            assert len((await client.get("a", cache=True)).holders) == 1
    assert [kind for _, kind, name in service.operations if name == "a"].count(Kind.GET) == 2


@pytest.fixture(params=["asyncio", "threads"])
async def get_cached(request, client, service):
    if request.param == "asyncio":
        yield lambda name: client.get(name, cache=True)
    else:
        blocking = holdfast.sync.connect(service.url, KEY, lazy=True)
        yield lambda name: asyncio.to_thread(blocking.get, name, cache=True)
        await asyncio.to_thread(blocking.close)


async def test_entry_is_not_used_after_the_machine_was_paused(get_cached, other, service, monkeypatch):
    assert not (await get_cached("a")).held
    service.lose_events, read = True, time.clock_gettime
    service.skipped_ms += 2000
    async with other.lock("a"):
        monkeypatch.setattr(time, "clock_gettime", lambda which: read(which) + 2 * (which == time.CLOCK_REALTIME))
        assert (await get_cached("a")).held


async def test_entry_is_recalled_while_its_reader_makes_no_request(get_cached, other):
    for _ in range(5):
        assert not any([(await get_cached("a")).held for _ in range(3)])
        async with other.lock("a"):
            assert (await get_cached("a")).held


@pytest.mark.parametrize("name", ["", ["a"], b"a", None])
async def test_invalid_name_is_rejected_by_a_filled_cache(get_cached, name):
    await get_cached("a")
    with pytest.raises(holdfast.InvalidName):
        await get_cached(name)


async def test_closed_client_does_not_use_its_cache(client):
    await client.get("a", cache=True)
    await client.close()
    with pytest.raises(holdfast.ClientClosed):
        await client.get("a", cache=True)
