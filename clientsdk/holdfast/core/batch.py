"""A batch of operations for one shard group, and the callers that wait for their outcome."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

from msgspec.structs import replace

from holdfast_common.protocol.errors import HoldfastError
from holdfast_common.protocol.frames import Kind, Options, decode_batch, encode
from holdfast_common.protocol.limits import (
    BATCH_BYTES_MAX,
    CLAIM_BYTES_MAX,
    OPERATIONS_PER_BATCH_MAX,
)
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.operations import is_priority

from .trace import TraceContext

_OPERATION_BYTES: Final = 64
"""An upper bound on the encoded size of one operation's numeric fields. Names and options are counted separately."""
_OPTIONS_BYTES: Final = 96
_FULL_BYTES: Final = BATCH_BYTES_MAX - CLAIM_BYTES_MAX - 16_384
"""The size at which a batch is full. It leaves room for the largest possible last operation."""

RELEASE: Final = int(Kind.RELEASE)


class OperationCaller(Protocol):
    """The object that issued an operation and receives its outcome."""

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Handle the shard group's response. ``sent_ms`` is a time just before the operation was first sent."""

    def on_error(self, kind: int, error: HoldfastError) -> None:
        """Handle an operation that was rejected or timed out.

        A rejection means that the operation had no effect and never will. ``OutcomeUnknown`` means that the deadline
        has passed but the operation is still in flight, so a response or a rejection will follow.
        """


class _NullCaller:
    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Ignore the response."""

    def on_error(self, kind: int, error: HoldfastError) -> None:
        """Ignore the error."""


NO_CALLER: Final[OperationCaller] = _NullCaller()
"""The caller of an operation that a channel may drop."""
UNAWAITED: Final[OperationCaller] = _NullCaller()
"""The caller of an operation that must be sent, but whose outcome is not needed."""


class Batch:
    """Operations that are sent to a group together, stored as columns of equal length.

    A batch is sealed (numbered and encoded) when it is first sent. It does not change while any copy may still be
    applied, so all copies in flight have the same bytes. The only exception is :meth:`void`.
    """

    __slots__ = (
        "attempts",
        "callers",
        "client",
        "created_ms",
        "deadline_ms",
        "encoded",
        "expired",
        "full",
        "kinds",
        "leases",
        "may_be_applied",
        "names",
        "options",
        "refusal",
        "resend_ms",
        "sent_ms",
        "seqs",
        "size",
        "throttle_refusal",
        "tokens",
        "traces",
        "ttls",
        "voided_indexes",
        "waits",
    )  # fmt: skip

    def __init__(self, created_ms: float, deadline_ms: float) -> None:
        self.kinds: list[int] = []
        self.names: list[str] = []
        self.leases: list[int] = []
        self.tokens: list[int] = []
        self.ttls: list[int] = []
        self.waits: list[int] = []
        self.options: dict[int, Options] = {}
        self.traces: dict[int, TraceContext] = {}
        """The trace contexts of the sampled operations, by position."""
        self.callers: list[OperationCaller] = []
        self.size = 0
        self.full = False
        """Whether the batch has reached its size limit."""
        self.created_ms = created_ms
        self.deadline_ms = deadline_ms
        """The deadline that all operations in the batch share."""
        self.expired = False
        self.encoded = b""
        self.client = 0
        self.seqs: Sequence[int] = ()
        """The sequence numbers of the operations, in ascending order. They are 0 for reads."""
        self.sent_ms = 0.0
        """A time just before the batch was first sent, or 0 if it has not been sent."""
        self.may_be_applied = False
        """Whether the batch may have been applied even though the client has received no response."""
        self.attempts = 0
        self.resend_ms = 0.0
        """The time at which to send the batch again. While the batch is in flight, this is when it will count as
        lost."""
        self.throttle_refusal: Refusal | None = None
        """The error with which the last attempt was rejected, if a tenant quota was the cause."""
        self.refusal: Refusal | None = None
        """The latest rejection that a batch of priority operations would have passed, if there was one."""
        self.voided_indexes: Sequence[int] = ()
        """The positions of the operations that :meth:`void_non_priority` has replaced."""

    def add(
        self,
        caller: OperationCaller,
        kind: int,
        name: str,
        lease: int,
        token: int,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
    ) -> None:
        if options is not None:
            self.options[len(self.callers)] = options
            self.size += _OPTIONS_BYTES + len(options.metadata) + 4 * len(options.reason) + 4 * len(options.cursor)
        self.size += _OPERATION_BYTES + 4 * len(name)
        self.kinds.append(kind)
        self.names.append(name)
        self.leases.append(lease)
        self.tokens.append(token)
        self.ttls.append(ttl_ms)
        self.waits.append(wait_ms)
        self.callers.append(caller)
        self.full = len(self.callers) >= OPERATIONS_PER_BATCH_MAX or self.size >= _FULL_BYTES

    def respond(self, status: int) -> None:
        """Give every caller a response with only this status."""
        for index, (caller, kind) in enumerate(zip(self.callers, self.kinds, strict=True)):
            caller.on_response(kind, status, 0, 0, None, self.seqs[index] if self.seqs else 0, self.sent_ms)

    def fail(self, error: HoldfastError) -> None:
        self.expired = True
        for caller, kind in zip(self.callers, self.kinds, strict=True):
            caller.on_error(kind, error)

    def trace_last(self, trace: TraceContext) -> None:
        self.traces[len(self.callers) - 1] = trace

    def add_from(self, batch: Batch, index: int) -> None:
        """Append the operation at position ``index`` of ``batch``."""
        self.add(
            batch.callers[index], batch.kinds[index], batch.names[index], batch.leases[index], batch.tokens[index],
            batch.ttls[index],
            batch.waits[index], batch.options.get(index),
        )  # fmt: skip
        if index in batch.traces:
            self.trace_last(batch.traces[index])

    def priority_indexes(self, sessions_verified: bool) -> list[int]:
        """Return the positions of the priority operations that a caller still waits for."""
        callers, options, tokens = self.callers, self.options, self.tokens
        return [
            index
            for index, kind in enumerate(self.kinds)
            if is_priority(kind, options.get(index), token=tokens[index], vouched=sessions_verified)
            and callers[index] is not NO_CALLER
        ]

    def has_only_priority(self, sessions_verified: bool) -> bool:
        """Return whether all operations that the batch sends have priority, including those without a caller."""
        return bool(self.voided_indexes) or all(
            is_priority(kind, self.options.get(index), token=self.tokens[index], vouched=sessions_verified)
            for index, kind in enumerate(self.kinds)
        )

    def void_non_priority(self, sessions_verified: bool) -> None:
        """Void each operation that has no priority."""
        sent = decode_batch(self.encoded)
        self.voided_indexes = [
            index
            for index, kind in enumerate(sent.kinds)
            if not is_priority(kind, sent.options.get(index), token=sent.tokens[index], vouched=sessions_verified)
        ]
        self.void(self.voided_indexes)

    def void(self, indexes: Sequence[int]) -> None:
        """Encode a sealed batch again, with an invalid CANCEL in place of the operations at these positions.

        A group keeps one response for each sequence number. It returns the original response if an earlier copy was
        applied. Otherwise it returns ``INVALID``, and will never apply an earlier copy.
        """
        sent = decode_batch(self.encoded)
        kinds = bytearray(sent.kinds)
        for index in indexes:
            kinds[index], sent.names[index] = Kind.CANCEL, ""
            sent.leases[index] = sent.tokens[index] = 0
            sent.options.pop(index, None)
        self.encoded = encode(replace(sent, kinds=bytes(kinds)))
        self.traces = {}

    def shrink(self) -> list[int]:
        """Drop the operations that no caller waits for, and return the sequence numbers of the rest.

        Call this only if it is certain that the batch has not been applied.
        """
        return self.keep([index for index, caller in enumerate(self.callers) if caller is not NO_CALLER])

    def keep(self, indexes: list[int]) -> list[int]:
        """Keep only the operations at these positions. Return their sequence numbers if the batch has been sealed."""
        self.kinds = [self.kinds[old] for old in indexes]
        self.names = [self.names[old] for old in indexes]
        self.leases = [self.leases[old] for old in indexes]
        self.tokens = [self.tokens[old] for old in indexes]
        self.ttls = [self.ttls[old] for old in indexes]
        self.waits = [self.waits[old] for old in indexes]
        self.options = {new: self.options[old] for new, old in enumerate(indexes) if old in self.options}
        self.traces = {new: self.traces[old] for new, old in enumerate(indexes) if old in self.traces}
        self.callers = [self.callers[old] for old in indexes]
        return [self.seqs[old] for old in indexes] if self.seqs else []

    @property
    def has_no_callers(self) -> bool:
        """Whether no caller waits for any operation in the batch."""
        return all(caller is NO_CALLER for caller in self.callers)

    def detach(self, index: int) -> None:
        """Detach the caller from the operation at position ``index``. If the batch is unsent, make the operation a
        no-op."""
        self.callers[index] = NO_CALLER
        self.traces.pop(index, None)
        if not self.sent_ms:
            if self.kinds[index] == Kind.CLAIM:
                # Used as a lock name, the claim's prefix may belong to another group, which would fail the whole batch.
                self.names[index] = ""
            self.kinds[index] = RELEASE
            self.leases[index] = self.tokens[index] = 0
            self.options.pop(index, None)
