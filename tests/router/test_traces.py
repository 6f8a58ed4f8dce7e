"""Tests which requests a router traces and which traces it stores."""

import asyncio
import contextlib

import httpx
import msgspec
import pytest
from opentelemetry.sdk.trace import TracerProvider

import holdfast
from holdfast.otel import Telemetry
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Kind, LockView, OperationBatch, encode
from holdfast.protocol.limits import BATCH_BYTES_MAX, TRACE_BURST_S
from holdfast.protocol.messages import Msg, Refusal, Request, decode_request
from holdfast.protocol.tracing import (
    HOP_CHARS_MAX,
    HOPS_MAX,
    TRACED_BYTES_MAX,
    TRACED_PER_BATCH_MAX,
    TRACESTATE_CHARS_MAX,
    Hop,
    Traced,
    encode_traced_request,
    format_traceparent,
)
from holdfast.servers.telemetry.tracing import Span
from holdfast_router.dispatch.records import PendingBatch
from holdfast_router.operations.local_transport import ask
from holdfast_router.traces import tracer as tracing
from holdfast_router.traces.recent import KEPT_MAX, KEPT_PER_TENANT_MAX, RecentTraces, Trace
from tests.router.routers import LOCKER, Node
from tests.support.polling import until

SAMPLED = format_traceparent(7, 9)
BATCH = encode(OperationBatch(1, 1, bytes([Kind.ACQUIRE]), [1], ["a"], [0], [0], [1000], [0], {}))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    made = Node(tmp_path_factory.mktemp("traces"))
    yield made
    made.process.stop()


@pytest.fixture
async def router(node):
    made = await node.router()
    await made.listen("127.0.0.1", 0, None)
    await made.listen_http("127.0.0.1", 0, None)
    yield made
    await made.close()


@pytest.fixture
async def http(router):
    url, headers = f"http://{router.http.address}", {"authorization": f"Bearer {LOCKER}"}
    async with httpx.AsyncClient(base_url=url, headers=headers, verify=False) as made:
        yield made


@contextlib.asynccontextmanager
async def contended(router, node, waiters=1):
    """Hold a lock while other tasks wait for it. Yield the held lock, the waiting tasks and their traces."""
    url, telemetry = f"holdfast://{router.address}", Telemetry(tracer_provider=TracerProvider(shutdown_on_exit=False))
    async with holdfast.connect(url, node.key) as first, holdfast.connect(url, node.key, telemetry=telemetry) as second:
        held = first.lock(router.address)
        await held.acquire()
        tasks = [asyncio.ensure_future(second.lock(router.address).acquire()) for _ in range(waiters)]
        await until(lambda: len(router.tracer.recent.latest(1)) == waiters, 20)
        yield held, tasks, router.tracer.recent.latest(1)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_trace_of_waiting_acquire_shows_every_hop(router, node):
    async with contended(router, node) as (held, (waiting,), (trace,)):
        assert [(span.service, span.name, bool(span.end_ns)) for span in trace.spans] == [
            ("sdk", "holdfast acquire", False), ("router", "router acquire", False), ("router", "router queue", True),
            ("router", "batch", True), ("node", "leader", True), ("node", "commit", True), ("node", "apply", True),
            ("node", "lock queue", False),
        ]  # fmt: skip
        await held.release()
        await waiting
        assert (trace.outcome, trace.contended, trace.lock) == ("granted", True, router.address)
        assert all(span.end_ns >= span.start_ns for span in trace.spans)
    assert router.tracer.recent.find(1, trace.trace_id) == [trace]
    assert router.tracer.recent.find(2, trace.trace_id) == []
    stored = b"".join(path.read_bytes() for path in (node.root / "node-1").glob("journal*"))
    assert router.address.encode() in stored
    assert trace.trace_id.encode() not in stored


async def test_cancelled_acquire_ends_its_trace(router, node):
    async with contended(router, node) as (_, (waiting,), (trace,)):
        waiting.cancel()
        await until(lambda: trace.outcome == "cancelled", 20)


@pytest.mark.parametrize("limit", ["WAITING_PER_TENANT_MAX", "WAITING_MAX"])
async def test_tracking_of_waiting_acquires_is_limited_in_number_and_time(router, node, monkeypatch, limit):
    for name, value in {limit: 2, "WAIT_S_MAX": 0.0, "SWEEP_S": 0.01}.items():
        monkeypatch.setattr(tracing, name, value)
    async with contended(router, node, 3) as (_, _, traces):
        await until(lambda: sorted(trace.outcome for trace in traces) == ["queued", "unknown", "unknown"], 20)


async def test_sampling_ratio_applies_only_to_requests_without_trace_context(router, node, http):
    async def traces(**headers):
        answer = await http.get("/v1/locks/a", headers=headers)
        assert answer.status_code == 200
        return len(router.tracer.recent.find(1, answer.headers["x-request-id"]))

    assert [await traces(), await traces(traceparent="00-x"), await traces(traceparent=SAMPLED)] == [0, 0, 1]
    router.tracer.ratio = 1.0
    assert [await traces(), await traces(traceparent="00-x"), await traces(traceparent=SAMPLED[:-1] + "0")] == [1, 1, 0]
    async with holdfast.connect(f"holdfast://{router.address}", node.key) as client, client.lock("plain"):
        pass
    names = [trace.root.name for trace in router.tracer.recent.latest(1) if trace.front == "sdk"]
    assert names == ["router release", "router acquire"]


async def test_group_records_key_and_address_of_caller(router, node, http):
    await http.post("/v1/locks/by-http/acquire", json={})
    await http.post("/v1/locks/stolen/acquire", json={})
    async with holdfast.connect(f"holdfast://{router.address}", node.key) as client, client.lock("by-sdk"):
        stolen = await client.steal("stolen", reason="stuck", now=True)
        for name, key in {"by-http": LOCKER, "by-sdk": node.key, "stolen": node.key}.items():
            answer = await ask(router.operations._core_of(1), Kind.GET, name)
            (holder,) = msgspec.convert(answer.detail, LockView).holders
            assert holder.caller == f"{node.caller(router, key).principal.key} 127.0.0.1"
        await stolen.release()


def begun(contexts, tracer=None, tenant=1):
    batch = PendingBatch(None, 1, Msg.OPS, BATCH, 0.0, tenant=tenant)
    found = (tracer or tracing.Tracer()).start_batch(1, batch, encode(contexts), own=False)
    return [each.trace for each in found.operations] if found else []


@pytest.mark.parametrize(
    "contexts",
    [None, 7, [[]], [[1, SAMPLED]], [[-1, SAMPLED]], [[0, format_traceparent(0, 1)]], [[0, SAMPLED + "-more"]],
     [[0, "ff" + SAMPLED[2:]]], [[0, SAMPLED, "x" * TRACED_BYTES_MAX]]],
)  # fmt: skip
def test_bad_contexts_are_ignored(contexts):
    assert begun(contexts) == []


def test_trace_data_from_caller_is_truncated_and_rate_limited(monkeypatch):
    assert len(begun([[0, SAMPLED]] * (TRACED_PER_BATCH_MAX + 1))) == TRACED_PER_BATCH_MAX
    state, hops = "x" * TRACESTATE_CHARS_MAX, (Hop("node", "n" * (HOP_CHARS_MAX + 1), 1, 2**63),) * (HOPS_MAX + 1)
    within, beyond = begun([Traced(0, SAMPLED, state), Traced(0, SAMPLED, state + "x", hops)])
    assert (within.root.tracestate, beyond.root.tracestate) == (state, "")
    assert [(span.service, len(span.name)) for span in beyond.spans[:-1]] == [("sdk", HOP_CHARS_MAX)] * HOPS_MAX
    monkeypatch.setattr(tracing, "monotonic", lambda: 1.0)
    tracer = tracing.Tracer(rate=2)
    assert sum(len(begun([[0, SAMPLED]], tracer)) for _ in range(100)) == 2 * TRACE_BURST_S
    assert begun([[0, SAMPLED]], tracer, tenant=2)
    assert not begun([[0, SAMPLED]], tracing.Tracer(rate=0))


def test_traced_request_stays_compatible_with_older_router():
    assert bytes(decode_request(encode_traced_request(5, BATCH, [Traced(0, SAMPLED)])).batch) == BATCH
    full = encode(bytes(BATCH_BYTES_MAX - 5))
    assert encode_traced_request(5, full, [Traced(0, SAMPLED)]) == encode(Request(5, msgspec.Raw(full)))


def test_busy_tenant_evicts_only_its_own_traces_of_uncontended_locks():
    recent = RecentTraces()

    def add(tenant, count, **more):
        for _ in range(count):
            recent.add(Trace(tenant, "sdk", Span(1, 1, 0, "", 0, 0), [], **more))

    add(1, 3)
    add(2, 1, contended=True)
    add(2, KEPT_PER_TENANT_MAX + 1)
    assert len(recent.latest(2)) == KEPT_PER_TENANT_MAX + 1
    for tenant in range(3, 50):
        add(tenant, KEPT_PER_TENANT_MAX)
    assert (len(recent.latest(None)), len(recent.latest(1))) == (KEPT_MAX, 3)
    assert any(trace.contended for trace in recent.latest(2))
    recent.forget([1])
    assert recent.latest(1) == []


def test_oldest_traces_are_evicted_when_tenants_exceed_capacity():
    recent = RecentTraces()
    for tenant in range(KEPT_MAX + 3):
        recent.add(Trace(tenant, "sdk", Span(1, 1, 0, "", -tenant, 0), []))
        recent.forget([1])
    assert [trace.tenant for trace in recent.latest(None)] == list(range(3, KEPT_MAX + 3))


def test_long_error_message_is_truncated_in_trace():
    tracer, batch = tracing.Tracer(), PendingBatch(None, 1, Msg.OPS, BATCH, 0.0, tenant=1)
    batch.trace = tracer.start_batch(1, batch, encode([[0, SAMPLED]]), own=False)
    tracer.end_batch(batch, None, Refusal(Code.FORBIDDEN, "x" * BATCH_BYTES_MAX))
    assert len(tracer.recent.latest(1)[0].root.error) == tracing.ERROR_CHARS_MAX
