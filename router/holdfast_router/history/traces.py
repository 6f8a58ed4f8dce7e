"""Stores a router's traces in the history, and exports those of the leaders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec.structs import asdict

from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.history import TO_WAITS, Record, RecordKind
from holdfast_common.protocol.limits import SLOW_MS
from holdfast_common.protocol.records import (
    LOCK_NAME,
    AdoptWait,
    StoredSpan,
    StoredTrace,
    decode_stored_trace,
    derive_trace_id,
)
from holdfast_common.protocol.relay import RouterRecord
from holdfast_common.servers.history import trace_reserve
from holdfast_common.servers.telemetry.tracing import Attributes, Span

from ..traces.trace import Ticket, Trace, is_rejected
from .recorders import HistoryFailed
from .reporter import Reporter

ADOPTION_S: Final = 5.0
"""The time that a leader has to name the holder of a sampled wait."""


class TraceArchive:
    """``router`` returns this router's record, ``leaders`` each group's leader, and ``tenant_id`` a tenant's id."""

    def __init__(
        self,
        reporter: Reporter,
        router: Callable[[], RouterRecord],
        leaders: Callable[[], Mapping[int, int]],
        export: Callable[[Iterable[Span]], None] | None,
        tenant_id: Callable[[int], str],
    ) -> None:
        self._reporter = reporter
        self._router = router
        self._leaders = leaders
        self._export = export
        self._tenant_id = tenant_id
        if export is not None:
            reporter.on_node_records(self._export_records)

    @property
    def is_active(self) -> bool:
        return self._reporter.is_running

    def now_ms(self) -> int:
        return self._reporter.outbox.now_ms()

    def store(self, trace: Trace) -> None:
        start_ns = min(span.start_ns for span in trace.spans)
        took_ms = (max(span.end_ns for span in trace.spans) - start_ns) / 1e6
        is_notable = took_ms >= SLOW_MS or _has_failed(trace)
        kind, reserve = (RecordKind.TRACE, trace_reserve(took_ms)) if is_notable else (RecordKind.SAMPLED_TRACE, 0)
        outbox = self._reporter.outbox
        if self.is_active and outbox.admit(trace.tenant, kind, reserve):
            names = [str(span.attributes[LOCK_NAME]) for span in trace.spans if LOCK_NAME in span.attributes]
            prefix = _common_prefix(names)
            body = encode(_stored(trace, self._router()))
            outbox.add_record(
                Record(kind, trace.tenant, start_ns // 10**6 + trace.shift_ms, body, prefix, trace.trace_id)
            )

    async def adopt_wait(self, trace: Trace, ticket: Ticket, *, has_ended: bool) -> Attributes:
        body = encode(AdoptWait(derive_trace_id(trace.tenant, *ticket), trace.trace_id, has_ended))
        leader = self._leaders().get(ticket[0], 0)
        try:
            return await self._reporter.recorders.ask_node(leader, TO_WAITS, body, Attributes, ADOPTION_S)
        except HistoryFailed:
            return {}

    def _export_records(self, records: list[Record]) -> None:
        assert self._export is not None
        for record in records:
            if record.kind == RecordKind.TRACE and (tenant := self._tenant_id(record.tenant)):
                self._export(spans_of(record, tenant))


def _common_prefix(names: list[str]) -> str:
    first, last = min(names, default=""), max(names, default="")
    return next((first[:at] for at, char in enumerate(first) if char != last[at]), first)


def _has_failed(trace: Trace) -> bool:
    has_timed_out = any(span.attributes.get("holdfast.outcome") == "timed_out" for span in trace.spans)
    outcome = trace.root.attributes.get("holdfast.outcome")
    return has_timed_out or is_rejected(outcome, (span.error for span in trace.spans))


def _stored(trace: Trace, router: RouterRecord) -> StoredTrace:
    shift_ns = trace.shift_ms * 10**6
    spans = [
        StoredSpan(
            span_id=span.span_id,
            parent_id=span.parent_id,
            name=span.name,
            start_ns=span.start_ns + shift_ns,
            end_ns=span.end_ns + shift_ns,
            attributes={name: value for name, value in span.attributes.items() if name != "holdfast.tenant"},
            kind=span.kind,
            service=span.service,
            instance=span.instance,
            error=span.error,
        )
        for span in trace.spans
    ]
    root = trace.spans.index(trace.root)
    return StoredTrace(
        spans[root], spans[:root], spans[root + 1 :], trace.contended, trace.front, trace.request_id,
        trace.root.tracestate, router.name, router.identity,
    )  # fmt: skip


def spans_of(record: Record, tenant: str) -> list[Span]:
    """Return the spans of a stored trace, or none if a later release has written it in a way that this cannot read."""
    try:
        trace_id, stored = int(record.key, 16), decode_stored_trace(record.body)
    except (*DECODE_ERRORS, ValueError):
        return []
    spans = [Span(trace_id, **asdict(span)) for span in stored.spans]
    for span in spans:
        span.attributes["holdfast.tenant"] = tenant
    return spans
