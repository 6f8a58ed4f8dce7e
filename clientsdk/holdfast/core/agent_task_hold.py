"""A lock that the local agent holds on behalf of an asyncio client."""

from __future__ import annotations

from math import inf
from typing import Final

from .agent_hold import REFRESH_AFTER, AgentHold
from .lease import RENEWALS_PER_TTL
from .lock import HELD, Listener
from .runtime import GRAIN_MS, Waiter

RESERVE: Final = 1 - 1 / RENEWALS_PER_TTL
"""The share of the TTL that is left when a lease is renewed. The event loop may be blocked for that long."""
REFRESH_STEPS: Final = 100
"""Deadlines are requested at multiples of the TTL divided by this number, so that many locks share a request."""


class TaskHold(AgentHold):
    """A hold whose owner is an event loop, which cannot wait for the agent when the program checks the lock.

    The lock is therefore lost as soon as its known deadline has passed, as it is without an agent. The agent stops
    renewing it when the loop has been blocked for a TTL.
    """

    __slots__ = ("_grant",)

    _grant: Waiter

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        self._grant = waiter
        self._max_hold_ms, self._reserve_ms = self.ttl_ms, self.ttl_ms * RESERVE
        super().acquire(waiter, listener)

    def set_deadline(self, asked_ms: float, remaining_ms: float) -> None:
        self._alive_ms = asked_ms
        super().set_deadline(asked_ms, remaining_ms)
        if self.refresh_ms != inf:
            # Ask as soon as the agent's renewal is due, and then at each step until the renewal has arrived.
            step_ms = max(self.ttl_ms / REFRESH_STEPS, GRAIN_MS)
            renewal_ms = max(self.deadline_ms - self.ttl_ms * RESERVE, asked_ms)
            alive_ms = asked_ms + self._max_hold_ms * REFRESH_AFTER
            self.refresh_ms = min(self.refresh_ms, alive_ms, (renewal_ms // step_ms + 1) * step_ms)

    def wants_refresh(self, now_ms: float) -> bool:
        # An early request would only get the same deadline again.
        return self.state is HELD and self.refreshing_ms != inf

    @property
    def expiry_ms(self) -> float:
        # No task relies on the lock before the acquire has returned, so the agent may still confirm a late grant.
        return self.deadline_ms if self._grant.done() else self._confirmable_ms()

    @property
    def until_ms(self) -> float:
        return self.deadline_ms if self.state is HELD and not self.core.closed else 0.0

    def check_clock(self) -> None:
        if self.deadline_ms <= self.core.clock() and not self.core.closed:
            self.expire()
