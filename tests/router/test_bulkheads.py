"""Tests that requests for a group that is down leave a tenant's limits in the other groups alone."""

from __future__ import annotations

import asyncio
import itertools
import signal

import msgspec
import pytest

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.locust import RequestFailed
from holdfast.locust._http import HttpClient
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Answers, Kind, encode
from holdfast_common.protocol.messages import Msg, Request
from holdfast_common.protocol.security.lockid import LockID
from holdfast_common.protocol.security.signing import signing_key
from holdfast_common.servers.formation import read_formation
from holdfast_router.operations.bulkheads import DOWN_CALLS_MAX
from holdfast_router.sdk.connection import OUTSTANDING_MAX
from tests.router.service import Sdk
from tests.shard.machine.driver import Op, section
from tests.shard.node.processes import Caller

pytestmark = [pytest.mark.long, pytest.mark.suite("test-integration")]

HEALTHY, DOWN = 1, 2
BURST, IN_FLIGHT = 20, 8
TENANTS = itertools.count()


@pytest.fixture(scope="module", params=[signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def cluster(request):
    with LocalCluster(shape=Shape(nodes=2, groups=2, replicas=1)) as cluster:
        cluster.kill(DOWN, request.param)
        yield cluster


class Tenant:
    """A new tenant whose rate hardly refills, with a connection of each kind."""

    async def open(self, cluster):
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            made = await admin.create_tenant(f"shop-{next(TENANTS)}", rate=1, burst=BURST, in_flight=IN_FLIGHT)
        self.number, self.sdk = made.tenant.number, Sdk()
        host, port = cluster.address
        await self.sdk.open(None, key=made.api_key, address=f"{host}:{port}")
        self.http = HttpClient((host, int(cluster.http_url.rpartition(":")[2])), made.api_key)
        self.signing_key = signing_key(read_formation(cluster.formation).secret, self.number)
        # A request that lasts until its deadline opens the breaker. Once it is open, the first attempt gets this error.
        async with asyncio.timeout(30):
            while f"group {DOWN} does not respond" not in self.sdk.refusal.message:
                await self.sdk.request(DOWN, self.batch(Kind.GET, DOWN, 1), kind=Msg.READ, deadline_ms=600)

    def name_in(self, group):
        names = (f"name/{number}" for number in itertools.count())
        return next(name for name in names if self.sdk.group_of(name, self.number) == group)

    def batch(self, kind, group, count):
        return section(9, 1, [Op(kind, 1 + at, self.name_in(group)) for at in range(count)])

    def send_to_down_group(self, kind, batches, count):
        body = encode(Request(60_000, msgspec.Raw(encode(self.batch(kind, DOWN, count)))))
        for number in range(batches):
            self.sdk.connection.send(Msg.OPS, DOWN, 1_000_000 + number, body)

    async def read_healthy_group(self, count=1):
        async with asyncio.timeout(20):
            return await self.sdk.request(HEALTHY, self.batch(Kind.GET, HEALTHY, count), kind=Msg.READ)


@pytest.fixture
async def tenant(cluster):
    made = Tenant()
    await made.open(cluster)
    yield made
    await made.http.close()
    await Caller.close_all()


@pytest.mark.parametrize("kind", [Kind.RELEASE, Kind.KEEPALIVE, Kind.ACQUIRE])
async def test_batches_for_down_group_use_neither_rate_nor_in_flight_quota_of_other_groups(tenant, kind):
    tenant.send_to_down_group(kind, batches=10, count=100)
    assert isinstance(await tenant.read_healthy_group(10 * BURST), Answers), tenant.sdk.refusal
    assert await tenant.read_healthy_group() == Code.THROTTLED, "the rate still applies"


async def test_batch_beyond_in_flight_quota_of_down_group_is_unavailable_and_not_throttled(tenant):
    tenant.send_to_down_group(Kind.RELEASE, batches=1, count=IN_FLIGHT)
    assert await tenant.sdk.request(DOWN, tenant.batch(Kind.ACQUIRE, DOWN, 1)) == Code.UNAVAILABLE


async def test_connection_with_many_batches_for_down_group_is_still_read(tenant):
    tenant.send_to_down_group(Kind.RELEASE, batches=2 * OUTSTANDING_MAX, count=1)
    for _ in range(2):  # The first read may arrive together with the batches.
        assert isinstance(await tenant.read_healthy_group(), Answers), tenant.sdk.refusal


async def test_http_calls_for_down_group_are_limited_and_leave_quota_of_other_groups(tenant):
    lock_id = LockID(tenant.number, tenant.name_in(DOWN), 1).text(tenant.signing_key)
    calls = [asyncio.ensure_future(tenant.http.renew("", 1, lock_id)) for _ in range(DOWN_CALLS_MAX + 1)]
    try:
        with pytest.raises(RequestFailed, match=r"^unavailable: group 2 does not respond"):
            await next(asyncio.as_completed(calls))
        assert (await tenant.http.post("/v1/check", {"name": tenant.name_in(HEALTHY), "token": 1})) is not None
    finally:
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)


async def test_http_batch_that_spans_groups_neither_waits_nor_pays_for_down_group(tenant):
    down, healthy = ({"op": "get", "name": tenant.name_in(group)} for group in (DOWN, HEALTHY))
    for _ in range(2):
        results = (await tenant.http.post("/v1/batch", {"operations": [down, healthy, *[down] * 100]}))["results"]
        assert len(results) == 102
        assert [at for at, result in enumerate(results) if result["status"] == 200] == [1]
        assert results[0]["problem"]["detail"].startswith("group 2 does not respond")


async def test_http_claim_that_spans_groups_continues_while_claims_for_down_group_are_limited(tenant):
    down, healthy = tenant.name_in(DOWN), tenant.name_in(HEALTHY)
    calls = [asyncio.ensure_future(tenant.http.post("/v1/claim", {"names": [down]})) for _ in range(IN_FLIGHT + 1)]
    try:
        with pytest.raises(RequestFailed, match=r"^unavailable: "):
            await next(asyncio.as_completed(calls))
        assert (await tenant.http.post("/v1/claim", {"names": [down, healthy]}))["name"] == healthy
    finally:
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
