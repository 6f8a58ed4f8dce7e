"""Records for the batches and requests that are sent to groups, and partial decoders for batches and their results.

They are in a separate module because compiled modules cannot define msgspec structs (ADR 7).
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from holdfast.protocol.frames import Options, decoder
from holdfast.protocol.messages import Refusal


class BatchObserver(Protocol):
    """Receives the timing events of a traced batch on its way to the leader and back."""

    traceparent: str

    def sent(self, node: int) -> None:
        """Record that a copy of the batch was sent to ``node``."""

    def timed(self, body: bytes) -> None:
        """Record the leader's TIMES message for the batch."""


class PendingBatch(msgspec.Struct, eq=False):
    """A batch that the router has received and not yet completed. Instances are compared by identity.

    ``caller`` and ``request`` identify the recipient of the response. Times are on the event loop's clock.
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
    """The tenant's weight, which determines its share of a busy group."""
    priority: bool = False
    """Whether the batch has only priority operations (:mod:`holdfast.protocol.frames`).

    Such batches are sent first and are not rejected because of load.
    """
    arrived: float = 0.0
    sends: int = 0
    """The number of times that the batch was sent."""
    copies: int = 0
    """The number of times that the batch was sent and not definitely rejected. Any of these attempts may take
    effect."""
    done: bool = False
    looks: bytes = b""
    """The kinds of the batch's operations. This is empty unless the tenant is charged for the rows that the operations
    scan."""
    began_s: float = 0.0
    """The arrival time according to ``perf_counter``. The event loop's clock has only millisecond resolution."""
    trace: BatchObserver | None = None
    is_unpaid: bool = False
    """Whether the batch was admitted while its group was stalled. The tenant pays only if the group responds to it."""


class GroupRequest(msgspec.Struct):
    """An encoded group request that is ready to be sent to ``node``."""

    node: int
    kind: int
    request: int
    body: bytes


class Outcome(msgspec.Struct, eq=False):
    batch: PendingBatch
    answers: bytes | None
    refusal: Refusal | None = None


class Sample(msgspec.Struct, frozen=True, gc=False):
    """The values that the concurrency limit records when a group request is sent."""

    at: float
    operations: int
    in_flight: int
    """The total number of operations in flight at that time, including those of this request."""


class InFlight(msgspec.Struct, eq=False):
    """A group request that has been sent and has no response yet."""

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
