"""Records of what is on its way to a group, and partial views of encoded batches and answers.

They have a module of their own, because compiled modules cannot define msgspec structs (ADR 7).
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from holdfast.protocol.frames import Options, decoder
from holdfast.protocol.messages import Refusal


class BatchObserver(Protocol):
    """Follows a traced batch to its leader."""

    traceparent: str

    def sent(self, node: int) -> None:
        """A copy leaves."""

    def timed(self, body: bytes) -> None:
        """The leader's TIMES has come."""


class PendingBatch(msgspec.Struct, eq=False):
    """A batch between its caller and its group, compared by identity.

    ``caller`` and ``request`` say whom to answer. Times are those of the event loop.
    """

    caller: object
    request: int
    kind: int
    body: bytes
    deadline: float
    client: int = 0
    operations: int = 1
    tenant: int = 0
    weight: int = 1
    """Of the tenant: its share of a busy group."""
    priority: bool = False
    """Whether it has only operations that holders need (:mod:`holdfast.protocol.frames`): they go first and are not
    refused for load."""
    arrived: float = 0.0
    sends: int = 0
    """How often it was sent."""
    copies: int = 0
    """How many copies were sent and not certainly refused. Any of them may have an effect."""
    done: bool = False
    looks: bytes = b""
    """Kinds of its operations, when its tenant is charged for the rows that they look at."""
    began_s: float = 0.0
    """``arrived`` by ``perf_counter``: the event loop counts whole milliseconds."""
    trace: BatchObserver | None = None


class GroupRequest(msgspec.Struct):
    """A message for ``node``."""

    node: int
    kind: int
    request: int
    body: bytes


class Outcome(msgspec.Struct, eq=False):
    batch: PendingBatch
    answers: bytes | None
    refusal: Refusal | None = None


class Sample(msgspec.Struct, frozen=True, gc=False):
    """What the concurrency limit notes when a group request is sent."""

    at: float
    operations: int
    in_flight: int
    """All operations in flight then, its own included."""


class InFlight(msgspec.Struct, eq=False):
    """A group request without an answer."""

    node: int
    term: int
    kind: int
    sample: Sample
    batches: list[PendingBatch]


class BatchKinds(msgspec.Struct, array_like=True, gc=False):
    client: int
    watermark: int
    kinds: bytes


class BatchLeases(BatchKinds, array_like=True, gc=False):
    seqs: msgspec.Raw
    names: msgspec.Raw
    leases: list[int]


class BatchOptions(BatchLeases, array_like=True, gc=False):
    tokens: msgspec.Raw
    ttls: msgspec.Raw
    waits: msgspec.Raw
    options: dict[int, Options]


class AnswerTokens(msgspec.Struct, array_like=True, gc=False):
    statuses: bytes
    tokens: list[int]


decode_kinds = decoder(BatchKinds)
decode_leases = decoder(BatchLeases)
decode_options = decoder(BatchOptions)
decode_tokens = decoder(AnswerTokens)
