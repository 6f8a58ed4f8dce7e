"""Makes each step of a gRPC call take its owner's turn: its start, each message, and its rejection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from random import getrandbits
from typing import Final

import grpc

from holdfast.errors import HoldfastError, Overloaded, Unauthenticated

from ..operations.callers import Caller
from ..turns import BYTES_PER_COST, REQUEST_COST, Lane, Owner, Turns
from .call import Call, Metadata
from .statuses import REQUEST_ID, encode_error

BEARER: Final = "bearer "
CALL_BYTES: Final = 3 << 10
"""The size of a waiting call without its metadata. grpcio keeps up to ten times as much, which is not counted: the
retry of a rejected call would take the same memory in the queue that all tenants share (ADR 22)."""
METADATUM_BYTES: Final = 256
"""The memory of one entry of metadata without its name and value."""
METADATA_PER_COST: Final = 4
"""The number of entries of metadata that cost 1."""
SMALL_BYTES_MAX: Final = 16 << 10
"""The largest message that counts as a part of its call's memory."""

Reject = Callable[[float], Overloaded | None]
"""A function that returns the error for a call that has waited for so many seconds, or None."""


class Exchange:
    """The messages and the status of one call. ``lane`` is the lane in which the call waits for its start."""

    __slots__ = ("_first_lane", "_lane", "_large_bytes", "_owner", "_request_ids", "_turns", "call", "waited_s")

    def __init__(self, call: Call, turns: Turns, owner: Owner, lane: Lane) -> None:
        self.call = call
        self._turns = turns
        self._owner = owner
        self._first_lane = lane
        self._lane = lane if lane is Lane.PRIORITY else Lane.STARTED
        self._request_ids: Metadata = ()
        self._large_bytes = 0
        """The size of the latest message if it is large. The limit on calls bounds small ones."""
        self.waited_s = 0.0
        """The time for which the call has waited for its start."""

    def start(
        self, serve: Callable[[], Awaitable[None]], *, definite: bool = True, reject: Reject | None = None
    ) -> bool:
        """Run ``serve`` in a turn. If too much of the owner's work is waiting, reject the call and return False.

        If the call has to wait, ``reject`` decides afterwards whether it still runs.
        """
        call = self.call
        cost = REQUEST_COST + len(call.metadata) // METADATA_PER_COST
        if self._turns.try_spend(self._owner, cost):
            call.start(serve)
            return True
        size = CALL_BYTES + sum(METADATUM_BYTES + len(name) + len(value) for name, value in call.metadata)
        on_turn = partial(self._on_turn, serve, definite, reject, asyncio.get_running_loop().time())
        try:
            self._turns.defer(self._owner, cost, on_turn, self._first_lane, size)
        except Overloaded as error:
            self._end_unread(error, definite)
            return False
        return True

    def _on_turn(
        self, serve: Callable[[], Awaitable[None]], definite: bool, reject: Reject | None, deferred_at: float
    ) -> None:
        self.waited_s = asyncio.get_running_loop().time() - deferred_at
        if reject is not None and (error := reject(self.waited_s)) is not None:
            self._end_unread(error, definite)
        elif reject is not None and self.call.is_overdue():
            self.end(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline passed before the call could start")
        else:
            self.call.start(serve)

    def _end_unread(self, error: Overloaded, definite: bool) -> None:
        status, details, trailers = _overload_status(str(error), error.retry_after_ms, definite)
        self.call.end(status, details, (*trailers, *self.request_ids()))

    def take_turn(self, cost: int) -> Awaitable[None]:
        """Wait for a turn to work on the latest message. Raises ``Overloaded`` if too many large ones are waiting."""
        return self._turns.wait(self._owner, cost, self._lane, self._large_bytes)

    def on_message(self, data: bytes) -> int:
        """Record the latest message, and return the cost of decoding it."""
        self._large_bytes = len(data) if len(data) > SMALL_BYTES_MAX else 0
        return len(data) // BYTES_PER_COST

    def take_turn_to_send(self) -> Awaitable[None]:
        return self._turns.wait(self._owner, REQUEST_COST, self._lane)

    def respond(self, data: bytes) -> None:
        """Send the only response, which must be small, and end the call. The turn of the call's start pays for this."""
        self.call.end(grpc.StatusCode.OK, "", self.request_ids(), data)

    def deliver(self, caller: Caller, data: bytes) -> None:
        """Respond, unless :meth:`confirm_delivery` fails."""
        if self.confirm_delivery(caller):
            self.respond(data)

    def confirm_delivery(self, caller: Caller) -> bool:
        """Return whether the response may be sent now. If it is too late for its grants, undo them and end the call."""
        is_undone = bool(caller.undo_callbacks) and self.call.is_overdue()
        caller.record_delivery(not is_undone)
        if is_undone:  # The caller may still be listening, for example if this machine's wall clock has jumped.
            self.end(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline passed before the grant could be sent")
        return not is_undone

    def end(self, status: grpc.StatusCode = grpc.StatusCode.OK, details: str = "") -> None:
        self.call.end(status, details, self.request_ids())

    def fail(self, error: HoldfastError, *, definite: bool = True) -> None:
        """End the call with an error. Pass ``definite=False`` if the call may have had an effect."""
        status, details, trailers = encode_error(error, definite=definite)
        self.call.end_soon(partial(self.call.end, status, details, (*trailers, *self.request_ids())))

    def request_ids(self) -> Metadata:
        """Return the trailing metadata with the caller's request ids, or with a generated one."""
        if not self._request_ids:
            # grpcio receives any value, but sends only printable ASCII.
            sent = [
                (REQUEST_ID, id_) for id_ in values_of(self.call, REQUEST_ID) if id_.isascii() and id_.isprintable()
            ]
            self._request_ids = sent or [(REQUEST_ID, f"{getrandbits(64):016x}")]
        return self._request_ids


def values_of(call: Call, name: str) -> list[str]:
    """Return the values that the call's metadata has for a name that does not end with ``-bin``."""
    return [value for key, value in call.metadata if key == name]


def api_key_of(call: Call) -> str:
    """Return the API key from the call's metadata, or raise :class:`Unauthenticated`."""
    values = values_of(call, "authorization")
    if len(values) != 1 or not values[0].lower().startswith(BEARER):
        raise Unauthenticated("a call must send its API key exactly once, as authorization: Bearer hf_...")
    return values[0][len(BEARER) :].strip()


@lru_cache(256)
def _overload_status(text: str, retry_after_ms: int, definite: bool) -> tuple[grpc.StatusCode, str, Metadata]:
    """Return the status of a call that is rejected unread. That must be cheap, so it is encoded only once."""
    return encode_error(Overloaded(text, retry_after_ms), definite=definite)
