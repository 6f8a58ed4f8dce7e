"""Tests that the rows scanned by a list are charged to the requesting tenant on every interface."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator

import grpc
import httpx
import pytest

import holdfast
from holdfast import admin
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import sessions_pb2 as spb
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import Msg
from holdfast_router.admission.limiter import ROWS_PER_OPERATION
from holdfast_shard.machine.handlers.inspection import SLOTS_PER_ROW
from tests.router.admission.quotas import quotas
from tests.router.grpc.calling import Api
from tests.router.service import OTHER_KEY, Sdk, Service
from tests.shard.machine.driver import Op, section

RATE, BURST = 1, 3_000
GROUPS = 2
WHOLE = GROUPS * SLOTS // SLOTS_PER_ROW // ROWS_PER_OPERATION
"""The cost, in operations, of scanning all slots for a list that finds nothing."""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    service = Service(tmp_path_factory.mktemp("listing") / "cluster", quotas(RATE, BURST))
    yield service
    service.stop()


async def remaining(service: Service) -> int:
    """Return the tenant's remaining burst, as reported in the RateLimit header of one more request."""
    async with httpx.AsyncClient(base_url=f"http://{service.http}") as client:
        answer = await client.get("/v1/locks/a", headers={"Authorization": f"Bearer {OTHER_KEY}"})
    found = re.search(r"r=(\d+)", answer.headers["RateLimit"])
    assert found is not None, answer.headers
    return int(found[1])


async def cost(service: Service, ask: Callable[[], Awaitable[object]]) -> int:
    """Return the tokens that ``ask`` uses, minus those that the bucket regains meanwhile at one per second."""
    before = await remaining(service)
    await ask()
    return before - await remaining(service) - 1


async def by_stream(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service, key=OTHER_KEY)
    for group in (1, 2):
        await sdk.request(group, section(0, 1, [Op(Kind.LIST, name="none/")]), kind=Msg.READ)
    sdk.connection.close()


async def by_sdk(service: Service) -> None:
    async with holdfast.connect(f"holdfast://{service.address}", OTHER_KEY) as client:
        assert [lock async for lock in client.list("none/")] == []


async def by_http(service: Service) -> None:
    async with httpx.AsyncClient(base_url=f"http://{service.http}") as client:
        cursor = ""
        while True:
            asked = {"prefix": "none/", "cursor": cursor}
            answer = await client.get("/v1/locks", params=asked, headers={"Authorization": f"Bearer {OTHER_KEY}"})
            assert answer.json()["locks"] == []
            if not (cursor := answer.json()["cursor"]):
                return


async def by_grpc(service: Service) -> None:
    async with grpc.aio.insecure_channel(service.grpc) as channel:
        api, token = Api(channel, OTHER_KEY), ""
        while True:
            page = await api.locks("List", pb.ListRequest(prefix="none/", page_token=token))
            if not (token := page.next_page_token):
                return


async def by_administration(service: Service) -> None:
    async with admin.connect(f"holdfast://{service.address}", OTHER_KEY) as client:
        assert [lock async for lock in client.locks(prefix="none/")] == []


@pytest.mark.long
@pytest.mark.parametrize("way", [by_stream, by_sdk, by_http, by_grpc, by_administration])
async def test_listing_that_finds_nothing_is_still_charged_for_the_slots_it_scanned(
    service: Service, way: Callable[[Service], Awaitable[None]]
) -> None:
    assert WHOLE / 2 <= await cost(service, lambda: way(service)) <= WHOLE + 10


async def test_list_by_operator_is_not_charged_to_tenant(service: Service) -> None:
    async def ask() -> None:
        async with admin.connect(f"holdfast://{service.address}", service.operator_key) as client:
            assert [lock async for lock in client.locks("tenant2")] == []

    assert await cost(service, ask) <= 0


async def test_small_list_costs_one_operation(service: Service) -> None:
    async def ask() -> None:
        async with grpc.aio.insecure_channel(service.grpc) as channel:
            await Api(channel, OTHER_KEY).sessions("ListSessions", spb.ListSessionsRequest())

    assert await cost(service, ask) <= 1


@pytest.mark.parametrize("tag", ["{a}", "{d}"])
async def test_list_under_a_tag_has_its_locks_and_marks_on_every_interface(service: Service, tag: str) -> None:
    url, names = f"holdfast://{service.address}", [f"{tag}/held", f"{tag}/offered"]
    async with holdfast.connect(url, OTHER_KEY) as client, admin.connect(url, OTHER_KEY) as manager:
        await client.offer(names[1])
        async with client.lock(names[0]), grpc.aio.insecure_channel(service.grpc) as channel:
            assert [lock.name async for lock in client.list(tag, page=1)] == names
            assert [lock.name async for lock in manager.locks(prefix=tag)] == names
            assert [lock.name async for lock in manager.locks(prefix=tag, order="name")] == names
            assert [lock.name async for lock in manager.locks(prefix=tag, order="age")] == names[:1]
            api = Api(channel, OTHER_KEY)
            first = await api.locks("List", pb.ListRequest(prefix=tag, page_size=1))
            rest = await api.locks("List", pb.ListRequest(prefix=tag, page_token=first.next_page_token))
            assert ([lock.name for lock in (*first.locks, *rest.locks)], rest.next_page_token) == (names, "")
        await client.withdraw(names[1])
