"""Trace context on the wire (``docs/internals/protocol.md``, Trace context).

Only sampled operations have one. It follows the batch as a trailing field, which is never written to the log.

The structs are sent by position, also between releases. Only append fields, each with a default.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.limits import BATCH_BYTES_MAX
from holdfast_common.protocol.messages import GroupRequestBody, Request

TRACED_PER_BATCH_MAX: Final = 8
"""The most operations in one batch that carry a trace context. Further operations are sent without one."""
TRACED_BYTES_MAX: Final = 8192
"""The largest total size of the trace contexts in one batch. A router ignores them if they are larger."""
TRACESTATE_CHARS_MAX: Final = 512
"""The longest tracestate that is forwarded, which is the minimum that W3C Trace Context requires."""
HOPS_MAX: Final = 4
HOP_CHARS_MAX: Final = 48

_TRACEPARENT: Final = re.compile(r"(?!ff)([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")


class Hop(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A span that is open in the SDK or agent while the operation is in flight. Routers show it but do not export
    it."""

    service: str
    """The component that owns the span: ``sdk`` or ``agent``."""
    name: str
    span_id: int
    age_us: int
    """The time from the span's start until this message was sent. An age avoids comparing two machines' clocks."""


class Traced(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The W3C context of one sampled operation."""

    position: int
    """The position of the operation in its batch."""
    traceparent: str
    tracestate: str = ""
    hops: tuple[Hop, ...] = ()
    """The open spans, outermost first. The last one is the span that ``traceparent`` names."""


class TracedRequest(Request, array_like=True, gc=False):
    """A request as a router decodes it. Trace contexts are left undecoded, so that an invalid one cannot fail the
    batch."""

    traced: msgspec.Raw = msgspec.Raw()
    """The encoded ``list[Traced]``, or empty if no operation is traced."""


class TracedGroupRequestBody(GroupRequestBody, array_like=True, gc=False):
    """A group request as a node decodes it."""

    traceparent: str = ""
    """The router's span for the commit, which the node uses as an exemplar. If set, the node sends
    :class:`LeaderTimes`."""


class LeaderTimes(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The progress of a traced group request in the leader. Times are microseconds since its arrival."""

    term: int
    index: int
    """The index of the Raft log entry that carried the request, or the last one that a read has seen."""
    proposed_us: int
    committed_us: int
    applied_us: int
    answered_us: int


decode_traced_request = decoder(TracedRequest)
decode_traced_group_request = decoder(TracedGroupRequestBody)
decode_traced = decoder(list[Traced])
decode_leader_times = decoder(LeaderTimes)


def encode_traced_request(deadline_ms: int, batch: bytes, traced: Sequence[Traced]) -> bytes:
    """Return the body of an OPS or READ message. Trace contexts that do not fit are left out."""
    contexts = encode(traced[:TRACED_PER_BATCH_MAX])
    if not traced or len(contexts) > min(TRACED_BYTES_MAX, BATCH_BYTES_MAX - len(batch)):
        return encode(Request(deadline_ms, msgspec.Raw(batch)))
    return encode(TracedRequest(deadline_ms, msgspec.Raw(batch), msgspec.Raw(contexts)))


def format_traceparent(trace_id: int, span_id: int) -> str:
    """Return the ``traceparent`` header for a sampled span."""
    return f"00-{trace_id:032x}-{span_id:016x}-01"


def parse_traceparent(text: str) -> tuple[int, int, bool] | None:
    """Return the trace id, span id and sampled flag of a ``traceparent`` header, or None if it is invalid."""
    match = _TRACEPARENT.fullmatch(text)
    if match is None or (match[1] == "00" and match[5]):
        return None
    trace_id, span_id = int(match[2], 16), int(match[3], 16)
    return (trace_id, span_id, bool(int(match[4], 16) & 1)) if trace_id and span_id else None
