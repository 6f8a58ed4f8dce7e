"""Bugs in the release that does not wait for the agent."""

from __future__ import annotations

from collections.abc import Callable

from holdfast.agent.quiet import QuietGrants
from holdfast.core.agent_hold import AgentHold
from holdfast.core.agent_pool import GrantConnection

from .mutant import Mutant, Promise, Selection, Simulation, patch

_RULES = Selection(("tests/agent/test_quiet_release.py",))

_GRANTED = AgentHold._on_granted


def _settles_at_once(self: QuietGrants, then: Callable[[], None]) -> None:
    self.is_ending = self.is_over = True
    then()


def _stays_quiet(self: AgentHold, number: int, asked_ms: float, answer: bytes, way: GrantConnection) -> None:
    _GRANTED(self, number, asked_ms, answer, way)
    if self._quiet_release_until_ms > asked_ms:
        self._quiet_release_until_ms = self.deadline_ms


MUTANTS = (
    Mutant(
        "an agent that settles a quiet grant without ATTEND", Promise.FREE,
        patch(QuietGrants, "end", _settles_at_once), (Simulation(), _RULES),
    ),
    Mutant(
        "a quiet release of a lock that may have been broken", Promise.TOLD,
        patch(AgentHold, "_on_granted", _stays_quiet), (_RULES,),
    ),
)  # fmt: skip
