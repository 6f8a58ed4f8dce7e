"""Lost locks, timeouts and the traces of slow or failed acquires reach the API, the commands, the console and OTLP."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import signal
from collections.abc import Iterator
from typing import Any

import grpc
import httpx
import pytest
import redis

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2 as pb
from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from loadtests.harness.local_agent import local_agent
from loadtests.harness.otlp_receiver import OtlpReceiver
from tests.router.grpc.calling import Api
from tests.support.history import WITH_HISTORY, await_records, await_traces, console_get, records_of
from tests.support.polling import until, wait_until
from tests.system.integration import running

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def receiver() -> Iterator[OtlpReceiver]:
    with contextlib.closing(OtlpReceiver()) as made, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        yield made


@pytest.fixture(scope="module")
def cluster(receiver: OtlpReceiver) -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 2, 1), otlp_endpoint=receiver.url, **WITH_HISTORY) as made:
        yield made


def acquire(cluster: LocalCluster, name: str, key: str = "", traceparent: str = "", **fields: Any) -> httpx.Response:
    headers = {"Authorization": f"Bearer {key or cluster.api_key}", "traceparent": traceparent}
    body = {"name": name, "ttl_ms": 600_000, **fields}
    return httpx.post(f"{cluster.http_url}/v1/acquire", json=body, headers=headers, timeout=30, verify=False)


def exported_waits(receiver: OtlpReceiver, trace_id: str) -> list[dict[str, str]]:
    spans = [span for _, span in receiver.spans() if span.trace_id.hex() == trace_id and span.name == "lock queue"]
    return [{each.key: each.value.string_value for each in span.attributes} for span in spans]


@pytest.mark.guarantee
async def test_losses_are_listed_in_pages_by_every_interface(cluster: LocalCluster) -> None:
    acquire(cluster, "lost/expired", ttl_ms=1000, metadata="worker \x1b[2J")
    with redis.Redis.from_url(cluster.resp_url) as keys:
        keys.set("lost/key", "private", nx=True, px=1000)
    async with holdfast.connect(cluster.url, cluster.api_key) as client, client.lock("lost/released"):
        acquire(cluster, "lost/forced")
        await client.force_release("lost/forced", reason="stuck", now=True)
    records = await_records(cluster, "lock.lost", 3, prefix="lost/")
    by_name = {each["name"]: each for each in records}
    assert {name: (each["reason"], each["detail"]) for name, each in by_name.items()} == {
        "lost/expired": ("expired", ""), "lost/key": ("expired", ""), "lost/forced": ("forced", "stuck"),
    }  # fmt: skip
    assert by_name["lost/expired"]["holder"].startswith("worker")
    assert "private" not in json.dumps(records)
    assert console_get(cluster, "losses", prefix="lost/").json()["records"] == records

    async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
        first = await admin.losses(prefix="lost/", limit=2)
        second = await admin.losses(prefix="lost/", cursor=first.cursor)
        assert [each.name for each in first.records + second.records] == list(by_name)
        assert (first.dropped, second.cursor) == (0, "")
        assert (await admin.losses(prefix="lost/", until_ms=records[-1]["at_ms"])).records == []
        assert (await admin.losses(name="lost/k")).records == []
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        page = await Api(channel, cluster.api_key).admin("ListLosses", pb.ListLossesRequest(name="lost/forced"))
        assert [each.detail for each in page.records] == ["stuck"]
    shown = running.holdfast("locks", "lost", "lost/", "--since", "1h", environment=os.environ | cluster.environment)
    assert ("lost/expired" in shown.stdout, "worker" in shown.stdout, "\x1b" in shown.stdout) == (True, True, False)


@pytest.mark.parametrize(
    "fields", [{"cursor": "x"}, {"cursor": "0" * 96}, {"limit": 0}, {"name": "a", "prefix": "a"}, {"since_ms": 2**52}]
)
def test_invalid_request_is_rejected(cluster: LocalCluster, fields: dict[str, Any]) -> None:
    assert records_of(cluster, "lock.lost", **fields).status_code == 400
    assert console_get(cluster, "timeouts", **fields).status_code == 400


@pytest.mark.guarantee
async def test_every_way_to_wait_leaves_a_timeout_that_names_the_holder(cluster: LocalCluster) -> None:
    ways = ["sdk", "agent", "http", "grpc", "all", "deadline"]
    for way in ways:
        acquire(cluster, f"wait/{way}", metadata="blocker")
    acquire(cluster, "wait/http", wait_ms=50)
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        request = AcquireRequest(name="wait/grpc", wait={"nanos": 50_000_000})
        with pytest.raises(grpc.aio.AioRpcError):
            await LockServiceStub(channel).Acquire(request, metadata=[("authorization", f"Bearer {cluster.api_key}")])
    with (
        local_agent(cluster) as (_, url),
        holdfast.sync.connect(url, cluster.api_key) as blocking,
        pytest.raises(holdfast.LockTimeout),
    ):
        blocking.lock("wait/agent", wait=1).acquire()
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        for lock in (client.lock("wait/sdk", wait=1), client.lock_all(["wait/all", "wait/free"], wait=1)):
            with pytest.raises(holdfast.LockTimeout):
                await lock.acquire()
        waiting = asyncio.ensure_future(client.lock("wait/deadline").acquire())
        while not (await client.get("wait/deadline")).waiters:
            await asyncio.sleep(0.05)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(waiting, 0.3)
    records = {each["name"]: each for each in await_records(cluster, "lock.timeouts", len(ways), prefix="wait/")}
    assert records.keys() == {f"wait/{way}" for way in ways}
    assert {each["holder"].partition(",")[0] for each in records.values()} == {"blocker"}
    assert {each["reason"] for each in records.values()} == {"timed_out", "cancelled"}
    assert records["wait/deadline"]["reason"] == "cancelled"
    assert f"pid {os.getpid()}" in records["wait/sdk"]["waiter"]
    shown = running.holdfast("locks", "timeouts", "--name", "wait/sdk", environment=os.environ | cluster.environment)
    assert len(shown.stdout.splitlines()) == 2


@pytest.mark.guarantee
@pytest.mark.parametrize("is_sampled", [False, True])
def test_slow_wait_is_traced_with_its_holder(cluster: LocalCluster, receiver: OtlpReceiver, is_sampled: bool) -> None:
    name, trace_id = f"slow/{is_sampled}/a", secrets.token_hex(16)
    acquire(cluster, name, metadata="blocker")
    acquire(cluster, name, traceparent=f"00-{trace_id}-{'1' * 16}-01" if is_sampled else "", wait_ms=1200)
    if not is_sampled:
        trace_id = await_records(cluster, "lock.timeouts", 1, name=name)[0]["trace_id"]
    (trace,) = await_traces(cluster, 1, id=trace_id, prefix=f"slow/{is_sampled}/", min_ms=1000)
    (wait,) = (span for span in trace["spans"] if span["name"] == "lock queue")
    assert (trace["lock"], trace["holder"].partition(",")[0], trace["contended"]) == (name, "blocker", True)
    assert 0 < wait["took_ms"] <= trace["took_ms"] if is_sampled else wait["took_ms"] >= 1200
    (exported,) = wait_until(lambda: exported_waits(receiver, trace_id), "the exported wait")
    assert (exported["holdfast.lock.holder"], exported["holdfast.tenant"]) == (trace["holder"], trace["tenant"])


async def test_rejected_acquires_are_traced(cluster: LocalCluster) -> None:
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
        key = (await admin.create_tenant("small", ttl_ms=5000, rate=1, burst=5)).api_key
    assert acquire(cluster, "too/long", key).is_client_error
    await until(lambda: acquire(cluster, "too/many", key, ttl_ms=1000).status_code == 429, 30)
    assert await_traces(cluster, 1, key, only="failed", lock="too/long")[0]["outcome"] == "quota_ttl"
    assert await_traces(cluster, 1, key, only="failed", lock="too/many")[0]["outcome"] == "throttled"


def test_waits_are_exported_without_a_history(receiver: OtlpReceiver) -> None:
    with LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=receiver.url, history_size=0, history_interval=0.5) as bare:
        acquire(bare, "bare", metadata="bare holder")
        acquire(bare, "bare", wait_ms=50)
        wait_until(lambda: any("bare holder" in str(span) for _, span in receiver.spans()), "the exported wait")
        listed = console_get(bare, "traces").json()
        assert (listed["traces"], "keeps no history" in listed["note"]) == ([], True)


@pytest.mark.guarantee
async def test_traces_and_their_holders_are_listed_by_every_interface(cluster: LocalCluster) -> None:
    acquire(cluster, "listed/a", metadata="importer \x1b[2J")
    for wait_ms in (1000, 150):
        acquire(cluster, "listed/a", wait_ms=wait_ms)
    search = {"prefix": "listed/", "only": "waited", "order": "longest"}
    longest, _ = await_traces(cluster, 2, **search)
    async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
        found = await admin.traces(prefix="listed/", only="waited", order="longest", limit=1)
        assert ([each.trace_id for each in found.traces], found.more) == ([longest["trace_id"]], True)
        assert (await admin.traces(name="listed/")).traces == (await admin.traces(until_ms=1)).traces == []
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        page = await Api(channel, cluster.api_key).admin("ListTraces", pb.ListTracesRequest(**search))
        assert page.traces[0].spans[-1].attributes["holdfast.lock.holder"] == longest["holder"]

    def shown(*arguments: str) -> str:
        return running.holdfast("traces", *arguments, environment=os.environ | cluster.environment).stdout

    assert (
        json.loads(shown("listed/", "--waited", "--longest", "--at-least", "900ms", "--json"))["traces"][0] == longest
    )
    spans = shown("--id", longest["trace_id"])
    assert ("importer" in spans, "  lock queue" in spans, "\x1b" in spans) == (True, True, False)
    for fields in ({"limit": 51}, {"only": "slow"}, {"id": "x" * 257}, {"since_ms": 2**52}):
        assert records_of(cluster, "trace.list", **fields).status_code == 400


async def test_acquire_that_a_stalled_leader_delays_is_traced(cluster: LocalCluster) -> None:
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        async with client.lock("stalled"):
            pass
        cluster.nodes[1].signal(signal.SIGSTOP)
        asyncio.get_running_loop().call_later(1, cluster.nodes[1].signal, signal.SIGCONT)
        async with client.lock("stalled"):
            pass
    trace = await_traces(cluster, 1, lock="stalled", min_ms=100)[0]
    assert (trace["name"], trace["front"], trace["contended"]) == ("acquire", "sdk", False)


@pytest.mark.guarantee
async def test_losses_before_and_after_a_leader_change_are_listed_once() -> None:
    with LocalCluster(shape=Shape(3, 1, 3), **WITH_HISTORY) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key, timeout=60) as client:
            for name in ("before", "after"):
                acquire(cluster, name, metadata=name).raise_for_status()
            await client.force_release("before", now=True)
            await_records(cluster, "lock.lost", 1)
            leader = wait_until(lambda: cluster.status().leaders().get(1), "a leader")
            cluster.kill(leader, signal.SIGTERM)
            wait_until(lambda: not cluster.nodes[leader].running(), "the leader to stop", 60)
            await client.force_release("after", now=True)
            cluster.restart(leader)  # It replays both losses, and has its copy of the history again.
        records = await_records(cluster, "lock.lost", 2)
    assert [(each["name"], each["holder"].partition(",")[0]) for each in records] == [("after",) * 2, ("before",) * 2]
