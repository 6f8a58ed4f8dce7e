"""Tests a tenant's quotas on a real router: the details of rejections, and that releases and renewals are exempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import holdfast
from holdfast_common.protocol.admin.requests import AdminCall, ListTenants
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Answers, Kind, Options, Status, encode
from holdfast_common.protocol.messages import Msg, WatchRequest, decode_refusal
from holdfast_common.protocol.tenants import PLANS
from tests.router.admission.quotas import quotas
from tests.router.service import OTHER_KEY, Sdk, Service
from tests.shard.machine.driver import Op, section
from tests.shard.node.processes import Caller
from tests.support.redis_server import RedisServer, needs_redis

pytestmark = pytest.mark.suite("test-integration")

RATE, BURST = 50, 100
SLOW_RATE = 1
TENANT = 2
NAME = "a"
KEEPING = (
    (Kind.RELEASE, Status.NOT_HELD), (Kind.RENEW, Status.NOT_HELD), (Kind.KEEPALIVE, Status.LEASE_ENDED),
)  # fmt: skip
"""The priority operations, each with the status that it returns when nothing is held."""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    service = Service(tmp_path_factory.mktemp("admission") / "cluster", quotas(RATE, BURST))
    yield service
    service.stop()


@pytest.fixture
def slow_service(tmp_path: Path) -> Iterator[Service]:
    """Start a service whose tenant regains one token per second, so that an overdraft outlasts any stall."""
    service = Service(tmp_path / "cluster", quotas(SLOW_RATE, BURST))
    yield service
    service.stop()


@pytest.fixture(autouse=True)
async def no_connection_is_left() -> AsyncIterator[None]:
    yield
    await Caller.close_all()


async def opened(service: Service, address: str = "") -> tuple[Sdk, int, int]:
    """Connect as the tenant with the small quota. Return the connection, the lock's group and the client number."""
    sdk = Sdk()
    await sdk.open(service, key=OTHER_KEY, address=address)
    group = sdk.group_of(NAME, TENANT)
    async with asyncio.timeout(20):
        while not isinstance(found := await sdk.request(group, section(0, 0, [Op(Kind.REGISTER)])), Answers):
            await asyncio.sleep(sdk.refusal.retry_after_ms / 1000)
    return sdk, group, found.tokens[0]


async def status(service: Service, address: str = "") -> dict[str, Any]:
    """Return the admission section of the router's status, as the operator sees it."""
    operator = Sdk()
    await operator.open(service, key=service.operator_key, address=address)
    operator.connection.send(Msg.STATUS, 0, 1, b"")
    while True:
        kind, _, _, body = await operator.next()
        if kind == Msg.STATUS:
            operator.connection.close()
            found: dict[str, Any] = msgspec.msgpack.decode(body)
            return dict(found["router"]["admission"])


async def until_nothing_is_in_flight(service: Service) -> None:
    async with asyncio.timeout(10):
        while (await status(service))["under_way"]:
            pass


async def drained(sdk: Sdk, group: int, client: int) -> None:
    """Send reads until the tenant's rate quota is exhausted."""
    reads = section(client, 1, [Op(Kind.GET, n, NAME) for n in range(BURST)])
    while await sdk.request(group, reads, kind=Msg.READ) != Code.THROTTLED:
        pass


async def overdraw(sdk: Sdk) -> None:
    """Send a burst of invalid administration requests, which are charged but never throttled."""
    for request in range(BURST):
        sdk.connection.send(Msg.ADMIN, 0, 10_000 + request, b"")
        assert await sdk.reply(10_000 + request) == Code.BAD_MESSAGE


@pytest.mark.suite("test")
@pytest.mark.long
async def test_throttled_request_reports_quota_limit_and_retry_after(service: Service) -> None:
    sdk, group, client = await opened(service)
    before = await status(service)
    one = section(client, 1, [Op(Kind.GET, 1, NAME)])
    rounds = 0
    while not rounds or await sdk.request(group, one, kind=Msg.READ) != Code.THROTTLED:
        # Repeat if the machine stalled for long enough that the bucket regained a token.
        await drained(sdk, group, client)
        rounds += 1
        refusal = sdk.refusal
    assert (refusal.quota, refusal.limit) == ("rate", RATE)
    assert 0 < refusal.retry_after_ms <= 1000 * rounds * (BURST + 1) / RATE, "each round waits behind the last"
    assert sdk.refusal.retry_after_ms > refusal.retry_after_ms, "a later rejection gets a later retry time"
    after = await status(service)
    assert after["throttled"]["rate"] == before["throttled"]["rate"] + rounds * BURST + 1
    assert (after["under_way"], after["throttled"]["in_flight"]) == (0, 0)
    await asyncio.sleep(sdk.refusal.retry_after_ms / 1000)
    answers = await sdk.answers(group, section(client, 1, [Op(Kind.ACQUIRE, 1, NAME)]))
    assert answers.statuses == bytes([Status.OK])
    await sdk.answers(group, section(client, 1, [Op(Kind.RELEASE, 2, NAME, token=answers.tokens[0])]))


async def test_throttling_spares_releases_and_renewals_and_other_tenants(slow_service: Service) -> None:
    sdk, group, client = await opened(slow_service)
    other = Sdk()
    await other.open(slow_service)
    number = await other.register(other.group_of(NAME))
    await drained(sdk, group, client)
    for seq in range(1, 300, len(KEEPING)):
        asked = [
            Op(kind, seq + at, "" if kind == Kind.KEEPALIVE else NAME, token=1, lease=7 * (kind == Kind.KEEPALIVE))
            for at, (kind, _) in enumerate(KEEPING)
        ]
        found = await sdk.answers(group, section(client, seq, asked))
        assert found.statuses == bytes(answer for _, answer in KEEPING)
        await other.answers(other.group_of(NAME), section(number, seq, asked))
    assert await sdk.request(group, section(client, 301, [Op(Kind.ACQUIRE, 301, NAME)])) == Code.THROTTLED
    assert sdk.refusal.retry_after_ms > 1000 * BURST / 4 / SLOW_RATE, "the overdraft must be repaid first"
    assert (await status(slow_service))["under_way"] == 0, "a renewal ends with the weight that it was admitted with"


async def test_ending_own_session_has_priority_but_ending_another_does_not(slow_service: Service) -> None:
    sdk, group, client = await opened(slow_service)
    await drained(sdk, group, client)
    await overdraw(sdk)
    own = await sdk.answers(group, section(client, 1, [Op(Kind.END, 1, lease=7)]))
    assert own.statuses == bytes([Status.LEASE_ENDED])
    anothers = Op(Kind.END, 2, options=Options(session=bytes(16)))
    assert await sdk.request(group, section(client, 2, [anothers])) == Code.THROTTLED
    assert await sdk.request(group, section(client, 2, [Op(Kind.RELEASE, 3, NAME), anothers])) == Code.THROTTLED


async def test_admin_requests_are_charged_but_served_when_rate_is_exhausted(slow_service: Service) -> None:
    sdk, group, client = await opened(slow_service)
    await drained(sdk, group, client)
    await overdraw(sdk)
    assert await sdk.request(group, section(client, 1, [Op(Kind.ACQUIRE, 1, NAME)])) == Code.THROTTLED
    assert sdk.refusal.retry_after_ms > 1000 * BURST / 4 / SLOW_RATE, "the overdraft must be repaid first"
    assert (await status(slow_service))["under_way"] == 0, "a renewal ends with the weight that it was admitted with"


@pytest.mark.long
async def test_watch_is_throttled_when_reads_have_used_up_the_rate(slow_service: Service) -> None:
    sdk, group, client = await opened(slow_service)
    await drained(sdk, group, client)
    await overdraw(sdk)
    sdk.connection.send(Msg.WATCH, group, 20_000, encode(WatchRequest(NAME)))
    assert await sdk.reply(20_000) == Code.THROTTLED


@pytest.mark.long
async def test_watches_use_up_the_rate(slow_service: Service) -> None:
    sdk, group, _ = await opened(slow_service)
    on, off = (encode(WatchRequest(NAME, on=on)) for on in (True, False))
    async with asyncio.timeout(20):
        for request in range(20_001, 20_001 + 2 * BURST):
            sdk.connection.send(Msg.WATCH, group, request, on)
            sdk.connection.send(Msg.WATCH, group, request, off)
        while (found := await sdk.next())[0] != Msg.REFUSED:
            pass
    assert decode_refusal(found[3]).code == Code.THROTTLED
    await until_nothing_is_in_flight(slow_service)


async def test_undecodable_batch_is_charged(service: Service) -> None:
    sdk, group, _ = await opened(service)
    codes = [await sdk.request(group, b"\xc0") for _ in range(3 * BURST)]
    assert set(codes) == {Code.BAD_MESSAGE, Code.THROTTLED}


async def test_operations_stop_counting_as_in_flight_when_their_connection_closes(service: Service) -> None:
    sdk, group, client = await opened(service)
    for request in range(10):
        body = msgspec.msgpack.encode([5000, msgspec.Raw(b"")])
        sdk.connection.send(Msg.READ, group, 1000 + request, body)
    reads = section(client, 1, [Op(Kind.GET, n, NAME) for n in range(20)])
    await sdk.request(group, reads, kind=Msg.READ)
    sdk.connection.abort()
    await until_nothing_is_in_flight(service)


async def test_sdk_honors_retry_after_and_completes_all_operations(service: Service) -> None:
    async with holdfast.connect(f"holdfast://{service.address}", OTHER_KEY, timeout=30.0) as client:

        async def cycle(name: str) -> None:
            async with client.lock(name, wait=30.0):
                pass

        began = asyncio.get_running_loop().time()
        await asyncio.gather(*(cycle(f"lock{n}") for n in range(2 * BURST)))
        elapsed = asyncio.get_running_loop().time() - began
    assert elapsed > BURST / RATE - 0.5, "the acquires beyond the burst must wait for the rate"


async def test_sdk_with_short_timeout_raises_throttled_with_quota_name(slow_service: Service) -> None:
    sdk, group, client = await opened(slow_service)
    async with holdfast.connect(f"holdfast://{slow_service.address}", OTHER_KEY, timeout=5) as impatient:
        await drained(sdk, group, client)
        await overdraw(sdk)
        with pytest.raises(holdfast.errors.Throttled) as refused:
            await impatient.get(NAME)
    assert (refused.value.quota, refused.value.limit) == ("rate", SLOW_RATE)
    assert refused.value.retry_after_ms > 0


@needs_redis
async def test_two_routers_share_one_rate_through_redis(slow_service: Service, tmp_path: Path) -> None:
    service = slow_service
    redis = RedisServer(tmp_path)
    routers = []
    try:
        addresses = []
        for _ in range(2):
            routers.append(service.start_router(HOLDFAST_REDIS_URL=redis.url))
            addresses.append(service.address)
        (one, group, client), (two, _, _) = [await opened(service, address) for address in addresses]
        for address in addresses:
            async with asyncio.timeout(10):
                while not (await status(service, address))["shared"]:
                    pass
        await drained(one, group, client)
        admitted = 0
        while await two.request(group, section(client, 1, [Op(Kind.GET, 1, NAME)]), kind=Msg.READ) != Code.THROTTLED:
            admitted += 1
        assert admitted < BURST / 2, "both routers must share one burst"
        redis.kill()
        async with asyncio.timeout(10):
            while (await status(service, addresses[1]))["shared"]:
                await two.request(group, section(client, 1, [Op(Kind.ACQUIRE, 1, NAME)]))
    finally:
        for router in routers:
            router.terminate()
            assert router.wait(10) == 0
            assert router.stdout is not None
            router.stdout.close()
        redis.kill()


def test_every_quota_plan_admits_batches_of_every_size() -> None:
    for plan in PLANS.values():
        assert plan.quotas.rate > 0
        assert plan.quotas.burst >= plan.quotas.rate
        assert plan.quotas.in_flight > 0


async def test_admin_requests_are_rate_limited_for_tenant_but_not_for_operator(service: Service) -> None:
    sdk, group, client = await opened(service)
    await drained(sdk, group, client)

    async def listed(sdk: Sdk, request: int) -> Code | None:
        sdk.connection.send(Msg.ADMIN, 0, request, encode(AdminCall(bytes(16), ListTenants())))
        while (found := await sdk.next())[2] != request:
            pass
        return Code(decode_refusal(found[3]).code) if found[0] == Msg.REFUSED else None

    answers = [await listed(sdk, 1000 + n) for n in range(40)]
    assert answers[0] is None, "an exhausted rate must not prevent revoking a key"
    assert answers[-1] == Code.THROTTLED
    ends = section(client, 1000, [Op(Kind.END, 1000, options=Options(session=bytes(16)))])
    assert await sdk.request(group, ends) == Code.THROTTLED, "the request would write two audit records"
    operator = Sdk()
    await operator.open(service, key=service.operator_key)
    assert {await listed(operator, 1000 + n) for n in range(40)} == {None}
