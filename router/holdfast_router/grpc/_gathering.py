"""Makes unary calls that arrive together start together, so that they share log entries (ADR 22).

grpcio accepts one call at a time, and needs several iterations of the event loop for each. Without gathering, the
router would send each operation to its group before it has seen the next call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, Final, TypeVar

GATHERED_CALLS_MAX: Final = 32
GATHER_S_MAX: Final = 0.05
"""The time after which a gathering waits for no further call."""
MESSAGE_WAIT_S: Final = 0.005
"""The time that a gathering waits for the message of the next call. Slow clients delay other tenants by this much."""
ACCEPT_ITERATIONS: Final = 6
"""The event loop iterations after a call's message within which grpcio starts the next call, if one was waiting.

grpcio asks for the next call before the handler of this one asks for its message, and one queue returns both results in
order. The rest of the way takes four iterations and does not involve another thread.
"""

M = TypeVar("M")


class Gatherer:
    """Delays calls for as long as grpcio has further calls waiting."""

    def __init__(self) -> None:
        self._newest_call: asyncio.Task[Any] | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._ends_at = 0.0
        self._timer: asyncio.Handle | None = None

    async def gather(self, reading: Awaitable[M]) -> M:
        """Read the message of a call that has just started, and return it when the gathered calls may run.

        A call does not start a gathering if the previous call has already ended, so a lone caller never waits.
        """
        call = asyncio.current_task()
        overlaps = self._newest_call is not None and not self._newest_call.done()
        self._newest_call = call
        try:
            message = await reading
        except BaseException:
            self._release_unless_followed(call, 0)
            raise
        is_newest = call is self._newest_call
        if self._waiters or (overlaps and is_newest):
            if is_newest:
                self._release_unless_followed(call, ACCEPT_ITERATIONS)
                self._set_timer(asyncio.get_running_loop().call_later(MESSAGE_WAIT_S, self._release_after))
            await self._add_waiter()
        return message

    def _add_waiter(self) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        if not self._waiters:
            self._ends_at = loop.time() + GATHER_S_MAX
        self._waiters.append(waiter := loop.create_future())
        if len(self._waiters) >= GATHERED_CALLS_MAX or loop.time() >= self._ends_at:
            self._release()
        return waiter

    def _set_timer(self, timer: asyncio.Handle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _release_after(self, iterations: int = 2 * ACCEPT_ITERATIONS) -> None:
        """Release the gathered calls after ``iterations``, which let a busy router read a message that has arrived."""
        if iterations:
            self._set_timer(asyncio.get_running_loop().call_soon(self._release_after, iterations - 1))
        else:
            self._release()

    def _release_unless_followed(self, call: asyncio.Task[Any] | None, iterations: int) -> None:
        """Release the gathered calls after ``iterations``, unless a newer call has started and taken over this duty."""
        if call is not self._newest_call:
            return
        if iterations:
            asyncio.get_running_loop().call_soon(self._release_unless_followed, call, iterations - 1)
        else:
            self._release()

    def _release(self) -> None:
        self._set_timer(None)
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.cancelled():
                waiter.set_result(None)
