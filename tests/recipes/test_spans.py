"""A recipe of many requests is one span."""

from __future__ import annotations

import math

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import holdfast
from holdfast.otel import Telemetry


@pytest.mark.usefixtures("sim")
async def test_offers_claims_and_sets_have_one_span_each() -> None:
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    client = await holdfast.connect(telemetry=Telemetry(tracer_provider=provider, roots_per_second=math.inf))
    await client.offer("o/1", "o/2")
    async with client.claim_any(prefix="o/") as order, client.lock_all(["a", "b", "c"]):
        await order.done()
    spans = [span.name.removeprefix("holdfast ") for span in exporter.get_finished_spans()]
    assert spans == ["mark", "claim", "lock_all", "release", "release"]
