"""Searches the recent traces of all routers for the console. It hides data that the API key may not see, and makes
times relative to the start of the request."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate
from time import time_ns
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from holdfast.protocol.admin.requests import NonNegativeInt
from holdfast.protocol.frames import encode
from holdfast.protocol.limits import NAME_BYTES_MAX
from holdfast.protocol.relay import PAYLOAD_BYTES_MAX
from holdfast.servers.telemetry.tracing import Attributes

from ..operations.requests import BaseRequest
from ..peers import Query
from ..traces.recent import Trace
from ..traces.tracer import Tracer
from .routers import Coverage, Routers, name_of

TRACES_SHOWN_MAX: Final = 50
ID_CHARS_MAX: Final = 256
_LOCK_NAME: Final = "holdfast.lock.name"
_LOG_INDEX: Final = "holdfast.raft.index"
"""A span attribute that only the operator may see, because the growth of a shared log reveals other tenants'
activity."""


class TraceQuery(BaseRequest, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id. If it is empty, the operator sees all tenants and other callers see their own."""
    id: Annotated[str, Meta(max_length=ID_CHARS_MAX)] = ""
    """A trace id or a request id."""
    span: Annotated[str, Meta(max_length=16)] = ""
    """The root span id, which selects one of several requests with the same ``id``."""
    lock: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] = ""
    only: Literal["", "waited", "failed"] = ""
    min_ms: Annotated[float, Meta(ge=0)] = 0
    max_ms: Annotated[float, Meta(ge=0)] | None = None
    """The bounds of the duration, both inclusive."""
    since_ms: NonNegativeInt = 0
    until_ms: NonNegativeInt | None = None
    """The Unix times at or after which, and before which, the request started."""
    order: Literal["newest", "oldest", "longest", "shortest"] = "newest"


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
    router: str = ""


class TraceList(Struct, frozen=True):
    traces: list[TraceView]
    more: bool
    ratio: float
    coverage: Coverage


class _Search(Struct, frozen=True):
    query: TraceQuery
    tenant: int | None
    prefix: str
    operator: bool


class _SearchResult(Struct, frozen=True):
    traces: list[TraceView]
    more: bool


_SEARCH: Final = Query("console.traces", _Search, _SearchResult)


class ClusterTraces:
    """Searches the traces of all routers, and responds to the searches of the others."""

    def __init__(self, routers: Routers, tracer: Tracer) -> None:
        self._routers = routers
        self._tracer = tracer
        routers.peers.serve(_SEARCH, self._search_local)

    async def search(self, query: TraceQuery, tenant: int | None, prefix: str, *, operator: bool) -> TraceList:
        """Return the first matches among the traces of a tenant, or of all tenants if ``tenant`` is None."""
        gathered = await self._routers.peers.gather(_SEARCH, _Search(query, tenant, prefix, operator))
        matches = [
            replace(trace, router=name_of(router, operator))
            for router, each in gathered.responses.items()
            for trace in each.traces
        ]
        matches.sort(key=lambda trace: _sort_key(query, trace.at_ms, trace.took_ms))
        more = len(matches) > TRACES_SHOWN_MAX or any(each.more for each in gathered.responses.values())
        return TraceList(
            matches[:TRACES_SHOWN_MAX], more, self._tracer.ratio, self._routers.coverage(gathered, operator)
        )

    def _search_local(self, search: _Search) -> _SearchResult:
        recent, query = self._tracer.recent, search.query
        traces = recent.find(search.tenant, query.id) if query.id else recent.latest(search.tenant)
        return _SearchResult(*select(traces, query, search.prefix, operator=search.operator))


def select(
    traces: Iterable[Trace], query: TraceQuery, prefix: str, *, operator: bool = False
) -> tuple[list[TraceView], bool]:
    """Return the first matching traces that the caller may see, given its API key's lock name prefix. Also return
    whether more traces match."""
    now_ns = time_ns()
    timed = ((_start_and_duration(trace, now_ns), trace) for trace in traces if _matches(trace, query, prefix))
    matches = [(times, trace) for times, trace in timed if _is_in_bounds(query, *times)]
    matches.sort(key=lambda each: _sort_key(query, *each[0]))
    views = [_view(trace, prefix, operator, now_ns) for _, trace in matches[:TRACES_SHOWN_MAX]]
    count = sum(size <= PAYLOAD_BYTES_MAX // 2 for size in accumulate(len(encode(view)) for view in views))
    return views[:count], len(matches) > count


def _start_and_duration(trace: Trace, now_ns: int) -> tuple[int, float]:
    """Return the Unix time at which the request started and its duration so far, both in milliseconds."""
    start_ns = min(span.start_ns for span in trace.spans)
    end_ns = max(max(span.end_ns or now_ns, span.start_ns) for span in trace.spans)
    return start_ns // 1_000_000, (end_ns - start_ns) / 1e6


def _is_in_bounds(query: TraceQuery, start_ms: int, took_ms: float) -> bool:
    if start_ms < query.since_ms or (query.until_ms is not None and start_ms >= query.until_ms):
        return False
    return took_ms >= query.min_ms and (query.max_ms is None or took_ms <= query.max_ms)


def _sort_key(query: TraceQuery, start_ms: int, took_ms: float) -> float:
    return {"newest": -start_ms, "oldest": start_ms, "longest": -took_ms, "shortest": took_ms}[query.order]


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


def _view(trace: Trace, prefix: str, operator: bool, now_ns: int) -> TraceView:
    """Convert a trace for display, without what the caller may not see. ``front`` is the client's interface."""
    start_ns, (start_ms, took_ms) = min(span.start_ns for span in trace.spans), _start_and_duration(trace, now_ns)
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
        at_ms=start_ms,
        took_ms=took_ms,
        spans=spans,
    )
