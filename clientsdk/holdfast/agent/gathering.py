"""Delays the agent's batches briefly, so that the requests of several processes share a log entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

GATHER_S: Final = 0.001
"""The longest time that the agent delays a batch to wait for more requests from processes that just got a response.

Without the delay, the first new request is sent alone, and all others have to wait for its Raft log entry. With eight
busy processes, the delay raises throughput by a factor of 1.6.
"""


class Gathering:
    """Delays a flush for up to ``GATHER_S``, until the processes that just got a response have sent their next
    request."""

    def __init__(self, flush_soon: Callable[[], None], clock_ms: Callable[[], float]) -> None:
        self._flush_soon = flush_soon
        self._clock_ms = clock_ms
        self._loop = asyncio.get_running_loop()
        self._away: dict[object, float] = {}
        """The connections that have sent nothing since their last response, each with the time of that response.

        The oldest comes first.
        """
        self._timer: asyncio.TimerHandle | None = None

    def answered(self, who: object) -> None:
        self._away.pop(who, None)
        self._away[who] = self._clock_ms()

    def asked(self, who: object) -> None:
        """Record that a connection has sent a request or has closed."""
        if self._away.pop(who, None) is not None and not self._away and self._timer is not None:
            self._end()

    def flush_soon(self) -> None:
        away, since = self._away, self._clock_ms() - GATHER_S * 1000
        while away and away[first := next(iter(away))] <= since:
            del away[first]
        if not away:
            self._flush_soon()
        elif self._timer is None:
            self._timer = self._loop.call_later(GATHER_S, self._end)

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._flush_soon()
