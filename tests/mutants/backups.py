"""Bugs in how a backup is taken and checked."""

from __future__ import annotations

from holdfast_shard.backup import directories
from holdfast_shard.node.backups import SnapshotServer
from holdfast_shard.raft.disk import RealDisk

from .mutant import Mutant, Promise, Selection, patch

_DIRECTORIES = Selection(("tests/shard/backup/test_directories.py",))
_SERVERS = Selection(("tests/system/integration/test_taking_backups.py",), children=True)
_new_snapshot = SnapshotServer._new_snapshot


def _any_snapshot(self, opened):
    return self._engine.host.replicas[opened.group].compaction.snapshot or _new_snapshot(self, opened)


MUTANTS = (
    Mutant(
        "backup: a leader serves an earlier snapshot", Promise.FRESH_READS,
        patch(SnapshotServer, "_new_snapshot", _any_snapshot), (_SERVERS,),
    ),
    Mutant(
        "backup: the longest log wins whatever its term", Promise.KEPT,
        patch(directories, "_Position", lambda term, index: index), (_DIRECTORIES,),
    ),
    Mutant(
        "backup: reading a directory repairs its journal", Promise.DURABLE,
        patch(directories._ReadOnlyDisk, "truncate", RealDisk.truncate), (_DIRECTORIES,),
    ),
)  # fmt: skip
