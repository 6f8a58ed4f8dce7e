"""The bodies of the history's records of losses, timeouts, runs and traces (``docs/internals/history.md``).

Recorders store them by position, so later releases may only append fields with defaults.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, Literal

from msgspec import Struct

from holdfast_common.protocol.frames import decoder, encode

Attributes = dict[str, str | int]

LOCK_NAME: Final = "holdfast.lock.name"
WAITER: Final = "holdfast.lock.waiter"
HOLDER: Final = "holdfast.lock.holder"
HOLDER_TOKEN: Final = "holdfast.lock.holder.token"  # noqa: S105 - the name of an attribute
HOLDER_LOCK: Final = "holdfast.lock.holder.lock"
"""The names of span attributes. ``HOLDER_LOCK`` is set if a tree lock waited for the holder of another name."""
OPERATION_ID: Final = "holdfast.operation.id"
"""The span attribute that all attempts of an acquire share. It is the id of the leader's trace of the wait."""


class Party(Struct, array_like=True, frozen=True, gc=False):
    """A holder or a waiter."""

    description: str = ""
    client: int = 0
    key: str = ""
    """The id of its API key."""


class Incident(Struct, array_like=True, frozen=True, gc=False):
    """The body of a LOSS or a TIMEOUT."""

    reason: str
    took_ms: int
    holder: Party
    token: int
    detail: str = ""
    waiter: Party = Party()
    holder_lock: str = ""
    """The name that the holder held, if it is not the record's."""
    trace_id: str = ""
    group: int = 0
    """The group in which a hold was lost. Records of 0.7.0 lack it."""


class StoredRun(Struct, array_like=True, frozen=True, gc=False):
    """The body of a RUN or a FAILED_RUN. The record has the end of the run as its time."""

    outcome: str
    took_ms: int
    window_ms: int
    """The start of the run's window, or 0 if it is unknown."""
    host: str
    holder: Party
    token: int
    detail: str


class StoredSpan(Struct, array_like=True, frozen=True, gc=False):
    """A span without its tenant and its trace id, which the record has."""

    span_id: int
    parent_id: int
    name: str
    start_ns: int
    end_ns: int
    attributes: Attributes
    kind: Literal["INTERNAL", "SERVER", "CLIENT"] = "INTERNAL"
    service: str = "router"
    instance: str = ""
    error: str = ""


class StoredTrace(Struct, array_like=True, frozen=True):
    """The body of a TRACE or a SAMPLED_TRACE. The record has the request's start as its time, and the id as its key."""

    root: StoredSpan
    """The span of the whole request."""
    before: list[StoredSpan]
    """The ancestors of the root in the SDK and the agent, outermost first."""
    after: list[StoredSpan]
    """The descendants of the root, each after its parent."""
    contended: bool
    front: str = ""
    request_id: str = ""
    tracestate: str = ""
    router_name: str = ""
    router_identity: str = ""

    @property
    def spans(self) -> list[StoredSpan]:
        return [*self.before, self.root, *self.after]


class AdoptWait(Struct, array_like=True, frozen=True):
    """Tell a leader that a router has traced a wait that has just ended, so that the leader drops its own trace of it.

    Returns the :data:`Attributes` that name the holder and the waiter, or none if the leader has not noted the wait.
    """

    derived_id: str
    """The result of :func:`derive_trace_id` for the acquire."""
    trace_id: str
    has_ended: bool = True
    """If false, the wait has just begun. The leader then notes its end even if the tenant has no room for a trace."""


def derive_trace_id(tenant: int, group: int, client: int, seq: int) -> str:
    """Return the trace id that routers and leaders give to an acquire that was not sampled."""
    return blake2b(encode((tenant, group, client, seq)), digest_size=16).hexdigest()


def derive_span_id(trace_id: str, name: str, start_ns: int) -> int:
    """Return an id for a span of an acquire that was not sampled. A retry has the same trace id, but other spans."""
    return int.from_bytes(blake2b(encode((trace_id, name, start_ns)), digest_size=8).digest()) or 1


def key_of_name(name: str) -> str:
    """Return the key of the losses and timeouts of a lock."""
    return blake2b(name.encode(), digest_size=12).hexdigest()


def key_of_job(tenant: int, name: str) -> str:
    """Return the key of a job's runs. It includes the tenant, because many tenants have jobs of the same name."""
    return key_of_name(f"{tenant}\n{name}")


decode_incident = decoder(Incident)
decode_stored_run = decoder(StoredRun)
decode_stored_trace = decoder(StoredTrace)
decode_adopt_wait = decoder(AdoptWait)
