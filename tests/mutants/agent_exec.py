"""Bugs of the agent around an exec, and around locks that the service has not confirmed."""

from __future__ import annotations

from holdfast.agent.core import Process, _ReclaimWaiter
from holdfast.agent.locks import HeldLock
from holdfast.protocol.agent import Claimed

from .mutant import Mutant, Promise, Selection, patch

_RULES = Selection(("tests/agent/test_core.py", "tests/agent/test_delegation.py", "tests/agent/test_restart.py"))
_CLIENT = Selection(("tests/agent/test_client_core.py",))

_YIELD, _TOLD = Process._yield_to_successor, _ReclaimWaiter._report_lock


def _takes_a_second_client_for_an_exec(self: Process, name: str, tenant: int) -> None:
    self.has_called_exec = True
    _YIELD(self, name, tenant)


def _confirms_without_the_service(self: _ReclaimWaiter, lock: HeldLock | None) -> Claimed:
    told = _TOLD(self, lock)
    return told if told.remaining_ms or told.reason else Claimed(9_000)


MUTANTS = (
    Mutant(
        "an agent that takes a second client of a process for an exec", Promise.ONE_HOLDER,
        patch(Process, "_yield_to_successor", _takes_a_second_client_for_an_exec), (_RULES,),
    ),
    Mutant(
        "an agent that extends a claimed lock before the service has confirmed it", Promise.ONE_HOLDER,
        patch(_ReclaimWaiter, "_report_lock", _confirms_without_the_service), (_CLIENT,),
    ),
)  # fmt: skip
