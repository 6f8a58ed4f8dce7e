"""Exports traces and metrics by OTLP over HTTP. :func:`holdfast.servers.telemetry.exporting` imports it on demand.

Only daemon threads with bounded queues talk to the collector, so an unreachable collector loses data but does not slow
the server.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from math import inf
from typing import Final

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags, TraceState

from holdfast.protocol.limits import LINK_COMPLAINT_S
from holdfast.protocol.version import package_version

from .metrics import Instruments
from .tracing import Span

CLOSE_S: Final = 0.5
"""The time that a stopping server waits for its last export."""
METRIC_INTERVAL_MS: Final = 60_000
"""The default interval between metric exports, the same as OpenTelemetry's."""
SPANS_PER_EXPORT: Final = 128
"""The span batch size. It is below OpenTelemetry's default, because encoding a batch blocks the event loop."""

_SAMPLED: Final = TraceFlags(TraceFlags.SAMPLED)
_UNSET: Final = Status()

log = logging.getLogger("holdfast.telemetry")


class _Resource(Resource):
    """A resource that caches its hash. The exporter hashes it for every span, and the base class does so via JSON."""

    def __init__(self, resource: Resource) -> None:
        super().__init__(resource.attributes, resource.schema_url)
        self._known_hash = hash(resource)

    def __hash__(self) -> int:
        return self._known_hash


class Otlp:
    """The OTLP exporters of one process.

    ``traces`` and ``metrics`` are the URLs for each signal, or empty to disable it. Raises ``ValueError`` if an
    ``OTEL_*`` variable is invalid.
    """

    def __init__(self, server: str, instance: str, traces: str, metrics: str) -> None:
        self._server = server
        self._scope = InstrumentationScope(f"holdfast.{server}", package_version())
        self._resource = _Resource(Resource.create(_identity(server, instance)).merge(OTELResourceDetector().detect()))
        self._others: dict[tuple[str, str], Resource] = {}
        self._interval_s = float(os.environ.get("OTEL_METRIC_EXPORT_INTERVAL") or METRIC_INTERVAL_MS) / 1000
        if not 0 < self._interval_s < inf:
            raise ValueError("OTEL_METRIC_EXPORT_INTERVAL must be a positive number of milliseconds")
        library = logging.getLogger("opentelemetry")
        library.handlers, library.propagate = [_ThrottledLog(logging.WARNING)], False
        sized = os.environ.keys() & {"OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "OTEL_BSP_MAX_QUEUE_SIZE"}
        size = None if sized else SPANS_PER_EXPORT
        with _signals_blocked():
            self._spans = BatchSpanProcessor(OTLPSpanExporter(traces), max_export_batch_size=size) if traces else None
        self._metrics = OTLPMetricExporter(metrics) if metrics else None
        self._instruments: Instruments | None = None
        self._sender: threading.Thread | None = None
        self._timer: asyncio.TimerHandle | None = None

    def tracer_provider(self) -> TracerProvider:
        """Return a tracer provider that exports its spans, for a server that uses OpenTelemetry's tracer."""
        provider = TracerProvider(resource=self._resource, shutdown_on_exit=False)
        if self._spans is not None:
            provider.add_span_processor(self._spans)
        return provider

    def send_spans(self, spans: Iterable[Span]) -> None:
        if self._spans is not None:
            for span in spans:
                self._spans.on_end(self._readable(span))

    def _readable(self, span: Span) -> ReadableSpan:
        state = _trace_state(span.tracestate)
        remote = span.kind == "SERVER"
        return ReadableSpan(
            span.name,
            SpanContext(span.trace_id, span.span_id, False, _SAMPLED, state),
            SpanContext(span.trace_id, span.parent_id, remote, _SAMPLED) if span.parent_id else None,
            self._resource_of(span),
            span.attributes,
            links=[Link(SpanContext(*link, False, _SAMPLED)) for link in span.links],
            kind=SpanKind[span.kind],
            status=Status(StatusCode.ERROR, span.error) if span.error else _UNSET,
            start_time=span.start_ns,
            end_time=span.end_ns,
            instrumentation_scope=self._scope,
        )

    def _resource_of(self, span: Span) -> Resource:
        if span.service == self._server:
            return self._resource
        key = span.service, span.instance
        if key not in self._others:
            # The other service shares this deployment's attributes, but not this host's.
            own = self._resource.attributes
            shared = {name: own[name] for name in own if name.startswith(("deployment.", "service.namespace"))}
            self._others[key] = _Resource(Resource({**shared, **_identity(*key)}))
        return self._others[key]

    def send_metrics(self, instruments: Instruments) -> None:
        """Start exporting the metrics at every interval. Call this on the event loop."""
        self._instruments = instruments
        self._timer = asyncio.get_running_loop().call_later(self._interval_s, self._ring, instruments)

    def _ring(self, instruments: Instruments) -> None:
        self.send_metrics(instruments)
        self._collect()

    def _collect(self) -> None:
        """Start an export unless the previous one is still running. Values are cumulative, so skipping loses
        nothing."""
        exporter, instruments = self._metrics, self._instruments
        if exporter is not None and instruments is not None and not (self._sender and self._sender.is_alive()):
            instruments.look()
            self._sender = _started(lambda: exporter.export(instruments.collect(self._resource)))

    async def close(self) -> None:
        """Export the remaining data, waiting at most ``CLOSE_S``. Close the instruments only afterwards."""
        if self._timer is not None:
            self._timer.cancel()
        self._collect()
        ends = time.monotonic() + CLOSE_S
        for thread in (self._sender, None if self._spans is None else _started(self._spans.shutdown)):
            if thread is not None:
                await asyncio.to_thread(thread.join, max(ends - time.monotonic(), 0.0))


@lru_cache(16)
def _trace_state(text: str) -> TraceState:
    """Parse a tracestate header. The result is cached, because all spans of a trace share it."""
    return TraceState.from_header([text])


def _identity(server: str, instance: str) -> dict[str, str]:
    return {"service.name": f"holdfast-{server}", "service.instance.id": instance}


@contextmanager
def _signals_blocked() -> Iterator[None]:
    """Block signals for threads started in this context, so that they stay pending while an agent reloads."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGINT, signal.SIGHUP))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _started(work: Callable[[], object]) -> threading.Thread:
    def run() -> None:
        try:
            work()
        except Exception:
            log.exception("cannot export telemetry")

    thread = threading.Thread(target=run, name="otlp", daemon=True)
    with _signals_blocked():
        thread.start()
    return thread


class _ThrottledLog(logging.Handler):
    """Logs at most one OpenTelemetry warning per minute. The library itself logs every retry and dropped span."""

    _quiet_until = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        # Skip warnings about a client's invalid tracestate, which the operator cannot fix.
        if time.monotonic() >= self._quiet_until and not record.name.startswith("opentelemetry.trace"):
            self._quiet_until = time.monotonic() + LINK_COMPLAINT_S
            why = record.getMessage()
            if record.name == "opentelemetry.util.re":  # This message would quote the header, which is a secret.
                why = "OTEL_EXPORTER_OTLP_HEADERS must be a comma-separated list of NAME=VALUE"
            log.warning("cannot export telemetry", extra={"why": why})
