"""Bugs in an entry's work budget, in deferred work, and in the memory used per unit of quota."""

from __future__ import annotations

from holdfast.protocol.names import prefixes_of
from holdfast_shard.machine import snapshot_writer
from holdfast_shard.machine.expiry import Expiry
from holdfast_shard.machine.lock_table import LockTable
from holdfast_shard.machine.rows import Hold, Mark
from holdfast_shard.machine.snapshot import Export
from holdfast_shard.machine.work import UNLIMITED, Work

from .mutant import Mutant, Promise, Selection, patch

_WORK = Selection(("tests/shard/machine/test_work_per_entry.py",))
_BACKLOG = Selection(("tests/shard/machine/test_backlog.py::TestWithUnprocessedDeadlines",))
_BEGIN_ENTRY, _ENLIST, _LOCK = Work.begin_entry, LockTable.enlist, Export.lock


def _has_no_budget(self: Work, steps_max: int) -> None:
    _BEGIN_ENTRY(self, UNLIMITED)


def _lists_under_every_prefix(self: LockTable, offer: Mark, order: int) -> None:
    _ENLIST(self, offer, order)
    for prefix in prefixes_of(offer.lock.name)[1:]:
        offer.lock.tenant.offered.add((prefix, order))


def _copies_the_whole_slot(self: Export, tenant: int, slot: int, name: str) -> None:
    for other in list(self._slot(slot).get(tenant, ())):
        _LOCK(self, tenant, slot, other)


def _is_over_once_marked(self: LockTable, hold: Hold) -> bool:
    return hold.lease.dead != 0 or (hold.revocation is not None and hold.revocation.until <= self.clock)


MUTANTS = (
    Mutant("an entry without a budget", Promise.IN_TURN, patch(Work, "begin_entry", _has_no_budget), (_WORK,)),
    Mutant(
        "an offer indexed under each of its prefixes", Promise.COUNTED,
        patch(LockTable, "enlist", _lists_under_every_prefix),
        (Selection((f"{_WORK.tests[0]}::test_deep_name_uses_no_more_memory_than_flat_name_of_same_length",)),),
    ),
    Mutant("a snapshot copies a whole slot", Promise.IN_TURN, patch(Export, "lock", _copies_the_whole_slot), (_WORK,)),
    Mutant(
        "deferred grants are lost in a snapshot", Promise.ALIKE,
        patch(snapshot_writer, "_deferred_rows", lambda lock_table: []), (_WORK,),
    ),
    Mutant(
        "an operation meets deadlines that are not marked", Promise.GATE,
        patch(Expiry, "expire_operands", lambda self, *given: None), (_BACKLOG,),
    ),
    Mutant(
        "an expired hold counts until it is marked", Promise.FREE,
        patch(LockTable, "is_over", _is_over_once_marked), (_BACKLOG,),
    ),
)  # fmt: skip
