"""Bugs in how a backup is taken and checked."""

from __future__ import annotations

from holdfast_shard.backup import contents, directories, download
from holdfast_shard.backup.contents import BackupContents
from holdfast_shard.node.backups import SnapshotServer
from holdfast_shard.raft.disk import RealDisk

from .mutant import Mutant, Promise, Selection, patch

_DIRECTORIES = Selection(("tests/shard/backup/test_directories.py",))
_DOWNLOAD = Selection(("tests/shard/backup/test_download.py",))
_MOVES = Selection(("tests/shard/backup/test_moves.py",))
_SERVERS = Selection(("tests/system/integration/test_taking_backups.py",), children=True)
_NODE = Selection(("tests/shard/node/test_backups.py",))
_new_snapshot = SnapshotServer._new_snapshot


def _any_snapshot(self, opened):
    return self._engine.host.replicas[opened.group].compaction.snapshot or _new_snapshot(self, opened)


def _trusts_any_leader(self, opened):
    opened.is_applied = True
    return _new_snapshot(self, opened)


def _only_its_own_snapshot(self, group):
    own = self.snapshot_of(group)
    slots = {slot: [each for each in sources if each.snapshot is own] for slot, sources in enumerate(self._sources)}
    return contents.GroupMarks(self._backup, own, slots)


MUTANTS = (
    Mutant(
        "backup: a leader serves an earlier snapshot", Promise.FRESH_READS,
        patch(SnapshotServer, "_new_snapshot", _any_snapshot), (_SERVERS,),
    ),
    Mutant(
        "backup: a leader that has committed nothing may be replaced", Promise.FRESH_READS,
        patch(SnapshotServer, "_new_snapshot", _trusts_any_leader), (_NODE,),
    ),
    Mutant(
        "backup: the longest log wins whatever its term", Promise.KEPT,
        patch(directories, "_Position", lambda term, index: index), (_DIRECTORIES,),
    ),
    Mutant(
        "backup: reading a directory repairs its journal", Promise.DURABLE,
        patch(directories._ReadOnlyDisk, "truncate", RealDisk.truncate), (_DIRECTORIES,),
    ),
    Mutant(
        "backup: a slot may be in no snapshot", Promise.KEPT,
        patch(download, "has_each_slot_once", lambda writer: True), (_DOWNLOAD,),
    ),
    Mutant(
        "backup: marks stay in the snapshot in which they were found", Promise.KEPT,
        patch(BackupContents, "marks_of", _only_its_own_snapshot), (_MOVES,),
    ),
    Mutant(
        "backup: an unfinished export is ignored", Promise.KEPT,
        patch(BackupContents, "has_arrived", lambda self, slot, move: True), (_MOVES,),
    ),
    Mutant(
        "backup: a finished export brings back work that is done", Promise.WORK,
        patch(BackupContents, "has_arrived", lambda self, slot, move: False), (_MOVES,),
    ),
    Mutant(
        "backup: the first of two marks wins", Promise.GATE, patch(contents, "mark_rank", lambda mark: 0), (_MOVES,),
    ),
    Mutant(
        "backup: a mark keeps the clock of its old group", Promise.WINDOW,
        patch(contents, "_shift_marks", lambda *_: None), (_MOVES,),
    ),
    Mutant(
        "backup: an earlier backup fills only whole groups", Promise.KEPT,
        patch(directories.Survivors, "_add_missing_slots", lambda *_: None), (_MOVES,),
    ),
)  # fmt: skip
