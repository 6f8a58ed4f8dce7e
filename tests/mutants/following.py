"""Bugs that make the SDK lose track of a name whose slot moves to another group."""

from __future__ import annotations

from holdfast._steps import claims, once
from holdfast.core.write_channel import WriteChannel

from .mutant import Mutant, Promise, Selection, patch

_MOVES = (Selection(("tests/sdk/test_moves.py",)),)
_CORE = (Selection(("tests/sdk/core/test_moved.py",)),)


MUTANTS = (
    Mutant(
        "a claim does not start over when the slot table changes", Promise.FREE,
        patch(claims._Routing, "follow_table", lambda self: ([], [])), _MOVES,
    ),
    Mutant(
        "a job counts as running because its name is moving", Promise.WINDOW,
        patch(once.JobStart, "_acquire_job_lock", lambda self, limit: self._acquire_by_name(limit)), _MOVES,
    ),
    Mutant(
        "the order of writes to a name stays with its old group", Promise.WORK,
        patch(WriteChannel, "transfer_order", lambda self, name, owner: None), _CORE,
    ),
)  # fmt: skip
