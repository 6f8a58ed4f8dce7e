"""Trace context on the wire (``docs/internals/protocol.md``, Trace context).

Only sampled operations have one. It follows the batch as a trailing field, which older releases skip and which is never
written to the log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from holdfast.protocol.frames import decoder, encode
from holdfast.protocol.limits import BATCH_BYTES_MAX
from holdfast.protocol.messages import GroupRequestBody, Request

TRACED_PER_BATCH_MAX: Final = 8
"""Operations of one batch with a context. Further ones travel without."""
TRACED_BYTES_MAX: Final = 8192
"""Of all contexts of one batch. A router ignores them if they are larger."""
TRACESTATE_CHARS_MAX: Final = 512
"""What W3C Trace Context asks everybody to pass on. A longer one is dropped."""
HOPS_MAX: Final = 4
HOP_CHARS_MAX: Final = 48

_TRACEPARENT: Final = re.compile(r"(?!ff)([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")


class Hop(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A span that is open in the SDK or the agent while the operation travels. Routers show it and do not export it."""

    service: str
    """``sdk`` or ``agent``."""
    name: str
    span_id: int
    age_us: int
    """From its start until this message was sent. Clocks of two machines are never compared."""


class Traced(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The W3C context of one sampled operation."""

    position: int
    """In its batch."""
    traceparent: str
    tracestate: str = ""
    hops: tuple[Hop, ...] = ()
    """The outermost first; the last is the span that ``traceparent`` names."""


class TracedRequest(Request, array_like=True, gc=False):
    """A request as a router reads it. Contexts are decoded apart, so that a bad one never fails a batch."""

    traced: msgspec.Raw = msgspec.Raw()
    """``list[Traced]``; empty when the sender has none."""


class TracedGroupRequestBody(GroupRequestBody, array_like=True, gc=False):
    """A group request as a node reads it."""

    traceparent: str = ""
    """Asks for :class:`LeaderTimes`. It names the span that the router will make of the commit, for an exemplar."""


class LeaderTimes(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What became of a traced group request in the leader. Times are microseconds after its arrival there."""

    term: int
    index: int
    """Of the entry that carried it, or that a read waited for."""
    proposed_us: int
    committed_us: int
    applied_us: int
    answered_us: int


decode_traced_request = decoder(TracedRequest)
decode_traced_group_request = decoder(TracedGroupRequestBody)
decode_traced = decoder(list[Traced])
decode_leader_times = decoder(LeaderTimes)


def encode_traced_request(deadline_ms: int, batch: bytes, traced: Sequence[Traced]) -> bytes:
    """The body of OPS or READ. Contexts that do not fit are left out."""
    contexts = encode(traced[:TRACED_PER_BATCH_MAX])
    if not traced or len(contexts) > min(TRACED_BYTES_MAX, BATCH_BYTES_MAX - len(batch)):
        return encode(Request(deadline_ms, msgspec.Raw(batch)))
    return encode(TracedRequest(deadline_ms, msgspec.Raw(batch), msgspec.Raw(contexts)))


def format_traceparent(trace_id: int, span_id: int) -> str:
    """Of a sampled span."""
    return f"00-{trace_id:032x}-{span_id:016x}-01"


def parse_traceparent(text: str) -> tuple[int, int, bool] | None:
    """Trace id, span id and whether it is sampled; None if it is not valid."""
    found = _TRACEPARENT.fullmatch(text)
    if found is None or (found[1] == "00" and found[5]):
        return None
    trace_id, span_id = int(found[2], 16), int(found[3], 16)
    return (trace_id, span_id, bool(int(found[4], 16) & 1)) if trace_id and span_id else None
