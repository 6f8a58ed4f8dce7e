"""Tests that complete snapshot files are used, and that damaged, unfinished or unexpected ones are not."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast_shard.raft.disk import Disk
from holdfast_shard.raft.disk_errors import DiskError, DiskFull
from holdfast_shard.raft.snapshots import Snapshot, SnapshotDamaged, SnapshotStore
from holdfast_shard.raft.voters import VoterList
from tests.simulation.disk import SimDisk

CHUNKS = (b"one", b"", b"three")


def taken(disk: Disk, index: int = 7, chunks: tuple[bytes, ...] = CHUNKS, group: int = 1) -> Snapshot:
    writer = SnapshotStore(disk, group).begin(index, 3)
    for chunk in chunks:
        writer.write(chunk)
    return writer.finish()


def found(disk: Disk, group: int = 1) -> Snapshot:
    snapshot = SnapshotStore(disk, group).latest()
    assert snapshot is not None
    return snapshot


@settings(deadline=None)
@given(chunks=st.lists(st.binary(max_size=5_000), max_size=20), seed=st.integers(0, 2**32), huge=st.booleans())
def test_finished_snapshot_survives_crash(chunks: list[bytes], seed: int, huge: bool) -> None:
    disk = SimDisk()
    if huge:
        chunks.append(bytes(3 << 20))
    taken(disk, chunks=tuple(chunks))
    disk.crash(Random(seed))
    snapshot = found(disk)
    assert (snapshot.index, snapshot.term, list(snapshot.chunks())) == (7, 3, chunks)


@given(seed=st.integers(0, 2**32), parts=st.integers(0, 12))
def test_crash_while_writing_leaves_old_or_new_snapshot(seed: int, parts: int) -> None:
    disk = SimDisk()
    taken(disk, 7)
    writer = SnapshotStore(disk, 1).begin(9, 3)
    for number in range(parts):
        writer.write(Random(number).randbytes(100_000))
    if parts > 10:
        writer.finish()
    disk.crash(Random(seed))
    assert found(disk).index == (9 if parts > 10 else 7)


def test_unfinished_snapshot_is_removed_at_next_start() -> None:
    disk = SimDisk()
    SnapshotStore(disk, 1).begin(7, 3).write(b"half")
    SnapshotStore(disk, 2).begin(7, 3).write(b"half")
    assert SnapshotStore(disk, 1).latest() is None
    assert len(disk.names()) == 1, "another group's draft must be kept"


def test_aborted_snapshot_leaves_no_file() -> None:
    disk = SimDisk()
    writer = SnapshotStore(disk, 1).begin(7, 3)
    writer.write(b"half")
    writer.abort()
    writer.abort()
    assert disk.names() == []


def test_leftover_draft_is_overwritten() -> None:
    disk = SimDisk()
    store = SnapshotStore(disk, 1)
    store.begin(7, 3).write(bytes(300_000))
    writer = store.begin(7, 3)
    writer.write(b"anew")
    assert list(writer.finish().chunks()) == [b"anew"]
    assert len(disk.names()) == 1


def test_oversized_chunk_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_shard.raft.snapshots.CHUNK_BYTES_MAX", 3)
    writer = SnapshotStore(SimDisk(), 1).begin(7, 3)
    writer.write(b"abc")
    with pytest.raises(ValueError, match="at most 3 bytes, got 4"):
        writer.write(b"abcd")


def test_new_snapshot_replaces_older_one_of_same_group_only() -> None:
    disk = SimDisk()
    taken(disk, 7)
    taken(disk, 3, group=11)
    taken(disk, 9)
    assert len(disk.names()) == 2
    assert found(disk).index == 9
    assert found(disk, 11).index == 3


def test_open_snapshot_stays_readable_after_being_replaced() -> None:
    disk = SimDisk()
    older = taken(disk, 7)
    raw = older.read(0, older.size)
    taken(disk, 9)
    assert older.read(0, older.size) == raw
    assert list(older.chunks()) == list(CHUNKS)


@given(position=st.floats(0, 1, exclude_max=True), mask=st.integers(1, 255))
def test_corrupt_byte_in_the_only_snapshot_is_reported_as_damage(position: float, mask: int) -> None:
    disk = SimDisk()
    size = taken(disk, chunks=(bytes(60), bytes(20))).size
    disk.rot(disk.names()[0], int(position * size), mask)
    with pytest.raises(SnapshotDamaged, match="no other snapshot is valid: replace this node"):
        SnapshotStore(disk, 1).latest()


def test_damaged_newest_snapshot_falls_back_to_older_one() -> None:
    disk = SimDisk()
    newer = taken(disk, 9)
    receiver = SnapshotStore(disk, 1).receive(7, 3, 1, 1)
    receiver.abort()
    source = SimDisk()
    sent = taken(source, 7)
    older = SnapshotStore(disk, 1).receive(7, 3, sent.size, sent.crc)
    older.write(sent.read(0, sent.size))
    older.finish()
    assert found(disk).index == 9
    disk.rot(disk.names()[-1], newer.size // 2)
    assert found(disk).index == 7


@pytest.mark.parametrize("cut", [1, 12, 50])
def test_truncated_snapshot_is_detected(cut: int) -> None:
    disk = SimDisk()
    snapshot = taken(disk, chunks=(bytes(60),))
    disk.truncate(disk.names()[0], snapshot.size - cut)
    with pytest.raises(SnapshotDamaged):
        SnapshotStore(disk, 1).latest()


def test_renamed_snapshot_is_detected() -> None:
    disk = SimDisk()
    taken(disk, 7)
    disk.rename(disk.names()[0], disk.names()[0].replace("7.", "8."))
    with pytest.raises(SnapshotDamaged, match="renamed"):
        SnapshotStore(disk, 1).latest()
    disk.rename(disk.names()[0], "snapshot-2-0000000000000007.snap")
    with pytest.raises(SnapshotDamaged, match="group 1, not 2"):
        SnapshotStore(disk, 2).latest()


def test_corruption_after_opening_is_detected_when_reading_chunks() -> None:
    disk = SimDisk()
    snapshot = taken(disk, chunks=(bytes(60), bytes(60)))
    disk.rot(disk.names()[0], 60)
    with pytest.raises(SnapshotDamaged, match="has a wrong checksum"):
        list(snapshot.chunks())


# Snapshots received from a leader.


def test_received_snapshot_is_accepted_only_if_intact() -> None:
    source, disk = SimDisk(), SimDisk()
    sent = taken(source)
    raw = sent.read(0, sent.size)
    store = SnapshotStore(disk, 1)
    for wrong in (raw[:-1], raw[:30] + b"X" + raw[31:], raw + b"X", b""):
        receiver = store.receive(7, 3, sent.size, sent.crc)
        receiver.write(wrong)
        with pytest.raises(SnapshotDamaged):
            receiver.finish()
        assert disk.names() == []
    receiver = store.receive(7, 3, sent.size, sent.crc)
    for at in range(0, len(raw), 5):
        receiver.write(raw[at : at + 5])
    assert list(receiver.finish().chunks()) == list(CHUNKS)
    disk.crash(Random(1))
    assert list(found(disk).chunks()) == list(CHUNKS)


@pytest.mark.parametrize(("index", "term", "group"), [(8, 3, 1), (7, 4, 1), (7, 3, 2)])
def test_received_snapshot_must_match_announced_index_term_and_group(index: int, term: int, group: int) -> None:
    sent = taken(SimDisk())
    disk = SimDisk()
    receiver = SnapshotStore(disk, group).receive(index, term, sent.size, sent.crc)
    receiver.write(sent.read(0, sent.size))
    with pytest.raises(SnapshotDamaged):
        receiver.finish()
    assert disk.names() == []


def test_discarding_received_snapshot_keeps_older_one() -> None:
    disk = SimDisk()
    taken(disk, 5)
    sent = taken(SimDisk(), 7)
    store = SnapshotStore(disk, 1)
    for usable in (False, True):
        receiver = store.receive(7, 3, sent.size, sent.crc)
        receiver.write(sent.read(0, sent.size))
        snapshot = receiver.finish()
        assert len(disk.names()) == 2
        if not usable:
            snapshot.discard()
            assert found(disk).index == 5
    store.remove_older(snapshot.index)
    assert found(disk).index == 7
    assert len(disk.names()) == 1


@pytest.mark.parametrize(("voters", "magic"), [(None, b"HFSNAP01"), (VoterList((1, 4, 9), 5, 12), b"HFSNAP02")])
def test_voter_list_travels_with_snapshot_and_is_hidden_from_state_machine(voters, magic) -> None:
    writer = SnapshotStore(SimDisk(), 1).begin(7, 3, voters)
    writer.write(b"state")
    sent, disk = writer.finish(), SimDisk()
    assert sent.read(0, 8) == magic
    receiver = SnapshotStore(disk, 1).receive(7, 3, sent.size, sent.crc)
    receiver.write(sent.read(0, sent.size))
    for snapshot in (sent, receiver.finish(), found(disk)):
        assert (snapshot.voters, list(snapshot.chunks())) == (voters, [b"state"])


@pytest.mark.parametrize("voters", [(), (2, 1), (1, 1)])
def test_snapshot_with_invalid_voter_list_is_damaged(voters) -> None:
    disk = SimDisk()
    SnapshotStore(disk, 1).begin(7, 3, VoterList(voters, 5, 1)).finish()
    with pytest.raises(SnapshotDamaged, match="a voter list must"):
        found(disk)


# Failures.


def test_full_disk_raises_disk_full_and_keeps_older_snapshot() -> None:
    disk = SimDisk(capacity_bytes=100_000)
    taken(disk, 5)
    writer = SnapshotStore(disk, 1).begin(7, 3)
    writer.write(bytes(200_000))
    with pytest.raises(DiskFull, match="disk full"):
        writer.finish()
    assert found(disk).index == 5
    assert len(disk.names()) == 1, "the partial file must be removed to free space"


def test_failed_sync_publishes_no_snapshot() -> None:
    disk = SimDisk()
    taken(disk, 5)
    writer = SnapshotStore(disk, 1).begin(7, 3)
    disk.failing_syncs = 1
    with pytest.raises(DiskError, match="cannot sync"):
        writer.finish()
    assert found(disk).index == 5


def test_large_snapshot_is_synced_incrementally() -> None:
    disk = SimDisk()
    writer = SnapshotStore(disk, 1).begin(7, 3)
    for _ in range(20):
        writer.write(bytes(1 << 20))
    assert disk.syncs >= 4, "the final sync must not have to write the whole file"
