"""Bugs in moves that split slots, and in the watches and lists that cross them. They prove the simulator's checks."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast._client import inspection
from holdfast.core import watch
from holdfast.core.watch_merge import Merge
from holdfast_shard.machine.move_records import ReadySlots
from holdfast_shard.machine.moves import splitting
from holdfast_shard.machine.moves.search import StragglerSearch
from holdfast_shard.machine.moves.splitting import SplittingMoves
from holdfast_shard.node.control.slot_plan import SlotPlan

from .mutant import Apply, Mutant, Promise, Selection, Simulation, patch

_TWO_MOVES = "test_straggler_stays_through_two_moves_and_then_follows_its_slot"
_DRAIN = "test_drain_settles_at_one_slot_while_a_lock_is_held"
_WATCHES = "test_watches_and_lists_report_stragglers_and_marks_that_move"


def _mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    catchers = Selection((f"tests/simulation/test_stragglers.py::{test}",)), Simulation("groups")
    return Mutant(f"simulated: {name}", breaks, apply, catchers)


def _forgets_other_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    build = SplittingMoves._build_export

    def build_export(self, step, *more):
        export = build(self, step, *more)
        own = {
            slot: {key: group for key, group in keys.items() if group == step.source}
            for slot, keys in export.left_behind.items()
        }
        return replace(export, left_behind=own)

    monkeypatch.setattr(SplittingMoves, "_build_export", build_export)


def _waits_for_the_last_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    create = SlotPlan.__init__

    def initialize(self, *arguments):
        create(self, *arguments)
        self._surplus.update(dict.fromkeys(self._emptied, 1))

    monkeypatch.setattr(SlotPlan, "__init__", initialize)


MUTANTS = (
    _mutant(
        "an export takes busy names along",
        Promise.ONE_HOLDER,
        patch(splitting, "busy_keys", lambda _, slots: {slot: set() for slot in slots}),
        _TWO_MOVES,
    ),
    _mutant("a second move forgets earlier stragglers", Promise.ONE_HOLDER, _forgets_other_groups, _TWO_MOVES),
    _mutant(
        "a free straggler never follows its slot",
        Promise.NOTHING_LEFT,
        patch(StragglerSearch, "find", lambda *_: ReadySlots([], [])),
        _TWO_MOVES,
    ),
    _mutant(
        "a group with stragglers gives up its last slot",
        Promise.FRESH_READS,
        patch(SplittingMoves, "_unchanged_slots", lambda *_: []),
        _DRAIN,
    ),
    _mutant("a drain waits for its last slot", Promise.ANSWERED, _waits_for_the_last_slot, _DRAIN),
    _mutant(
        "a watch of a tag does not follow a redirect",
        Promise.TOLD_OF_CHANGES,
        patch(watch, "FROM_OWNER", 0),
        _WATCHES,
    ),
    _mutant(
        "a list of a tag does not follow a redirect", Promise.FRESH_READS, patch(inspection, "FROM_OWNER", 0), _WATCHES
    ),
    _mutant(
        "a watch reports a name that has moved as free",
        Promise.TOLD_OF_CHANGES,
        patch(Merge, "on_missing", lambda self, part, name, **_: part.report(watch.LockView(name, 0, 0, []))),
        _WATCHES,
    ),
)
