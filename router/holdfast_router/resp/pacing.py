"""Limits the share of a router's event loop that one tenant takes with work that the rate limit does not bound.

The router parses a command before the rate limit admits it. It also runs a script before then, because the first runs
decide the script's priority. This work is counted in steps of a few microseconds: a Lua step, a token or an argument.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Final

from holdfast.protocol.errors import Overloaded

from ..operations import Caller
from ..operations.keys import THROTTLED_MS_MAX

STEPS_PER_S: Final = 50_000
BURST_STEPS: Final = 5_000
UNCHARGED_STEPS: Final = 64
"""The number of steps that parsing a command, or running a script, may take without being counted."""
HEAVY_STEPS: Final = 1_000
"""The number of steps after which a connection is *heavy*, and lets the tenant's other connections go first."""
RESERVE_STEPS: Final = 15_000
"""The number of steps beyond the burst that connections may take before they are heavy."""
TURN_COMMANDS_MAX: Final = 32
"""The number of commands that the busy connections of a tenant together start in one turn of the event loop."""
_POLL_S: Final = 0.001


@dataclass(slots=True)
class Budget:
    """The state that the connections of one tenant share."""

    refilled_at: float = 0.0
    """The time when the budget is full again."""
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    heavy_queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Heavy connections enter ``queue`` one at a time."""
    resume_callbacks: deque[Callable[[], None]] = field(default_factory=deque)
    """The callbacks of the connections that have more commands to start."""
    _is_scheduled: bool = False

    def schedule(self, resume: Callable[[], None]) -> None:
        """Let a connection continue in a later turn of the event loop, after the tenant's other busy connections."""
        self.resume_callbacks.append(resume)
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._resume_some)

    def _resume_some(self) -> None:
        try:
            for _ in range(min(len(self.resume_callbacks), TURN_COMMANDS_MAX)):
                self.resume_callbacks.popleft()()
        finally:
            self._is_scheduled = bool(self.resume_callbacks)
            if self.resume_callbacks:
                asyncio.get_running_loop().call_soon(self._resume_some)


class Pacer:
    """One connection's use of its tenant's budget. Once that is used up, the connections take turns as it refills."""

    def __init__(self) -> None:
        self.budget = Budget()
        """The tenant's budget, or the connection's own until it has authenticated."""
        self._clock = asyncio.get_running_loop().time
        self._spent_steps = 0
        self._own_queue = asyncio.Lock()

    def charge_steps(self, steps: int) -> None:
        """Count work that has been done. A negative number is a refund."""
        self._spent_steps += steps
        self.budget.refilled_at = max(self.budget.refilled_at, self._clock()) + steps / STEPS_PER_S

    @property
    def _is_heavy(self) -> bool:
        """Whether this connection has used so much CPU budget that the tenant's other connections go first."""
        return self._spent_steps > HEAVY_STEPS

    @property
    def must_wait(self) -> bool:
        """Whether further work must wait for its turn. A heavy connection overtakes only if the budget is full."""
        used = (self.budget.refilled_at - self._clock()) * STEPS_PER_S
        if not self._is_heavy:
            return used > BURST_STEPS + RESERVE_STEPS
        return used > (0 if self.budget.queue.locked() else BURST_STEPS)

    async def wait_for_turn(self) -> None:
        """Wait behind earlier connections until the budget allows more work."""
        budget = self.budget
        async with self._own_queue, budget.heavy_queue if self._is_heavy else nullcontext(), budget.queue:
            while True:
                await asyncio.sleep(_POLL_S)  # This also lets the previous connection spend first.
                if budget.refilled_at - self._clock() <= BURST_STEPS / STEPS_PER_S:
                    return

    async def wait(self, caller: Caller) -> None:
        """Wait for a turn if necessary. Raise ``Overloaded`` if it does not come in time."""
        if self.must_wait:
            try:
                async with asyncio.timeout((THROTTLED_MS_MAX - caller.elapsed_ms()) / 1000):
                    await self.wait_for_turn()
            except TimeoutError:
                text = f"a tenant's long scripts and large commands may take {STEPS_PER_S} steps per second"
                raise Overloaded(text) from None
