"""The table of bills in docs/reference/tenants.md matches the usage that a cluster of 15 groups reports."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import locks_pb2, sessions_pb2
from tests.router.grpc.calling import Api
from tests.support.polling import until
from tests.system.integration.examples import ROOT

GROUPS = 15
TTL_MS = 600_000  # No automatic renewal may add to a bill.
STREAM = {"Accept": "text/event-stream; max-step=0"}

WRITE = "acquire (even if busy), renew or release"
READ = "get a lock"
EMPTY_CLAIM = "claim by prefix that finds nothing and does not wait"
SDK_LIST = "SDK: list locks or sessions"
SDK_WATCH = "SDK: watch a lock, or a prefix with a `{tag}`"
SDK_SESSION = "SDK: a session's start or end in a group where it locks"
LIST = "HTTP, gRPC: list locks or sessions, or watch"
OPEN = "HTTP, gRPC: open a session"
KEEP_OR_END = "HTTP, gRPC: keep a session alive, or end it"
FIRST_ACQUIRE = "HTTP, gRPC: a session's first acquire in a group"
FURTHER_ACQUIRE = "HTTP, gRPC: its further acquires there"


@dataclass
class Tenant:
    sdk: holdfast.Client
    http: httpx.AsyncClient
    grpc: Api

    async def post(self, path: str, status: int = 200, **body: object) -> Any:
        response = await self.http.post(f"/v1/{path}", json=body)
        assert response.status_code == status, response.text
        return response.json()

    async def open_session(self) -> Any:
        return (await self.post("sessions", 201, ttl_ms=TTL_MS))["session"]


Workload = Callable[[Tenant], Awaitable[None]]
WORKLOADS: dict[Workload, tuple[str, ...]] = {}


def billed_as(*rows: str) -> Callable[[Workload], None]:
    """Register a workload whose bill must be the sum of these rows of the table."""
    return lambda workload: WORKLOADS.update({workload: rows})


@billed_as(WRITE, WRITE, WRITE, READ, SDK_WATCH, "offer a name", "offer a name")
async def sdk_locks(tenant: Tenant) -> None:
    async with tenant.sdk.lock("a", ttl=TTL_MS / 1000) as lock:
        await lock.renew()
    await tenant.sdk.get("a")
    await anext(tenant.sdk.watch("a"))
    await tenant.sdk.offer("jobs/1", "jobs/2")


@billed_as(WRITE, WRITE, WRITE, WRITE, READ)
async def http_locks(tenant: Tenant) -> None:
    grant = await tenant.post("acquire", name="a", ttl_ms=TTL_MS)
    await tenant.post("acquire", 409, name="a")
    await tenant.post("renew", lock_id=grant["lock_id"], ttl_ms=TTL_MS)
    await tenant.post("release", lock_id=grant["lock_id"])
    await tenant.post("get", name="a")


@billed_as(EMPTY_CLAIM, EMPTY_CLAIM)
async def empty_claims(tenant: Tenant) -> None:
    await tenant.sdk.try_any(prefix="jobs/")
    await tenant.post("claim", 409, prefix="jobs/")


@billed_as("the same, if the prefix has a `{tag}`")
async def tagged_claim(tenant: Tenant) -> None:
    await tenant.sdk.try_any(prefix="{jobs}/")


@billed_as("SDK: list locks under a `{tag}`")
async def tagged_list(tenant: Tenant) -> None:
    assert [each async for each in tenant.sdk.list("{jobs}/")] == []


@billed_as(SDK_LIST, SDK_LIST)
async def sdk_lists(tenant: Tenant) -> None:
    assert [each async for each in tenant.sdk.list("jobs/")] == [each async for each in tenant.sdk.sessions()] == []


@billed_as("SDK: watch another prefix", SDK_WATCH)
async def sdk_watch(tenant: Tenant) -> None:
    watches = [tenant.sdk.watch(prefix=prefix) for prefix in ("jobs/", "{jobs}/")]
    await until(lambda: all(watch.is_complete for watch in watches), 30, interval_s=0.05)


@billed_as(SDK_SESSION, WRITE, WRITE, SDK_SESSION)
async def sdk_session(tenant: Tenant) -> None:
    async with tenant.sdk.session(ttl=TTL_MS / 1000) as session, session.lock("a"):
        pass


@billed_as(LIST, LIST, LIST, LIST)
async def http_lists(tenant: Tenant) -> None:
    for path in ("/v1/locks?prefix=jobs/", "/v1/sessions", "/v1/watch?prefix=jobs/", "/v1/watch?name=a"):
        async with tenant.http.stream("GET", path) as response:
            response.raise_for_status()


@billed_as(OPEN)
async def http_open(tenant: Tenant) -> None:
    await tenant.open_session()


@billed_as(OPEN, KEEP_OR_END, KEEP_OR_END)
async def http_session(tenant: Tenant) -> None:
    session = await tenant.open_session()
    await tenant.post(f"sessions/{session}/keepalive")
    (await tenant.http.delete(f"/v1/sessions/{session}")).raise_for_status()


@billed_as(OPEN, FIRST_ACQUIRE)
async def http_session_lock(tenant: Tenant) -> None:
    await tenant.post("acquire", name="a", session=await tenant.open_session())


@billed_as(OPEN, FIRST_ACQUIRE, FURTHER_ACQUIRE, KEEP_OR_END, KEEP_OR_END, LIST)
async def grpc_session(tenant: Tenant) -> None:
    session = (await tenant.grpc.sessions("Create", sessions_pb2.CreateRequest(ttl={"seconds": 600}))).session
    for name in ("{tag}a", "{tag}b"):
        await tenant.grpc.acquire(name, session=session)
    await tenant.grpc.sessions("KeepAlive", sessions_pb2.KeepAliveRequest(session=session))
    await tenant.grpc.sessions("End", sessions_pb2.EndRequest(session=session))
    await tenant.grpc.locks("List", locks_pb2.ListRequest(prefix="jobs/"))


async def hold_and_resume(tenant: Tenant, accept: str) -> None:
    body = {"name": "a", "ttl_ms": TTL_MS, "resumable": True}
    async with tenant.http.stream("POST", "/v1/hold", json=body, headers={"Accept": accept}) as hold:
        lines = hold.aiter_lines()
        while not (grant := re.search(r'"lock_id":"(.*?)".*"secret":"(.*?)"', await anext(lines))):
            pass
        resume = {"lock_id": grant[1], "secret": grant[2], "ttl_ms": TTL_MS}
        async with tenant.http.stream("POST", "/v1/hold/resume", json=resume, headers=STREAM) as response:
            response.raise_for_status()


@billed_as(WRITE, "HTTP: resume a hold's unbroken stream at the same router")
async def resume_of_stream(tenant: Tenant) -> None:
    await hold_and_resume(tenant, STREAM["Accept"])


@billed_as(WRITE, "HTTP: any other resume")
async def resume_without_stream(tenant: Tenant) -> None:
    await hold_and_resume(tenant, f"application/vnd.holdfast.grant+json, {STREAM['Accept']}")


def read_prices() -> dict[str, tuple[int, ...]]:
    """Return the writes and reads of each row of the table, on a cluster of ``GROUPS`` groups."""

    def operations(cell: str) -> int:
        terms = (term.partition(" per group") for term in cell.split(" + "))
        return sum(int(count) * (GROUPS if per_group else 1) for count, per_group, _ in terms)

    page = (ROOT / "docs/reference/tenants.md").read_text()
    lines = page.partition("| call | writes | reads |\n")[2].partition("\n\n")[0].splitlines()[1:]
    rows = (line.strip("| ").split(" | ") for line in lines)
    return {call: tuple(map(operations, cells)) for call, *cells in rows}


async def run_as(cluster: LocalCluster, key: str, workload: Workload) -> None:
    url, headers = cluster.environment["HOLDFAST_HTTP_URL"], {"Authorization": f"Bearer {key}"}
    async with (
        holdfast.connect(cluster.url, key) as sdk,
        httpx.AsyncClient(base_url=url, headers=headers, timeout=30) as http,
        grpc.aio.insecure_channel(cluster.environment["HOLDFAST_GRPC"]) as channel,
    ):
        await workload(Tenant(sdk, http, Api(channel, key)))


def test_every_row_has_a_workload() -> None:
    assert set(read_prices()) == {row for rows in WORKLOADS.values() for row in rows}


@pytest.mark.long
async def test_each_workload_is_billed_as_the_table_says() -> None:
    prices, expected, billed = read_prices(), {}, {}
    with LocalCluster(shape=Shape(1, GROUPS, 1)) as cluster:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            for workload, rows in WORKLOADS.items():
                name = workload.__name__.replace("_", "-")
                expected[name] = tuple(map(sum, zip(*(prices[row] for row in rows), strict=True)))
                await run_as(cluster, (await admin.create_tenant(name, plan="unlimited")).api_key, workload)
            # The router reports reads every few seconds. Once this last one has arrived, no bill is merely incomplete.
            async with holdfast.connect(cluster.url, cluster.api_key) as client:
                await client.get("last")
            expected["default"] = (0, 1)

            async def bills_match() -> bool:
                billed.update({each.tenant: (each.writes, each.reads) async for each in admin.usage()})
                return billed == expected

            with contextlib.suppress(TimeoutError):  # The assertion shows the difference.
                await until(bills_match, 20, interval_s=0.25)
    assert billed == expected
