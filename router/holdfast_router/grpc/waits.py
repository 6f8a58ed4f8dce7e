"""Ends the wait for a lock shortly before the deadline of its call.

A grant that is sent at the deadline reaches no caller, and blocks the lock for its TTL. That is the usual case in a
queue that is longer than its callers' deadlines, where the first waiter is always about to give up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from math import ceil
from typing import Any, Final

import grpc

from holdfast.errors import LockTimeout, NotDue
from holdfast.v1.locks_pb2 import BatchRequest, BatchResponse

from ..operations import Caller
from ..operations.requests import BATCH_OPERATIONS_MAX, LONG_POLL_MS_MAX
from .call import Call

WAITING_RPCS: Final = ("Acquire", "Batch", "Once", "Claim", "Campaign")
MARGIN_FRACTION: Final = 0.1
MARGIN_MS_MAX: Final = 250
"""A wait ends early by ``MARGIN_FRACTION`` of the time until the deadline, but by at most this."""


class ShortenedWaits:
    """The waits that a caller has requested, by their position in its batch. A single request has position 0."""

    def __init__(self, requested_ms: dict[int, int]) -> None:
        self._requested_ms = requested_ms
        self._started = asyncio.get_running_loop().time()

    async def delay_timeouts(self, running: Awaitable[Any], caller: Caller) -> Any:
        """Return the response, but report no timeout before the requested time. The deadline usually comes first."""
        try:
            response = await running
        except LockTimeout as error:
            if isinstance(error, NotDue):
                if error.running:
                    await self._finish_wait(0, caller)
                raise
            await self._finish_wait(0, caller)
            raise error.after(self._requested_ms[0] / 1000) from None
        if isinstance(response, BatchResponse):
            for position in self._requested_ms:
                if response.results[position].error.status == grpc.StatusCode.ABORTED.value[0]:
                    await self._finish_wait(position, caller)
        return response

    async def _finish_wait(self, position: int, caller: Caller) -> None:
        try:
            await asyncio.sleep(self._started + self._requested_ms[position] / 1000 - asyncio.get_running_loop().time())
        except asyncio.CancelledError:
            caller.record_delivery(False)  # Other operations of a batch may have their grants.
            raise


def shorten_waits(message: Any, call: Call) -> ShortenedWaits | None:
    """Shorten the message's valid waits that would end too close to the deadline. Return None if it has none."""
    is_batch = isinstance(message, BatchRequest)
    requests = [each.acquire for each in message.operations[:BATCH_OPERATIONS_MAX]] if is_batch else (message,)
    requested_ms = {}
    for position, request in enumerate(requests):
        if request.HasField("wait"):
            wait_ms, remaining_ms = request.wait.ToMilliseconds(), 1000 * call.remaining_s()
            limit_ms = remaining_ms - min(MARGIN_FRACTION * remaining_ms, MARGIN_MS_MAX)
            if 0 < limit_ms < wait_ms <= LONG_POLL_MS_MAX:
                requested_ms[position] = wait_ms
                request.wait.FromMilliseconds(ceil(limit_ms))
    return ShortenedWaits(requested_ms) if requested_ms else None
