"""A recipe that sends many requests is reported as one span and one acquire."""

from __future__ import annotations

import math

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import holdfast
from holdfast.otel import Telemetry


@pytest.mark.usefixtures("sim")
async def test_offers_claims_and_lock_sets_have_one_span_each() -> None:
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    client = await holdfast.connect(telemetry=Telemetry(tracer_provider=provider, roots_per_second=math.inf))
    await client.offer("o/1", "o/2")
    async with client.claim_any(prefix="o/") as order, client.lock_all(["a", "b", "c"]):
        await order.done()
    spans = [span.name.removeprefix("holdfast ") for span in exporter.get_finished_spans()]
    assert spans == ["mark", "claim", "lock_all", "release", "release"]


@pytest.mark.usefixtures("sim")
async def test_claims_and_lock_sets_count_as_one_acquire_each() -> None:
    reader = InMemoryMetricReader()
    client = await holdfast.connect(telemetry=Telemetry(meter_provider=MeterProvider([reader])))
    async with client.claim_any(["a"]), client.lock_all(["b", "c"]):
        assert await client.try_any(["a", "b", "c"]) is None
    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    [points] = [metric.data.data_points for metric in metrics if metric.name == "holdfast.client.acquires"]
    assert {point.attributes["outcome"]: point.value for point in points} == {"ok": 2, "timeout": 1}
