"""Decides when a channel may send its next batch."""

from __future__ import annotations

from math import inf
from typing import Final

from holdfast_common.protocol.distance import RoundTripEstimator

from .batch import Batch
from .runtime import Runtime

BATCHES_IN_FLIGHT_MAX: Final = 2
"""The size of the in-flight window. As in Nagle's algorithm (RFC 896), a second batch is sent only once it is full.

Sending it earlier would only produce smaller batches, and each Raft log entry costs the three nodes as much as a
hundred operations (docs/internals/adr/0008-batching.md).
"""
PIPELINED_BATCHES_MAX: Final = 16
"""The size of the in-flight window if the group is distant, or while the client renews leases in it."""
BATCHES_PER_ROUND_TRIP: Final = 12
"""The rate at which batches are sent to a distant group. Even spacing keeps a burst from using up the window."""
PIPELINED_REQUESTS_MAX: Final = 96
"""The number of requests in flight to all groups at which a client stops pipelining to distant ones. A router limits
a connection's requests, and the rest of that limit is for renewals."""
OUT_LONG_MS: Final = 150.0
"""The age from which a batch in flight no longer holds back the next one.

The batch may be lost, or the group may be distant although a recent stall has made it look busy. A session's keepalive
over HTTP or gRPC has no time for a further round trip to such a group.
"""
RENEWAL_GAP_MS: Final = 300.0
"""The interval at which batches exceed the window while the client renews leases in the group.

On slow disks, batches are in flight for seconds. A renewal cannot wait that long, and other writes must not wait for
the renewals that fill the window. The whole next batch is therefore sent, whatever it contains.
"""
KEEPALIVE_WAIT_DIVISOR: Final = 8
KEEPALIVE_BATCHES_MAX: Final = 2
"""The number of keepalive-only batches that may be in flight beyond the window.

A router may delay the batches in flight. A keepalive therefore waits for room in the window for at most ``1 /
KEEPALIVE_WAIT_DIVISOR`` of its TTL or ``RENEWAL_GAP_MS``, and is then sent in a keepalive-only batch.
"""


class SendWindow:
    """The batches that one channel has in flight, and the rules by which a further batch may join them."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.in_flight: dict[int, Batch] = {}
        """The batches by request id, oldest first."""
        self.distance = RoundTripEstimator()
        self._last_sent_ms = 0.0
        self.keepalives_due_ms = inf
        """The time at which queued keepalives stop waiting for the window and are sent in their own batch."""
        self.keepalive_batches: list[Batch] = []
        """The latest such batches."""
        self.renewing_until_ms = 0.0
        """The deadline of the latest keepalive or renewal. Until then, it may be queued, in flight or rejected."""

    def add(self, request_id: int, batch: Batch, now_ms: float) -> None:
        self.in_flight[request_id] = batch
        self._last_sent_ms = now_ms

    def on_response(self, request_id: int, operations: int) -> Batch | None:
        """Remove and return the request's batch, and measure the round trip unless the batch was resent."""
        batch = self.in_flight.pop(request_id, None)
        if batch is not None and batch.attempts == 1:
            now_ms = self._runtime.now_ms
            for other in self.in_flight.values():
                operations += len(other.callers)
            self.distance.add(now_ms / 1000, (now_ms - batch.sent_ms) / 1000, operations)
        return batch

    def may_send(self, batch: Batch, now_ms: float, *, has_retries: bool) -> bool:
        """Return whether a new batch may be sent now. ``has_retries`` means that others wait to be sent again."""
        if not self.in_flight or (batch.full and len(self.in_flight) < BATCHES_IN_FLIGHT_MAX):
            return True
        return self.next_send_ms(has_retries=has_retries) <= now_ms

    def next_send_ms(self, *, has_retries: bool) -> float:
        """Return when a batch of any size may join those in flight, or infinity if it has to wait for a response."""
        due_ms = inf
        if 0 < len(self.in_flight) < BATCHES_IN_FLIGHT_MAX:
            due_ms = next(iter(self.in_flight.values())).sent_ms + OUT_LONG_MS
        elif self.in_flight and self._has_room_for_renewals:
            due_ms = self._last_sent_ms + RENEWAL_GAP_MS
        # While batches are being rejected, many small ones to a distant group would use up the retry budget.
        if self.distance.round_trip_s and self._has_room and not has_retries:
            due_ms = min(due_ms, self._last_sent_ms + 1000 * self.distance.round_trip_s / BATCHES_PER_ROUND_TRIP)
        return due_ms

    def may_resend(self) -> bool:
        """Return whether there is room for a batch that was rejected or lost."""
        return self._has_room or self._has_room_for_renewals

    def expect_keepalive(self, ttl_ms: int) -> None:
        """Limit how long a new keepalive may wait behind the batches in flight to a fraction of its TTL."""
        due_ms = self._runtime.now_ms + min(ttl_ms / KEEPALIVE_WAIT_DIVISOR, RENEWAL_GAP_MS)
        if due_ms < self.keepalives_due_ms:
            self.keepalives_due_ms = due_ms
            if self.in_flight:
                self._runtime.wake(due_ms)

    def may_send_keepalives(self) -> bool:
        """Return whether a further keepalive-only batch may exceed the window."""
        self.keepalive_batches = [batch for batch in self.in_flight.values() if batch in self.keepalive_batches]
        return len(self.keepalive_batches) < KEEPALIVE_BATCHES_MAX

    @property
    def _has_room(self) -> bool:
        pipelines = self.distance.round_trip_s > 0 and self._runtime.requests_in_flight < PIPELINED_REQUESTS_MAX
        return len(self.in_flight) < (PIPELINED_BATCHES_MAX if pipelines else BATCHES_IN_FLIGHT_MAX)

    @property
    def _has_room_for_renewals(self) -> bool:
        """Whether the client renews leases in the group, and a further batch may exceed the window for that reason.

        The groups share the router's limit equally, and queued keepalives may need a part of it for their own batches.
        """
        runtime, batches = self._runtime, len(self.in_flight) + 1
        if runtime.now_ms >= self.renewing_until_ms or batches > PIPELINED_BATCHES_MAX:
            return False
        reserved = KEEPALIVE_BATCHES_MAX if self.keepalives_due_ms < inf else 0
        return (batches + reserved) * len(runtime.active_groups) <= runtime.requests_max
