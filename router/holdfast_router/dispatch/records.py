"""Records for the batches and requests that are sent to groups.

They are plain classes, whose fields compiled code reads directly (ADR 7). Instances are compared by identity.
"""

from __future__ import annotations

from typing import Final, Protocol

from holdfast_common.protocol.frames import Answers, Status, encode
from holdfast_common.protocol.messages import Refusal

_ONE_OK: Final = bytes([Status.OK])
_SINGLE_OK_PREFIX: Final = encode(Answers(_ONE_OK, [], [], {})).partition(_ONE_OK)[0] + _ONE_OK


class BatchObserver(Protocol):
    """Receives the timing events of a traced batch on its way to the leader and back."""

    traceparent: str

    def on_sent(self, node: int) -> None:
        """Record that a copy of the batch was sent to ``node``."""

    def on_times(self, body: bytes) -> None:
        """Record the leader's TIMES message for the batch."""


class PendingBatch:
    """A batch that the router has received and not yet completed.

    ``caller`` and ``request_id`` identify the recipient of the response. Times are on the event loop's clock.
    """

    def __init__(
        self, caller: object, request_id: int, kind: int, body: bytes, deadline: float, client: int = 0,
        operations: int = 1, tenant: int = 0, weight: int = 1, priority: bool = False, arrived: float = 0.0,
    ) -> None:  # fmt: skip
        self.caller = caller
        self.request = request_id
        self.kind = kind
        self.body = body
        self.deadline = deadline
        self.client = client
        self.operations = operations
        self.tenant = tenant
        self.weight = weight
        """The tenant's weight, which determines its share of a busy group."""
        self.priority = priority
        """Whether the batch has only priority operations (:mod:`holdfast_common.protocol.frames`).

        Such batches are sent first and are not rejected because of load.
        """
        self.arrived_at = arrived
        self.write_interval_s = 0.0
        """The usual interval between the caller's writes, or 0 if the batch must not be delayed (:mod:`.pacing`)."""
        self.grace_s = 0.0
        """The time after the deadline for which the caller still wants the response to a batch that a leader has."""
        self.sends = 0
        """The number of times that the batch was sent."""
        self.unrefused_sends = 0
        """The number of times that the batch was sent and not definitely rejected. Any of these attempts may take
        effect."""
        self.done = False
        self.counted_bytes = 0
        """The size with which the batch counts against the limit of its caller's connection, or 0 if it is small."""
        self.cancels = 0
        """The number of CANCEL operations. Usage counts each as a part of its acquire."""
        self.renewals = 0
        """The number of KEEPALIVE and RENEW operations, which admission does not charge."""
        self.scan_kinds = b""
        """The kinds of the batch's operations. This is empty unless the tenant is charged for the rows that the
        operations scan."""
        self.started_s = 0.0
        """The arrival time according to ``perf_counter``. The event loop's clock has only millisecond resolution."""
        self.trace: BatchObserver | None = None
        self.is_charge_deferred = False
        """Whether the batch was admitted while its group was stalled. The tenant pays only if the group responds to
        it."""

    def copy_for(self, caller: object, arrived: float, deadline: float) -> PendingBatch:
        """Return a copy of this unsent batch whose outcome goes to ``caller``."""
        copy = PendingBatch(
            caller=caller,
            request_id=self.request,
            kind=self.kind,
            body=self.body,
            deadline=deadline,
            client=self.client,
            operations=self.operations,
            tenant=self.tenant,
            weight=self.weight,
            priority=self.priority,
            arrived=arrived,
        )
        copy.scan_kinds, copy.started_s, copy.trace, copy.is_charge_deferred = (
            self.scan_kinds,
            self.started_s,
            self.trace,
            self.is_charge_deferred,
        )
        return copy


class GroupRequest:
    """An encoded group request that is ready to be sent to ``node``."""

    def __init__(self, node: int, kind: int, request_id: int, body: bytes) -> None:
        self.node = node
        self.kind = kind
        self.request = request_id
        self.body = body


class Outcome:
    """The results of a batch, or its rejection."""

    def __init__(self, batch: PendingBatch, answers: bytes | None, refusal: Refusal | None = None) -> None:
        self.batch = batch
        self.answers = answers
        self.refusal = refusal


def is_single_ok(answers: bytes) -> bool:
    """Return whether encoded results are those of one successful operation, without decoding them."""
    return answers.startswith(_SINGLE_OK_PREFIX)


class Sample:
    """The values that the concurrency limit records when a group request is sent."""

    def __init__(self, sent_at: float, operations: int, in_flight: int) -> None:
        self.sent_at = sent_at
        self.operations = operations
        self.in_flight = in_flight
        """The total number of operations in flight at that time, including those of this request."""


class InFlight:
    """A group request that has been sent and has no response yet."""

    def __init__(self, node: int, term: int, kind: int, sample: Sample, batches: list[PendingBatch]) -> None:
        self.node = node
        self.term = term
        self.kind = kind
        self.sample = sample
        self.batches = batches
