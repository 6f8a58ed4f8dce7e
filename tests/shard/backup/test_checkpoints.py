"""A restore brings back the backup's checkpoints, which are ``restored`` until their next save."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.frames import CheckpointView, Status
from holdfast_shard.machine import Genesis, LockMachine
from holdfast_shard.machine.move_records import ExportNames
from tests.shard.backup.history import Group, History
from tests.shard.backup.test_moves import Restored
from tests.shard.backup.test_stragglers import BUSY, FREE, SLOT, Split
from tests.shard.machine import invariants
from tests.shard.machine.checkpoint_driver import leave_checkpoints, save, stored
from tests.shard.machine.move_driver import request


def test_checkpoint_is_restored_until_its_next_save(tmp_path) -> None:
    history = History()
    client = history.groups[1].client()
    old_token = client.acquire(BUSY).token
    save(client, BUSY, old_token, 1, b"backed up")
    path = history.back_up(tmp_path / "file")
    new = Restored(path)
    client = new.groups[1].client()
    assert (client.view(BUSY).checkpoint, new.held()) == (CheckpointView(b"backed up", old_token, True), {1: 1, 2: 0})
    token = client.acquire(BUSY).token
    assert [save(client, BUSY, each, 2, b"backed up").status for each in (old_token, token)] == [
        Status.NOT_HELD,
        Status.OK,
    ]
    assert client.view(BUSY).checkpoint == CheckpointView(b"backed up", token, restored=False)
    invariants.check(new.groups[1].machine)


def test_checkpoint_stays_restored_in_a_group_that_is_added_later(tmp_path) -> None:
    history = History()
    leave_checkpoints(history.groups[1].client(), [BUSY])
    source = Restored(history.back_up(tmp_path / "file")).groups[1]
    added = Group(LockMachine(Genesis(history.formation.cluster, 3, (), history.formation.genesis(1).quota_shares)))
    source.entry(request(ExportNames(1, (SLOT,), 1, 3)))
    added.entry(request(source.machine.exported))
    assert added.client().view(BUSY).checkpoint.restored
    leave_checkpoints(added.client(), [BUSY])
    assert not added.client().view(BUSY).checkpoint.restored


@pytest.mark.parametrize("stage", ["slot in transit", "straggler", "straggler in transit"])
def test_checkpoints_of_an_unfinished_move_are_restored(tmp_path, stage) -> None:
    split = Split()
    leave_checkpoints(split.holder, [FREE], b"free")
    save(split.holder, BUSY, split.token, 1, b"busy")
    split.leave(1, 2)
    if stage != "slot in transit":
        split.arrive(1, 2)
    if stage == "straggler in transit":
        split.holder.release(BUSY, split.token)
        split.leave(1, 2)
    new, _ = split.restore(tmp_path, split.snapshots())
    client = new.groups[1 if stage == "slot in transit" else 2].client()
    assert [stored(client, name) for name in (FREE, BUSY)] == [b"free", b"busy"]


@pytest.mark.parametrize("order", [(0, 1, 2), (0, 2, 1)])
def test_later_of_two_saves_with_one_token_is_restored(tmp_path, order) -> None:
    split = Split()
    split.shift(1, 2)
    save(split.holder, BUSY, split.token, 1, b"earlier")
    stale = split.snapshots(1)
    save(split.holder, BUSY, split.token, 2, b"later")
    split.follow()
    new, _ = split.restore(tmp_path, split.snapshots(*order) | stale)
    assert stored(new.groups[2].client(), BUSY) == b"later"
