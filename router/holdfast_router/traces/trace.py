"""A traced request, and the place where it is kept once it has ended."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

import msgspec

from holdfast_common.servers.telemetry.tracing import Attributes, Span

Ticket = tuple[int, int, int]
"""The group, client number and sequence number of an acquire."""

_SERVED: Final = frozenset(
    {"OK", "200", "201", "204", "ok", "granted", "busy", "not_held", "unchanged", "queued", "timed_out", "cancelled"}
)
_CLIENT_ERRORS: Final = frozenset({"400", "403", "429", "INVALID_ARGUMENT", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED"})
"""The rejections over HTTP and gRPC that, by OpenTelemetry's conventions, are not errors of a server's span."""


def is_rejected(outcome: object, errors: Iterable[str]) -> bool:
    """Return whether a request was rejected, given the outcome of its root span and the errors of all spans.

    A request that was served may have spans with errors, for the attempts that were repeated.
    """
    return outcome in _CLIENT_ERRORS or (outcome not in _SERVED and any(errors))


class Trace(msgspec.Struct, eq=False):
    """One traced request. Several requests have the same trace id if the caller sent them as part of one trace."""

    tenant: int
    front: str
    """The interface through which the request arrived: ``sdk``, ``http``, ``grpc`` or ``resp``, or empty if unknown."""
    root: Span
    """The router's span that covers the whole request."""
    spans: list[Span]
    """All spans of the request, each after its parent. A span's ``end_ns`` is 0 while it is open."""
    request_id: str = ""
    contended: bool = False
    """Whether the request waited in the queue of a lock."""
    shift_ms: int = 0
    """The cluster's time minus that of the spans, by which the history moves them."""

    @property
    def trace_id(self) -> str:
        return f"{self.root.trace_id:032x}"


class Archive(Protocol):
    """The history, as tracing uses it."""

    @property
    def is_active(self) -> bool:
        """Whether traces are stored or exported."""

    def now_ms(self) -> int:
        """Return the cluster's Unix time."""

    def store(self, trace: Trace) -> None:
        """Keep a trace whose spans have all ended, if its tenant has room."""

    async def adopt_wait(self, trace: Trace, ticket: Ticket, *, has_ended: bool) -> Attributes:
        """Make the leader drop its own trace of a wait that has ended, and return the attributes that it had.

        A call before the end makes sure that the leader notes the wait.
        """
