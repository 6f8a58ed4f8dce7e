"""Bugs in the deadlines, reclaims and shutdown of the SDK's agent client."""

from __future__ import annotations

from math import inf

from holdfast.agent.locks import OwnLock
from holdfast.core.agent import AgentCore
from holdfast.core.agent_hold import AgentHold
from holdfast.core.agent_pool import Connection

from .mutant import Mutant, Promise, Selection, Simulation, patch

_RULES = Selection(("tests/agent/test_client_core.py",))

_RECLAIM, _ABANDON = AgentCore._reclaim, OwnLock.on_process_exit


def _closes_silently(self: AgentCore) -> None:
    self.closing = True
    for hold in [*self.held.values()]:
        hold.cancel_or_release()


async def _reclaims_only_young_locks(self: AgentCore, connection: Connection, instance: str, until_ms: float) -> None:
    held = self.held
    self.held = {key: hold for key, hold in held.items() if hold.deadline_ms > self.clock()}
    try:
        await _RECLAIM(self, connection, instance, until_ms)
    finally:
        self.held = held


async def _does_not_ask(self: AgentHold, token: int) -> None:
    """Treat a passed deadline as a loss without querying the agent."""


def _hands_over_after_a_kill(self: OwnLock) -> None:
    self.process.hands_over_at_exit = False
    _ABANDON(self)


MUTANTS = (
    Mutant(
        "an agent's client that waits for the agent to report a loss", Promise.TOLD,
        patch(AgentHold, "expiry_ms", property(lambda self: inf)), (Simulation(), _RULES),
    ),
    Mutant(
        "an agent's client that closes without notifying holders", Promise.TOLD,
        patch(AgentCore, "_lose_all", _closes_silently), (_RULES,),
    ),
    Mutant(
        "an agent's client that takes an old deadline for a loss", Promise.FULL_TIME,
        patch(AgentHold, "_verify_lease", _does_not_ask), (_RULES,),
    ),
    Mutant(
        "an agent's client that reclaims only young locks", Promise.FULL_TIME,
        patch(AgentCore, "_reclaim", _reclaims_only_young_locks), (_RULES,),
    ),
    Mutant(
        "an agent that hands over the locks of a killed program", Promise.ONE_HOLDER,
        patch(OwnLock, "on_process_exit", _hands_over_after_a_kill), (_RULES,),
    ),
)  # fmt: skip
