"""Bugs in the transports of clients whose locks the agent holds."""

from __future__ import annotations

from holdfast._transport.agent import blocking, stream
from holdfast._transport.agent.aio import TaskHold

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
        "a task leaves the queue when its agent is slow to answer a ping", Promise.IN_ORDER,
        patch(stream, "extra_timeout_ms", lambda kind, body: 0),
        (Selection((f"{_TASKS}::test_waiter_keeps_its_place_while_the_agent_is_stopped",)),),
    ),
    Mutant(
        "a thread leaves the queue when its agent is slow to answer a ping", Promise.IN_ORDER,
        patch(blocking, "extra_timeout_ms", lambda kind, body: 0),
        (Selection(("tests/agent/test_threads.py::test_waiter_keeps_its_place_while_agent_is_paused",)),),
    ),
)  # fmt: skip
