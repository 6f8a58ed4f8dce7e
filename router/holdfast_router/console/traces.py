"""Searches the history's traces for the console and for ``trace.list``. It hides data that the API key may not see,
and makes times relative to the start of the request."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from holdfast_common.protocol.admin.history import resolve_range
from holdfast_common.protocol.admin.requests import NonNegativeInt
from holdfast_common.protocol.admin.traces import (
    ID_CHARS_MAX,
    TRACES_SHOWN_MAX,
    ListTraces,
    SpanDetail,
    TraceDetail,
    TraceFilter,
    TraceOrder,
    Traces,
)
from holdfast_common.protocol.errors import Conflict
from holdfast_common.protocol.history import FindRecords, Position, RecordKind, RecordPage
from holdfast_common.protocol.limits import HISTORY_TRACES_MAX, NAME_BYTES_MAX, SHORT_ID_CHARS, SLOW_MS, TOKEN_MAX
from holdfast_common.protocol.records import (
    HOLDER,
    HOLDER_LOCK,
    LOCK_NAME,
    OPERATION_ID,
    StoredSpan,
    StoredTrace,
    decode_stored_trace,
)
from holdfast_common.protocol.tenants import OPERATOR, Principal
from holdfast_common.servers.telemetry.tracing import Attributes

from ..history.incidents import DEFAULT_RANGE_MS
from ..history.recorders import Recorders
from ..history.scope import Scope, scope_of, tenant_id_of
from ..meta.directory import Directory
from ..operations.requests import BaseRequest, Prefix
from ..traces.outliers import BATCH_SPAN, TRACES_PER_SECOND
from ..traces.trace import is_rejected
from ..traces.tracer import Tracer
from ..turns import Lane, loop_turns
from .routers import SHOWN_IDENTITY_CHARS, Coverage

PAGE_RECORDS: Final = 250
PAGES_MAX: Final = 8
"""The pages of each kind of traces that a search examines."""
RECORD_COST: Final = 3
"""The cost of decoding and examining one trace, in a tenant's turns."""
_LOG_INDEX: Final = "holdfast.raft.index"
"""A span attribute that only the operator may see, because the growth of a shared log reveals other tenants'
activity."""
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}")
_INCOMPLETE: Final = " This search has not examined all traces of its range: narrow the time range or name a lock."


class TraceQuery(BaseRequest, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id. If it is empty, the operator sees all tenants and other callers see their own."""
    id: Annotated[str, Meta(max_length=ID_CHARS_MAX)] = ""
    """A request id, a ``traceparent``, a trace id, or at least the first ``SHORT_ID_CHARS`` digits of a trace id."""
    span: Annotated[str, Meta(max_length=16)] = ""
    """The root span id, which selects one of several requests with the same ``id``."""
    lock: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] = ""
    prefix: Prefix = ""
    """The exact name, and a prefix of the name, of any lock in the request."""
    only: TraceFilter = ""
    min_ms: Annotated[float, Meta(ge=0)] = 0
    max_ms: Annotated[float, Meta(ge=0)] | None = None
    """The bounds of the duration, both inclusive."""
    since_ms: NonNegativeInt = 0
    until_ms: NonNegativeInt | None = None
    """The Unix times at or after which, and before which, the request started."""
    order: TraceOrder = "newest"


class TraceList(Struct, frozen=True):
    traces: list[TraceDetail]
    more: bool
    ratio: float
    coverage: Coverage
    note: str
    """An explanation of which requests are traced, and of what the search has left out."""
    slow_ms: int = SLOW_MS


class FoundTrace(NamedTuple):
    tenant: str
    trace_id: str
    stored: StoredTrace


class ClusterTraces:
    """Searches the traces of all routers and leaders."""

    def __init__(self, directory: Directory, recorders: Recorders, tracer: Tracer) -> None:
        self._directory = directory
        self._recorders = recorders
        self._tracer = tracer
        self._turns = loop_turns()

    async def search(self, query: TraceQuery, scope: Scope, coverage: Coverage) -> TraceList:
        """Return the first matches for the console."""
        try:
            found = await self._search(query, scope)
        except Conflict as error:
            return TraceList([], False, self._tracer.ratio, coverage, f"No traces are stored, because {error}.")
        return TraceList(found.traces, found.more, self._tracer.ratio, coverage, found.note)

    async def list_traces(self, principal: Principal, request: ListTraces) -> Traces:
        scope = scope_of(self._directory, principal, request.tenant, allow_all=True)
        now_ms, length_ms = self._directory.cluster_clock.now_ms(), TOKEN_MAX if request.id else DEFAULT_RANGE_MS
        since_ms, until_ms = resolve_range(request.since_ms, request.until_ms, now_ms, length_ms)
        query = TraceQuery(
            id=request.id, lock=request.name, prefix=request.prefix, only=request.only, min_ms=request.min_ms,
            since_ms=since_ms, until_ms=until_ms, order=request.order,
        )  # fmt: skip
        found = await self._search(query, scope)
        return Traces(found.traces[: request.limit], found.more or len(found.traces) > request.limit, found.note)

    async def _search(self, query: TraceQuery, scope: Scope) -> Traces:
        """Return the first matches. The prefix of ``scope`` must be that of the API key."""
        found, is_complete = await self._find(query, scope)
        views, more = select(found, query, scope.prefix, operator=scope.caller == OPERATOR)
        return Traces(views, more or not is_complete, self._describe() + ("" if is_complete else _INCOMPLETE))

    def _describe(self) -> str:
        if self._tracer.archive is None:
            return "Tracing is turned off in this router, so only waits for locks leave traces."
        ratio = self._tracer.ratio
        return (
            f"An acquire leaves a trace if it takes {SLOW_MS} ms or more, times out, or is rejected by its lock's "
            "group, as at a quota. So does a request whose trace context is sampled"
            f"{f', and so do up to {100 * ratio:g} % of the others' if ratio else ''}. An acquire that the client or "
            "the router refuses first, for example as invalid or forbidden, may leave none. An acquire that was "
            "retried may have taken longer than its trace shows, and each attempt of an SDK at a quota has its own. "
            "A router traces about "
            f"{TRACES_PER_SECOND} rejections of a tenant per second. Every 10 s, each server keeps up to "
            f"{HISTORY_TRACES_MAX} slow or failed traces of a tenant, and as many others. A trace appears up to 20 s "
            "after its end, and is kept for up to two weeks."
        )

    async def _find(self, query: TraceQuery, scope: Scope) -> tuple[list[FoundTrace], bool]:
        """Return the candidates for a query, and whether no others can be among its first matches."""
        found: dict[Position, FoundTrace] = {}
        if query.id:
            request = _find_records(scope, query, _kinds_of(query), _trace_id_in(query.id))
            await self._scan(request, query, scope.prefix, found)
            if found:
                return list(found.values()), True
        # The index has only the common prefix of a request's lock names, so one page of the whole scope is added.
        name = query.lock or query.prefix
        narrow = dataclasses.replace(scope, prefix=name) if name.startswith(scope.prefix) else scope
        is_complete = True
        for kind in _kinds_of(query):
            is_complete &= await self._scan(_find_records(narrow, query, [kind]), query, scope.prefix, found)
            if narrow != scope:
                await self._scan(_find_records(scope, query, [kind]), query, scope.prefix, found, pages_max=1)
        return list(found.values()), is_complete

    async def _scan(
        self,
        request: FindRecords,
        query: TraceQuery,
        prefix: str,
        found: dict[Position, FoundTrace],
        pages_max: int = PAGES_MAX,
    ) -> bool:
        """Add the traces that may match to ``found``. Return False if that ended at the limit on pages."""
        matches: set[tuple[str, str]] = set()
        for _ in range(pages_max):
            page = await self._recorders.query(request, RecordPage)
            for each in page.records:
                await self._turns.wait(request.caller, RECORD_COST, Lane.BULK)
                stored = decode_stored_trace(each.record.body)
                trace = FoundTrace(tenant_id_of(self._directory, each), each.record.key, stored)
                if trace.tenant and _matches(trace, query, prefix):
                    found[each.position] = trace
                    if _is_in_bounds(query, *_start_and_duration(stored)):
                        matches.add(next(iter(_operations_of(trace)), trace[:2]))
                if len(matches) > TRACES_SHOWN_MAX and query.order in ("newest", "oldest"):
                    return True
            if not page.has_more:
                return True
            request = replace(request, after=page.records[-1].position)
        return False


def _trace_id_in(text: str) -> str:
    """Return a trace id as it is stored, given the id or a ``traceparent`` header in either case."""
    header = _TRACEPARENT.search(text.lower())
    return header[1] if header else text.lower()


def _kinds_of(query: TraceQuery) -> list[RecordKind]:
    """Return the kinds that can match. A sampled trace that is slow or has failed is stored as a TRACE."""
    is_notable = query.only == "failed" or query.min_ms >= SLOW_MS
    return [RecordKind.TRACE] if is_notable else [RecordKind.TRACE, RecordKind.SAMPLED_TRACE]


def _find_records(scope: Scope, query: TraceQuery, kinds: list[RecordKind], key: str = "") -> FindRecords:
    until_ms = TOKEN_MAX if query.until_ms is None else query.until_ms
    return scope.find_records(
        kinds, query.since_ms, until_ms, PAGE_RECORDS, key=key, oldest_first=query.order == "oldest"
    )


def select(
    traces: Iterable[FoundTrace], query: TraceQuery, prefix: str, *, operator: bool = False
) -> tuple[list[TraceDetail], bool]:
    """Return the first matching traces that the caller may see, given its API key's lock name prefix. Also return
    whether more traces match."""
    joined = _join([trace for trace in traces if _matches(trace, query, prefix)])
    timed = ((_start_and_duration(trace.stored), trace) for trace in joined if _has_root(trace, query.span))
    matches = [(times, trace) for times, trace in timed if _is_in_bounds(query, *times)]
    matches.sort(key=lambda each: _sort_key(query, *each[0]))
    views = [_view(trace, prefix, operator) for _, trace in matches[:TRACES_SHOWN_MAX]]
    return views, len(matches) > len(views)


def _operations_of(trace: FoundTrace) -> list[tuple[str, str]]:
    """Return the tenant and id of each acquire in a trace. Older releases have stored no such id in a ``batch``."""
    stored = trace.stored
    ids = [trace.trace_id] if stored.root.name == BATCH_SPAN else _values_of(stored.spans, OPERATION_ID)
    return [(trace.tenant, each) for each in ids]


def _join(traces: list[FoundTrace]) -> list[FoundTrace]:
    """Return one trace for each request. Routers store each attempt of an acquire, and the leader stores its wait."""
    waits = [trace for trace in traces if not trace.stored.router_identity]
    noted = {wait[:2]: span.attributes for wait in waits for span in wait.stored.after}
    attempts: dict[tuple[str, str], list[FoundTrace]] = {}
    covered: set[tuple[str, str]] = set()
    joined = []
    for trace in (_with_holders(each, noted) for each in traces if each.stored.router_identity):
        operations = _operations_of(trace)
        if operations and trace.stored.front in ("", "sdk"):
            attempts.setdefault(operations[0], []).append(trace)
        else:  # The trace of an HTTP, gRPC or Redis request has its attempts and waits as steps.
            joined.append(trace)
            covered.update(operations)
    joined += [_merge([wait, *attempts.pop(wait[:2], ())]) for wait in waits if wait[:2] not in covered]
    return joined + [_merge(parts) for operation, parts in attempts.items() if operation not in covered]


def _with_holders(trace: FoundTrace, noted: Mapping[tuple[str, str], Attributes]) -> FoundTrace:
    """Add what only the leader knows to the waits in a router's trace, in case the router has not adopted them."""
    stored = trace.stored
    if not stored.contended:
        return trace
    by_parent = {
        span.span_id: noted.get((trace.tenant, str(span.attributes.get(OPERATION_ID)))) for span in stored.spans
    }
    after = [
        replace(span, attributes=(by_parent.get(span.parent_id) or {}) | span.attributes)
        if span.name == "lock queue"
        else span
        for span in stored.after
    ]
    return trace._replace(stored=replace(stored, after=after))


def _merge(parts: list[FoundTrace]) -> FoundTrace:
    """Return the part that knows most about the end of an acquire, with the routers' other parts as its steps."""

    def rank(part: FoundTrace) -> tuple[bool, bool, bool, int]:
        stored = part.stored
        has_ended = stored.root.attributes.get("holdfast.outcome") not in ("queued", "unknown")
        return stored.contended, has_ended, bool(stored.router_identity), stored.root.end_ns

    *others, last = sorted(parts, key=rank)
    earlier = [part.stored for part in others if part.stored.router_identity]
    if not earlier:
        return last
    root = last.stored.root
    steps = [span for each in earlier for span in (replace(each.root, parent_id=root.span_id), *each.after)]
    root = replace(
        root, start_ns=min(span.start_ns for span in (root, *steps)), end_ns=max(span.end_ns for span in (root, *steps))
    )
    source = last.stored if last.stored.router_identity else earlier[-1]
    return last._replace(
        stored=replace(source, root=root, after=steps + last.stored.after, contended=last.stored.contended)
    )


def _start_and_duration(trace: StoredTrace) -> tuple[float, float]:
    """Return the Unix time at which the request started and its duration, both in milliseconds."""
    spans = trace.spans
    start_ns = min(span.start_ns for span in spans)
    return start_ns / 1e6, (max(max(span.end_ns, span.start_ns) for span in spans) - start_ns) / 1e6


def _is_in_bounds(query: TraceQuery, start_ms: float, took_ms: float) -> bool:
    if start_ms < query.since_ms or (query.until_ms is not None and start_ms >= query.until_ms):
        return False
    return took_ms >= query.min_ms and (query.max_ms is None or took_ms <= query.max_ms)


def _sort_key(query: TraceQuery, start_ms: float, took_ms: float) -> float:
    return {"newest": -start_ms, "oldest": start_ms, "longest": -took_ms, "shortest": took_ms}[query.order]


def _has_root(trace: FoundTrace, span: str) -> bool:
    return not span or span == f"{trace.stored.root.span_id:016x}"


def _matches(trace: FoundTrace, query: TraceQuery, prefix: str) -> bool:
    stored = trace.stored
    has_trace_id = len(query.id) >= SHORT_ID_CHARS and trace.trace_id.startswith(_trace_id_in(query.id))
    if query.id and not has_trace_id and query.id != stored.request_id:
        return False
    if (query.only == "waited" and not stored.contended) or (query.only == "failed" and not _has_failed(stored)):
        return False
    # A request without a lock name, such as ending a session, can affect any lock.
    names = _values_of(stored.spans, LOCK_NAME) or [""]
    if not all(name.startswith(prefix) for name in names):
        return False
    return any(name.startswith(query.prefix) and query.lock in ("", name) for name in names)


def _values_of(spans: Iterable[StoredSpan | SpanDetail], attribute: str) -> list[str]:
    return [str(span.attributes[attribute]) for span in spans if attribute in span.attributes]


def _has_failed(trace: StoredTrace) -> bool:
    return is_rejected(trace.root.attributes.get("holdfast.outcome"), (span.error for span in trace.spans))


def _visible_attributes(span: StoredSpan, tenant: str, prefix: str, operator: bool) -> Attributes:
    hidden = () if operator else (_LOG_INDEX,)
    # A tree lock may have waited for a name that the API key cannot read.
    sees_holder = str(span.attributes.get(HOLDER_LOCK, prefix)).startswith(prefix)
    own: Attributes = {} if span.service in ("sdk", "agent") else {"holdfast.tenant": tenant}
    return own | {
        key: value
        for key, value in span.attributes.items()
        if key not in hidden and (sees_holder or not key.startswith(HOLDER))
    }


def _span_views(trace: FoundTrace, prefix: str, operator: bool) -> list[SpanDetail]:
    start_ns = min(span.start_ns for span in trace.stored.spans)
    # Callers choose their own span ids, so accept only an earlier span as a parent. This prevents cycles.
    positions: dict[int, int] = {}
    views: list[SpanDetail] = []
    for position, span in enumerate(trace.stored.spans):
        view = SpanDetail(
            id=f"{span.span_id:016x}",
            parent=positions.get(span.parent_id),
            name=span.name,
            service=span.service,
            instance=span.instance,
            start_ms=(span.start_ns - start_ns) / 1e6,
            took_ms=max(span.end_ns - span.start_ns, 0) / 1e6,
            open=False,
            attributes=_visible_attributes(span, trace.tenant, prefix, operator),
            # A batch is rejected as a whole, so the error message may name a lock outside the prefix.
            error=str(span.attributes.get("error.type", "")) if prefix else span.error,
        )
        views.append(view)
        positions[span.span_id] = position
    return views


def _view(trace: FoundTrace, prefix: str, operator: bool) -> TraceDetail:
    """Convert a trace for display, without what the caller may not see. ``front`` is the client's interface."""
    stored, spans = trace.stored, _span_views(trace, prefix, operator)
    start_ms, took_ms = _start_and_duration(stored)
    return TraceDetail(
        tenant=trace.tenant,
        trace_id=trace.trace_id,
        span_id=f"{stored.root.span_id:016x}",
        request_id=stored.request_id,
        tracestate=stored.tracestate,
        name="acquire" if stored.root.name == BATCH_SPAN else stored.root.name.removeprefix("router "),
        front=stored.front,
        lock=next(iter(_values_of(spans, LOCK_NAME)), ""),
        outcome=str(stored.root.attributes.get("holdfast.outcome", "")),
        contended=stored.contended,
        failed=_has_failed(stored),
        at_ms=int(start_ms),
        took_ms=took_ms,
        spans=spans,
        router=stored.router_name if operator else stored.router_identity[:SHOWN_IDENTITY_CHARS],
        holder=next(iter(_values_of(spans, HOLDER)), ""),
    )
