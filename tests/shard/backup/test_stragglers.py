"""Backups and restores of slots whose names are in several groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_common.protocol.changes import SetClusterWithSplits
from holdfast_common.protocol.frames import Kind, Status, encode
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_shard.backup.download import has_each_slot_once
from holdfast_shard.backup.file import BackupWriter, Part
from holdfast_shard.machine import Genesis, LockMachine
from holdfast_shard.machine.meta_state.slot_moves import MoveEnd, SplittingMove
from holdfast_shard.machine.move_records import ExportNames
from tests.shard.backup.history import TAKEN_MS, Group, History
from tests.shard.backup.test_moves import GATE, OFFER, Restored, rescue
from tests.shard.machine import invariants
from tests.shard.machine.key_driver import create
from tests.shard.machine.move_driver import neighbours

BUSY, OTHER = History().names(1, 2)
FREE, KEY = neighbours(BUSY, 2)
SLOT = slot_of(1, BUSY)
Snapshots = dict[int, list[bytes]]


class Split(History):
    """A cluster in which group 1 has a held name with a gate and an offer, beside a free gate and a Redis key."""

    def __init__(self) -> None:
        super().__init__()
        self.change(SetClusterWithSplits(groups=2))
        self.holder = self.groups[1].client()
        self.token = self.holder.acquire(BUSY).token
        self.holder.mark(BUSY, GATE, 7)
        self.holder.mark(BUSY, OFFER)
        self.holder.mark(FREE, GATE, 8)
        create(self.holder, KEY, ttl=FOREVER)
        self.number = 0

    def leave(self, source: int, target: int, slot: int = SLOT) -> None:
        self.number += 1
        self.step(0, encode(SplittingMove(self.number, source, target, (slot,))))
        self.step(source, encode(ExportNames(self.number, (slot,), source, target)))

    def arrive(self, source: int, target: int, slot: int = SLOT) -> None:
        self.step(target, self.groups[source].machine.exported)
        assert self.groups[target].machine.move_status().last.move == self.number
        self.step(0, encode(MoveEnd(self.number, (slot,))))

    def shift(self, source: int, target: int, slot: int = SLOT) -> None:
        self.leave(source, target, slot)
        self.arrive(source, target, slot)

    def follow(self) -> None:
        self.holder.release(BUSY, self.token)
        self.shift(1, 2)

    def snapshots(self, *groups: int) -> Snapshots:
        return {group: list(self.groups[group].machine.export()) for group in groups or self.groups}

    def restore(self, path: Path, snapshots: Snapshots) -> tuple[Restored, bool]:
        """Return the restored cluster, and whether a backup of a running cluster accepts these snapshots."""
        with BackupWriter(path / "file", self.formation.cluster) as writer:
            for group, chunks in snapshots.items():
                writer.add(Part(group, TAKEN_MS), chunks)
            is_accepted = has_each_slot_once(writer)
            writer.finish()
        return Restored(path / "file"), is_accepted


@pytest.fixture
def split() -> Split:
    return Split()


def assert_whole(new: Restored, owner: int) -> None:
    assert (new.marks(BUSY), new.marks(FREE)) == ({owner: {GATE: 7, OFFER: 1}}, {owner: {GATE: 8}})
    assert (new.summary.marks, new.summary.redis_keys, new.summary.slots_missing) == (3, 1, 0)
    assert new.groups[owner].client().op(Kind.CLAIM, "jobs/").detail == BUSY
    for group in new.groups.values():
        invariants.check(group.machine)


def test_restore_joins_stragglers_with_their_slot_and_keeps_the_flag(tmp_path, split) -> None:
    split.shift(1, 2)
    new, is_accepted = split.restore(tmp_path, split.snapshots())
    assert (is_accepted, new.held(), new.meta.record.table.splits) == (True, {1: 0, 2: 4}, True)
    assert [group.machine.counts()["stragglers"] for group in new.groups.values()] == [0, 0]
    assert_whole(new, 2)


def test_slot_in_transit_comes_from_its_export_and_its_stragglers(tmp_path, split) -> None:
    split.leave(1, 2)
    new, is_accepted = split.restore(tmp_path, split.snapshots())
    assert not is_accepted
    assert_whole(new, 1)


def test_straggler_in_transit_comes_from_its_export(tmp_path, split) -> None:
    split.shift(1, 2)
    split.holder.release(BUSY, split.token)
    split.leave(1, 2)
    new, is_accepted = split.restore(tmp_path, split.snapshots())
    assert not is_accepted
    assert_whole(new, 2)


def test_export_of_a_straggler_does_not_bring_back_work_done_since(tmp_path, split) -> None:
    split.shift(1, 2)
    split.follow()
    assert split.groups[2].client().op(Kind.WITHDRAW, BUSY).status == Status.OK
    new, is_accepted = split.restore(tmp_path, split.snapshots())
    assert (is_accepted, new.marks(BUSY)) == (True, {2: {GATE: 7}})


def test_straggler_that_follows_between_two_snapshots_is_missed_with_notice(tmp_path, split) -> None:
    split.shift(1, 2)
    owner = split.snapshots(2)
    split.follow()
    split.shift(1, 2, slot_of(1, OTHER))  # The source keeps only its last export.
    new, is_accepted = split.restore(tmp_path, split.snapshots() | owner)
    assert (is_accepted, new.marks(BUSY), new.summary.slots_missing) == (False, {2: {}}, 2)


def test_running_backup_is_not_accepted_if_only_a_straggler_is_missing(tmp_path, split) -> None:
    split.shift(1, 2)
    owner = split.snapshots(2)
    split.follow()
    split.leave(1, 2)  # This export is empty, and replaces the one with the straggler.
    new, is_accepted = split.restore(tmp_path, split.snapshots() | owner)
    assert (is_accepted, new.summary.slots_missing) == (False, 1)


def test_straggler_in_two_snapshots_is_restored_once_with_its_higher_mark(tmp_path, split) -> None:
    split.shift(1, 2)
    source = split.snapshots(1)
    split.follow()
    split.groups[2].client().mark(BUSY, GATE, 9)
    new, is_accepted = split.restore(tmp_path, split.snapshots() | source)
    assert (is_accepted, new.marks(BUSY), new.summary.marks) == (False, {2: {GATE: 9, OFFER: 1}}, 3)


def test_export_to_the_lost_group_of_a_straggler_lacks_that_straggler(tmp_path, split) -> None:
    split.shift(1, 2)
    split.leave(2, 1)
    assert split.restore(tmp_path, split.snapshots(0, 2))[0].summary.slots_missing == 2048


def test_old_export_does_not_count_for_a_straggler_that_has_stayed_behind_again(tmp_path, split) -> None:
    shares = split.formation.genesis(1).quota_shares
    split.groups[3] = Group(LockMachine(Genesis(split.formation.cluster, 3, (), shares)))
    split.shift(1, 2)
    split.follow()
    split.groups[2].client().acquire(BUSY)
    split.shift(2, 3)
    new, _ = split.restore(tmp_path, split.snapshots(0, 1, 3))
    assert (new.summary.slots_missing, new.marks(BUSY)) == (2049, {2: {GATE: 7, OFFER: 1}})


@pytest.mark.parametrize("was_split", [False, True])
def test_earlier_backup_fills_in_for_a_missing_straggler(tmp_path, split, was_split) -> None:
    earlier = split.back_up(tmp_path / "earlier")
    split.shift(1, 2)
    if was_split:
        split.back_up(earlier)
    stale = split.store(tmp_path / "stale", 2, groups=(2,))
    split.follow()
    split.leave(1, 2)
    recent = split.store(tmp_path / "recent", 1, groups=(0, 1))
    assert rescue(tmp_path, stale, recent).summary.slots_missing == 1
    assert_whole(rescue(tmp_path, stale, recent, fill=earlier), 2)
