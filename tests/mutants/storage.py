"""Bugs of the journal and of snapshot files."""

from __future__ import annotations

from dataclasses import replace

from holdfast_shard.raft import segments, snapshots
from holdfast_shard.raft.disk_errors import DiskError, JournalFailed
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.segments import LOG_KEPT, SNAPSHOT_START, GroupLog, GroupSummary, Tombstone
from holdfast_shard.raft.snapshots import Snapshot, SnapshotReceiver, SnapshotStore, SnapshotWriter
from holdfast_shard.raft.voters import VoterList
from tests.shard.raft.journal_bugs import BUGS

from .mutant import Mutant, Promise, Selection, Simulation, patch

_JOURNAL = Selection(("tests/shard/raft/test_journal.py",))
_SNAPSHOTS = Selection(("tests/shard/raft/test_snapshots.py",))
_TOMBSTONES = Selection(("tests/shard/raft/test_tombstones.py",))
_RECOVERY = Selection(("tests/shard/raft/test_recovery.py", "tests/shard/raft/test_random_schedules.py"))


# The journal.


def _syncs_nothing(self: Journal) -> int:
    self.durable = self.flushed
    return self.durable


def _acknowledges_what_came_meanwhile(self: Journal) -> int:
    _SYNC(self)
    self.durable = self.flushed
    return self.durable


def _tries_again_after_a_failure(self: Journal, error: DiskError) -> JournalFailed:
    failed = _FAILED(self, error)
    self._failure = None
    return failed


def _truncates_in_memory_alone(self: Journal, group: int, from_index: int) -> int:
    self._groups[group].truncate(from_index)
    return self.appended


def _keeps_any_tail(self: Journal, group: int, index: int, term: int) -> int:
    log = self._groups.setdefault(group, GroupLog())
    number = self._append(SNAPSHOT_START, group, index, term, LOG_KEPT)
    log.restart_at_snapshot(index, kept=True)
    return number


_SYNC, _FAILED = Journal.sync, Journal._record_failure


# Snapshot files.


def _seals_without_sync(self: snapshots._Draft) -> None:
    self._flush()
    assert self._file is not None
    self._file.close()


def _publishes_without_sync(self: snapshots._Draft) -> None:
    self.disk.rename(self.temporary, self.name)
    self._file = None


def _removes_the_older_first(
    self: SnapshotStore, index: int, term: int, voters: VoterList | None = None
) -> SnapshotWriter:
    self.remove_older(index)
    return _BEGIN(self, index, term, voters)


def _takes_any_snapshot(self: SnapshotReceiver) -> Snapshot:
    self._draft.seal()
    self._draft.publish()
    return self._store.verify(self._draft.name)


def _believes_every_file(self: SnapshotStore, name: str) -> Snapshot:
    file = self._disk.open(name)
    begin = file.read(0, snapshots._HEADER.size)
    _, _, index, term = snapshots._HEADER.unpack(begin.ljust(snapshots._HEADER.size, b"\0"))
    return Snapshot(self._disk, file, name, index, term, 0, None)


_BEGIN = SnapshotStore.begin


# Tombstones.


def _forgets_the_vote(self: GroupLog, tombstone: Tombstone) -> None:
    _DELETE(self, tombstone)
    self.voted_for = None


def _summary_without_tombstone(self: GroupLog, group: int) -> GroupSummary:
    return replace(_SUMMARY(self, group), tombstone=None)


def _overwrites_the_tombstone(self: Journal, group: int, index: int, term: int) -> int:
    self._groups.get(group, GroupLog()).tombstone = None
    return _APPEND_TOMBSTONE(self, group, index, term)


def _no_snapshot_beside_a_tombstone(self: SnapshotStore, tombstone: Tombstone | None = None) -> Snapshot | None:
    return None if tombstone else _LATEST(self)


_DELETE, _SUMMARY = GroupLog.delete, GroupLog.summary
_APPEND_TOMBSTONE, _LATEST = Journal.append_tombstone, SnapshotStore.latest


MUTANTS = (
    *(Mutant(f"journal: {name}", Promise.DURABLE, apply, (_JOURNAL,)) for name, apply in BUGS.items()),
    Mutant("fsync skipped", Promise.DURABLE, patch(Journal, "sync", _syncs_nothing), (_JOURNAL, Simulation())),
    Mutant(
        "a sync acknowledges what came while it ran", Promise.DURABLE,
        patch(Journal, "sync", _acknowledges_what_came_meanwhile), (_JOURNAL,),
    ),
    Mutant(
        "a failed sync tried again", Promise.DURABLE,
        patch(Journal, "_record_failure", _tries_again_after_a_failure), (_JOURNAL,),
    ),
    Mutant(
        "truncation not written", Promise.ALIKE, patch(Journal, "append_truncate", _truncates_in_memory_alone),
        (_JOURNAL, Simulation()),
    ),
    Mutant(
        "a start keeps the tail of another history", Promise.ALIKE,
        patch(Journal, "append_snapshot_start", _keeps_any_tail),
        (_JOURNAL,),
    ),
    Mutant(
        "bytes of a payload taken for a record", Promise.DURABLE,
        patch(segments, "is_valid_record", lambda *_: True), (_JOURNAL,),
    ),
    Mutant(
        "nothing proves the last record", Promise.DURABLE,
        patch(Journal, "append_sync_record", lambda self: self.appended), (_JOURNAL,),
    ),
    Mutant(
        "a snapshot renamed before it is synced", Promise.WHOLE_SNAPSHOTS,
        patch(snapshots._Draft, "seal", _seals_without_sync), (_SNAPSHOTS,),
    ),
    Mutant(
        "a snapshot's name never synced", Promise.WHOLE_SNAPSHOTS,
        patch(snapshots._Draft, "publish", _publishes_without_sync), (_SNAPSHOTS, _RECOVERY),
    ),
    Mutant(
        "the older snapshot removed first", Promise.WHOLE_SNAPSHOTS,
        patch(SnapshotStore, "begin", _removes_the_older_first),
        (_SNAPSHOTS,),
    ),
    Mutant(
        "a received snapshot not compared with the one announced", Promise.WHOLE_SNAPSHOTS,
        patch(SnapshotReceiver, "finish", _takes_any_snapshot), (_SNAPSHOTS,),
    ),
    Mutant(
        "a damaged snapshot read as whole", Promise.WHOLE_SNAPSHOTS,
        patch(SnapshotStore, "verify", _believes_every_file),
        (_SNAPSHOTS,),
    ),
    Mutant(
        "the journal drops the vote of a deleted replica", Promise.ELECTED,
        patch(GroupLog, "delete", _forgets_the_vote), (_TOMBSTONES,),
    ),
    Mutant(
        "a tombstone is deleted with its segment", Promise.ELECTED,
        patch(GroupLog, "summary", _summary_without_tombstone), (_TOMBSTONES,),
    ),
    Mutant(
        "a second deletion lowers the tombstone", Promise.ELECTED,
        patch(Journal, "append_tombstone", _overwrites_the_tombstone), (_TOMBSTONES,),
    ),
    Mutant(
        "a deleted replica starts from its old snapshot", Promise.ELECTED,
        patch(SnapshotStore, "latest", lambda self, tombstone=None: _LATEST(self)), (_TOMBSTONES,),
    ),
    Mutant(
        "a tombstone hides the snapshot that was acknowledged after it", Promise.KEPT,
        patch(SnapshotStore, "latest", _no_snapshot_beside_a_tombstone), (_TOMBSTONES,),
    ),
)  # fmt: skip
