"""The meta group opens only moves of the kind that a pool's slot table allows."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.changes import SetCluster, SetClusterWithSplits
from holdfast_common.protocol.errors import Code, InvalidArgument
from holdfast_common.protocol.frames import Kind, Status
from holdfast_common.protocol.levels import NEWEST, SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import SlotTable, slot_owners
from holdfast_shard.formation import pack_slots
from holdfast_shard.machine import MetaMachine
from holdfast_shard.machine.meta_state.slot_moves import Move, MoveEnd, SplittingMove
from tests.shard.machine.meta_driver import Meta, record_with


def meta_at(level: int = NEWEST) -> Meta:
    """Return a cluster in which the slots 0, 1 and 2 belong to the groups 1, 2 and 3."""
    table = SlotTable(1, pack_slots([1 + slot % 3 for slot in range(SLOTS)]))
    meta = Meta(replace(record_with(1, *[(1,)] * 4), table=table), level)
    meta.make(SetCluster(groups=2))
    return meta


def record(meta: Meta, move: Move | MoveEnd) -> int:
    return meta.write(Kind.MOVE, move).statuses[0]


def test_flag_comes_with_a_newer_table_even_if_the_groups_are_the_same_and_it_lasts() -> None:
    meta = meta_at()
    before = meta.machine.record
    meta.make(SetClusterWithSplits(groups=2))
    assert (meta.machine.table, meta.machine.version) == (SlotTable(2, before.table.groups, True), before.version + 1)
    meta.make(SetCluster(groups=3))
    assert [record(meta, SplittingMove(1, 1, 2, (0,))), record(meta, MoveEnd(1, (0,)))] == [Status.OK] * 2
    assert (meta.machine.table.splits, slot_owners(meta.machine.table)[0]) == (True, 2)


def test_refused_change_does_not_set_the_flag() -> None:
    meta = meta_at()
    assert meta.code(SetClusterWithSplits(groups=SLOTS + 1)) == InvalidArgument.code


def test_nothing_splits_below_the_level() -> None:
    meta = meta_at(SPLIT_SLOTS_LEVEL - 1)
    assert meta.code(SetClusterWithSplits(groups=2)) == Code.BAD_MESSAGE
    assert record(meta, SplittingMove(1, 1, 2, (0,))) == Status.INVALID


def test_open_move_keeps_its_kind_and_whole_slots_never_move_after_it() -> None:
    meta = meta_at()
    assert [record(meta, kind(1, 1, 2, (0,))) for kind in (SplittingMove, Move)] == [Status.INVALID, Status.OK]
    meta.make(SetClusterWithSplits(groups=2))
    assert (type(meta.machine.move), record(meta, MoveEnd(1, (0,)))) == (Move, Status.OK)
    assert [record(meta, kind(2, 2, 1, (0,))) for kind in (Move, SplittingMove)] == [Status.INVALID, Status.OK]


@pytest.mark.parametrize(("slot", "status"), [(0, Status.OK), (1, Status.OK), (2, Status.INVALID)])
def test_stragglers_may_move_only_to_the_owner_of_their_slot(slot, status) -> None:
    meta = meta_at()
    meta.make(SetClusterWithSplits(groups=3))
    assert record(meta, SplittingMove(1, 1, 2, (slot,))) == status


def test_move_of_stragglers_leaves_the_record_unchanged() -> None:
    meta = meta_at()
    meta.make(SetClusterWithSplits(groups=3))
    before = meta.machine.record
    assert [record(meta, SplittingMove(1, 1, 2, (1,))), record(meta, MoveEnd(1, (1,), {1: 3}))] == [Status.OK] * 2
    assert (meta.machine.record, meta.machine.move, meta.machine.last_move) == (before, None, 1)


def test_snapshot_keeps_the_flag_and_the_kind_of_the_open_move() -> None:
    meta, move = meta_at(), SplittingMove(1, 1, 2, (1,), pauses=False)
    meta.make(SetClusterWithSplits(groups=3))
    record(meta, move)
    restored = MetaMachine(meta_at().machine.record)
    restored.restore(list(meta.machine.export()))
    assert (restored.table.splits, restored.move, restored.rows_digest()) == (True, move, meta.machine.rows_digest())
