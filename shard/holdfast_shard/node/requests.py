"""The records of a group request and its reply. They are separate from the service, which is compiled (ADR 7)."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import msgspec

from holdfast.protocol.frames import decode_raw_list, encode
from holdfast.protocol.messages import Refusal

from .timing import Timing


class GroupRequest(msgspec.Struct, frozen=True):
    """A queued request for one group. ``caller`` identifies where to send the reply, and is None if none is needed."""

    caller: object
    request: int
    body: bytes
    arrived: float = 0.0
    """The arrival time in seconds, on the engine loop's clock."""
    time_left_ms: Sequence[int] = ()
    """The time limit of each original batch, counted from ``arrived``. Zero or an empty list means no limit."""
    late_at: float = inf
    """The earliest deadline of any batch in ``body``."""
    kept: tuple[int, ...] | None = None
    """The original positions of the batches that remain in ``body``, or None if no batch was dropped."""
    traceparent: str = ""
    timing: Timing | None = None
    """The timestamps for tracing. The listener sets this if the request has a ``traceparent``."""

    def awaited(self, now: float) -> GroupRequest:
        """Return this request without the batches whose deadlines have passed."""
        if now < self.late_at:
            return self
        batches: list[msgspec.Raw] = []
        kept: list[int] = []
        before = range(len(self.time_left_ms)) if self.kept is None else self.kept
        for at, batch in zip(before, decode_raw_list(self.body), strict=True):
            time_left_ms = self.time_left_ms[at]
            if not time_left_ms or now < self.arrived + time_left_ms / 1000:
                batches.append(batch)
                kept.append(at)
        late_at = self.arrived + shortest_wait_s([self.time_left_ms[at] for at in kept])
        return msgspec.structs.replace(self, body=encode(batches), late_at=late_at, kept=tuple(kept))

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


def shortest_wait_s(time_left_ms: Sequence[int]) -> float:
    """Return the shortest of the time limits in seconds. Zero means no limit; return infinity if there is none."""
    return min(filter(None, time_left_ms), default=inf) / 1000


class _ClientOf(msgspec.Struct, array_like=True, gc=False):
    """The client number, which is the first field of a batch. The other fields are not decoded."""

    client: int


class Sender(msgspec.Struct, array_like=True, gc=False):
    """The tenant and client that sent a batch."""

    tenant: int
    slots: bytes
    batch: _ClientOf


class Reply(msgspec.Struct, frozen=True):
    caller: object
    request: int
    answers: bytes | None
    refusal: Refusal | None = None
    timing: Timing | None = None
