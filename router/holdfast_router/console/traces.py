"""Prepares recent traces for the console. It hides data that the API key may not see, and makes times relative to the
start of the request."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from time import time_ns
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from holdfast.protocol.limits import NAME_BYTES_MAX
from holdfast.servers.telemetry.tracing import Attributes

from ..operations.requests import Asked
from ..traces.recent import Trace

TRACES_SHOWN_MAX: Final = 50
ID_CHARS_MAX: Final = 256
_LOCK_NAME: Final = "holdfast.lock.name"
_LOG_INDEX: Final = "holdfast.raft.index"
"""A span attribute that only the operator may see, because the growth of a shared log reveals other tenants'
activity."""


class TraceQuery(Asked, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id. If it is empty, the operator sees all tenants and other callers see their own."""
    id: Annotated[str, Meta(max_length=ID_CHARS_MAX)] = ""
    """A trace id or a request id."""
    span: Annotated[str, Meta(max_length=16)] = ""
    """The root span id, which selects one of several requests with the same ``id``."""
    lock: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] = ""
    only: Literal["", "waited", "failed"] = ""


class SpanView(Struct, frozen=True):
    id: str
    parent: int | None
    """The index of the parent in the list of spans. A parent always comes before its children."""
    name: str
    service: str
    instance: str
    start_ms: float
    took_ms: float
    """The duration of the span, or the time so far if the span is still open."""
    open: bool
    attributes: Attributes
    error: str


class TraceView(Struct, frozen=True):
    tenant: str
    trace_id: str
    span_id: str
    request_id: str
    tracestate: str
    name: str
    front: str
    lock: str
    outcome: str
    contended: bool
    failed: bool
    at_ms: int
    took_ms: float
    spans: list[SpanView]


class TraceList(Struct, frozen=True):
    traces: list[TraceView]
    more: bool
    ratio: float
    routers: int


def select(
    traces: Iterable[Trace], query: TraceQuery, prefix: str, *, operator: bool = False
) -> tuple[list[TraceView], bool]:
    """Return the first matching traces that the caller may see, given its API key's lock name prefix. Also return
    whether more traces match."""
    found = list(islice((trace for trace in traces if _matches(trace, query, prefix)), TRACES_SHOWN_MAX + 1))
    return [_view(trace, prefix, operator) for trace in found[:TRACES_SHOWN_MAX]], len(found) > TRACES_SHOWN_MAX


def _matches(trace: Trace, query: TraceQuery, prefix: str) -> bool:
    if (query.only == "waited" and not trace.contended) or (query.only == "failed" and not _has_failed(trace)):
        return False
    if query.span and query.span != f"{trace.root.span_id:016x}":
        return False
    # A request without a lock name, such as ending a session, can affect any lock.
    names = [str(span.attributes[_LOCK_NAME]) for span in trace.spans if _LOCK_NAME in span.attributes] or [""]
    return all(name.startswith(prefix) for name in names) and (not query.lock or query.lock in names)


def _has_failed(trace: Trace) -> bool:
    return any(span.error for span in trace.spans)


def _view(trace: Trace, prefix: str, operator: bool) -> TraceView:
    now_ns, start_ns = time_ns(), min(span.start_ns for span in trace.spans)
    # Callers choose their own span ids, so accept only an earlier span as a parent. This prevents cycles.
    positions: dict[int, int] = {}
    spans: list[SpanView] = []
    for position, span in enumerate(trace.spans):
        view = SpanView(
            id=f"{span.span_id:016x}",
            parent=positions.get(span.parent_id),
            name=span.name,
            service=span.service,
            instance=span.instance,
            start_ms=(span.start_ns - start_ns) / 1e6,
            took_ms=max((span.end_ns or now_ns) - span.start_ns, 0) / 1e6,
            open=not span.end_ns,
            attributes={key: value for key, value in span.attributes.items() if operator or key != _LOG_INDEX},
            # A batch is rejected as a whole, so the error message may name a lock outside the prefix.
            error=str(span.attributes.get("error.type", "")) if prefix else span.error,
        )
        spans.append(view)
        positions[span.span_id] = position
    return TraceView(
        tenant=str(trace.root.attributes["holdfast.tenant"]),
        trace_id=trace.trace_id,
        span_id=f"{trace.root.span_id:016x}",
        request_id=trace.request_id,
        tracestate=trace.root.tracestate,
        name=trace.root.name.removeprefix("router "),
        front=trace.front,
        lock=trace.lock,
        outcome=trace.outcome,
        contended=trace.contended,
        failed=_has_failed(trace),
        at_ms=start_ns // 1_000_000,
        took_ms=max(span.start_ms + span.took_ms for span in spans),
        spans=spans,
    )
