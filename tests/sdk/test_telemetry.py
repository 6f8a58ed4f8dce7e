"""The spans and metrics that the SDK reports, and the trace contexts that it sends to the service."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

import holdfast
import holdfast.sync
from holdfast import otel
from holdfast._util import sampling
from holdfast.otel import Telemetry
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.limits import TRACE_BURST_S
from holdfast_common.protocol.messages import Refusal
from tests.sdk.observed import Observed, Tracing
from tests.sdk.service import KEY, name_in
from tests.support.polling import until

pytestmark = pytest.mark.suite("test-integration")


@pytest.fixture
async def service() -> AsyncIterator[Tracing]:
    service = Tracing()
    await service.start()
    yield service
    await service.stop()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Replace the clock for rate limits and spans with one that only moves when ``ns`` is changed."""
    clock = SimpleNamespace(ns=time.time_ns())
    monkeypatch.setattr(otel, "time_ns", lambda: clock.ns)
    monkeypatch.setattr(sampling, "monotonic", lambda: clock.ns / 1e9)
    return clock


def under_a_parent(*, sampled: bool) -> Any:
    context = trace.SpanContext(7, 8, True, trace.TraceFlags(sampled), trace.TraceState([("a", "b")]))
    return trace.use_span(trace.NonRecordingSpan(context))


async def test_calls_are_children_of_the_current_span_and_send_their_context(service: Tracing) -> None:
    seen = Observed()
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        with under_a_parent(sampled=True):
            async with client.lock("a") as lock:
                token = lock.token
                await lock.renew()
                await client.get("a")
    spans = seen.spans()
    assert [span.name for span in spans] == [f"holdfast {call}" for call in ("acquire", "renew", "get", "release")]
    assert {(span.parent.span_id, span.kind) for span in spans} == {(8, trace.SpanKind.CLIENT)}
    assert spans[0].attributes["holdfast.lock.token"] == token
    assert service.contexts == [
        (kind, "a", f"00-{7:032x}-{span.context.span_id:016x}-01", "a=b")
        for kind, span in zip((Kind.ACQUIRE, Kind.KEEPALIVE, Kind.GET, Kind.RELEASE), spans, strict=True)
    ]
    assert seen.points("wait.duration")["ok"].exemplars[0].span_id == spans[0].context.span_id


async def test_unsampled_calls_are_only_counted(service: Tracing) -> None:
    seen = Observed()
    for _ in range(2):
        async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
            with under_a_parent(sampled=False):
                await (await client.lock("a").acquire()).release()
    assert (seen.spans(), service.contexts) == ([], [])
    assert seen.totals("acquires") == {"ok": 2}


async def test_acquire_outcomes_and_losses_are_counted(service: Tracing, other: holdfast.Client) -> None:
    seen = Observed()
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        lock = await client.semaphore("a", 1).acquire()
        assert not await client.semaphore("a", 1).acquire(blocking=False)
        with pytest.raises(holdfast.CapacityMismatch):
            await client.semaphore("a", 2).acquire()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await client.semaphore("a", 1).acquire()
        await other.force_release("a")
        await lock.lost
        async with client.session() as session:
            lock = await session.semaphore("b", 1).acquire()
    assert seen.totals("acquires") == {"ok": 2, "timeout": 1, "error": 1, "cancelled": 1}
    assert seen.totals("losses") == {"forced": 1}
    assert seen.totals("holds") == {"lost": 1, "released": 1}
    assert seen.points("hold.duration")["lost"].sum > 0
    assert [span.attributes["error.type"] for span in seen.spans() if not span.status.is_ok] == ["CapacityMismatch"]


async def test_trace_contexts_stay_with_their_operations_when_a_refused_batch_is_split(service: Tracing) -> None:
    seen, first, second = Observed(roots_per_second=0), name_in(1, "a"), name_in(1, "b")
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        held, wanted = await client.lock(first).acquire(), client.lock(second)
        service.refuse = lambda group, kinds: Refusal(Code.OVERLOADED, "busy") if len(kinds) == 2 else None
        with seen.span("request"):
            await asyncio.gather(held.release(), wanted.acquire())
    assert [each[:2] for each in service.contexts[:2]] == [(Kind.RELEASE, first), (Kind.ACQUIRE, second)]
    assert service.contexts[2:] == service.contexts[:2]
    assert seen.totals("retries") == {"refused": 1}


async def test_root_spans_and_durations_are_sampled_but_counters_are_exact(service: Tracing) -> None:
    seen = Observed(roots_per_second=5, records_per_second=5)
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        locks = [client.lock(f"n{number}") for number in range(500)]
        await asyncio.gather(*(lock.acquire() for lock in locks))
    assert seen.totals("acquires") == {"ok": 500}
    assert 5 <= len(seen.spans()) < 100
    assert 5 <= seen.points("wait.duration")["ok"].count < 100


@pytest.mark.parametrize(("rates", "expected"), [({}, [100, 101]), ({"children_per_second": inf}, [200])])
async def test_calls_inside_a_sampled_span_are_traced_up_to_a_rate_limit(
    service: Tracing, clock: SimpleNamespace, rates: dict[str, float], expected: list[int]
) -> None:
    seen = Observed(**rates)
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        locks = [client.lock(f"n{number}") for number in range(200)]
        with seen.span("request"):
            await asyncio.gather(*(lock.acquire() for lock in locks))
    assert len(seen.spans()) in expected
    assert seen.totals("acquires") == {"ok": 200}


async def test_slow_and_failed_calls_get_spans_beyond_rate_limit(service: Tracing, clock: SimpleNamespace) -> None:
    seen = Observed(children_per_second=0.025)  # a burst of one span, plus three for slow or failed calls
    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        with under_a_parent(sampled=True):
            first, second = await client.semaphore("a", 1).acquire(), client.semaphore("a", 1)
            with pytest.raises(holdfast.CapacityMismatch):
                await client.semaphore("a", 2).acquire()
            waiting = asyncio.create_task(second.acquire())
            assert not await client.semaphore("a", 1).acquire(blocking=False)
            clock.ns += otel.SLOW_NS
            await first.release()
            await waiting
        _, failed, slow = seen.spans()
        assert slow.attributes["holdfast.lock.token"] == second.token
        for _ in range(5):
            with under_a_parent(sampled=True), pytest.raises(holdfast.CapacityMismatch):
                await client.semaphore("a", 2).acquire()
        assert len(seen.spans()) == 1 + 3
    assert failed.attributes["error.type"] == "CapacityMismatch"
    assert (slow.parent.span_id, slow.end_time - slow.start_time) == (8, otel.SLOW_NS)
    assert len(service.contexts) == 1


async def test_busy_client_obeys_rate_limits_and_reports_everything_again_when_quiet(
    service: Tracing, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sampling, "_random", Random(1).random)
    seen = Observed(records_per_second=2, children_per_second=2)

    async def cycle(seconds: int, per_second: int) -> tuple[int, int]:
        for _ in range(seconds):
            clock.ns += 1_001_000_000
            locks = [client.lock(f"n{number}") for number in range(per_second)]
            with under_a_parent(sampled=True):
                await asyncio.gather(*(lock.acquire() for lock in locks))
                await asyncio.gather(*(lock.release() for lock in locks))
        return len(seen.spans()), seen.points("wait.duration")["ok"].count

    async with holdfast.connect(service.url, KEY, telemetry=seen.telemetry) as client:
        spans, records = await cycle(40, 200)
        assert spans == pytest.approx(2 * (40 + TRACE_BURST_S), abs=2)
        assert 40 < records < 160
        spans, records = await cycle(3 * sampling.SKIPS_MAX, 1)
        assert await cycle(10, 1) == (spans + 20, records + 10)


@pytest.mark.parametrize("where", ["on_start", "on_end", "get_tracer"])
async def test_failing_telemetry_provider_does_not_affect_locks(
    service: Tracing, caplog: pytest.LogCaptureFixture, where: str
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise RuntimeError("out of order")

    provider, processor = TracerProvider(shutdown_on_exit=False), SpanProcessor()
    provider.add_span_processor(processor)
    setattr(provider if where == "get_tracer" else processor, where, fail)
    async with holdfast.connect(service.url, KEY, telemetry=Telemetry(tracer_provider=provider)) as client:
        async with client.lock("a") as lock:
            assert await lock.owned()
        assert not await lock.locked()
    assert caplog.text.count("out of order") == 1


async def test_exporter_that_blocks_one_thread_does_not_block_others(service: Tracing) -> None:
    seen, blocked, go_on = Observed(), threading.Event(), threading.Event()

    class Blocking(SpanProcessor):
        def on_end(self, span: Any) -> None:
            if not blocked.is_set():
                blocked.set()
                go_on.wait()

    def work(name: str) -> None:
        with seen.span(name), client.lock(name):
            pass

    seen.provider.add_span_processor(Blocking())
    client = await asyncio.to_thread(holdfast.sync.connect, service.url, KEY, telemetry=seen.telemetry)
    first = asyncio.create_task(asyncio.to_thread(work, "a"))
    try:
        await until(blocked.is_set)
        await asyncio.wait_for(asyncio.to_thread(work, "b"), 20)
    finally:
        go_on.set()
        await first
        await asyncio.to_thread(client.close)
    assert len(seen.spans()) == 4
    assert all(span.parent == seen.spans(span.attributes["holdfast.lock.name"])[0].context for span in seen.spans())


async def test_queue_of_pending_records_is_bounded(
    service: Tracing, other: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(otel, "PENDING_MAX", 2)
    seen = Observed()
    client = await asyncio.to_thread(holdfast.sync.connect, service.url, KEY, telemetry=seen.telemetry)
    for lock in [await asyncio.to_thread(client.try_lock, name) for name in "abc"]:
        assert lock is not None
        await other.force_release(lock.name)
        await until(lock.lost.is_set)
    await asyncio.to_thread(client.close)
    assert (seen.totals("holds")["lost"], seen.points("hold.duration")["lost"].count) == (3, 2)


FORKING = """
import os, sys, threading, holdfast.sync
client = holdfast.sync.connect(*sys.argv[1:])
with client.lock("a"):
    assert "opentelemetry" not in sys.modules
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
from opentelemetry import trace
from tests.sdk.observed import Observed
seen = Observed()
trace.set_tracer_provider(seen.provider)
threading.Thread(target=threading.Event().wait, daemon=True).start()  # now the keeper serves the main thread
with seen.span("request") as request, client.lock("a"), holdfast.sync.connect(*sys.argv[1:], telemetry=False) as off:
    off.get("a")
assert [span.parent for span in seen.spans()] == [request.context] * 2
"""


async def test_forked_worker_reports_through_its_own_global_provider(service: Tracing) -> None:
    program = await asyncio.create_subprocess_exec(sys.executable, "-c", FORKING, service.url, KEY)
    assert await program.wait() == 0
    assert len(service.contexts) == 2


def test_invalid_telemetry_arguments_are_rejected() -> None:
    wrong: Any = "yes"
    for name in ("tracer_provider", "meter_provider", "roots_per_second", "records_per_second", "children_per_second"):
        with pytest.raises(holdfast.InvalidArgument, match=name):
            Telemetry(**{name: wrong})
    for connect in (holdfast.connect, holdfast.sync.connect):
        with pytest.raises(holdfast.InvalidArgument, match="telemetry must be True, False or"):
            connect("holdfast://127.0.0.1", KEY, lazy=True, telemetry=wrong)
