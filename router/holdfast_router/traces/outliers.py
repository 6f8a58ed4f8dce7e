"""Traces the acquires that were slow or failed in the router's view, after their outcome is known.

Budgets bound the decoding if everything is slow or rejected. The leaders trace the waits in a lock's queue.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from holdfast_common.protocol.errors import Code, Overloaded
from holdfast_common.protocol.frames import (
    DECODE_ERRORS,
    OperationBatch,
    StampedRaw,
    Status,
    decode_batch,
    decoder,
)
from holdfast_common.protocol.limits import NAME_BYTES_MAX, SLOW_MS
from holdfast_common.protocol.messages import Msg, Refusal
from holdfast_common.protocol.records import LOCK_NAME, OPERATION_ID, derive_span_id, derive_trace_id
from holdfast_common.protocol.tracing import TRACED_PER_BATCH_MAX
from holdfast_common.protocol.usage import LIMIT_BY_STATUS, SHARE_REFUSALS
from holdfast_common.servers.history import trace_reserve
from holdfast_common.servers.telemetry import TraceBudget
from holdfast_common.servers.telemetry.tracing import Attributes, Span

from ..dispatch.decoders import decode_tokens
from ..dispatch.records import PendingBatch
from ..turns import BYTES_PER_COST, REQUEST_COST, Lane, loop_turns
from .trace import Archive, Trace
from .tracer import ACQUIRES, BatchTrace, outcome_of

SLOW_S: Final = SLOW_MS / 1000
TRACES_PER_SECOND: Final = 2
"""A tenant's budget in each class of durations. All tenants together have ten times as much."""
BATCH_SPAN: Final = "batch"
"""The only span of a slow batch that has queued an acquire. The leader's trace of the wait has the same id."""

_FAILURES: Final = bytes(status for status in Status if status >= Status.ALREADY_HELD and status != Status.AGAIN)
"""The rejections that a client does not simply resend."""
find_failure: Final = re.compile(b"[%s]" % re.escape(_FAILURES)).search
"""Searches encoded responses for a byte that may be the status of a failure, which includes exhausted quotas."""
_OUT_OF_SHARE: Final = frozenset(status for status, quota in LIMIT_BY_STATUS.items() if quota in SHARE_REFUSALS)
_decode_stamped: Final = decoder(StampedRaw)


class Outliers:
    """``export`` receives the spans, and ``tenant_id`` returns the id of the tenant with the given number."""

    def __init__(
        self, archive: Archive, export: Callable[[Iterable[Span]], None] | None, tenant_id: Callable[[int], str]
    ) -> None:
        self._archive = archive
        self._export = export
        self._tenant_id = tenant_id
        self._loop = asyncio.get_running_loop()
        self._turns = loop_turns()
        self._budgets: dict[int, TraceBudget] = {}
        """The budget of each class of durations, so that a flood of quick rejections cannot hide slow requests."""
        self._rejections = 0

    def _take_budget(self, tenant: int, took_s: float) -> bool:
        reserve = trace_reserve(1000 * took_s)
        budget = self._budgets.get(reserve) or self._budgets.setdefault(reserve, TraceBudget(TRACES_PER_SECOND))
        return budget.take(tenant, self._loop.time()) and self._archive.is_active

    def on_batch(self, group: int, batch: PendingBatch, result: bytes | Refusal | None, front: str) -> None:
        """Trace the acquires of a batch that was slow or may have a failure, in its tenant's turn."""
        if batch.priority or batch.kind == Msg.READ or result is None:
            return
        took_s = self._loop.time() - batch.arrived_at
        if not self._take_budget(batch.tenant, took_s):
            return
        work = partial(self._trace_batch, group, batch, result, front, took_s, self._archive.now_ms())
        cost = REQUEST_COST + len(batch.body) // BYTES_PER_COST
        if self._turns.try_spend(batch.tenant, cost):
            work()
        else:
            with suppress(Overloaded):
                self._turns.defer(batch.tenant, cost, work, Lane.BULK, len(batch.body))

    def _trace_batch(
        self, group: int, batch: PendingBatch, result: bytes | Refusal, front: str, took_s: float, end_ms: int
    ) -> None:
        try:
            decoded = _decode(batch.body)
        except DECODE_ERRORS:
            return
        statuses = decode_tokens(result).statuses if isinstance(result, bytes) else b""
        chosen = _choose(batch, decoded, statuses, is_slow=took_s >= SLOW_S)
        if not front:  # The router's own clients repeat these, and ``on_rejected`` gets the last rejection.
            chosen = [at for at in chosen if _OUT_OF_SHARE.isdisjoint(statuses[at : at + 1])]
        for count, position in enumerate(chosen):
            if count and not self._take_budget(batch.tenant, took_s):
                return
            outcome, error = outcome_of(result, statuses, position)
            attributes: Attributes = {
                "holdfast.group": group, "holdfast.batch.operations": batch.operations,
                "holdfast.batch.sends": batch.sends,
            }  # fmt: skip
            name = BATCH_SPAN if outcome == "queued" else f"router {ACQUIRES[decoded.kinds[position]]}"
            trace_id = derive_trace_id(batch.tenant, group, decoded.client, decoded.seqs[position])
            span = _span(trace_id, name, took_s, end_ms, attributes | {OPERATION_ID: trace_id})
            self._finish(Trace(batch.tenant, front, span, [span]), decoded.names[position], outcome, error)

    def on_rejected(self, tenant: int, lock: str, refusal: Refusal, took_s: float) -> None:
        """Trace an HTTP, gRPC or Redis acquire that has failed after the router's last attempt."""
        if self._take_budget(tenant, took_s):
            self._rejections += 1
            end_ms = self._archive.now_ms()
            # No batch identifies the acquire, and no client has this number.
            span = _span(derive_trace_id(tenant, -1, end_ms, self._rejections), "router acquire", took_s, end_ms, {})
            outcome, error = outcome_of(refusal, b"", 0)
            if refusal.quota and refusal.code != Code.THROTTLED:
                outcome = f"quota_{refusal.quota}"
            self._finish(Trace(tenant, "", span, [span]), lock, outcome, error)

    def _finish(self, trace: Trace, lock: str, outcome: str, error: str) -> None:
        span = trace.root
        span.error, trace.contended = error, outcome == "queued"
        span.attributes |= {"holdfast.tenant": self._tenant_id(trace.tenant), "holdfast.outcome": outcome}
        if lock:
            span.attributes[LOCK_NAME] = lock[:NAME_BYTES_MAX]
        if error:
            span.attributes["error.type"] = outcome
        self._archive.store(trace)
        if self._export is not None:
            self._export(trace.spans)


def _decode(body: bytes) -> OperationBatch:
    """Decode a batch, which has its tenant and slots around it once it has been validated."""
    try:
        return decode_batch(body)
    except DECODE_ERRORS:
        return decode_batch(bytes(_decode_stamped(body).batch))


def _choose(batch: PendingBatch, decoded: OperationBatch, statuses: bytes, *, is_slow: bool) -> list[int]:
    """Return the positions of the acquires to trace, starting with the failed ones and omitting sampled ones."""
    sampled = {each.position for each in batch.trace.operations} if isinstance(batch.trace, BatchTrace) else set()
    kinds = decoded.kinds[: min(batch.operations, len(decoded.names), len(decoded.seqs))]
    acquires = [position for position, kind in enumerate(kinds) if kind in ACQUIRES and position not in sampled]
    failed = [position for position in acquires if position >= len(statuses) or statuses[position] in _FAILURES]
    return list(dict.fromkeys(failed + acquires if is_slow else failed))[:TRACED_PER_BATCH_MAX]


def _span(trace_id: str, name: str, took_s: float, end_ms: int, attributes: Attributes) -> Span:
    end_ns = end_ms * 10**6
    start_ns = max(end_ns - round(took_s * 1e9), 0)
    return Span(
        int(trace_id, 16), derive_span_id(trace_id, name, start_ns), 0, name, start_ns, end_ns, attributes, "SERVER"
    )
