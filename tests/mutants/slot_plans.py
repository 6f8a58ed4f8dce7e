"""Seeded bugs of adding groups, and of the meta group's and the controller's parts in moving slots."""

from __future__ import annotations

from holdfast_shard.machine import meta
from holdfast_shard.machine.meta_state.slot_moves import MoveEnd
from holdfast_shard.node.control import moves, slot_plan
from holdfast_shard.node.replica_manager import ReplicaManager

from .mutant import Apply, Mutant, Promise, Selection, patch

_MACHINE = Selection(("tests/shard/machine/meta_state/test_added_groups.py",))
_MOVER = Selection(("tests/shard/node/control/test_slot_mover.py",))
_KEEPER = Selection(("tests/shard/node/test_replica_manager.py",))


def _ends_before_the_import(move, layout, source, target):
    step = slot_plan.next_step(move, layout, source, target)
    return MoveEnd(move.number, source.last.slots) if step == "import" else step


def _ends_with_all_slots(move, layout, source, target):
    step = slot_plan.next_step(move, layout, source, target)
    return MoveEnd(move.number, move.slots, step.held) if isinstance(step, MoveEnd) else step


def _ignores_the_tombstone(self, group):
    return group.origin if group.origin and group.origin.founders.get(self._node) == self.identity else None


def _ignores_the_identity(self, group):
    return group.origin if self._engine.journal.stored(group.group).tombstone is None else None


def _mutant(name: str, breaks: Promise, apply: Apply, catcher: Selection) -> Mutant:
    return Mutant(f"slots: {name}", breaks, apply, (catcher,))


def _step(name: str, breaks: Promise, replacement: object) -> Mutant:
    return _mutant(name, breaks, patch(moves, "next_step", replacement), _MOVER)


def _founder(name: str, replacement: object) -> Mutant:
    return _mutant(name, Promise.ELECTED, patch(ReplicaManager, "origin_to_start_from", replacement), _KEEPER)


MUTANTS = (
    _step("the table changes before the import", Promise.KEPT, _ends_before_the_import),
    _step("the table changes for slots that stayed", Promise.ONE_HOLDER, _ends_with_all_slots),
    _mutant("two moves are open at once", Promise.ONE_HOLDER, patch(meta, "may_begin", lambda *_: True), _MACHINE),
    _founder("a deleted replica is founded again", _ignores_the_tombstone),
    _founder("a replaced disk founds a group again", _ignores_the_identity),
)
