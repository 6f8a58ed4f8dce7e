"""Decides which requests are sampled, and creates their spans.

While a traced batch is in flight, it only collects timestamps. Its spans, including the leader's, are created when the
response arrives. The leader reports durations, so its clock does not have to agree with the router's.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterable
from contextvars import ContextVar
from math import inf
from random import getrandbits, random
from time import monotonic, time, time_ns
from typing import Final

import msgspec

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import (
    DECODE_ERRORS,
    Event,
    EventKind,
    Kind,
    OperationBatch,
    Reason,
    Status,
    decode_batch,
)
from holdfast_common.protocol.limits import NAME_BYTES_MAX, SLOW_MS, TRACES_PER_SECOND
from holdfast_common.protocol.messages import Msg, Refusal
from holdfast_common.protocol.records import LOCK_NAME, OPERATION_ID, derive_trace_id
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.tracing import (
    HOP_CHARS_MAX,
    HOPS_MAX,
    TRACED_BYTES_MAX,
    TRACED_PER_BATCH_MAX,
    TRACESTATE_CHARS_MAX,
    Hop,
    LeaderTimes,
    decode_leader_times,
    decode_traced,
    format_traceparent,
    parse_traceparent,
)
from holdfast_common.servers.telemetry import TraceBudget
from holdfast_common.servers.telemetry.histogram import Durations, Exemplar
from holdfast_common.servers.telemetry.tracing import Attributes, Span

from ..dispatch.decoders import decode_kinds, decode_tokens
from ..dispatch.records import PendingBatch
from .trace import Archive, Ticket, Trace

WAITING_PER_TENANT_MAX: Final = 256
WAITING_MAX: Final = 8_192
"""The limits on traced acquires that are tracked while they wait for a lock, per tenant and in total.

The spans of further acquires end as soon as the acquires are queued.
"""
WAIT_S_MAX: Final = 600.0
"""The maximum time for which a waiting acquire is tracked."""
SWEEP_S: Final = 1.0
CANCEL_S: Final = 0.25
"""The time that a leader has to apply a cancellation, before the router asks it about the wait."""
ERROR_CHARS_MAX: Final = 512
"""The maximum length of a span's error message, which may quote a lock name of any length."""

_SAMPLED_KINDS: Final = bytes(
    [Kind.ACQUIRE, Kind.CLAIM, Kind.FORCE, Kind.RELEASE, Kind.RENEW, Kind.GET, Kind.CHECK, Kind.LIST]
)
"""The operation kinds that the router may trace without being asked by the caller, most informative first.

The other kinds are omitted because SDKs send them in the background.
"""
_KINDS: Final = {int(kind): kind.name.lower() for kind in Kind}
ACQUIRES: Final = {int(kind): kind.name.lower() for kind in (Kind.ACQUIRE, Kind.CLAIM, Kind.CREATE)}
_STATUSES: Final = {int(status): status.name.lower() for status in Status}
_CODES: Final = {int(code): code.name.lower() for code in Code}

REQUEST_SPAN: Final[ContextVar[Span | None]] = ContextVar("request_span", default=None)
"""The span of the sampled HTTP, gRPC or Redis request that the current task serves. It is the parent of the task's
operations."""

log = logging.getLogger("holdfast.router")


class _Operation(msgspec.Struct):
    position: int
    trace: Trace
    span: Span
    ticket: Ticket = (0, 0, 0)


class _Waiter(msgspec.Struct):
    operation: _Operation
    span: Span
    connection: Connection
    until_s: float


class BatchTrace:
    """The traced operations of a batch, and the times at which the batch passed each stage."""

    def __init__(self, group: int, operations: list[_Operation]) -> None:
        self.group = group
        self.operations = operations
        self.commit_id = _new_span_id()
        self.traceparent = format_traceparent(operations[0].span.trace_id, self.commit_id)
        self.node = self.sends = self.sent_ns = self.answered_ns = 0
        self.times: LeaderTimes | None = None

    def on_sent(self, node: int) -> None:
        self.node, self.sent_ns, self.times = node, time_ns(), None
        self.sends += 1

    def on_times(self, body: bytes) -> None:
        """Store the leader's timings of the batch, and take their arrival as the time of the response."""
        self.answered_ns, self.times = time_ns(), decode_leader_times(body)


class Tracer:
    """Samples requests, records their spans, and measures the latency of all batches.

    Args:
        ratio: The fraction of requests without a trace context that are traced.
        rate: The maximum number of traces per second and tenant.
        export: Receives the finished spans.
        tenant_id: Returns the id of the tenant with the given number.
    """

    def __init__(
        self,
        ratio: float = 0.0,
        rate: int = TRACES_PER_SECOND,
        export: Callable[[Iterable[Span]], None] | None = None,
        tenant_id: Callable[[int], str] = str,
    ) -> None:
        self.ratio = ratio if rate else 0.0
        self.archive: Archive | None = None
        self.durations: defaultdict[int, Durations] = defaultdict(Durations)
        """The latency histogram of all batches, by tenant. Traced batches provide the exemplars."""
        self.counts = Counter(recorded=0, over_rate=0)
        self.waiting: dict[int, dict[Ticket, _Waiter]] = {}
        """The tracked waiting acquires, by tenant and ticket. Tenants without any have no entry."""
        # The budgets are separate so that the router's own samples cannot cause gaps in the callers' traces.
        self._caller_budget, self._sample_budget = TraceBudget(rate), TraceBudget(rate)
        self._export = export
        self._tenant_id = tenant_id
        self._requests: dict[int, tuple[Trace, int]] = {}
        """The traced HTTP and gRPC requests in flight, by span id, each with its number of operations so far."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._adoptions: set[asyncio.Task[object]] = set()

    def _take_budget(self, budget: TraceBudget, tenant: int) -> bool:
        admitted = budget.take(tenant, monotonic())
        self.counts["recorded" if admitted else "over_rate"] += 1
        return admitted

    def _start_trace(
        self, tenant: int, interface: str, trace_id: int = 0, parent_id: int = 0, tracestate: str = ""
    ) -> Trace:
        attributes: Attributes = {"holdfast.tenant": self._tenant_id(tenant)}
        root = Span(
            trace_id or getrandbits(128) or 1, _new_span_id(), parent_id, "", time_ns(), 0, attributes, "SERVER"
        )
        if len(tracestate) <= TRACESTATE_CHARS_MAX:
            root.tracestate = tracestate
        return Trace(tenant, interface, root, [root])

    def _end_span(self, trace: Trace, span: Span, outcome: str, error: str, now_ns: int) -> None:
        """End and export a span, and archive its trace once all spans have ended.

        The spans before the root stand for the SDK and the agent. They end together with the root.
        """
        span.end_ns, span.error = max(now_ns, span.start_ns), error
        span.attributes["holdfast.outcome"] = outcome
        if error:
            span.attributes["error.type"] = outcome
        if span is trace.root:
            for hop in trace.spans[: trace.spans.index(span)]:
                hop.end_ns = span.end_ns  # The hop may end slightly later, but the router cannot know that.
        if self.archive is not None and all(each.end_ns for each in trace.spans):
            # Spans have this machine's time, and the archive has the cluster's. The difference is rounded to seconds,
            # so that the error of its measurement does not move the spans if both clocks agree.
            trace.shift_ms = round(self.archive.now_ms() - time_ns() // 10**6, -3)
            self.archive.store(trace)
        if self._export is not None:
            self._export([span])

    # Requests over HTTP and gRPC.

    def start_request(self, tenant: int, interface: str, traceparent: str, tracestate: str) -> Trace | None:
        """Start the trace of an HTTP or gRPC request, or return None if the request is not traced.

        The caller must set the name of the root span, and call :meth:`end_request` from the same task.
        """
        parent = parse_traceparent(traceparent.strip()) if traceparent else None
        if parent is not None and parent[2] and self._take_budget(self._caller_budget, tenant):
            trace = self._start_trace(tenant, interface, parent[0], parent[1], tracestate)
        elif parent is None and self.ratio and random() < self.ratio and self._take_budget(self._sample_budget, tenant):  # noqa: S311
            trace = self._start_trace(tenant, interface)
        else:
            return None
        self._requests[trace.root.span_id] = trace, 0
        REQUEST_SPAN.set(trace.root)
        return trace

    def end_request(self, trace: Trace, status: str, *, failed: bool) -> None:
        REQUEST_SPAN.set(None)
        root, now_ns = trace.root, time_ns()
        _, operations = self._requests.pop(root.span_id)
        steps = [span.end_ns or now_ns for span in trace.spans if span.parent_id == root.span_id]
        covered_ns = max(steps, default=root.start_ns)
        # The attempts during an outage soon exceed the limit on steps, or cannot even be sent.
        if (failed or operations > len(steps)) and now_ns - covered_ns >= SLOW_MS * 10**6:
            trace.spans.append(rest := _child_span(root, "untraced attempts", covered_ns, now_ns))
            if self._export is not None:
                self._export([rest])
        if trace.request_id:
            trace.root.attributes["holdfast.request.id"] = trace.request_id
        self._end_span(trace, root, status, status if failed else "", now_ns)

    # Batches.

    def start_batch(self, group: int, batch: PendingBatch, contexts: bytes, *, own: bool) -> BatchTrace | None:
        """Start tracing a batch that has not been validated yet, or return None if none of its operations is traced.

        If ``contexts`` is empty, the router has sampled the batch itself. ``own`` is true if the router sends the batch
        on behalf of HTTP or gRPC callers.
        """
        try:
            operations = (
                self._traced_operations(batch.tenant, contexts, own) if contexts else self._sample_operation(batch)
            )
            if not operations:
                return None
            decoded = decode_batch(batch.body)
        except DECODE_ERRORS:
            return None
        count = min(len(decoded.kinds), len(decoded.names), len(decoded.seqs))
        operations = [each for each in operations if 0 <= each.position < count]
        for operation in operations:
            index, span = operation.position, operation.span
            kind, name = _KINDS.get(decoded.kinds[index], "unknown"), decoded.names[index][:NAME_BYTES_MAX]
            operation.ticket = group, decoded.client, decoded.seqs[index]
            span.name = f"router {kind}"
            span.attributes["holdfast.group"] = group
            if decoded.kinds[index] in ACQUIRES:
                span.attributes[OPERATION_ID] = derive_trace_id(batch.tenant, *operation.ticket)
            if not own:
                span.attributes |= {"rpc.system.name": "holdfast", "rpc.method": kind}
            if name:
                span.attributes[LOCK_NAME] = name
        return BatchTrace(group, operations) if operations else None

    def _sample_operation(self, batch: PendingBatch) -> list[_Operation]:
        kinds = decode_kinds(batch.body).kinds
        for kind in _SAMPLED_KINDS:
            if kind in kinds:
                if not self._take_budget(self._sample_budget, batch.tenant):
                    break
                trace = self._start_trace(batch.tenant, "sdk")
                return [_Operation(kinds.index(kind), trace, trace.root)]
        return []

    def _traced_operations(self, tenant: int, contexts: bytes, is_internal: bool) -> list[_Operation]:
        """Start a span for each operation whose trace context is sampled, within the tenant's trace rate.

        ``parent`` is (trace id, span id, sampled). ``hops`` are the spans that an SDK or agent reports.
        """
        operations: list[_Operation] = []
        for traced in decode_traced(contexts)[:TRACED_PER_BATCH_MAX] if len(contexts) <= TRACED_BYTES_MAX else ():
            # Check the budget first, so that a caller above its trace rate causes no further work.
            if not is_internal and not self._take_budget(self._caller_budget, tenant):
                break
            parent = parse_traceparent(traced.traceparent)
            if parent is None or not parent[2]:
                continue
            if not is_internal:
                trace = self._start_trace(tenant, "sdk", parent[0], parent[1], traced.tracestate)
                trace.spans[:0] = _hop_spans(trace.root, traced.hops)
                operations.append(_Operation(traced.position, trace, trace.root))
            elif parent[1] in self._requests:
                trace, count = self._requests[parent[1]]
                self._requests[parent[1]] = trace, count + 1
                if not count or (count < TRACED_PER_BATCH_MAX and self._take_budget(self._caller_budget, tenant)):
                    trace.spans.append(_child_span(trace.root, "", time_ns(), 0))
                    operations.append(_Operation(traced.position, trace, trace.spans[-1]))
        return operations

    def end_batch(
        self, batch: PendingBatch, connection: Connection, result: bytes | Refusal | None, took_s: float = 0.0
    ) -> None:
        """Create the spans of a completed batch.

        ``result`` is the batch's encoded results or its rejection. ``took_s`` is the latency that was added to
        :attr:`durations`, or 0 if none was added.
        """
        traced, now_ns = batch.trace, time_ns()
        assert isinstance(traced, BatchTrace)
        if took_s:
            first = traced.operations[0].span
            self.durations[batch.tenant].set_exemplar(Exemplar(took_s, first.trace_id, first.span_id, time()))
        statuses = decode_tokens(result).statuses if isinstance(result, bytes) else b""
        for operation in traced.operations:
            trace, span = operation.trace, operation.span
            spans = _path_spans(batch, traced, operation, now_ns) if traced.sends else []
            trace.spans += spans
            if self._export is not None:
                self._export(spans)
            outcome, error = outcome_of(result, statuses, operation.position)
            if outcome != "queued" or not self._track_wait(operation, traced.node, connection, now_ns):
                self._end_span(trace, span, outcome, error, now_ns)

    # Waiting acquires.

    def _track_wait(self, operation: _Operation, node: int, connection: Connection, now_ns: int) -> bool:
        """Open a span for an acquire's wait in a lock's queue.

        Return False if it is a duplicate or there is no room.
        """
        trace = operation.trace
        trace.contended = True
        waiters = self.waiting.get(trace.tenant, {})
        is_full = len(waiters) >= WAITING_PER_TENANT_MAX or sum(map(len, self.waiting.values())) >= WAITING_MAX
        if (is_full and waiters) or operation.ticket in waiters:
            return False
        span = _child_span(operation.span, "lock queue", now_ns, 0, node)
        trace.spans.append(span)
        waiters[operation.ticket] = _Waiter(operation, span, connection, monotonic() + WAIT_S_MAX)
        self.waiting[trace.tenant] = waiters
        if self.archive is not None and self.archive.is_active:
            self._start_adoption(self.archive.adopt_wait(trace, operation.ticket, has_ended=False))
        if self._sweeper is None:
            self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)
        return True

    def on_events(self, group: int, events: list[Event]) -> None:
        for event in events:
            ticket = group, event.client, event.seq
            if ticket in self.waiting.get(event.tenant, ()) and event.kind in (EventKind.GRANTED, EventKind.ENDED):
                outcome = "granted" if event.kind == EventKind.GRANTED else Reason(event.reason).name.lower()
                self._end_wait(event.tenant, ticket, outcome)

    def on_cancels(self, tenant: int, group: int, batch: OperationBatch) -> None:
        """End the spans of the acquires that a batch cancels. The group sends no event for a cancelled acquire."""
        for kind, seq in zip(batch.kinds, batch.tokens, strict=True):
            if kind == Kind.CANCEL and (group, batch.client, seq) in self.waiting.get(tenant, ()):
                self._end_wait(tenant, (group, batch.client, seq), "cancelled")

    def _end_wait(self, tenant: int, ticket: Ticket, outcome: str) -> None:
        waiter, now_ns = self.waiting[tenant].pop(ticket), time_ns()
        if not self.waiting[tenant]:
            del self.waiting[tenant]
        trace = waiter.operation.trace
        # The leader's clock starts earlier, so it may have noted a wait that seems shorter here.
        is_noted = outcome != "granted" or now_ns - waiter.operation.span.start_ns >= SLOW_MS * 10**6 // 2
        if is_noted and outcome != "unknown" and self.archive is not None and self.archive.is_active:
            self._start_adoption(self._adopt_wait(self.archive, waiter, outcome, now_ns))
        else:
            self._end_span(trace, waiter.span, outcome, "", now_ns)
        self._end_span(trace, waiter.operation.span, outcome, "", now_ns)

    def _start_adoption(self, request: Coroutine[None, None, object]) -> None:
        """Run a request to a leader in the background. The trace rate bounds these tasks."""
        task = asyncio.create_task(request, name="adopt a wait")
        self._adoptions.add(task)
        task.add_done_callback(self._adoptions.discard)

    async def _adopt_wait(self, archive: Archive, waiter: _Waiter, outcome: str, end_ns: int) -> None:
        """End the span of a wait, with the holder that the leader has noted."""
        operation = waiter.operation
        try:
            if outcome == "cancelled":
                await asyncio.sleep(CANCEL_S)
            waiter.span.attributes |= await archive.adopt_wait(operation.trace, operation.ticket, has_ended=True)
        finally:
            self._end_span(operation.trace, waiter.span, outcome, "", end_ns)

    def _sweep(self) -> None:
        """Stop tracking the waiting acquires that are too old or whose caller has disconnected. The events that would
        end their spans may have been lost or sent to another router."""
        self._end_stale_waits(monotonic())
        self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep) if self.waiting else None

    def _end_stale_waits(self, now_s: float) -> None:
        for tenant, waiters in list(self.waiting.items()):
            for ticket, waiter in list(waiters.items()):
                if waiter.until_s <= now_s or waiter.connection.closed:
                    self._end_wait(tenant, ticket, "unknown")

    def forget(self, tenants: Iterable[int]) -> None:
        """Drop the histograms of deleted tenants."""
        for tenant in tenants:
            self.durations.pop(tenant, None)

    def close(self) -> None:
        self._end_stale_waits(inf)
        if self._sweeper is not None:
            self._sweeper.cancel()
        for task in self._adoptions:
            task.cancel()


def describe_request(*, lock: str = "", outcome: str = "") -> None:
    """Record the lock of the current task's request, or an outcome that its status hides, if it is sampled."""
    if (span := REQUEST_SPAN.get()) is not None:
        if lock:
            span.attributes[LOCK_NAME] = lock[:NAME_BYTES_MAX]
        if outcome:
            span.attributes["holdfast.outcome"] = outcome


def outcome_of(result: bytes | Refusal | None, statuses: bytes, position: int) -> tuple[str, str]:
    """Return the outcome of an operation in a completed batch, and its error if it was rejected."""
    if isinstance(result, Refusal):
        return _CODES.get(result.code, "refused"), result.message[:ERROR_CHARS_MAX]
    status = statuses[position] if position < len(statuses) else -1
    outcome = _STATUSES.get(status, "unknown")
    return outcome, outcome if status >= Status.UNREGISTERED else ""


def log_fields(trace: Trace | None) -> dict[str, object]:
    return {} if trace is None else {"trace_id": trace.trace_id, "span_id": f"{trace.root.span_id:016x}"}


def log_response(trace: Trace | None, request: str, status: int | str, fields: dict[str, object]) -> None:
    """Log a completed request. The log line links the request id to the trace id."""
    extra = {**fields, "request": request, "status": status, **log_fields(trace)}
    log.log(logging.DEBUG if trace is None else logging.INFO, "answered a request", extra=extra)


def _new_span_id() -> int:
    return getrandbits(64) or 1


def _child_span(parent: Span, name: str, start_ns: int, end_ns: int, node: int = 0) -> Span:
    span = Span(parent.trace_id, _new_span_id(), parent.span_id, name, start_ns, end_ns, tracestate=parent.tracestate)
    span.attributes["holdfast.tenant"] = parent.attributes["holdfast.tenant"]
    if node:
        span.service, span.instance = "node", str(node)
    return span


def _hop_spans(root: Span, hops: tuple[Hop, ...]) -> list[Span]:
    """Create spans from the hops that the caller reports. The values are untrusted, so they are bounded."""
    spans: list[Span] = []
    for hop in hops[-HOPS_MAX:]:
        start_ns = root.start_ns - 1000 * min(max(hop.age_us, 0), int(WAIT_S_MAX * 1e6))
        parent_id, service = spans[-1].span_id if spans else 0, "agent" if hop.service == "agent" else "sdk"
        name = hop.name[:HOP_CHARS_MAX]
        spans.append(Span(root.trace_id, abs(hop.span_id), parent_id, name, start_ns, 0, {}, "CLIENT", service))
    return spans


def _path_spans(batch: PendingBatch, traced: BatchTrace, operation: _Operation, now_ns: int) -> list[Span]:
    """Create the spans for the batch's path from the router's queue to the leader and back.

    Every trace in the batch gets its own copy of these spans, so that each trace is complete.
    """
    parent, times, node = operation.span, traced.times, traced.node
    queued = _child_span(parent, "router queue", parent.start_ns, traced.sent_ns)
    sent = _child_span(parent, "batch", traced.sent_ns, now_ns if times is None else traced.answered_ns)
    sent.kind = "CLIENT"
    sent.links = tuple((each.span.trace_id, each.span.span_id) for each in traced.operations)
    sent.attributes |= {
        "holdfast.batch.operations": batch.operations, "holdfast.batch.sends": traced.sends, "holdfast.node": node,
    }  # fmt: skip
    if times is None:
        return [queued, sent]
    # Like NTP, assume that the network delay is the same in both directions.
    arrived_ns = sent.start_ns + max(sent.end_ns - sent.start_ns - 1000 * times.answered_us, 0) // 2
    proposed_ns, committed_ns, applied_ns, answered_ns = (
        min(arrived_ns + 1000 * us, sent.end_ns)
        for us in (times.proposed_us, times.committed_us, times.applied_us, times.answered_us)
    )
    leader = _child_span(sent, "leader", arrived_ns, answered_ns, node)
    leader.kind = "SERVER"
    commit = _child_span(leader, "commit", proposed_ns, committed_ns, node)
    commit.links = sent.links
    commit.attributes |= {
        "holdfast.group": traced.group, "holdfast.raft.term": times.term, "holdfast.raft.index": times.index,
    }  # fmt: skip
    if operation is traced.operations[0]:
        commit.span_id = traced.commit_id  # The leader's exemplar refers to this span id.
    if batch.kind == Msg.READ:
        return [queued, sent, leader, commit, _child_span(leader, "read", applied_ns, answered_ns, node)]
    return [queued, sent, leader, commit, _child_span(leader, "apply", committed_ns, applied_ns, node)]
