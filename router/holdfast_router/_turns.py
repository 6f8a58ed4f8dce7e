"""Spreads a tenant's large requests over iterations of the event loop.

The rate limit does not bound the work of one iteration: a request is decoded before it is admitted, and a tenant with a
high quota can send hundreds of large requests at once. Another tenant's request needs about ten iterations, and would
wait for that work in each of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import Final

TURN_OPERATIONS: Final = 128
"""The number of operations that a tenant's large requests start in one iteration, on average."""


@dataclass(slots=True)
class _Queue:
    started_operations: int = 0
    """The operations of this iteration, plus those by which earlier iterations exceeded the limit."""
    waiting: deque[tuple[int, asyncio.Future[None]]] = field(default_factory=deque)


class Turns:
    """One queue for each busy tenant. The limits on concurrent calls bound its length."""

    def __init__(self) -> None:
        self._queues: dict[int, _Queue] = {}

    async def wait_for_turn(self, tenant: int, operations: int) -> None:
        """Wait until the tenant may start this many operations. A tenant that is not busy does not wait."""
        loop = asyncio.get_running_loop()
        queue = self._queues.get(tenant)
        if queue is None:
            queue = self._queues[tenant] = _Queue()
            loop.call_soon(self._advance, tenant)
        if queue.started_operations < TURN_OPERATIONS:
            queue.started_operations += operations
        else:
            queue.waiting.append((operations, turn := loop.create_future()))
            await turn

    def _advance(self, tenant: int) -> None:
        """Give the tenant its allowance for a new event loop iteration, and wake the requests that fit into it."""
        queue = self._queues[tenant]
        queue.started_operations = max(queue.started_operations - TURN_OPERATIONS, 0)
        while queue.waiting and queue.started_operations < TURN_OPERATIONS:
            operations, turn = queue.waiting.popleft()
            if not turn.cancelled():
                queue.started_operations += operations
                turn.set_result(None)
        if queue.started_operations:
            asyncio.get_running_loop().call_soon(self._advance, tenant)
        else:
            del self._queues[tenant]
