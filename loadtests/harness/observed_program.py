"""A program with OpenTelemetry, as the SDK meets it: global providers, and every call under a span of the program's.

Both sides of a comparison run it, because a program pays for all this without Holdfast's telemetry, too.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from random import getrandbits

from opentelemetry import context, metrics, trace
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import NonRecordingSpan, Span, SpanContext, TraceFlags


def set_up() -> TracerProvider:
    """From now on calls are made under a span that is not sampled."""
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    metrics.set_meter_provider(MeterProvider([PeriodicExportingMetricReader(OTLPMetricExporter())]))
    context.attach(trace.set_span_in_context(_span(TraceFlags.DEFAULT)))
    return provider


def sampled() -> AbstractContextManager[Span]:
    return trace.use_span(_span(TraceFlags.SAMPLED))


def _span(flags: int) -> Span:
    return NonRecordingSpan(SpanContext(getrandbits(128), getrandbits(64), False, TraceFlags(flags)))
