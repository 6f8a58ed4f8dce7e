"""Traces and metrics of real processes arrive at an OTLP receiver."""

import asyncio
import contextlib
import json
import secrets
import signal
import socket
import time

import grpc
import httpx
import pytest
import redis
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from prometheus_client.openmetrics.parser import text_string_to_metric_families

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.otel import Telemetry
from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from loadtests.harness.local_agent import local_agent
from loadtests.harness.otlp_receiver import OtlpReceiver
from tests.support.polling import until

pytestmark = pytest.mark.long
PARENT = "00f067aa0ba902b7"
BELOW_THE_ROUTER = {
    "router queue": ("holdfast-router", "router acquire"),
    "batch": ("holdfast-router", "router acquire"),
    "leader": ("holdfast-node", "batch"),
    "commit": ("holdfast-node", "leader"),
    "apply": ("holdfast-node", "leader"),
    "lock queue": ("holdfast-node", "router acquire"),
}
"""The expected service and parent of each span."""


@pytest.fixture(scope="module")
def receiver():
    with contextlib.closing(OtlpReceiver()) as made, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        patch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "500")
        yield made


@pytest.fixture(scope="module")
def cluster(receiver):
    with LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=receiver.url) as made:
        yield made


@pytest.fixture
async def http(cluster):
    headers = {"authorization": f"Bearer {cluster.api_key}"}
    async with httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=30, verify=False) as made:
        yield made


def spans_of(receiver, trace_id):
    return {span.name: (service, span) for service, span in receiver.spans() if span.trace_id.hex() == trace_id}


async def contend(cluster, receiver, name, trace_id, acquire):
    """Hold the lock until ``acquire`` stands in its queue."""
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        async with client.lock(name):
            waiting = asyncio.ensure_future(acquire())
            await until(lambda: "apply" in spans_of(receiver, trace_id) or waiting.done(), 30, interval_s=0.03)
        return await waiting


async def check_tree(receiver, trace_id, above):
    expected = above | BELOW_THE_ROUTER
    await until(lambda: spans_of(receiver, trace_id).keys() >= expected.keys(), 30, interval_s=0.03)
    found = spans_of(receiver, trace_id)
    names = {span.span_id.hex(): name for name, (_, span) in found.items()} | {PARENT: "caller"}
    assert {
        name: (service, names.get(span.parent_span_id.hex())) for name, (service, span) in found.items()
    } == expected
    spans = {name: span for name, (_, span) in found.items()}
    for name, (_, parent) in BELOW_THE_ROUTER.items():
        inner, outer = spans[name], spans[parent]
        assert outer.start_time_unix_nano <= inner.start_time_unix_nano <= inner.end_time_unix_nano, name
        assert inner.end_time_unix_nano <= outer.end_time_unix_nano, name
    for name in ("batch", "commit"):
        assert [link.span_id for link in spans[name].links] == [spans["router acquire"].span_id]
    assert attributes_of(spans["router acquire"])["holdfast.outcome"] == "granted"
    return spans


def attributes_of(span):
    return {each.key: each.value.string_value or each.value.int_value for each in span.attributes}


def logged(cluster, text):
    lines = (cluster.directory / "logs" / "router.log").read_text().splitlines()
    return [json.loads(line) for line in lines if text in line]


async def test_contended_acquire_is_traced_through_sdk_agent_router_and_leader(cluster, receiver, monkeypatch):
    provider = TracerProvider(resource=Resource({"service.name": "shop"}), shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"{receiver.url}/v1/traces")))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.url)
    telemetry = Telemetry(tracer_provider=provider)
    with (
        local_agent(cluster) as (_, url),  # Its socket exists before it has imported the exporters.
        holdfast.sync.connect(url, cluster.api_key, telemetry=telemetry, timeout=30) as client,
    ):
        lock = client.lock("by-sdk")
        with provider.get_tracer("shop").start_as_current_span("checkout") as root:
            trace_id = f"{root.get_span_context().trace_id:032x}"
            await contend(cluster, receiver, "by-sdk", trace_id, lambda: asyncio.to_thread(lock.acquire))
        above = {
            "checkout": ("shop", None),
            "holdfast acquire": ("shop", "checkout"),
            "agent acquire": ("holdfast-agent", "holdfast acquire"),
            "router acquire": ("holdfast-router", "agent acquire"),
        }
        await check_tree(receiver, trace_id, above)
    provider.shutdown()


async def test_http_request_is_traced_with_its_request_id(cluster, receiver, http):
    trace_id, root = secrets.token_hex(16), "POST /v1/locks/{name}/acquire"
    http.headers.update({"traceparent": f"00-{trace_id}-{PARENT}-01", "tracestate": "shop=1"})
    answer = await contend(
        cluster, receiver, "h", trace_id, lambda: http.post("/v1/locks/h/acquire", json={"wait_ms": 30_000})
    )
    above = {root: ("holdfast-router", "caller"), "router acquire": ("holdfast-router", root)}
    spans = await check_tree(receiver, trace_id, above)
    assert {span.trace_state for span in spans.values()} == {"shop=1"}
    said, request_id = attributes_of(spans[root]), answer.headers["x-request-id"]
    assert (said["holdfast.request.id"], said["http.response.status_code"]) == (request_id, 200)
    (line,) = logged(cluster, request_id)
    assert (line["trace_id"], line["span_id"]) == (trace_id, spans[root].span_id.hex())
    assert line.keys() >= {"tenant_id", "correlation_id", "latency_ms"}


async def test_grpc_request_is_traced_with_its_request_id(cluster, receiver):
    trace_id, root = secrets.token_hex(16), "holdfast.v1.LockService/Acquire"
    metadata = (
        ("authorization", f"Bearer {cluster.api_key}"),
        ("traceparent", f"00-{trace_id}-{PARENT}-01"),
        ("x-request-id", "order-17"),
    )
    async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
        ask, asked = LockServiceStub(channel).Acquire, AcquireRequest(name="g", wait={"seconds": 30})
        await contend(cluster, receiver, "g", trace_id, lambda: ask(asked, metadata=metadata))
    above = {root: ("holdfast-router", "caller"), "router acquire": ("holdfast-router", root)}
    await check_tree(receiver, trace_id, above)
    (line,) = await until(lambda: logged(cluster, "order-17"), 30, interval_s=0.03)
    assert (line["trace_id"], line["status"]) == (trace_id, "OK")


async def test_exemplars_refer_to_spans_and_all_metrics_are_exported(cluster, receiver, http):
    trace_id = secrets.token_hex(16)
    await http.get("/v1/locks/e")  # This brings the log's clock up to date, so that the next read needs no entry.
    await http.get("/v1/locks/e", headers={"traceparent": f"00-{trace_id}-{PARENT}-01"})
    await until(lambda: "router get" in spans_of(receiver, trace_id), 30, interval_s=0.03)
    ids = {name: span.span_id for name, (_, span) in spans_of(receiver, trace_id).items()}

    def exemplars():
        points = [(metric.name, point) for _, metric in receiver.metrics() for point in metric.histogram.data_points]
        return {(name, each.span_id) for name, point in points for each in point.exemplars}

    wanted = {("holdfast.tenant.request_seconds", ids["router get"]), ("holdfast.group.commit_seconds", ids["commit"])}
    await until(lambda: exemplars() >= wanted, 30, interval_s=0.03)
    http.headers["authorization"] = f"Bearer {cluster.operator_key}"
    assert trace_id not in (await http.get("/metrics")).text
    page = await http.get("/metrics", headers={"accept": "application/openmetrics-text"})
    families = {family.name: family.samples for family in text_string_to_metric_families(page.text) if family.samples}
    shown = [each.exemplar.labels for each in families["holdfast_tenant_request_seconds"] if each.exemplar]
    assert {"trace_id": trace_id, "span_id": ids["router get"].hex()} in shown
    await until(
        lambda: families.keys() <= {metric.name.replace(".", "_") for _, metric in receiver.metrics()},
        30,
        interval_s=0.03,
    )


async def test_redis_commands_are_traced_without_their_values_or_scripts(receiver):
    script = "return redis.call('del', KEYS[1]) -- private"
    with (
        LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=receiver.url, trace_ratio=1) as cluster,
        redis.Redis.from_url(cluster.resp_url) as client,
    ):
        assert client.set("traced", "private", nx=True, ex=60)
        assert client.eval(script, 1, "traced", "private") == 1
        for command, operation in (("SET", "router create"), ("EVAL", "router update")):
            (root,) = await until(
                lambda name=command: [span for _, span in receiver.spans() if span.name == name], 30, interval_s=0.03
            )
            trace_id = root.trace_id.hex()
            await until(
                lambda wanted={operation, "commit"}, at=trace_id: spans_of(receiver, at).keys() >= wanted,
                30,
                interval_s=0.03,
            )
            spans = {name: span for name, (_, span) in spans_of(receiver, trace_id).items()}
            assert spans[operation].parent_span_id == root.span_id
            assert attributes_of(spans[operation])["holdfast.lock.name"] == "traced"
            assert "private" not in str(spans)


async def test_unresponsive_collector_blocks_neither_locks_nor_shutdown(monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=url, trace_ratio=1) as cluster:
            async with holdfast.connect(cluster.url, cluster.api_key) as client:
                for _ in range(50):
                    async with client.lock("a"):
                        pass
            for process in (cluster.router, cluster.nodes[1]):
                process.signal(signal.SIGTERM)
                process.wait(time.monotonic() + 20)
                assert not process.running()
