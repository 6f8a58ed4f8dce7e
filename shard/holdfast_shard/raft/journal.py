"""The journal: a write-ahead log with the terms, votes and entries of all groups on a node, so that one disk sync
covers them all.

Every record that `sync` has confirmed is recovered, in order, after any crash, and recovery never returns a record that
was not written. A damaged journal is rejected rather than repaired (see `recovery`). After a failed write or sync, the
journal is unusable until the process restarts.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from .disk import AppendFile, Disk, ReadFile
from .disk_errors import DiskError, DiskFull, JournalFailed, JournalFull
from .recovery import RecoveredGroup, Recovery, TornTail
from .segments import (
    COMPACTED,
    ENTRY,
    HEADER_BYTES,
    LOG_KEPT,
    LOG_REPLACED,
    RELOCATED_ENTRY,
    SEGMENT,
    SNAPSHOT_START,
    SYNC_RECORD,
    TOMBSTONE,
    TRUNCATE,
    VOTE,
    GroupLog,
    Tombstone,
    crc_seed,
    encode_checkpoint,
    encode_header,
    encode_vote,
    extent_length,
    extent_offset,
    pack_extent,
    segment_name,
)

SEGMENT_BYTES: Final = 64 << 20
SEGMENT_BYTES_MAX: Final = 1 << 30
SMALL_SEGMENT_BYTES: Final = 1 << 20
"""The size of a segment while the logs are short. A start verifies all segments, so they must be few and small then."""
SEGMENT_OVERRUN_FACTOR: Final = 4
"""The factor by which a segment may exceed its size while the next one could not start without delaying a commit."""
RELOCATE_STEP_FACTOR: Final = 4
"""The amount of live entries that an append copies from an old segment to the end of the journal (carries forward), as
a multiple of its own size. Copying is then faster than the journal grows."""
SEGMENTS_KEPT: Final = 4
"""The number of segments that the journal may have before live entries are copied out of old segments. Segments grow
with the logs, so that the live entries fill about as many."""
GARBAGE_FACTOR: Final = 2
"""The ratio of total to live bytes above which live entries are copied out of old segments. With this ratio, copying at
most doubles the amount written."""


Work = Callable[[], None]


def _run_now(work: Work) -> None:
    work()


def _damage_error(name: str, offset: int) -> DiskError:
    return DiskError(f"{name}: the record at byte {offset} was damaged after it was written")


class Journal:
    """The write-ahead log of a node.

    One `sync` at a time may run concurrently in another thread. All other methods must be called from a single thread.
    The directory's syncs for new and obsolete segments are passed to `run_aside`, so that no commit waits for them. It
    may run them in a further thread, in order.

    Each record has a write number, which increases by one per record and continues across restarts. Invariant: durable
    <= flushed <= appended.
    """

    def __init__(self, disk: Disk, segment_bytes: int, recovery: Recovery, run_aside: Callable[[Work], None]) -> None:
        self._disk = disk
        self._run_aside = run_aside
        self._segment_bytes_max = segment_bytes
        self._segment_bytes = min(segment_bytes, SMALL_SEGMENT_BYTES)
        self.torn_tail: TornTail | None = recovery.torn_tail
        """The torn tail that `open` removed from the end of the journal, if any. This data was incomplete and never
        acknowledged."""
        self.appended = self.flushed = self.durable = recovery.last_write_number
        self.syncs = 0
        """The number of syncs since the journal was opened, not counting calls that had nothing to sync."""
        self._groups = recovery.groups
        self._segment_sizes = recovery.segment_sizes
        """The size in bytes of each segment except the current one, oldest first."""
        self._segment = recovery.last_segment
        self._crc_base = crc_seed(self._segment, 0)
        self._position = 0
        self._segment_start = 0
        """The offset just after the current segment's header. A segment is not rotated until it has a record there."""
        self._buffers: list[bytes] = []
        self._failure: str | None = None
        self._is_disk_full = False
        self.ends_with_sync_record = False
        """Whether the last record is a sync record, which proves that the record before it was synced."""
        self._next_file: AppendFile | None = None
        """The empty file of the next segment, which is created when the current one is full."""
        self._pending_deletions: list[tuple[int, int]] = []
        """The segments to delete, oldest first, each with the write number that must be durable before the deletion."""
        self._emptied_segment = 0
        """The oldest segment, while its live entries are being copied forward. Otherwise 0."""
        self._discarded_segment = 0
        """The highest segment that must be deleted however little garbage it has."""
        self._readers: dict[int, ReadFile] = {}
        """The segments from which `read_entry` has read."""
        # The following attributes are shared with the threads that sync.
        self._lock = threading.Lock()
        self._sealed_files: list[AppendFile] = []
        """The files of earlier segments that have unsynced records."""
        self._named_segment = self._segment
        """The highest segment whose name is durable."""
        self._file: AppendFile | None = None

    @staticmethod
    def open(
        disk: Disk, *, segment_bytes: int = SEGMENT_BYTES, run_aside: Callable[[Work], None] = _run_now
    ) -> tuple[Journal, dict[int, RecoveredGroup]]:
        """Recover the journal, remove a torn tail, and make all recovered records durable.

        Raises JournalDamaged if an acknowledged record is missing or corrupt, and JournalFailed or DiskError on I/O
        errors.
        """
        assert 1024 <= segment_bytes <= SEGMENT_BYTES_MAX
        recovery = Recovery(disk)
        journal = Journal(disk, segment_bytes, recovery, run_aside)
        journal._reopen(recovery)
        return journal, recovery.recovered()

    def _reopen(self, recovery: Recovery) -> None:
        try:
            if self._segment == 0:
                self._start_segment()
                self.flush()
                self.sync()
            else:
                self._file = self._disk.append(segment_name(self._segment), ahead=True)
                self._position = self._file.size
                # After a kill or a failed sync, records may exist only in the page cache. After a failed sync their
                # pages even look clean. Rewrite and sync these records before relying on them.
                self._disk.sync_directory()
                for name, offset in recovery.unsynced_offsets():
                    self._disk.write_again(name, offset)
                self._collect_garbage()
        except DiskError as error:
            raise self._record_failure(error) from error

    def stored(self, group: int) -> RecoveredGroup:
        """Return the term, vote and tombstone of a group that has no log here, so that a new replica continues from
        them."""
        log = self._groups.get(group) or GroupLog()
        assert log.last_index == 0, "the group still has a log"
        return RecoveredGroup.of(log)

    # Reading.

    def indices(self, group: int) -> tuple[int, int]:
        """Return the first and the last index of a group's live entries. The first is higher if there are none."""
        log = self._groups.get(group) or GroupLog()
        return log.first_index, log.last_index

    def term_at(self, group: int, index: int) -> int | None:
        return self._groups[group].term_at(index)

    def payload_sizes(self, group: int, first: int, last: int) -> list[int]:
        """Return the size of each live entry from `first` to `last`, without reading the disk."""
        log = self._groups[group]
        extents = log.extents[first - log.first_index : last + 1 - log.first_index]
        return [extent_length(extent) - HEADER_BYTES for extent in extents]

    def read_entry(self, group: int, index: int) -> tuple[int, bytes]:
        """Read the term and the payload of a live entry. Raise JournalFailed if its record is unreadable or damaged."""
        log = self._groups[group]
        run = log.run_of(index)
        assert run is not None, "the entry has been compacted"
        extent: int = log.extents[index - log.first_index]
        try:
            record = self._read_record(run.segment, extent_offset(extent), extent_length(extent))
        except DiskError as error:
            raise self._record_failure(error) from error
        return run.term, record[HEADER_BYTES:]

    def _read_record(self, segment: int, offset: int, length: int) -> bytes:
        if segment == self._segment and self._file is not None and offset + length > self._file.size:
            self.flush()  # The entry has just been copied forward.
        reader = self._readers.get(segment)
        if reader is None:
            reader = self._readers[segment] = self._disk.open(segment_name(segment))
        record = reader.read(offset, length)
        crc = zlib.crc32(record[4:], crc_seed(segment, offset))
        if len(record) != length or crc != int.from_bytes(record[:4], "little"):
            raise _damage_error(segment_name(segment), offset)
        return record

    # Appending.

    def append_entry(self, group: int, index: int, term: int, payload: bytes) -> int:
        """Append a log entry and return its write number.

        `index` must follow the group's last index. The journal keeps a reference to the payload until the next flush.
        """
        log = self._groups.get(group) or GroupLog()
        if log.last_index:
            assert index == log.last_index + 1, "log indices must be consecutive"
        else:
            assert index > 0, "log indices must be positive"
            assert log.tombstone is None, "the log of a deleted replica must start with a snapshot"
        if self._emptied_segment:
            self.relocate(RELOCATE_STEP_FACTOR * (HEADER_BYTES + len(payload)))
        write_number = self._append(ENTRY, group, index, term, payload)
        self._groups[group] = log
        log.append(index, term, self._segment, self._last_extent(payload))
        return write_number

    def append_truncate(self, group: int, from_index: int) -> int:
        """Record that the group's entries from `from_index` onwards were removed, and return the write number."""
        write_number = self._append(TRUNCATE, group, from_index)
        self._groups[group].truncate(from_index)
        self._collect_garbage()
        return write_number

    def append_vote(self, group: int, term: int, voted_for: int | None) -> int:
        write_number = self._append(VOTE, group, encode_vote(voted_for), term)
        log = self._groups.setdefault(group, GroupLog())
        log.term, log.voted_for = term, voted_for
        return write_number

    def append_snapshot_start(self, group: int, index: int, term: int) -> int:
        """Record that the log now starts after a snapshot at (index, term). The existing log is discarded unless it
        contains that entry. The snapshot takes the place of a tombstone, which must admit it."""
        log = self._groups.get(group) or GroupLog()
        keeps_log = log.term_at(index) == term
        write_number = self._append(SNAPSHOT_START, group, index, term, LOG_KEPT if keeps_log else LOG_REPLACED)
        self._groups[group] = log
        log.restart_at_snapshot(index, kept=keeps_log)
        self._collect_garbage()
        return write_number

    def append_tombstone(self, group: int, index: int, term: int) -> int:
        """Record that the group's replica is deleted and that its log ended at (index, term). Return the write number.

        The entries are discarded. The term, the vote and the tombstone stay, and an earlier tombstone is never lowered.
        The group's snapshots may be deleted once this record is durable.
        """
        log = self._groups.get(group) or GroupLog()
        tombstone = log.tombstone
        if tombstone is None or tombstone.is_covered_by(index, term):
            tombstone = Tombstone(index, term)
        write_number = self._append(TOMBSTONE, group, tombstone.index, tombstone.term)
        self._groups[group] = log
        log.delete(tombstone)
        self._collect_garbage()
        return write_number

    def mark_compacted(self, group: int, index: int) -> None:
        """Record that a durable snapshot covers the entries up to `index`, so that their segments can be deleted."""
        log = self._groups.get(group)
        if log is None or min(index, log.last_index) <= log.compacted_index:
            return
        self._append(COMPACTED, group, index)
        log.mark_compacted(index)
        self._collect_garbage()

    def append_sync_record(self) -> int:
        """Append a sync record, unless the last record already is one, and return the last write number.

        Call this, then flush and sync, when the journal becomes idle. Only a later record can prove to recovery that
        the last acknowledged record was synced.
        """
        if not self.ends_with_sync_record:
            self._append(SYNC_RECORD, 0, 0)
            self.ends_with_sync_record = True
        return self.appended

    def append_filler(self) -> None:
        """Append a record that changes nothing, but needs a sync."""
        self._append(SYNC_RECORD, 0, 0)

    def _append(self, kind: bytes, group: int, index: int, term: int = 0, payload: bytes = b"") -> int:
        length = HEADER_BYTES + len(payload)
        if self._failure is not None:
            raise self._failure_error()
        if self._position + length > self._segment_bytes and self._must_rotate(length):
            self._rotate()
        self.appended = write_number = self.appended + 1
        crc_start = self._crc_base ^ self._position
        self._buffers.append(encode_header(kind, group, write_number, self.durable, index, term, payload, crc_start))
        if payload:
            self._buffers.append(payload)
        self._position += length
        self.ends_with_sync_record = False
        return write_number

    def _last_extent(self, payload: bytes) -> int:
        """Return the extent of the record with `payload` that has just been appended."""
        length = HEADER_BYTES + len(payload)
        return pack_extent(self._position - length, length)

    # Writing.

    def flush(self) -> int:
        """Write the buffered records to the operating system, and return the highest flushed write number."""
        if self._failure is not None:
            raise self._failure_error()
        if self._buffers:
            assert self._file is not None
            buffers, self._buffers = self._buffers, []
            try:
                self._file.write_all(buffers)
            except DiskError as error:
                raise self._record_failure(error) from error
            self.flushed = self.appended
        while self._pending_deletions and self._pending_deletions[0][1] <= self.durable:
            self._run_aside(partial(self._delete_segment, self._pending_deletions.pop(0)[0]))
        return self.flushed

    def sync(self) -> int:
        """Block until all flushed records are durable, and return the highest durable write number."""
        if self._failure is not None:
            raise self._failure_error()
        self._lock.acquire()  # In compiled code, this costs less than a with statement.
        try:
            target = self.flushed
            if target == self.durable:
                return target
            sealed = list(self._sealed_files)
            file, segment = self._file, self._segment
        finally:
            self._lock.release()
        assert file is not None
        try:
            for sealed_file in sealed:
                sealed_file.sync()
            if segment > self._named_segment:
                self._sync_name(segment)
            file.sync()
            self.durable = target
            self.syncs += 1
            for sealed_file in sealed:
                sealed_file.close()
            if sealed:
                with self._lock:
                    del self._sealed_files[: len(sealed)]
        except DiskError as error:
            raise self._record_failure(error) from error
        return target

    def _sync_name(self, segment: int) -> None:
        """Make the name of a segment durable, whose file must exist."""
        try:
            self._disk.sync_directory()
        except DiskError as error:
            raise self._record_failure(error) from error
        with self._lock:
            self._named_segment = max(self._named_segment, segment)

    def _delete_segment(self, segment: int) -> None:
        """Delete the oldest segment durably. Recovery treats a gap as damage, so no deletion may follow a failure."""
        if self._failure is not None:
            return
        try:
            self._disk.remove(segment_name(segment))
            self._disk.sync_directory()
        except DiskError as error:
            raise self._record_failure(error) from error

    def close(self) -> None:
        """Remove the preallocated space and the unused next segment, and close the files."""
        if self._file is not None and self._failure is None:
            # If this fails, recovery removes both at the next start.
            with suppress(DiskError):
                self._file.trim()
                if self._next_file is not None:
                    self._disk.remove(segment_name(self._segment + 1))
        for file in (*self._sealed_files, self._file, self._next_file):
            if file is not None:
                file.close()
        while self._readers:
            self._readers.popitem()[1].close()
        self._failure = self._failure or "the journal is closed"

    def _record_failure(self, error: DiskError) -> JournalFailed:
        if isinstance(error, JournalFailed):
            return error
        self._is_disk_full = isinstance(error, DiskFull)
        self._failure = str(error)
        return self._failure_error()

    def _failure_error(self) -> JournalFailed:
        return (JournalFull if self._is_disk_full else JournalFailed)(f"the journal failed: {self._failure}")

    # Segments.

    @property
    def segment(self) -> int:
        """The number of the current segment."""
        return self._segment

    def discard_segments(self, last: int) -> bool:
        """Take a step towards deleting the segments up to `last`. Return whether they are gone.

        Their live entries are copied into a new segment.
        """
        self._discarded_segment = last
        self._collect_garbage()
        self.append_filler()  # Only an append starts a new segment, and only a flush deletes an old one.
        return not self._disk.exists(segment_name(last))

    def _must_rotate(self, length: int) -> bool:
        """Return whether a record that exceeds the size of the current segment must go to a new one, and prepare that.

        The current segment grows until its records and the next one's name are durable. Otherwise a commit would wait
        for three syncs, which is too long if the disk has just become slow.
        """
        if self._position <= self._segment_start:
            return False
        if self._position + length > min(SEGMENT_OVERRUN_FACTOR * self._segment_bytes_max, SEGMENT_BYTES_MAX):
            return True
        if self._next_file is None:
            self._next_file = self._create_next_file()
            self._run_aside(partial(self._sync_name, self._segment + 1))
        return self._named_segment > self._segment and self.durable == self.appended

    def _create_next_file(self) -> AppendFile:
        try:
            return self._disk.append(segment_name(self._segment + 1), ahead=True)
        except DiskError as error:
            raise self._record_failure(error) from error

    def _rotate(self) -> None:
        self.flush()
        self._segment_sizes[self._segment] = self._position
        self._start_segment()
        self._collect_garbage()

    def _start_segment(self) -> None:
        file = self._next_file or self._create_next_file()
        unsynced = [] if self._file is None or self.durable == self.appended else [self._file]
        if self._file is not None:
            try:
                self._file.trim()  # This needs no sync, because recovery removes the zeros too.
            except DiskError as error:
                raise self._record_failure(error) from error
            if not unsynced:
                self._file.close()
        with self._lock:
            self._sealed_files += unsynced
            self._file, self._next_file = file, None
            self._segment += 1
        self._crc_base = crc_seed(self._segment, 0)
        self._position = 0
        self._segment_start = SEGMENT_BYTES_MAX
        checkpoint = encode_checkpoint([log.summary(group) for group, log in sorted(self._groups.items())])
        self._append(SEGMENT, 0, 0, 0, checkpoint)
        self._segment_start = self._position

    def _collect_garbage(self) -> None:
        """Schedule the deletion of the oldest segments that have no live entries. If needed, also start copying the
        live entries out of an old segment.

        A segment is deleted only after the records that made it obsolete are durable.
        """
        live = {run.segment for log in self._groups.values() for run in log.runs}
        for segment in list(self._segment_sizes):
            if segment in live:
                break
            del self._segment_sizes[segment]
            if segment in self._readers:
                self._readers.pop(segment).close()
            self._pending_deletions.append((segment, self.appended))
        total_bytes = sum(self._segment_sizes.values()) + self._position
        live_bytes = sum(run.size_bytes for log in self._groups.values() for run in log.runs)
        self._segment_bytes = min(max(live_bytes // SEGMENTS_KEPT, SMALL_SEGMENT_BYTES), self._segment_bytes_max)
        has_garbage = total_bytes > max(SEGMENTS_KEPT * self._segment_bytes, GARBAGE_FACTOR * live_bytes)
        oldest = next(iter(self._segment_sizes), 0)
        self._emptied_segment = oldest if has_garbage or oldest <= self._discarded_segment else 0
        if self._segment <= self._discarded_segment:
            self._segment_bytes = 0

    def relocate(self, bytes_max: int) -> None:
        """Copy about `bytes_max` of live entries out of the oldest segment, if that segment must be emptied."""
        segment = self._emptied_segment
        if not segment:
            return
        for group, log in self._groups.items():
            while (index := log.first_index_in(segment)) is not None:
                if bytes_max <= 0:
                    return
                term, payload = self.read_entry(group, index)
                self._append(RELOCATED_ENTRY, group, index, term, payload)
                log.relocate(index, self._segment, self._last_extent(payload))
                bytes_max -= HEADER_BYTES + len(payload)
        self._collect_garbage()
