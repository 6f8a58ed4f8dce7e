"""The administrative request for the traces in the history."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from holdfast_common.protocol.limits import NAME_BYTES_MAX

from .history import Since, Until

TRACES_SHOWN_MAX: Final = 50
ID_CHARS_MAX: Final = 256

TraceFilter = Literal["", "waited", "failed"]
TraceOrder = Literal["newest", "oldest", "longest", "shortest"]


class ListTraces(Struct, frozen=True, tag="trace.list", forbid_unknown_fields=True):
    """Search the traces of requests. Returns :class:`Traces`.

    The default range is the last 24 hours, or the whole history if ``id`` is set. For the operator, an empty ``tenant``
    means all tenants.
    """

    tenant: str = ""
    since_ms: Since = 0
    until_ms: Until = 0
    prefix: Annotated[
        str, Meta(max_length=NAME_BYTES_MAX, description="Only requests for a lock whose name starts with this.")
    ] = ""
    name: Annotated[str, Meta(max_length=NAME_BYTES_MAX, description="Only requests for the lock with this name.")] = ""
    id: Annotated[str, Meta(max_length=ID_CHARS_MAX, description="Only this trace id or request id.")] = ""
    only: Annotated[TraceFilter, Meta(description="Only requests that waited for a lock, or that were rejected.")] = ""
    min_ms: Annotated[float, Meta(ge=0, description="Only requests that took at least this many milliseconds.")] = 0
    order: Annotated[TraceOrder, Meta(description="The traces that come first.")] = "newest"
    limit: Annotated[int, Meta(ge=1, le=TRACES_SHOWN_MAX, description="The most traces to return.")] = TRACES_SHOWN_MAX


class SpanDetail(Struct, frozen=True):
    """One step of a traced request."""

    id: str
    """The span id."""
    parent: int | None
    """The index of the parent in the list of spans, or None. A parent always comes before its children."""
    name: str
    """The name of the step, such as ``lock queue``."""
    service: str
    """The kind of process that took the step: ``sdk``, ``agent``, ``router`` or ``node``."""
    instance: str
    """The number of the node, if a node took the step."""
    start_ms: float
    """The start in milliseconds after that of the request."""
    took_ms: float
    """The duration in milliseconds."""
    open: bool
    """Always false, because a trace is stored only once it has ended."""
    attributes: dict[str, str | int]
    """The attributes that the API key may see, such as ``holdfast.lock.holder.token``."""
    error: str
    """The error with which the step failed, or an empty string."""


class TraceDetail(Struct, frozen=True):
    """A traced request."""

    tenant: str
    """The tenant id."""
    trace_id: str
    """The trace id. Several requests may share it."""
    span_id: str
    """The id of the span of the whole request."""
    request_id: str
    """The request id, if the interface has one."""
    tracestate: str
    """The caller's W3C ``tracestate``."""
    name: str
    """The operation, such as ``acquire``."""
    front: str
    """The interface: ``sdk``, ``http``, ``grpc`` or ``resp``. It is empty if only the leader has traced the request."""
    lock: str
    """The first lock name in the request, if it has one."""
    outcome: str
    """The result, such as ``granted`` or ``timed_out``."""
    contended: bool
    """Whether the request waited for a lock."""
    failed: bool
    """Whether a span has an error."""
    at_ms: int
    """The start in Unix milliseconds."""
    took_ms: float
    """The duration in milliseconds."""
    spans: list[SpanDetail]
    """The steps of the request."""
    router: str = ""
    """The router that has traced the request, or empty if only the leader has."""
    holder: str = ""
    """The holder for which the request waited longest, if it is known and the API key may see its lock."""


class Traces(Struct, frozen=True):
    """The first traces that match a search."""

    traces: list[TraceDetail]
    """The traces, in the requested order."""
    more: bool
    """Whether further traces may match. Narrow the range or the other conditions to find them."""
    note: str
    """An explanation of which requests are traced, and of what the search has left out."""
