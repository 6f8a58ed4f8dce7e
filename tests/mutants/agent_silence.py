"""Bugs in the agent's rule for processes that do not check their locks."""

from __future__ import annotations

from holdfast_agent import own_lock
from holdfast_agent.core import Process
from holdfast_agent.locks import UNQUERIED_MS, HeldLock, ProcessLocks

from .mutant import Mutant, Promise, Selection, patch

_SILENCE = Selection(("tests/agent/test_silence.py",))
_STALLS = Selection(
    ("tests/simulation/test_releases.py::test_agent_renews_for_a_busy_program_but_not_for_a_stopped_one",)
)
_SET_STOPPED = ProcessLocks.set_stopped


def _counts_from_the_last_check(self: HeldLock) -> float:
    return self.last_heartbeat_ms + (self.max_hold_ms or UNQUERIED_MS)


MUTANTS = (
    Mutant(
        "an agent that drops an unchecked lock after a day", Promise.HEALTHY,
        patch(HeldLock, "_silence_ends_ms", property(_counts_from_the_last_check)), (_SILENCE,), undoes_default=True,
    ),
    Mutant(
        "an agent that keeps the default limit of the last release's state", Promise.HEALTHY,
        patch(own_lock, "load_max_hold", lambda saved_ms: saved_ms), (_SILENCE,), undoes_default=True,
    ),
    Mutant(
        "an agent that renews for a stopped process", Promise.PASSES_ON,
        patch(Process, "may_be_stopped", property(lambda self: False)), (_STALLS,), undoes_default=True,
    ),
    Mutant(
        "an agent that takes a busy process for stopped", Promise.HEALTHY,
        patch(ProcessLocks, "set_stopped", lambda self, is_stopped: _SET_STOPPED(self, self.may_be_stopped)),
        (_STALLS,),
    ),
)  # fmt: skip
