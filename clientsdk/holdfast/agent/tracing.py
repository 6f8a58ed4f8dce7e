"""The trace contexts that processes send. An agent that exports no spans passes them on as they are."""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

from holdfast.core.trace import TraceContext
from holdfast.protocol.frames import UNREADABLE, decoder
from holdfast.protocol.tracing import (
    HOP_CHARS_MAX,
    HOPS_MAX,
    TRACESTATE_CHARS_MAX,
    Traced,
    format_traceparent,
    parse_traceparent,
)

AGE_US_MAX: Final = 1 << 40
"""Longer than any wait. Ages grow on the way, and must still be encodable."""

_decode = decoder(Traced)


class OpenSpan(Protocol):
    """The agent's span of one request. Only its first end counts."""

    context: TraceContext

    def end(self, error: BaseException | None = None, token: int = 0, *, local: bool = False) -> None: ...
    def abandon(self, outcome: str) -> None: ...


class Tracer(Protocol):
    def start(self, operation: str, name: str, tenant: int, parent: TraceContext) -> OpenSpan | None: ...


def context_in(raw: msgspec.Raw, now_ms: float) -> TraceContext | None:
    """None unless it is valid and sampled. It is cut to size, because it shares a batch with other processes."""
    try:
        traced = _decode(bytes(raw))
    except UNREADABLE:
        return None
    trace_id, span_id, sampled = parse_traceparent(traced.traceparent) or (0, 0, False)
    if not sampled:
        return None
    hops = tuple(
        hop
        for hop in traced.hops[1 - HOPS_MAX :]
        if 0 <= hop.age_us <= AGE_US_MAX and max(len(hop.service), len(hop.name)) <= HOP_CHARS_MAX
    )
    state = traced.tracestate if len(traced.tracestate) <= TRACESTATE_CHARS_MAX else ""
    return TraceContext(format_traceparent(trace_id, span_id), state, hops, now_ms)
