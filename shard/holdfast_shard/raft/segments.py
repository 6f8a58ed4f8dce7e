"""The record format of the journal's segment files, and the index of which segments contain live entries.

docs/internals/journal-format.md specifies the format.

The binary layouts and the tags are stored. A change needs a new format version, and old files must remain readable.
"""

from __future__ import annotations

import re
import struct
import zlib
from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

HEADER: Final = struct.Struct("<IIQQI4sQQ")
"""The record header: CRC, total record length, write number, highest synced write number, group, kind, index, term."""
_AFTER_CRC: Final = struct.Struct("<IQQI4sQQ")
HEADER_BYTES: Final = HEADER.size

_MAGIC: Final = b"HFR"
_MAGIC_OFFSET: Final = 28
SEGMENT: Final = b"HFRS"
ENTRY: Final = b"HFRE"
TRUNCATE: Final = b"HFRT"
VOTE: Final = b"HFRV"
SNAPSHOT_START: Final = b"HFRB"
COMPACTED: Final = b"HFRR"
RELOCATED_ENTRY: Final = b"HFRC"
SYNC_RECORD: Final = b"HFRM"
TOMBSTONE: Final = b"HFRD"

_KINDS: Final = frozenset(
    {SEGMENT, ENTRY, TRUNCATE, VOTE, SNAPSHOT_START, COMPACTED, RELOCATED_ENTRY, SYNC_RECORD, TOMBSTONE}
)
_UNSYNCED_RECORDS_MAX: Final = 1 << 24
"""An upper bound on the number of records that are written between two syncs."""
_WORK_FACTOR: Final = 16
"""The limit on the bytes that are checksummed while searching a damaged segment for valid records, as a multiple of the
segment's size."""
SYNCED_UNKNOWN: Final = 1 << 63
"""The result of `highest_synced_write` when the search was abandoned. It is higher than any real write number."""

LOG_KEPT: Final = b"\x01"
"""The payload of a START record when the log already contained the snapshot's last entry. It means that the entries
after that one are kept."""
LOG_REPLACED: Final = b"\x00"

_VERSION: Final = 1
_VERSION_WITH_TOMBSTONES: Final = 2
"""The version of a segment header that lists tombstones. All other headers keep the version that older releases
read."""
_CHECKPOINT: Final = struct.Struct("<HI")
_GROUP: Final = struct.Struct("<IQqQQ")
_TOMBSTONE: Final = struct.Struct("<IQQ")
_NO_VOTE: Final = -1


_FILE_NAME_PATTERN: Final = re.compile(r"journal-([0-9a-f]{16})\.log")


@dataclass(frozen=True, slots=True)
class Tombstone:
    """The position of the last entry that a deleted replica had.

    A leader may have counted the replica's acknowledgement of that entry. If the replica returned with an older state,
    it could help to elect a leader that lacks the entry.
    """

    index: int
    term: int

    def is_covered_by(self, index: int, term: int) -> bool:
        """Return whether a log that ends at (index, term) is at least as up to date as the deleted one."""
        return (term, index) >= (self.term, self.index)


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """The state of one group as stored in a segment's first record. It allows recovery without the earlier segments."""

    group: int
    term: int
    voted_for: int | None
    compacted_index: int
    """The index up to which entries may be missing, because a snapshot covers them."""
    last_index: int
    """The last index of the log, or 0 if the log is empty."""
    tombstone: Tombstone | None = None


def crc_seed(segment: int, offset: int) -> int:
    """Return the initial CRC value for a record at this position, so that a record is valid only where it was written.

    As a result, payload bytes that a client has chosen are never mistaken for a record.
    """
    return (segment * 0x9E3779B1 & 0xFFFFFFFF) ^ offset


def encode_header(
    kind: bytes, group: int, write_number: int, synced: int, index: int, term: int, payload: bytes, crc_start: int
) -> bytes:
    rest = _AFTER_CRC.pack(HEADER_BYTES + len(payload), write_number, synced, group, kind, index, term)
    return zlib.crc32(payload, zlib.crc32(rest, crc_start)).to_bytes(4, "little") + rest


def is_valid_record(data: bytes, offset: int, segment: int) -> bool:
    """Return whether a complete record with a valid CRC starts at `offset`."""
    if offset < 0 or offset + HEADER_BYTES > len(data):
        return False
    crc, length = struct.unpack_from("<II", data, offset)
    if length < HEADER_BYTES or offset + length > len(data):
        return False
    return bool(zlib.crc32(memoryview(data)[offset + 4 : offset + length], crc_seed(segment, offset)) == crc)


def highest_synced_write(data: bytes, offset: int, segment: int, first_write: int) -> int:
    """Return the highest "synced" field of any valid record at or after `offset`, or 0 if there is no such record.

    `first_write` is the lowest write number that such a record can have. If so many byte sequences resemble records
    that checking them all would take too long, return `SYNCED_UNKNOWN`, which means that a synced record may exist.
    """
    highest = 0
    bytes_left = _WORK_FACTOR * len(data)
    magic_offset = data.find(_MAGIC, offset)
    while magic_offset >= 0:
        start = magic_offset - _MAGIC_OFFSET
        next_offset = magic_offset + 1
        if start >= offset and _is_plausible_header(data, start, first_write):
            _, length, _, synced, *_ = HEADER.unpack_from(data, start)
            bytes_left -= length
            if bytes_left < 0:
                return SYNCED_UNKNOWN
            if is_valid_record(data, start, segment):
                highest = max(highest, synced)
                offset = next_offset = start + length
        magic_offset = data.find(_MAGIC, next_offset)
    return highest


def _is_plausible_header(data: bytes, start: int, first_write: int) -> bool:
    """Return whether the header is plausible. This skips the CRC, because a payload can contain many fake headers."""
    if start + HEADER_BYTES > len(data):
        return False
    _, length, write_number, synced, _, kind, _, _ = HEADER.unpack_from(data, start)
    fits = HEADER_BYTES <= length <= len(data) - start
    return bool(
        fits
        and kind in _KINDS
        and first_write <= write_number < first_write + _UNSYNCED_RECORDS_MAX
        and synced < write_number
    )


def encode_checkpoint(summaries: list[GroupSummary]) -> bytes:
    tombstones = [_TOMBSTONE.pack(s.group, s.tombstone.index, s.tombstone.term) for s in summaries if s.tombstone]
    parts = [_CHECKPOINT.pack(_VERSION_WITH_TOMBSTONES if tombstones else _VERSION, len(summaries))]
    for s in summaries:
        voted_for = _NO_VOTE if s.voted_for is None else s.voted_for
        parts.append(_GROUP.pack(s.group, s.term, voted_for, s.compacted_index, s.last_index))
    return b"".join(parts + tombstones)


def decode_checkpoint(payload: bytes) -> list[GroupSummary]:
    """Decode a segment header. Raise ValueError if it is malformed or has an unknown version."""
    if len(payload) < _CHECKPOINT.size:
        raise ValueError("the segment header is too short")
    version, count = _CHECKPOINT.unpack_from(payload)
    if version not in (_VERSION, _VERSION_WITH_TOMBSTONES):
        raise ValueError(
            f"journal version {version} is not supported; this release reads versions {_VERSION} and "
            f"{_VERSION_WITH_TOMBSTONES}"
        )
    end = _CHECKPOINT.size + count * _GROUP.size
    if len(payload) < end or (len(payload) - end) % _TOMBSTONE.size:
        raise ValueError("the segment header has the wrong length")
    tombstones = {group: Tombstone(index, term) for group, index, term in _TOMBSTONE.iter_unpack(payload[end:])}
    summaries = [
        GroupSummary(
            group, term, None if voted_for == _NO_VOTE else voted_for, compacted_index, last, tombstones.get(group)
        )
        for group, term, voted_for, compacted_index, last in _GROUP.iter_unpack(payload[_CHECKPOINT.size : end])
    ]
    if encode_checkpoint(summaries) != payload:
        raise ValueError("the tombstones in the segment header do not match its version or its groups")
    return summaries


def encode_vote(voted_for: int | None) -> int:
    """Encode a vote for the index field of a record: the node number plus one, or 0 for no vote."""
    return 0 if voted_for is None else voted_for + 1


def decode_vote(index: int) -> int | None:
    return index - 1 if index else None


def segment_name(number: int) -> str:
    return f"journal-{number:016x}.log"


def segment_number(name: str) -> int | None:
    match = _FILE_NAME_PATTERN.fullmatch(name)
    return int(match[1], 16) if match else None


def pack_extent(offset: int, length: int) -> int:
    """Return a record's offset in its segment and its length as one positive integer of 64 bits."""
    return offset << 32 | length


def extent_offset(extent: int) -> int:
    return extent >> 32


def extent_length(extent: int) -> int:
    return extent & 0xFFFFFFFF


class Run:
    """A range of consecutive live entries that have the same term and are stored in the same segment."""

    __slots__ = ("first", "last", "segment", "size_bytes", "term")

    def __init__(self, segment: int, first: int, last: int, term: int, size_bytes: int) -> None:
        self.segment = segment
        self.first = first
        self.last = last
        self.term = term
        self.size_bytes = size_bytes

    def shrink_to(self, first: int, last: int) -> None:
        """Shrink the run to the range from `first` to `last`.

        The size is reduced proportionally. An estimate is enough, because it only decides when to carry entries
        forward.
        """
        count = self.last - self.first + 1
        self.first = max(self.first, first)
        self.last = min(self.last, last)
        self.size_bytes = self.size_bytes * max(self.last - self.first + 1, 0) // count


class GroupLog:
    """The journal's bookkeeping for one group: its term, its vote and the locations of its live entries.

    Invariants: `runs` are contiguous, ascending and cover exactly (released, last], and `extents` has one item for each
    of those entries. `compacted_index` never decreases, except that a tombstone resets it and `last_index` to 0.
    """

    __slots__ = ("_open_run", "compacted_index", "extents", "last_index", "runs", "term", "tombstone", "voted_for")

    def __init__(self) -> None:
        self.term = 0
        self.voted_for: int | None = None
        self.compacted_index = 0
        self.last_index = 0
        """The last index of the log, or 0 before the first ENTRY or START record."""
        self.tombstone: Tombstone | None = None
        """The tombstone of the deleted replica, until a snapshot starts a new log."""
        self.runs: list[Run] = []
        self.extents = array("Q")
        """The position of each entry's record in its segment (`pack_extent`). The last is that of `last_index`."""
        self._open_run: Run | None = None
        """The run of consecutive entries that the next appended entry may extend."""

    @property
    def first_index(self) -> int:
        """The index of the first entry whose location is known, or the one after `last_index` if there is none."""
        return self.last_index + 1 - len(self.extents)

    def append(self, index: int, term: int, segment: int, extent: int) -> None:
        self.extents.append(extent)
        run, size_bytes = self._open_run, extent_length(extent)
        if run is not None and run.term == term and run.segment == segment:
            run.last = index
            run.size_bytes += size_bytes
        else:
            if self.last_index == 0:
                self.compacted_index = index - 1
            self._open_run = Run(segment, index, index, term, size_bytes)
            self.runs.append(self._open_run)
        self.last_index = index

    def run_of(self, index: int) -> Run | None:
        for run in self.runs:
            if run.first <= index <= run.last:
                return run
        return None

    def term_at(self, index: int) -> int | None:
        run = self.run_of(index)
        return None if run is None else run.term

    def truncate(self, from_index: int) -> None:
        assert self.compacted_index < from_index, "released entries are committed and must not be truncated"
        self._shrink_runs(self.compacted_index + 1, from_index - 1)
        self.last_index = min(self.last_index, from_index - 1)

    def restart_at_snapshot(self, index: int, *, kept: bool) -> None:
        """Start the log after a snapshot at `index`. The later entries remain only if `kept` is true."""
        if index <= self.compacted_index:
            return
        if kept:
            self.mark_compacted(index)
        else:
            self.runs.clear()
            del self.extents[:]
            self._open_run = None
            self.compacted_index = self.last_index = index
            self.tombstone = None

    def delete(self, tombstone: Tombstone) -> None:
        """Replace the log with a tombstone. The term and the vote stay."""
        self.runs.clear()
        del self.extents[:]
        self._open_run = None
        self.compacted_index = self.last_index = 0
        self.tombstone = tombstone

    def mark_compacted(self, index: int) -> None:
        index = min(index, self.last_index)
        if index > self.compacted_index:
            self.compacted_index = index
            self._shrink_runs(index + 1, self.last_index)

    def _shrink_runs(self, first: int, last: int) -> None:
        """Forget the locations of all entries outside the indices `first` to `last`."""
        known = self.first_index
        self.extents = self.extents[max(first - known, 0) : max(last + 1 - known, 0)]
        for run in self.runs:
            run.shrink_to(first, last)
        self.runs = [run for run in self.runs if run.first <= run.last]
        self._open_run = None

    def first_index_in(self, segment: int) -> int | None:
        """Return the lowest index of the live entries that are stored in `segment`, or None if there is none."""
        for run in self.runs:
            if run.segment == segment:
                return run.first
        return None

    def relocate(self, index: int, segment: int, extent: int) -> None:
        """Record that the entry at `index`, which is the first of its run, has been copied to `segment`."""
        self.extents[index - self.first_index] = extent
        size_bytes = extent_length(extent)
        position = next(position for position, run in enumerate(self.runs) if run.first == index)
        old = self.runs[position]
        previous = self.runs[position - 1] if position else None
        if previous is not None and previous.segment == segment and previous.term == old.term:
            previous.last = index
            previous.size_bytes += size_bytes
            pieces = []
        else:
            pieces = [Run(segment, index, index, old.term, size_bytes)]
        if index < old.last:
            old.shrink_to(index + 1, old.last)
            pieces.append(old)
        elif old is self._open_run:
            self._open_run = None
        self.runs[position : position + 1] = pieces

    def prepend(self, records: Iterable[tuple[int, int, int, int]]) -> None:
        """Insert entries, given as (index, term, segment, extent), before the first run."""
        later_runs, later_extents, last = self.runs, self.extents, self.last_index
        self.runs, self.extents, self._open_run = [], array("Q"), None
        for record in records:
            self.append(*record)
        self.runs += later_runs
        self.extents.extend(later_extents)
        self.last_index, self._open_run = last, None

    def summary(self, group: int) -> GroupSummary:
        return GroupSummary(group, self.term, self.voted_for, self.compacted_index, self.last_index, self.tombstone)
