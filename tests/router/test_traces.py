"""Tests which requests a router traces and which traces it stores."""

import asyncio
import contextlib
from types import SimpleNamespace

import httpx
import msgspec
import pytest
from opentelemetry.sdk.trace import TracerProvider

import holdfast
from holdfast.otel import Telemetry
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Answers, Kind, LockView, OperationBatch, StampedRaw, Status, encode
from holdfast_common.protocol.limits import BATCH_BYTES_MAX, TRACE_BURST_S
from holdfast_common.protocol.messages import Msg, Refusal, Request, decode_request
from holdfast_common.protocol.records import derive_trace_id
from holdfast_common.protocol.tracing import (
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
from holdfast_router.dispatch.records import PendingBatch
from holdfast_router.operations.local_transport import ask
from holdfast_router.traces import tracer as tracing
from holdfast_router.traces.outliers import SLOW_S, TRACES_PER_SECOND, Outliers
from holdfast_router.turns import Lane, loop_turns
from tests.router.routers import LOCKER, Node
from tests.support.polling import until

pytestmark = pytest.mark.suite("test-integration")

SAMPLED = format_traceparent(7, 9)
BATCH = encode(OperationBatch(1, 1, bytes([Kind.ACQUIRE]), [1], ["a"], [0], [0], [1000], [0], {}))


class Archive:
    """A fake history that keeps all traces."""

    is_active = True

    def __init__(self):
        self.traces = []
        self.store = self.traces.append

    def now_ms(self):
        return 10**12

    async def adopt_wait(self, trace, ticket, *, has_ended):
        return {"holdfast.lock.holder": "first"}


def outcome(trace):
    return trace.root.attributes["holdfast.outcome"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    made = Node(tmp_path_factory.mktemp("traces"))
    yield made
    made.process.stop()


@pytest.fixture
async def router(node):
    made = await node.router()
    made.tracer.archive = Archive()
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
    """Hold a lock while other tasks wait for it. Yield the held lock, the waiting tasks and the stored traces."""
    url, telemetry = f"holdfast://{router.address}", Telemetry(tracer_provider=TracerProvider(shutdown_on_exit=False))
    async with holdfast.connect(url, node.key) as first, holdfast.connect(url, node.key, telemetry=telemetry) as second:
        held = first.lock(router.address)
        await held.acquire()
        tasks = [asyncio.ensure_future(second.lock(router.address).acquire()) for _ in range(waiters)]
        traces = router.tracer.archive.traces
        await until(lambda: len(router.tracer.waiting.get(1, ())) + len(traces) == waiters, 20)
        yield held, tasks, traces
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_trace_of_waiting_acquire_shows_every_hop(router, node):
    async with contended(router, node) as (held, (waiting,), traces):
        await asyncio.sleep(SLOW_S)
        assert traces == []
        await held.release()
        await waiting
        trace = await until(lambda: next((each for each in traces if each.contended), None), 20)
    assert [(span.service, span.name) for span in trace.spans] == [
        ("sdk", "holdfast acquire"), ("router", "router acquire"), ("router", "router queue"), ("router", "batch"),
        ("node", "leader"), ("node", "commit"), ("node", "apply"), ("node", "lock queue"),
    ]  # fmt: skip
    assert (outcome(trace), trace.spans[-1].attributes["holdfast.lock.holder"]) == ("granted", "first")
    assert all(span.end_ns >= span.start_ns for span in trace.spans)
    assert traces.count(trace) == 1
    stored = b"".join(path.read_bytes() for path in (node.root / "node-1").glob("journal*"))
    assert router.address.encode() in stored
    assert trace.trace_id.encode() not in stored


async def test_cancelled_acquire_ends_its_trace(router, node):
    async with contended(router, node) as (_, (waiting,), traces):
        waiting.cancel()
        await until(lambda: "cancelled" in map(outcome, traces), 20)


@pytest.mark.parametrize("limit", ["WAITING_PER_TENANT_MAX", "WAITING_MAX"])
async def test_tracking_of_waiting_acquires_is_limited_in_number_and_time(router, node, monkeypatch, limit):
    for name, value in {limit: 2, "WAIT_S_MAX": 0.0, "SWEEP_S": 0.01}.items():
        monkeypatch.setattr(tracing, name, value)
    async with contended(router, node, 3) as (_, _, traces):
        await until(lambda: sorted(map(outcome, traces)) == ["queued", "unknown", "unknown"], 20)


async def test_sampling_ratio_applies_only_to_requests_without_trace_context(router, node, http):
    async def traces(**headers):
        answer = await http.get("/v1/locks/a", headers=headers)
        assert answer.status_code == 200
        return sum(trace.request_id == answer.headers["x-request-id"] for trace in router.tracer.archive.traces)

    assert [await traces(), await traces(traceparent="00-x"), await traces(traceparent=SAMPLED)] == [0, 0, 1]
    router.tracer.ratio = 1.0
    assert [await traces(), await traces(traceparent="00-x"), await traces(traceparent=SAMPLED[:-1] + "0")] == [1, 1, 0]
    async with holdfast.connect(f"holdfast://{router.address}", node.key) as client, client.lock("plain"):
        pass
    names = [trace.root.name for trace in router.tracer.archive.traces if trace.front == "sdk"]
    assert names == ["router acquire", "router release"]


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


def test_traced_request_decodes_as_a_plain_one_and_respects_the_size_limit():
    assert bytes(decode_request(encode_traced_request(5, BATCH, [Traced(0, SAMPLED)])).batch) == BATCH
    full = encode(bytes(BATCH_BYTES_MAX - 5))
    assert encode_traced_request(5, full, [Traced(0, SAMPLED)]) == encode(Request(5, msgspec.Raw(full)))


def test_long_error_message_is_truncated_in_trace():
    tracer, batch = tracing.Tracer(), PendingBatch(None, 1, Msg.OPS, BATCH, 0.0, tenant=1)
    tracer.archive = Archive()
    batch.trace = tracer.start_batch(1, batch, encode([[0, SAMPLED]]), own=False)
    tracer.end_batch(batch, None, Refusal(Code.FORBIDDEN, "x" * BATCH_BYTES_MAX))
    assert len(tracer.archive.traces[0].root.error) == tracing.ERROR_CHARS_MAX


@pytest.fixture
async def complete(monkeypatch):
    """Return a function that completes a batch with one acquire, and returns its traces. Time stands still."""
    archive, exported = Archive(), []
    outliers = Outliers(archive, exported.extend, str)
    monkeypatch.setattr(outliers, "_loop", SimpleNamespace(time=lambda: 100.0))

    async def complete(result, took_s, body=BATCH, tenant=1):
        if isinstance(result, Status):
            result = encode(Answers(bytes([result]), [0], [0], {}))
        before = len(archive.traces)
        batch = PendingBatch(None, 1, Msg.OPS, body, 0.0, tenant=tenant, arrived=100 - took_s)
        outliers.on_batch(1, batch, result, "sdk")
        await loop_turns().wait(tenant, 1, Lane.BULK)
        assert exported == [trace.root for trace in archive.traces]
        return archive.traces[before:]

    return complete


async def test_slow_or_failed_acquire_is_traced_after_its_outcome(complete):
    (slow,) = await complete(Status.OK, 2, encode(StampedRaw(1, b"ab", msgspec.Raw(BATCH))))
    assert (slow.trace_id, slow.root.end_ns - slow.root.start_ns) == (derive_trace_id(1, 1, 1, 1), 2 * 10**9)
    (failed,) = await complete(Status.QUOTA_HELD, 0)
    assert (slow.root.error, failed.root.error, failed.root.attributes["holdfast.lock.name"]) == ("", "quota_held", "a")
    assert await complete(Status.BUSY, 0) == await complete(Refusal(Code.BAD_MESSAGE, ""), 0, b"\xc1") == []


async def test_flood_of_rejections_is_bounded_and_hides_no_slow_acquire_and_no_other_tenant(complete):
    throttled = Refusal(Code.THROTTLED, "too many")
    assert sum([len(await complete(throttled, 0)) for _ in range(100)]) == TRACES_PER_SECOND * TRACE_BURST_S
    assert await complete(Status.OK, 2 * SLOW_S)
    assert await complete(throttled, 0, tenant=2)
