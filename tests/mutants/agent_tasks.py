"""Bugs in asyncio clients whose locks the agent holds."""

from __future__ import annotations

from holdfast._transport.agent_tasks import AgentTasks, TaskHold

from .mutant import Mutant, Promise, Selection, patch

_CONTRACT = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract"
_TASKS = "tests/agent/test_tasks.py"

MUTANTS = (
    Mutant(
        "an asyncio client that ignores the losses that its agent reports", Promise.TOLD,
        patch(TaskHold, "lose", lambda self, reason, text="": None),
        (Selection((f"{_CONTRACT}[steal-asyncio_held_by_agent]",), children=True),),
    ),
    Mutant(
        "an asyncio client that closes without releasing the agent's locks", Promise.NOTHING_LEFT,
        patch(AgentTasks, "close", lambda self: self._link.pause(0)),
        (Selection((f"{_TASKS}::test_close_releases_all_locks_and_fails_pending_acquires",)),),
    ),
)  # fmt: skip
