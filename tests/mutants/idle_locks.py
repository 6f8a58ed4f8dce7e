"""Bugs in the confirmations that keep an agent's idle locks, and in how these locks give way."""

from __future__ import annotations

from holdfast.core.confirmations import Confirmations
from holdfast_shard.machine.table.rows import Client

from .mutant import Mutant, Promise, Selection, patch

_RULES = Selection(("tests/agent/test_idle_locks.py",))
_SCENARIO = Selection(
    ("tests/simulation/test_scenarios.py::test_disconnected_agent_stops_granting_locks_that_were_confirmed_together",)
)
_REQUEST, _CONTINUE = Confirmations.request, Confirmations._continue_series


def _does_not_wait_for_the_response(self: Confirmations) -> bool:
    now_ms = self._group.runtime.clock()
    self._continue_series(now_ms, now_ms)
    return _REQUEST(self)


def _ignores_gaps(self: Confirmations, sent_ms: float, now_ms: float) -> None:
    started_ms = self._series_start_ms
    _CONTINUE(self, sent_ms, now_ms)
    self._series_start_ms = min(started_ms, self._series_start_ms)


MUTANTS = (
    Mutant(
        "idle locks: a request counts as a confirmation", Promise.TOKENS_RISE,
        patch(Confirmations, "request", _does_not_wait_for_the_response), (_SCENARIO,),
    ),
    Mutant(
        "idle locks: a confirmation counts after a gap", Promise.TOKENS_RISE,
        patch(Confirmations, "_continue_series", _ignores_gaps), (_RULES,),
    ),
    Mutant(
        "idle locks: a confirmation omits the recalls", Promise.IN_ORDER,
        patch(Client, "note_recall", lambda self, lease_number: None), (_RULES,),
    ),
)  # fmt: skip
