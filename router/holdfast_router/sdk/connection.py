"""A connection of an SDK: its requests in flight, and when the router stops reading from it."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Final

from holdfast.protocol.frames import OperationBatch, encode
from holdfast.protocol.limits import CALLER_CHARS_MAX
from holdfast.protocol.messages import Msg, Refusal
from holdfast.protocol.permissions import kinds_allowed
from holdfast.protocol.stream import Connection
from holdfast.protocol.tenants import Principal

from ..admission.meters import KeyMeter
from ..admission.priority import PriorityRequest
from ..dispatch.records import PendingBatch

OUTSTANDING_MAX = 256
"""Requests in flight of one connection. Beyond, the router stops reading until half of them are answered."""


_numbers = count()


def attribution(principal: Principal, address: str) -> str:
    """A caller as :class:`~holdfast.protocol.frames.Attributed` names it."""
    return f"{principal.key} {address}"[:CALLER_CHARS_MAX]


class ClientConnection:
    """One connection of an SDK."""

    __slots__ = (
        "admitted",
        "attribution",
        "budgeted",
        "changing",
        "connection",
        "host",
        "is_router",
        "kinds_allowed",
        "last_word",
        "meter",
        "number",
        "outstanding",
        "paused",
        "penalized",
        "principal",
        "retry_abuse",
    )

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.number = next(_numbers)
        """Rises with every connection."""
        self.principal: Principal | None = None
        """None until HELLO is accepted."""
        self.kinds_allowed = b""
        """What :func:`kinds_allowed` says of it."""
        self.host = ""
        self.attribution = ""
        """What groups are told of who calls."""
        self.meter = KeyMeter()
        """Of its key, once it is welcomed. What the router sends itself is counted elsewhere."""
        self.outstanding = 0
        self.admitted = 0
        """Operations in flight that the rate limiter admitted."""
        self.budgeted: dict[PendingBatch, tuple[PriorityRequest, OperationBatch]] = {}
        """Unanswered priority batches that the tenant's budget has looked at."""
        self.paused = False
        self.penalized = False
        """Whether nothing is read for a moment, because it retried too early."""
        self.retry_abuse = RetryAbuse()
        self.is_router = False
        """Whether this is the router itself, on behalf of callers of HTTP and gRPC that were admitted before."""
        self.changing = 0
        """Administrators' changes in flight."""
        self.last_word: Refusal | None = None
        """Set when its key ended while a change was in flight, which may have been the reason. Nothing more is
        accepted; once the change is answered, this is sent and the connection is closed."""

    def welcomed(self, principal: Principal) -> None:
        self.principal = principal
        self.kinds_allowed = kinds_allowed(principal)

    def answered(self, operations: int = 0) -> None:
        """A request was answered. ``operations``: how many of them had been admitted."""
        self.outstanding -= 1
        self.admitted -= operations
        if self.paused:
            self.read_or_not()

    def asked(self, operations: int = 0) -> None:
        """A request came. ``operations``: how many were admitted."""
        self.outstanding += 1
        self.admitted += operations
        if self.outstanding >= OUTSTANDING_MAX:
            self.read_or_not()

    def read_or_not(self) -> None:
        """Stop reading while it has much in flight, does not take its answers, or is penalized."""
        connection, few = self.connection, OUTSTANDING_MAX // 2 if self.paused else OUTSTANDING_MAX - 1
        stop = connection.paused or self.penalized or self.outstanding > few
        transport = connection.transport
        if stop is not self.paused and transport is not None and not connection.closed:
            self.paused = stop
            (transport.pause_reading if stop else transport.resume_reading)()

    def watched(self, group: int, request: int, body: bytes) -> bool:
        if self.connection.paused:
            return False
        self.connection.send(Msg.WATCHED, group, request, body)
        return True

    def end(self, last_word: Refusal) -> None:
        """Close it, at once or after the answer to a change that is in flight."""
        self.last_word = last_word
        self.connection.receivers.clear()
        if not self.changing:
            self.refuse(0, 0, last_word)
            self.connection.close()

    def changed(self) -> None:
        """An administrator's change was answered."""
        self.changing -= 1
        if self.last_word is not None:
            self.end(self.last_word)

    def unwatched(self, group: int, request: int, refusal: Refusal) -> None:
        self.refuse(group, request, refusal)

    def refuse(self, group: int, request: int, refusal: Refusal) -> None:
        self.connection.send(Msg.REFUSED, group, request, encode(refusal))
        if self.meter.refused(refusal):
            self.meter.seen(self.host, asyncio.get_running_loop().time())
        if refusal.retry_after_ms and not self.penalized and not self.is_router:
            loop = asyncio.get_running_loop()
            if self.retry_abuse.refused(group, refusal.retry_after_ms, loop.time()):
                self.penalized = True
                self.read_or_not()
                loop.call_later(PENALTY_S, self._end_penalty)

    def refuse_for_load(
        self, group: int, request: int, refusal: Refusal, kind: int, time_left_s: float, size: int
    ) -> None:
        """As :meth:`refuse`. During a penalty the refusal is remembered for batches like this one."""
        self.refuse(group, request, refusal)
        if self.penalized:
            self.retry_abuse.remember(refusal, group, kind, time_left_s, size)

    def _end_penalty(self) -> None:
        self.penalized = False
        self.retry_abuse.penalty_ended()
        self.read_or_not()


EARLY_MAX: Final = 16
"""Batches in a row that may come too early: they may have been on their way when the first one was refused."""
PENALTY_S: Final = 0.05
"""How long nothing is read from a client that retries too early. Its releases and keepalives wait, too."""


class RetryAbuse:
    """Finds a client that ignores Retry-After; it is then read less often, and its batches are refused together.

    To refuse a batch costs two system calls and some Python. A client that retries at once makes the router spend that
    without end, at the cost of clients whose work gets done (receive livelock: Mogul and Ramakrishnan, 1997, with the
    same remedy). Batches that are read together share the system calls, and a client that sends faster than it is read
    is slowed down by its own connection.
    """

    __slots__ = ("_early", "_last", "_until")

    def __init__(self) -> None:
        self._until: dict[int, float] = {}
        """By group, when the client may retry."""
        self._early: dict[int, int] = {}
        """By group, how often in a row it came earlier."""
        self._last: dict[tuple[int, int], tuple[Refusal, float, int]] = {}
        """During a penalty, by group and kind: the last refusal for load, with the time left and the size of the
        batch."""

    def refused(self, group: int, retry_after_ms: int, now: float) -> bool:
        """The client is told when it may retry. Returns whether it has come too early too often."""
        early = self._early.get(group, 0) + 1 if now < self._until.get(group, 0.0) else 0
        self._early[group] = early
        self._until[group] = now + retry_after_ms / 1000
        return early > EARLY_MAX

    def remember(self, refusal: Refusal, group: int, kind: int, time_left_s: float, size: int) -> None:
        """A batch of ``size`` bytes, whose caller would wait for ``time_left_s``, was refused during a penalty."""
        self._last[group, kind] = refusal, time_left_s, size

    def same_refusal(self, group: int, kind: int, time_left_s: float, size: int) -> Refusal | None:
        """The last refusal, if it holds for this batch, too: it is no smaller, and its caller waits no longer."""
        last = self._last.get((group, kind))
        return last[0] if last is not None and time_left_s <= last[1] and size >= last[2] else None

    def penalty_ended(self) -> None:
        self._last.clear()
