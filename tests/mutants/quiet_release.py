"""Bugs in the release that does not wait for the agent."""

from __future__ import annotations

from collections.abc import Callable

from holdfast.agent.connection import ProcessConnection
from holdfast.agent.quiet import QuietGrants
from holdfast.core.agent_hold import AgentHold
from holdfast.core.agent_pool import AgentPool, Releasing, Way

from .mutant import Mutant, Promise, Selection, Simulation, patch

_RULES = Selection(("tests/agent/test_quiet_release.py",))
_SOCKETS = Selection(("tests/agent/test_connection.py",))

_POST, _GRANTED = AgentPool.post, AgentHold._granted


def _does_not_poll(self: AgentPool, way: Way, kind: int, body: bytes, hold: Releasing | None = None) -> bool:
    return _POST(self, way, kind, body, hold) or (hold is not None and hold.is_released)


def _forgets_what_it_read(self: AgentPool, way: Way, kind: int, body: bytes, hold: Releasing | None = None) -> bool:
    way.calm = way.connection.calm
    return _POST(self, way, kind, body, hold)


def _settles_at_once(self: QuietGrants, then: Callable[[], None]) -> None:
    self.is_ending = self.is_over = True
    then()


def _stays_quiet(self: AgentHold, number: int, asked_ms: float, answer: bytes, way: Way) -> None:
    _GRANTED(self, number, asked_ms, answer, way)
    if self._quiet_ms > asked_ms:
        self._quiet_ms = self.deadline_ms


MUTANTS = (
    Mutant(
        "a quiet release that does not poll after its write", Promise.FREE,
        patch(AgentPool, "post", _does_not_poll), (_RULES,),
    ),
    Mutant(
        "a quiet release that ignores an ATTEND that was read earlier", Promise.FREE,
        patch(AgentPool, "post", _forgets_what_it_read), (_RULES,),
    ),
    Mutant(
        "an agent that settles a quiet grant without ATTEND", Promise.FREE,
        patch(QuietGrants, "end", _settles_at_once), (Simulation(), _RULES),
    ),
    Mutant(
        "a quiet release of a lock that may have been broken", Promise.TOLD,
        patch(AgentHold, "_granted", _stays_quiet), (_RULES,),
    ),
    Mutant(
        "an agent that drops the quiet releases in a closed connection", Promise.FREE,
        patch(ProcessConnection, "_read_quiet_releases", lambda self, process: None), (_SOCKETS,),
    ),
)  # fmt: skip
