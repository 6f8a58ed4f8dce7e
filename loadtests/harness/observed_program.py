"""Set up OpenTelemetry as an application would: with global providers, and with a parent span around every call.

Both sides of a comparison use this module, because an application pays this cost even without Holdfast's telemetry.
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
    """Install the global providers, and make an unsampled span the parent of all later calls."""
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
