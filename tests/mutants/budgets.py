"""Bugs in an entry's work budget, in deferred work, and in the memory used per unit of quota."""

from __future__ import annotations

from holdfast_shard.machine.handlers.expiry import Expiry
from holdfast_shard.machine.snapshots import writer

from .mutant import Mutant, Promise, Selection, patch

_WORK = Selection(("tests/shard/machine/test_work_per_entry.py",))
_BACKLOG = Selection(("tests/shard/machine/handlers/test_backlog.py::TestWithUnprocessedDeadlines",))


MUTANTS = (
    Mutant(
        "deferred grants are lost in a snapshot", Promise.ALIKE,
        patch(writer, "_deferred_rows", lambda lock_table: []), (_WORK,),
    ),
    Mutant(
        "an operation meets deadlines that are not marked", Promise.GATE,
        patch(Expiry, "expire_operands", lambda self, *given: None), (_BACKLOG,),
    ),
)  # fmt: skip
