"""Seeded bugs of a restore, each without one of the guards that make a restored cluster safe."""

from __future__ import annotations

from typing import Any
from unittest import mock

from msgspec.structs import replace

from holdfast.protocol.levels import stamp_of
from holdfast.protocol.messages import SlotTable
from holdfast_shard.backup import filter as filtering
from holdfast_shard.backup import restore
from holdfast_shard.backup.file import Part
from holdfast_shard.backup.restore import Restore
from holdfast_shard.machine.handlers import dispatch
from holdfast_shard.machine.records import Restored

from .mutant import Apply, Mutant, Promise, Selection, patch

_SIMULATED = Selection(("tests/simulation/test_restores.py",))
_STATE = Selection(("tests/shard/backup/test_restore.py",))
_guards = Restore._restore_guards
_enlisted = filtering._renumber_rows
_first_stamp = Restore._first_stamp


def _without(field: str) -> Apply:
    def guards(self: Restore, clock: int) -> Restored:
        return replace(_guards(self, clock), **{field: 0})

    return patch(Restore, "_restore_guards", guards)


def _open_for(kind: int) -> Apply:
    return patch(dispatch, "_POSTPONED_WHILE_CLOSED", dispatch._POSTPONED_WHILE_CLOSED - {kind})


def _stamp_of_the_backup(self: Restore) -> int:
    return max(survey.stamp for survey in self._index.snapshots)


def _stamp_of_the_clock(self: Restore) -> int:
    return stamp_of(self._now_ms / 1000) + restore.CLOCK_ALLOWANCE_S


def _ignores_the_clocks_of_the_nodes(self: Restore) -> int:
    with mock.patch.object(Part, "ahead_ms", 0):
        return _first_stamp(self)


def _keeps_all_tenants(rows: Any, tenants: Any, last_orders: Any) -> Any:
    return _enlisted(rows, range(1 << 30), last_orders)


def _mutant(name: str, breaks: Promise, apply: Apply, catcher: Selection) -> Mutant:
    return Mutant(f"restore: {name}", breaks, apply, (catcher,))


MUTANTS = (
    _mutant("the cluster is open at once", Promise.ONE_HOLDER, _without("closed_until"), _SIMULATED),
    _mutant("a closed group grants claims", Promise.ONE_HOLDER, _open_for(dispatch._CLAIM), _STATE),
    _mutant("a closed group accepts marks", Promise.GATE, _open_for(dispatch._MARK), _STATE),
    _mutant(
        "tokens continue from the backup",
        Promise.TOKENS_RISE,
        patch(Restore, "_first_stamp", _stamp_of_the_backup),
        _SIMULATED,
    ),
    _mutant(
        "tokens depend on the clock alone",
        Promise.TOKENS_RISE,
        patch(Restore, "_first_stamp", _stamp_of_the_clock),
        _STATE,
    ),
    _mutant(
        "the recorded time of the old nodes is ignored",
        Promise.TOKENS_RISE,
        patch(Restore, "_first_stamp", _ignores_the_clocks_of_the_nodes),
        _STATE,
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
        patch(restore, "SlotTable", lambda version, groups: SlotTable(1, groups)),
        _STATE,
    ),
    _mutant(
        "unknown tenants keep marks", Promise.APART, patch(filtering, "_renumber_rows", _keeps_all_tenants), _STATE
    ),
    _mutant("a new disk starts from the genesis", Promise.ALIKE, patch(restore, "FIRST_INDEX", 1), _SIMULATED),
)
