"""Measure how long a busy machine holds up the suite, and decide which failures such a delay can explain."""

from __future__ import annotations

import asyncio
import time
from itertools import pairwise

from .checks import LATE_S
from .holder import Late, NotKept, Timeline

SHORT_OUTAGE = 0.2
"""The share of the TTL that an outage may last. A holder that asks the agent can be down to 2/9 of its TTL."""
TURNS = 5
"""About as many turns of the event loop as the proxy needs to pass on a new connection's request and its response."""
TURN_S = 0.02
NOTED_S = 1.0


class Stalls(Timeline):
    """The delays of the suite's event loop. The proxy runs there, so each delay is an outage for all holders."""

    def __init__(self) -> None:
        super().__init__("suite", 0)
        self._longest_s = 0.0
        self._due_at = time.monotonic()

    @property
    def longest_s(self) -> float:
        return max(self._longest_s, time.monotonic() - self._due_at)

    async def watch(self) -> None:
        while True:
            self._due_at = time.monotonic() + TURNS * TURN_S
            for _ in range(TURNS):
                await asyncio.sleep(TURN_S)
            self._longest_s = self.longest_s
            if (late_s := time.monotonic() - self._due_at) > NOTED_S:
                self.note(f"was held up for {late_s:.1f} s")


def longest_pause_s(holders: list[Timeline]) -> float:
    """Return the longest time between two polls of a holder."""
    pauses = (later.at - earlier.at for holder in holders for earlier, later in pairwise(holder.all("relies")))
    return max(pauses, default=0.0)


def is_inconclusive(error: Exception, ttl_s: int, *, stall_s: float, outage_s: float) -> bool:
    """Return whether a measured delay explains a failure.

    ``stall_s`` is the longest delay of the suite itself, and ``outage_s`` the longest fault or pause of a holder.
    """
    if isinstance(error, NotKept):
        return max(stall_s, outage_s) > SHORT_OUTAGE * ttl_s
    return isinstance(error, Late) and stall_s > LATE_S
