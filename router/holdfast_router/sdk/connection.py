"""The state of an SDK connection: its requests in flight, and the rules for pausing reads from it."""

from __future__ import annotations

import asyncio
from itertools import count
from time import monotonic
from typing import Final

from holdfast.protocol.frames import OperationBatch, encode
from holdfast.protocol.limits import CALLER_CHARS_MAX
from holdfast.protocol.messages import Msg, Refusal
from holdfast.protocol.security.permissions import kinds_allowed
from holdfast.protocol.stream import Connection
from holdfast.protocol.tenants import DEFAULT_POOL, Principal

from ..admission.meters import KeyMeter
from ..admission.priority import PriorityRequest
from ..dispatch.pacing import Arrivals
from ..dispatch.records import PendingBatch

OUTSTANDING_MAX = 256
"""The limit on requests in flight per connection. At the limit, reading pauses until half of them have completed."""
STALLED_OUTSTANDING_MAX: Final = OUTSTANDING_MAX // 2
"""The number of requests in flight from which a connection's batches for a stalled group are rejected at once.

They would otherwise pause the connection, and with it the batches for all other groups.
"""


_numbers = count()


def attribution(principal: Principal, address: str) -> str:
    """Return the string that identifies a caller in :class:`~holdfast.protocol.frames.StampedWithCaller`."""
    return f"{principal.key} {address}"[:CALLER_CHARS_MAX]


class ClientConnection:
    """The router's state for one connection from an SDK."""

    __slots__ = (
        "admin_changes",
        "admitted_by_group",
        "agent",
        "attribution",
        "budgeted_batches",
        "close_error",
        "connected_at_s",
        "connection",
        "host",
        "is_router",
        "kinds_allowed",
        "meter",
        "number",
        "outstanding",
        "paused",
        "penalized",
        "pool",
        "principal",
        "process",
        "retry_abuse",
        "serves_keys",
        "write_arrivals",
    )

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.number = next(_numbers)
        """A number that is higher for each new connection."""
        self.principal: Principal | None = None
        """The authenticated caller, or None until its HELLO has been accepted."""
        self.pool = DEFAULT_POOL
        """The pool of the caller's tenant. The caller learns only of that pool's groups."""
        self.kinds_allowed = b""
        """The operation kinds that the caller may use on any lock name, as returned by :func:`kinds_allowed`."""
        self.host = ""
        self.agent = ""
        """The name that the client's software gave in its HELLO."""
        self.connected_at_s = monotonic()
        self.attribution = ""
        """The API key id and the address that identify the caller to the groups."""
        self.process = b""
        """The packed description that the client has sent of its process. It is not sanitised."""
        self.meter = KeyMeter()
        """The usage meter of the caller's API key, set by the handshake. The router's own requests are counted
        elsewhere."""
        self.outstanding = 0
        self.write_arrivals = Arrivals(0.0)
        self.admitted_by_group: dict[int, int] = {}
        """The number of operations in flight that the rate limiter has admitted, by group."""
        self.budgeted_batches: dict[PendingBatch, tuple[PriorityRequest, OperationBatch]] = {}
        """The connection's priority batches in flight whose cost the tenant's priority budget has computed."""
        self.paused = False
        self.penalized = False
        """Whether reading is briefly paused because the client retried too early."""
        self.retry_abuse = RetryAbuse()
        self.is_router = False
        """Whether this is the router's internal connection for HTTP and gRPC callers, whose requests are already
        admitted."""
        self.serves_keys = False
        """Whether this is the router's internal connection for commands on Redis keys. A holder's write depends on its
        reads, which return one value each, so the limit on bytes read does not apply to them."""
        self.admin_changes = 0
        """The number of administrative changes in flight on this connection."""
        self.close_error: Refusal | None = None
        """The error with which the connection will be closed, or None.

        If the API key becomes invalid while an administrative change is in flight, that change may be the cause. The
        router then accepts no more requests, and sends this error after the response to the change.
        """

    def set_principal(self, principal: Principal) -> None:
        self.principal, self.pool = principal, principal.pool
        self.kinds_allowed = kinds_allowed(principal)

    def finish_request(self) -> None:
        """Count a request as completed."""
        self.outstanding -= 1
        if self.paused:
            self.update_reading()

    def asked(self) -> None:
        """Count a new request as in flight."""
        self.outstanding += 1
        if self.outstanding >= OUTSTANDING_MAX:
            self.update_reading()

    def update_reading(self) -> None:
        """Pause or resume reading from the connection.

        Reading is paused while the client has too many requests in flight, does not read its responses, or is
        penalized.
        """
        connection, limit = self.connection, OUTSTANDING_MAX // 2 if self.paused else OUTSTANDING_MAX - 1
        must_pause = connection.paused or self.penalized or self.outstanding > limit
        transport = connection.transport
        if must_pause is not self.paused and transport is not None and not connection.closed:
            self.paused = must_pause
            (transport.pause_reading if must_pause else transport.resume_reading)()

    def watched(self, group: int, request_id: int, body: bytes) -> bool:
        """Send a watch notification and return True, or return False if the client is not reading its messages."""
        if self.connection.paused:
            return False
        self.connection.send(Msg.WATCHED, group, request_id, body)
        return True

    def close_with_error(self, close_error: Refusal) -> None:
        """Close the connection with an error, after responding to any administrative change that is in flight."""
        self.close_error = close_error
        self.connection.receivers.clear()
        if not self.admin_changes:
            self.refuse(0, 0, close_error)
            self.connection.close()

    def finish_admin_change(self) -> None:
        """Count an administrative change as completed, and close the connection if the close was waiting for it."""
        self.admin_changes -= 1
        if self.close_error is not None:
            self.close_with_error(self.close_error)

    def unwatched(self, group: int, request_id: int, refusal: Refusal) -> None:
        """Notify the client that its watch was rejected."""
        self.refuse(group, request_id, refusal)

    def refuse_without_penalty(self, group: int, request_id: int, refusal: Refusal, operations: int = 1) -> None:
        """Reject a request without counting it as an early retry."""
        self.connection.send(Msg.REFUSED, group, request_id, encode(refusal))
        if self.meter.count_refusal(refusal, operations):
            self.meter.record_address(self.host, asyncio.get_running_loop().time())

    def refuse(self, group: int, request_id: int, refusal: Refusal, operations: int = 1) -> None:
        """Reject a request, and briefly stop reading from a client that keeps retrying before its Retry-After."""
        self.refuse_without_penalty(group, request_id, refusal, operations)
        if refusal.retry_after_ms and not self.penalized and not self.is_router:
            loop = asyncio.get_running_loop()
            if self.retry_abuse.record_refusal(group, refusal.retry_after_ms, loop.time()):
                self.penalized = True
                self.update_reading()
                loop.call_later(PENALTY_S, self._end_penalty)

    def refuse_for_load(
        self,
        group: int,
        request_id: int,
        refusal: Refusal,
        kind: int,
        time_left_s: float,
        size: int,
        operations: int = 1,
    ) -> None:
        """Reject a batch like :meth:`refuse`. While the client is penalized for retrying too early, remember the error
        and reuse it for similar batches."""
        self.refuse(group, request_id, refusal, operations)
        if self.penalized:
            self.retry_abuse.remember(refusal, group, kind, time_left_s, size)

    def _end_penalty(self) -> None:
        self.penalized = False
        self.retry_abuse.penalty_ended()
        self.update_reading()


EARLY_RETRIES_MAX: Final = 16
"""The number of consecutive retries before Retry-After that are tolerated, because the client may have sent them before
it saw the first rejection."""
PENALTY_S: Final = 0.05
"""The time for which reading pauses when a client retries too early. This also delays its releases and keepalives."""


class RetryAbuse:
    """Detects a client that ignores Retry-After, so that the router reads from it less often.

    Rejecting a batch costs two system calls and some Python code. A client that retries immediately makes the router
    pay this cost continuously, at the expense of clients that get useful work done. This is receive livelock, and the
    remedy is the one of Mogul and Ramakrishnan (1997). Batches that are read together share the system calls, and a
    client that sends faster than the router reads is slowed down by its own connection.
    """

    __slots__ = ("_early_retries", "_last_refusals", "_retry_at")

    def __init__(self) -> None:
        self._retry_at: dict[int, float] = {}
        """The time at which the client may retry, by group."""
        self._early_retries: dict[int, int] = {}
        """The number of consecutive early retries, by group."""
        self._last_refusals: dict[tuple[int, int], tuple[Refusal, float, int]] = {}
        """The last overload rejection while the client was penalized, by group and message kind. Each is stored with
        the rejected batch's size and the time left until its deadline."""

    def record_refusal(self, group: int, retry_after_ms: int, now: float) -> bool:
        """Record a rejection with a Retry-After, and return whether the client has retried too early too often."""
        early = self._early_retries.get(group, 0) + 1 if now < self._retry_at.get(group, 0.0) else 0
        self._early_retries[group] = early
        self._retry_at[group] = now + retry_after_ms / 1000
        return early > EARLY_RETRIES_MAX

    def remember(self, refusal: Refusal, group: int, kind: int, time_left_s: float, size: int) -> None:
        """Remember a rejection while the client is penalized, together with the batch's size in bytes and the time left
        until its deadline."""
        self._last_refusals[group, kind] = refusal, time_left_s, size

    def cached_refusal(self, group: int, kind: int, time_left_s: float, size: int) -> Refusal | None:
        """Return the remembered rejection if it also applies to this batch, or else None. It applies if this batch is
        at least as large as the rejected one and has no more time left."""
        last = self._last_refusals.get((group, kind))
        return last[0] if last is not None and time_left_s <= last[1] and size >= last[2] else None

    def penalty_ended(self) -> None:
        self._last_refusals.clear()
