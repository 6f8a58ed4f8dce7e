"""The records of a group request and its reply."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

import msgspec

from holdfast.protocol.frames import Kind, OperationBatch, Options, Stamped, decode_raw_list, encode
from holdfast.protocol.messages import Refusal

from .timing import Timing


class GroupRequest:
    """A queued request for one group. ``caller`` identifies where to send the reply, and is None if none is needed."""

    def __init__(
        self,
        caller: object,
        request: int,
        body: bytes,
        arrived: float = 0.0,
        time_left_ms: Sequence[int] = (),
        late_at: float = inf,
        kept: tuple[int, ...] | None = None,
        traceparent: str = "",
        timing: Timing | None = None,
    ) -> None:
        self.caller: Final = caller
        self.request: Final = request
        self.body: Final = body
        self.arrived: Final = arrived
        """The arrival time in seconds, on the engine loop's clock."""
        self.time_left_ms: Final = time_left_ms
        """The time limit of each original batch, counted from ``arrived``. Zero or an empty list means no limit."""
        self.late_at: Final = late_at
        """The earliest deadline of any batch in ``body``."""
        self.kept: Final = kept
        """The original positions of the batches that remain in ``body``, or None if no batch was dropped."""
        self.traceparent: Final = traceparent
        self.timing = timing
        """The timestamps for tracing. The listener sets this if the request has a ``traceparent``."""

    def awaited(self, now: float) -> GroupRequest:
        """Return this request without the batches whose deadlines have passed."""
        if now < self.late_at:
            return self
        batches: list[msgspec.Raw] = []
        kept: list[int] = []
        before: Sequence[int] = range(len(self.time_left_ms)) if self.kept is None else self.kept
        for at, batch in zip(before, decode_raw_list(self.body), strict=True):
            time_left_ms = self.time_left_ms[at]
            if not time_left_ms or now < self.arrived + time_left_ms / 1000:
                batches.append(batch)
                kept.append(at)
        late_at = self.arrived + shortest_wait_s([self.time_left_ms[at] for at in kept])
        return GroupRequest(
            self.caller, self.request, encode(batches), self.arrived, self.time_left_ms, late_at, tuple(kept),
            self.traceparent, self.timing,
        )  # fmt: skip

    @property
    def is_void(self) -> bool:
        """Whether all batches have been dropped because their deadlines passed."""
        return self.kept == ()

    def complete(self, answers: bytes) -> bytes:
        """Map the results for ``body`` back to the original batches, with ``DROPPED`` for each dropped batch."""
        if self.kept is None:
            return answers
        told: list[msgspec.Raw | None] = [None] * len(self.time_left_ms)
        for at, answer in zip(self.kept, decode_raw_list(answers), strict=True):
            told[at] = answer
        return encode(told)


def internal_request(kind: Kind, options: list[Options]) -> bytes:
    """Build a group request of the cluster itself, with one batch that has an operation for each of ``options``."""
    count = len(options)
    nothing = [0] * count
    batch = OperationBatch(
        0, 0, bytes([kind]) * count, nothing, [""] * count, nothing, nothing, nothing, nothing, dict(enumerate(options))
    )
    return encode([Stamped(0, b"\xff\xff" * count, batch)])


def shortest_wait_s(time_left_ms: Sequence[int]) -> float:
    """Return the shortest of the time limits in seconds. Zero means no limit; return infinity if there is none."""
    shortest_ms = 0
    for limit_ms in time_left_ms:
        if limit_ms and (not shortest_ms or limit_ms < shortest_ms):
            shortest_ms = limit_ms
    return shortest_ms / 1000 if shortest_ms else inf


class Reply:
    """The results of a group request, or the reason why it was rejected."""

    def __init__(
        self,
        caller: object,
        request: int,
        answers: bytes | None,
        refusal: Refusal | None = None,
        timing: Timing | None = None,
    ) -> None:
        self.caller: Final = caller
        self.request: Final = request
        self.answers: Final = answers
        self.refusal: Final = refusal
        self.timing: Final = timing
