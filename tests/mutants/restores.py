"""Bugs that each remove one of the guards that make a backup and a restored cluster safe."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_shard.backup import download, restore
from holdfast_shard.backup import filter as filtering
from holdfast_shard.backup.restore import Restore
from holdfast_shard.founding import requests
from holdfast_shard.machine.records import Restored
from tests.support import offline

from .mutant import Apply, Mutant, Promise, Selection, patch, patches

_DOWNLOAD = Selection(("tests/shard/backup/test_download.py",))
_SIMULATED = Selection(("tests/simulation/test_restores.py",))
_STATE = Selection(("tests/shard/backup/test_restore.py",))
_guards = Restore._restore_guards


def _without(field: str) -> Apply:
    def guards(self: Restore, clock: int) -> Restored:
        return replace(_guards(self, clock), **{field: 0})

    return patch(Restore, "_restore_guards", guards)


def _stamp_of_the_backup(self: Restore) -> int:
    return max(survey.stamp for survey in self._index.snapshots)


def _mutant(name: str, breaks: Promise, apply: Apply, catcher: Selection) -> Mutant:
    return Mutant(f"restore: {name}", breaks, apply, (catcher,), removes_guard=True)


MUTANTS = (
    Mutant(
        "backup: a slot may be in no snapshot", Promise.KEPT,
        patch(download, "has_each_slot_once", lambda writer: True), (_DOWNLOAD,), removes_guard=True,
    ),
    _mutant("the cluster is open at once", Promise.ONE_HOLDER, _without("closed_until"), _SIMULATED),
    _mutant(
        "tokens continue from the backup",
        Promise.TOKENS_RISE,
        patch(Restore, "_first_stamp", _stamp_of_the_backup),
        _SIMULATED,
    ),
    _mutant("all clocks are taken to agree", Promise.TOKENS_RISE, patch(restore, "CLOCK_ALLOWANCE_S", 0), _SIMULATED),
    _mutant("gates have no floor", Promise.GATE, _without("gate_floor"), _SIMULATED),
    _mutant("windows have no floor", Promise.WINDOW, _without("window_floor"), _SIMULATED),
    _mutant(
        "offers that were being worked on stay unlisted",
        Promise.WORK,
        patch(filtering, "is_unindexed_offer", lambda mark: False),
        _SIMULATED,
    ),
    _mutant(
        "the slot table has the first version",
        Promise.ANSWERED,
        patch(Restore, "_newer_table", lambda _, table: replace(table, version=1)),
        _STATE,
    ),
    _mutant(
        "a new disk starts from the genesis", Promise.ALIKE,
        patches(*(patch(module, "FIRST_INDEX", 1) for module in (restore, requests, offline))), _SIMULATED,
    ),
)  # fmt: skip
