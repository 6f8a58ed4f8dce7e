"""Bugs of the journal and of snapshot files."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from holdfast_shard.raft import snapshots
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.segments import GroupLog, GroupSummary

from .mutant import Mutant, Promise, Selection, Simulation, patch

_JOURNAL = Selection(("tests/shard/raft/test_journal.py",))
_SNAPSHOTS = Selection(("tests/shard/raft/test_snapshots.py",))
_TOMBSTONES = Selection(("tests/shard/raft/test_tombstones.py",))
_RECOVERY = Selection(("tests/shard/raft/test_recovery.py", "tests/shard/raft/test_random_schedules.py"))


# The journal.


def _syncs_nothing(self: Journal) -> int:
    self.durable = self.flushed
    return self.durable


def _truncates_in_memory_alone(self: Journal, group: int, from_index: int) -> int:
    self._groups[group].truncate(from_index)
    return self.appended


# Snapshot files.


def _publishes_without_sync(self: snapshots.SnapshotWriter) -> Iterator[Callable[[], None]]:
    return (sync for sync in _FINISH(self) if sync != self._draft.disk.sync_directory)


_FINISH = snapshots.SnapshotWriter.finish_in_steps


# Tombstones.


def _summary_without_tombstone(self: GroupLog, group: int) -> GroupSummary:
    return replace(_SUMMARY(self, group), tombstone=None)


_SUMMARY = GroupLog.summary


MUTANTS = (
    Mutant("fsync skipped", Promise.DURABLE, patch(Journal, "sync", _syncs_nothing), (_JOURNAL, Simulation())),
    Mutant(
        "truncation not written", Promise.ALIKE, patch(Journal, "append_truncate", _truncates_in_memory_alone),
        (_JOURNAL, Simulation()),
    ),
    Mutant(
        "a snapshot's name never synced", Promise.WHOLE_SNAPSHOTS,
        patch(snapshots.SnapshotWriter, "finish_in_steps", _publishes_without_sync), (_SNAPSHOTS, _RECOVERY),
    ),
    Mutant(
        "a tombstone is deleted with its segment", Promise.ELECTED,
        patch(GroupLog, "summary", _summary_without_tombstone), (_TOMBSTONES,), removes_guard=True,
    ),
)  # fmt: skip
