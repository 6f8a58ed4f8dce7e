"""Limits on a free-plan tenant that sends unnecessary priority operations or reads large amounts of data."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.core import call
from holdfast.testing import fresh_tenant
from holdfast_common.protocol.frames import Kind

SLOWED_S = 0.25
NAMES = [f"{{jobs}}/{number}" for number in range(200)]

Flood = Callable[[], Awaitable[object]]


@pytest.fixture(autouse=True)
def _free_tenant(service: LocalCluster) -> Iterator[None]:
    with fresh_tenant(service, plan="free"):
        yield


@pytest.fixture
async def flooder() -> AsyncIterator[holdfast.Client]:
    async with holdfast.connect() as client:
        yield client


async def writes(service: LocalCluster) -> int:
    async with holdfast.admin.connect(service.url) as admin:
        return sum(key.writes for key in await admin.key_usage())


async def check_bounded(service: LocalCluster, flood: Flood, writes=writes) -> None:
    """Repeat the flood 30 times, or until it is slowed down. Check its writes, and that another client can renew."""
    async with holdfast.connect() as honest, honest.lock("{jobs}/honest", ttl=30) as lock:
        before, began = await writes(service), time.monotonic()
        for _ in range(30):
            started = time.monotonic()
            with contextlib.suppress(holdfast.Throttled):
                await flood()
            if time.monotonic() - started > SLOWED_S and await writes(service) - before > 2000:
                break
        applied = await writes(service) - before
        assert applied < 3600 + 500 * (time.monotonic() - began)
        await lock.renew()


async def test_unnecessary_renewals_are_delayed(service: LocalCluster, flooder: holdfast.Client) -> None:
    async with flooder.lock_all(NAMES, ttl=600) as locks:
        await check_bounded(service, locks.renew)


@pytest.mark.parametrize(
    "kind",
    [
        Kind.RELEASE,
        *(
            pytest.param(kind, marks=pytest.mark.long)
            for kind in (Kind.FINISH, Kind.SETTLE, Kind.RENEW, Kind.CANCEL, Kind.END, Kind.KEEPALIVE, Kind.WITHDRAW)
        ),
    ],
)
async def test_operations_on_locks_that_are_not_held_are_delayed(
    service: LocalCluster, flooder: holdfast.Client, kind: Kind
) -> None:
    answers = []

    async def ask(name):
        answers.append(await flooder._transport.ask(kind, name, 1))

    async def count_answers(_):
        return len(answers)  # Usage does not count a CANCEL.

    await check_bounded(service, lambda: asyncio.gather(*map(ask, NAMES)), count_answers)


async def test_withdrawals_without_a_token_count_against_the_rate(
    service: LocalCluster, flooder: holdfast.Client
) -> None:
    await flooder.withdraw(*(f"{{jobs}}/{number}" for number in range(2000)))
    with pytest.raises(holdfast.Throttled):
        await flooder.withdraw(*NAMES)
    assert await writes(service) == 2000


@pytest.mark.long
async def test_withdrawals_that_claim_priority_are_delayed(
    service: LocalCluster, flooder: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call, "REFUSABLE", 0)
    await check_bounded(service, lambda: flooder.withdraw(*NAMES))


async def test_releases_over_http_are_delayed(service: LocalCluster) -> None:
    body = {"operations": [{"op": "release", "name": name, "token": 1} for name in NAMES]}
    headers = {"Authorization": f"Bearer {os.environ['HOLDFAST_API_KEY']}"}
    async with httpx.AsyncClient(base_url=service.http_url, headers=headers, timeout=30) as http:

        async def flood() -> None:
            assert (await http.post("/v1/batch", json=body)).status_code == 200

        await check_bounded(service, flood)


async def test_large_reads_throttle_reads_but_not_writes(flooder: holdfast.Client) -> None:
    await asyncio.gather(*(flooder.lock("doc", shared=True, metadata="m" * 250).acquire() for _ in range(100)))
    await asyncio.gather(*(flooder.get("doc") for _ in range(99)))
    with pytest.raises(holdfast.Throttled, match="bytes read per second"):
        await flooder.get("doc")
    async with flooder.lock("other"):
        pass


@pytest.mark.suite("test")
async def test_large_reads_over_http_are_refused_with_429(service: LocalCluster, flooder: holdfast.Client) -> None:
    await asyncio.gather(*(flooder.lock("doc", shared=True, metadata="m" * 250).acquire() for _ in range(100)))
    headers = {"Authorization": f"Bearer {os.environ['HOLDFAST_API_KEY']}"}
    batch = {"operations": [{"op": "get", "name": "doc"}] * 40}
    async with httpx.AsyncClient(base_url=service.http_url, headers=headers, timeout=30, trust_env=False) as http:
        assert (await http.post("/v1/batch", json=batch)).status_code == 200
        refused = await http.post("/v1/batch", json=batch)
    assert (refused.status_code, "retry-after" in refused.headers) == (429, True)
    assert "bytes read per second" in refused.json()["detail"]


@pytest.mark.long
async def test_holder_keeps_its_locks_through_a_flood_and_a_restart_of_the_router() -> None:
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster, fresh_tenant(cluster, plan="free"):
        async with holdfast.connect() as flooder, holdfast.connect() as honest:

            async def flood() -> None:
                while True:
                    releases = (flooder._transport.ask(Kind.RELEASE, name, 1) for name in NAMES * 5)
                    await asyncio.gather(*releases, return_exceptions=True)

            async with honest.lock_all([f"{{held}}/{number}" for number in range(450)], ttl=8) as locks:
                flooding = asyncio.create_task(flood())
                await asyncio.to_thread(cluster.restart_router)
                await asyncio.to_thread(cluster.ready)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(flooding, 10)
                assert locks.held
