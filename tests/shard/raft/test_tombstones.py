"""Tests of what the journal and the snapshot files keep of a deleted replica."""

from __future__ import annotations

from random import Random

import pytest

from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.recovery import RecoveredGroup
from holdfast_shard.raft.segments import HEADER_BYTES, Tombstone
from holdfast_shard.raft.snapshots import SnapshotStore
from tests.simulation.disk import SimDisk


def commit(journal: Journal) -> None:
    journal.flush()
    journal.sync()


def with_replica(disk: SimDisk) -> Journal:
    """Return a journal in which group 2 has voted for node 3 in term 6, and has a log that ends at (9, 5)."""
    journal, _ = Journal.open(disk, segment_bytes=1024)
    journal.append_vote(2, 6, 3)
    for index in range(2, 10):
        journal.append_entry(2, index, 5, bytes(200))
    return journal


def fill_segments(journal: Journal) -> None:
    """Fill several segments with entries of another group that are not needed any longer."""
    for index in range(2, 30):
        journal.append_entry(1, index, 1, bytes(200))
        journal.mark_compacted(1, index)
        commit(journal)


def header_version(disk: SimDisk) -> int:
    started = [data for data in map(disk.read, disk.names()) if data]
    return started[-1][HEADER_BYTES]


def test_term_vote_and_tombstone_outlive_their_segments() -> None:
    disk = SimDisk()
    journal = with_replica(disk)
    journal.append_tombstone(2, 9, 5)
    fill_segments(journal)
    assert len(disk.names()) <= 2
    disk.crash(Random(1))
    journal, recovered = Journal.open(disk)
    assert recovered[2] == journal.stored(2) == RecoveredGroup(6, 3, tombstone=Tombstone(9, 5))


def test_second_deletion_does_not_lower_the_tombstone() -> None:
    journal = with_replica(SimDisk())
    journal.append_tombstone(2, 9, 5)
    journal.append_tombstone(2, 0, 0)
    assert journal.stored(2).tombstone == Tombstone(9, 5)


def test_snapshot_of_later_term_starts_new_log_even_at_lower_index() -> None:
    disk = SimDisk()
    journal = with_replica(disk)
    journal.append_tombstone(2, 9, 5)
    journal.append_snapshot_start(2, 4, 6)
    journal.append_entry(2, 5, 6, b"new")
    commit(journal)
    journal, recovered = Journal.open(disk)
    assert recovered[2] == RecoveredGroup(6, 3, compacted_index=4)
    assert (journal.indices(2), journal.read_entry(2, 5)) == ((5, 5), (6, b"new"))


def test_segment_headers_stay_readable_by_earlier_releases_until_a_replica_is_deleted() -> None:
    disk = SimDisk()
    journal = with_replica(disk)
    commit(journal)
    assert header_version(disk) == 1
    journal.append_tombstone(2, 9, 5)
    fill_segments(journal)
    assert header_version(disk) == 2


@pytest.mark.parametrize(
    ("index", "term", "is_state"), [(8, 5, False), (12, 4, False), (9, 5, True), (10, 5, True), (4, 6, True)]
)
def test_snapshot_beside_tombstone_is_used_if_admitted_and_deleted_otherwise(index, term, is_state) -> None:
    disk = SimDisk()
    for group in (1, 2):
        SnapshotStore(disk, group).begin(index, term).finish()
    assert (SnapshotStore(disk, 2).latest(Tombstone(9, 5)) is not None) == is_state
    disk.crash(Random(1))
    assert (SnapshotStore(disk, 2).latest() is not None) == is_state
    assert SnapshotStore(disk, 1).latest() is not None
