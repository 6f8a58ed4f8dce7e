"""Lets the rate, a quota or an outage hit one step of a job's start, in a client or in a router."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from math import inf
from typing import Any

from holdfast import Throttled
from holdfast.core.client import ClientCore
from holdfast_common.protocol.frames import Answers, Kind, Status, decode_batch, encode
from holdfast_common.protocol.messages import Msg, decode_request, refusal_of

Send = Callable[[int, int, int, bytes], None]

JOBS: dict[str, dict[str, Any]] = {
    "schedule": {"schedule": "@daily", "timezone": "UTC"},
    "plain": {"every": 3600},
    "zoned": {"every": 86_400, "timezone": "Europe/Berlin"},
}
FAULTS = ("rate", "quota", "lost request", "lost response")
STEPS = (Kind.GET, Kind.ACQUIRE, Kind.MARK, Kind.KEEPALIVE, Kind.RENEW)
DELAY_S = 3.0
"""The time for which a delayed start gets no response to its mark. It is less than a client's timeout."""
TTLS_S = {"prompt": 10.0, "top-up": 10.0, "lost lease": 2.0}
"""The TTL for each course of a start. All but the first are delayed, which shortens or ends the lease."""
RETRY_AFTER_S = 6
_UNKNOWN_REQUEST = 2**31 - 1


class StepFault:
    """A fault that begins with the ``step``-th request of a start, or with that one after the delay of its course."""

    def __init__(self, fault: str, step: int, course: str, *, retry: bool, seconds: float = inf) -> None:
        self._fault, self._steps_left, self._retry, self._seconds = fault, step, retry, seconds
        self._delay_end_ms = -inf if course == "prompt" else None
        self._end_ms = inf
        self.hit: Kind | None = None
        """The operation at which the fault began."""

    def __repr__(self) -> str:
        return f"{self._fault} at {self.hit!r}"

    def end(self) -> None:
        self._end_ms = -inf

    def attach(self, transport: Any) -> None:
        """Intercept the requests of a transport of the test kit."""
        send = transport.send
        transport.send = lambda *message: self.send(transport.core, send, *message)

    def send(self, core: ClientCore, send: Send, message: int, group: int, request: int, body: bytes) -> None:
        now_ms = core.clock()
        if message not in (Msg.OPS, Msg.READ) or now_ms >= self._end_ms:
            return send(message, group, request, body)
        batch = decode_batch(decode_request(body).batch)
        if self._delay_end_ms is None:
            marks = [token for kind, token in zip(batch.kinds, batch.tokens, strict=True) if kind == Kind.MARK]
            if any(marks) or (marks and self._retry):
                self._delay_end_ms = now_ms + DELAY_S * 1000
                core.after(DELAY_S * 1000, lambda: send(message, group, request, body))
                return send(message, group, _UNKNOWN_REQUEST, body)
            return send(message, group, request, body)
        if now_ms < self._delay_end_ms:
            return None
        if self.hit is None and (step := next((kind for kind in STEPS if kind in batch.kinds), None)):
            self._steps_left -= 1
            if not self._steps_left:
                self.hit, self._end_ms = step, now_ms + self._seconds * 1000
        if self.hit is None or (self._fault == "quota" and set(batch.kinds) - {Kind.ACQUIRE, Kind.MARK}):
            send(message, group, request, body)
        elif self._fault == "quota":
            zeros = [0] * len(batch.kinds)
            answers = encode(Answers(bytes([Status.QUOTA_HELD] * len(zeros)), zeros, zeros, {}))
            core.after(0, lambda: core.message(Msg.ANSWERS, group, request, answers))
        elif self._fault == "rate":
            refusal = encode(refusal_of(Throttled("the rate is used up", RETRY_AFTER_S * 1000, "rate", 100)))
            core.after(0, lambda: core.message(Msg.REFUSED, group, request, refusal))
        elif self._fault == "lost response":
            send(message, group, _UNKNOWN_REQUEST, body)  # The client ignores a response that it does not expect.
        return None


def at_each_step(fault: str, course: str, *, retry: bool, seconds: float = inf) -> Iterator[tuple[str, StepFault]]:
    """Yield a new job name and a fault for each step, until a start has ended before its fault."""
    for step in count(1):
        each = StepFault(fault, step, course, retry=retry, seconds=seconds)
        yield f"{fault.replace(' ', '-')}/{step}", each
        if each.hit is None:
            return
