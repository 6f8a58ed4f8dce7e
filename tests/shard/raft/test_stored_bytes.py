"""The fields of the journal and of snapshot files keep their order.

A round trip does not notice if the encoder and the decoder both swap two fields of the same size, nor does the
recording of the layouts. In these tests, the values ascend in the order of the fields.
"""

from __future__ import annotations

from struct import pack

from holdfast_shard.raft.segments import ENTRY, GroupSummary, Tombstone, encode_checkpoint, encode_header
from holdfast_shard.raft.snapshots import SnapshotStore
from holdfast_shard.raft.voters import VoterList
from tests.simulation.disk import SimDisk


def test_record_header_has_its_released_order() -> None:
    header = encode_header(ENTRY, write_number=3, synced=4, group=5, index=7, term=8, payload=b"", crc_start=0)
    assert header[4:] == pack("<IQQI4sQQ", len(header), 3, 4, 5, b"HFRE", 7, 8)


def test_segment_checkpoint_has_its_released_order() -> None:
    tombstone = Tombstone(index=9, term=10)
    summary = GroupSummary(group=3, term=4, voted_for=5, compacted_index=6, last_index=7, tombstone=tombstone)
    version, groups = 2, 1
    assert encode_checkpoint([summary]) == pack("<HI IQqQQ IQQ", version, groups, 3, 4, 5, 6, 7, 3, 9, 10)


def test_voter_list_has_its_released_order() -> None:
    assert VoterList(index=1, version=2, voters=(3, 4)).encode() == pack("<QQII", 1, 2, 3, 4)


def test_snapshot_header_has_its_released_order() -> None:
    snapshot = SnapshotStore(SimDisk(), group=2).begin(index=3, term=4).finish()
    expected = pack("<8sIQQ", b"HFSNAP01", 2, 3, 4)
    assert snapshot.read(0, len(expected)) == expected
