"""Tests that recovery rejects a journal whose records have valid checksums but contradict each other."""

from __future__ import annotations

import pytest

from holdfast_shard.raft.disk_errors import DiskError
from holdfast_shard.raft.recovery import JournalDamaged, Recovery
from holdfast_shard.raft.segments import (
    COMPACTED,
    ENTRY,
    SEGMENT,
    TOMBSTONE,
    TRUNCATE,
    crc_seed,
    encode_checkpoint,
    encode_header,
    segment_name,
)
from tests.simulation.disk import SimDisk


def disk_of(*records: tuple[bytes, int]) -> SimDisk:
    """Return a disk with one journal segment that has a record of group 1 for each (kind, index)."""
    content = b""
    checkpoint = encode_checkpoint([])
    for number, (kind, index) in enumerate([(SEGMENT, 0), *records], start=1):
        payload = checkpoint if kind == SEGMENT else b""
        content += encode_header(kind, 1, number, number - 1, index, 1, payload, crc_seed(1, len(content))) + payload
    disk = SimDisk()
    disk.write_atomic(segment_name(1), content)
    return disk


def test_journal_that_truncates_a_committed_entry_is_rejected() -> None:
    entries = [(ENTRY, index) for index in (1, 2, 3)]
    assert Recovery(disk_of(*entries, (COMPACTED, 2), (TRUNCATE, 3))).recovered()[1].compacted_index == 2
    with pytest.raises(JournalDamaged, match=r"byte \d+: group 1: committed entry 2 is truncated"):
        Recovery(disk_of(*entries, (COMPACTED, 2), (TRUNCATE, 2)))


def test_gap_between_entries_is_rejected() -> None:
    with pytest.raises(JournalDamaged, match="entry 3 follows entry 1"):
        Recovery(disk_of((ENTRY, 1), (ENTRY, 3)))


def test_entry_directly_after_a_tombstone_is_rejected() -> None:
    with pytest.raises(JournalDamaged, match="entry 2 follows a tombstone"):
        Recovery(disk_of((ENTRY, 1), (TOMBSTONE, 1), (ENTRY, 2)))


def test_unknown_record_kind_is_blamed_on_another_software_release() -> None:
    with pytest.raises(DiskError, match="another release"):
        Recovery(disk_of((b"HFR?", 1)))
