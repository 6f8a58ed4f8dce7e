"""The snapshot files of a group. A snapshot is used only if it is complete and verified.

Each file is written under a temporary name, synced, and then renamed. docs/internals/journal-format.md specifies the
format.

The binary layouts and the tags are stored. A change needs a new format version, and old files must remain readable.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Final

from .disk import TEMPORARY_SUFFIX, AppendFile, Disk, ReadFile
from .disk_errors import DiskError
from .segments import Tombstone
from .voters import VoterList

MAGIC: Final = b"HFSNAP01"
MAGIC_WITH_VOTERS: Final = b"HFSNAP02"
"""The format whose first chunk is the voter list. A group that has never had a CONFIG entry keeps the format that older
releases read."""
_HEADER: Final = struct.Struct("<8sIQQ")
"""The file header: magic bytes with the format version, group, index and term. A CRC-32 of the header follows it."""
_CRC: Final = struct.Struct("<I")
_CHUNK: Final = struct.Struct("<II")
"""The chunk header: the length, and a CRC-32 of length and data. A length of `_END` follows the last chunk."""
_END: Final = 0xFFFFFFFF
_PREAMBLE_BYTES: Final = _HEADER.size + _CRC.size
_END_BYTES: Final = _CHUNK.size + _CRC.size

CHUNK_BYTES_MAX: Final = 64 << 20
_BUFFER_BYTES: Final = 256 << 10
_SYNC_EVERY_BYTES: Final = 1 << 20
"""The number of bytes between syncs, so that neither the final sync nor the journal waits for a whole snapshot."""
_READ_BYTES: Final = 1 << 20

_FILE_NAME_PATTERN: Final = re.compile(r"snapshot-(\d+)-([0-9a-f]{16})\.snap")


class SnapshotDamaged(Exception):
    """A snapshot file is corrupt or incomplete. The replica's state was not changed."""


def _file_name(group: int, index: int) -> str:
    return f"snapshot-{group}-{index:016x}.snap"


def groups_with_snapshots(disk: Disk) -> set[int]:
    """Return the groups that have a complete snapshot file in the directory."""
    return {int(match[1]) for match in map(_FILE_NAME_PATTERN.fullmatch, disk.names()) if match}


class Snapshot:
    """A verified snapshot of the state after the entry (index, term). It stays readable after a newer one replaces
    it."""

    def __init__(
        self, disk: Disk, file: ReadFile, name: str, index: int, term: int, crc: int, voters: VoterList | None
    ) -> None:
        self._disk = disk
        self._file = file
        self._name = name
        self.index = index
        self.term = term
        self.crc: Final = crc
        """The CRC-32 of the whole file, except for the last four bytes, which store it."""
        self.voters: Final = voters
        """The voters as of `index`, or None if they are still those with which the group was formed."""

    @property
    def size(self) -> int:
        """The file size in bytes."""
        return self._file.size

    def read(self, offset: int, length: int) -> bytes:
        """Read raw bytes of the file, to send them to a follower."""
        return self._file.read(offset, length)

    def chunks(self) -> Iterator[bytes]:
        """Iterate over the state machine's chunks. Raise SnapshotDamaged if the file has been corrupted."""
        return read_chunks(self._file, self._name)

    def renamed(self, name: str) -> Snapshot:
        return Snapshot(self._disk, self._file, name, self.index, self.term, self.crc, self.voters)

    def discard(self) -> None:
        """Delete the snapshot file, because the state machine could not load it."""
        self._disk.remove(self._name)
        self._disk.sync_directory()


class _Reader:
    """A buffered sequential reader for a file."""

    def __init__(self, file: ReadFile) -> None:
        self._file = file
        self._buffer = b""
        self._position = 0
        self._offset = 0

    def take(self, length: int) -> bytes:
        if len(self._buffer) - self._position < length:
            more = self._file.read(self._offset, max(_READ_BYTES, length))
            self._offset += len(more)
            self._buffer = self._buffer[self._position :] + more
            self._position = 0
        self._position += length
        return self._buffer[self._position - length : self._position]


def read_chunks(file: ReadFile, name: str) -> Iterator[bytes]:
    """Yield the state machine's chunks from a snapshot file. Raise SnapshotDamaged if one is corrupt or missing."""
    _, chunks = _read_contents(file, name)
    yield from chunks


def _read_contents(file: ReadFile, name: str) -> tuple[VoterList | None, Iterator[bytes]]:
    """Return the voter list of a snapshot file, if it has one, and an iterator over the chunks after it."""
    reader = _Reader(file)
    has_voters = reader.take(_PREAMBLE_BYTES).startswith(MAGIC_WITH_VOTERS)
    chunks = _verified_chunks(reader, file.size, name)
    try:
        return VoterList.decode(next(chunks, b"")) if has_voters else None, chunks
    except ValueError as error:
        raise SnapshotDamaged(f"{name}: {error}") from error


def _verified_chunks(reader: _Reader, file_bytes: int, name: str) -> Iterator[bytes]:
    bytes_left = file_bytes - _PREAMBLE_BYTES - _END_BYTES
    while True:
        head = reader.take(_CHUNK.size)
        if len(head) < _CHUNK.size:
            raise SnapshotDamaged(f"{name}: the file ends in the middle of a chunk")
        length, crc = _CHUNK.unpack(head)
        if length == _END:
            break
        bytes_left -= _CHUNK.size + length
        if bytes_left < 0 or length > CHUNK_BYTES_MAX:
            raise SnapshotDamaged(f"{name}: a chunk extends beyond the end of the file")
        data = reader.take(length)
        if len(data) != length or zlib.crc32(data, zlib.crc32(head[:4])) != crc:
            raise SnapshotDamaged(f"{name}: a chunk of {length} bytes has a wrong checksum")
        yield data
    if bytes_left != 0:
        raise SnapshotDamaged(f"{name}: unexpected data after the last chunk")


def _verify(file: ReadFile, name: str) -> tuple[int, int, int, int, VoterList | None]:
    """Verify a snapshot file and return its group, index, term, CRC and voters. Raise SnapshotDamaged if it is
    invalid."""
    if file.size < _PREAMBLE_BYTES + _END_BYTES:
        raise SnapshotDamaged(f"{name}: the file is too short for a snapshot ({file.size} bytes)")
    preamble = file.read(0, _PREAMBLE_BYTES)
    header = preamble[: _HEADER.size]
    if preamble[_HEADER.size :] != _CRC.pack(zlib.crc32(header)) or header[:6] != MAGIC[:6]:
        raise SnapshotDamaged(f"{name}: not a snapshot, or its header is corrupt")
    if header[:8] not in (MAGIC, MAGIC_WITH_VOTERS):
        raise SnapshotDamaged(
            f"{name}: written by another release ({header[:8]!r}, this release reads up to {MAGIC_WITH_VOTERS!r})"
        )
    _, group, index, term = _HEADER.unpack(header)
    crc = 0
    body_bytes = file.size - _CRC.size
    for offset in range(0, body_bytes, _READ_BYTES):
        crc = zlib.crc32(file.read(offset, min(_READ_BYTES, body_bytes - offset)), crc)
    if file.read(body_bytes, _CRC.size) != _CRC.pack(crc):
        raise SnapshotDamaged(f"{name}: the file checksum is wrong")
    voters, chunks = _read_contents(file, name)
    for _ in chunks:
        pass
    return group, index, term, crc, voters


class _Draft:
    """A snapshot file that is still being written under a temporary name."""

    def __init__(self, disk: Disk, name: str) -> None:
        self.disk = disk
        self.name = name
        self.temporary = name + TEMPORARY_SUFFIX
        if disk.exists(self.temporary):
            disk.remove(self.temporary)
        self._file: AppendFile | None = disk.append(self.temporary)
        self._buffers: list[bytes] = []
        self._buffered_bytes = 0
        self._unsynced_bytes = 0
        self.crc = 0

    def write(self, data: bytes) -> None:
        self.crc = zlib.crc32(data, self.crc)
        self._buffers.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes >= _BUFFER_BYTES:
            self._flush()

    def _flush(self) -> None:
        assert self._file is not None, "written after finish or abort"
        try:
            self._file.write_all(self._buffers)
        except DiskError:
            self.abort()
            raise
        self._unsynced_bytes += self._buffered_bytes
        self._buffers.clear()
        self._buffered_bytes = 0

    def take_sync(self) -> Callable[[], None] | None:
        """Return the function that syncs the written data, if a sync is due. It may run in another thread."""
        if self._file is None or self._unsynced_bytes < _SYNC_EVERY_BYTES:
            return None
        self._unsynced_bytes = 0
        return self._file.sync

    def run(self, sync: Callable[[], None] | None) -> None:
        """Run the result of `take_sync` in this thread."""
        try:
            if sync is not None:
                sync()
        except DiskError:
            self.abort()
            raise

    def end(self) -> Callable[[], None]:
        """Write all remaining data. Return the function that syncs it, which may run in another thread."""
        self._flush()
        assert self._file is not None
        return self._file.sync

    def rename(self) -> None:
        """Give the synced file its final name, which is durable after the next sync of the directory."""
        assert self._file is not None
        self._file.close()
        self.disk.rename(self.temporary, self.name)
        self._file = None

    def abort(self) -> None:
        """Delete the temporary file. This has no effect if the draft was already aborted or renamed."""
        if self._file is not None:
            self._file = None  # Another thread may be syncing the file, which closes with its last reference.
            self.disk.remove(self.temporary)


class SnapshotWriter:
    """Writes a snapshot of this replica's own state. If `write` or `finish` fails, the snapshot is aborted."""

    def __init__(self, store: SnapshotStore, draft: _Draft, index: int, term: int, voters: VoterList | None) -> None:
        self._store = store
        self._draft = draft
        self._index = index
        self._term = term
        self._voters = voters
        self._crc = 0
        header = _HEADER.pack(MAGIC if voters is None else MAGIC_WITH_VOTERS, store.group, index, term)
        draft.write(header + _CRC.pack(zlib.crc32(header)))
        if voters is not None:
            self.write(voters.encode())

    def write(self, chunk: bytes) -> None:
        """Append a chunk. Raise ValueError if it exceeds 64 MiB; a state machine must export smaller chunks."""
        self._draft.run(self.append(chunk))

    def append(self, chunk: bytes) -> Callable[[], None] | None:
        """Do the work of `write`, but return a due sync. The caller must run it, in any thread, before it continues."""
        if len(chunk) > CHUNK_BYTES_MAX:
            raise ValueError(f"a snapshot chunk must be at most {CHUNK_BYTES_MAX} bytes, got {len(chunk)}")
        length = len(chunk).to_bytes(4, "little")
        self._draft.write(length + _CRC.pack(zlib.crc32(chunk, zlib.crc32(length))))
        self._draft.write(chunk)
        return self._draft.take_sync()

    def finish(self) -> Snapshot:
        """Complete the file, make it durable under its final name, and delete older snapshots."""
        try:
            for sync in self.finish_in_steps():
                sync()
        except DiskError:
            self.abort()
            raise
        return self.open()

    def finish_in_steps(self) -> Iterator[Callable[[], None]]:
        """Do the work of `finish`, but yield each sync. The caller must run it, in any thread, before it continues."""
        draft = self._draft
        draft.write(_CHUNK.pack(_END, zlib.crc32(_CRC.pack(_END))))
        self._crc = draft.crc
        draft.write(_CRC.pack(self._crc))
        yield draft.end()
        draft.rename()
        yield draft.disk.sync_directory
        self._store.remove_older(self._index)

    def open(self) -> Snapshot:
        """Open the finished snapshot."""
        disk, name = self._draft.disk, self._draft.name
        return Snapshot(disk, disk.open(name), name, self._index, self._term, self._crc, self._voters)

    def abort(self) -> None:
        self._draft.abort()


class SnapshotReceiver:
    """Writes a snapshot that is received from the leader as sequential raw bytes."""

    def __init__(self, store: SnapshotStore, draft: _Draft, announced: tuple[int, int, int, int]) -> None:
        self._store = store
        self._draft = draft
        self._announced = announced

    def write(self, data: bytes) -> None:
        self._draft.write(data)
        self._draft.run(self._draft.take_sync())

    def finish(self) -> Snapshot:
        """Verify and publish the snapshot. If it is corrupt or not the announced one, delete it and raise
        SnapshotDamaged.

        Older snapshots are kept until `SnapshotStore.remove_older` is called, in case the state machine cannot load
        this one (see `Snapshot.discard`).
        """
        try:
            sync = self._draft.end()
            sync()
            snapshot = self._store.verify(self._draft.temporary)
            if (snapshot.index, snapshot.term, snapshot.size, snapshot.crc) != self._announced:
                raise SnapshotDamaged(f"{self._draft.name}: does not match the snapshot that was announced")
        except (SnapshotDamaged, DiskError):
            self._draft.abort()
            raise
        self._draft.rename()
        self._draft.disk.sync_directory()
        return snapshot.renamed(self._draft.name)

    def abort(self) -> None:
        self._draft.abort()


class SnapshotStore:
    """The snapshots of one group. Several groups may share a directory."""

    def __init__(self, disk: Disk, group: int) -> None:
        self._disk = disk
        self.group: Final = group
        for name in disk.names():
            if name.endswith(TEMPORARY_SUFFIX) and self._parse_index(name.removesuffix(TEMPORARY_SUFFIX)) is not None:
                disk.remove(name)

    def begin(self, index: int, term: int, voters: VoterList | None = None) -> SnapshotWriter:
        """Start a new snapshot. Only one writer may exist at a time, but it may be used from another thread.

        `voters` is the list of the newest CONFIG entry up to `index`, or None if the group has had no such entry.
        """
        return SnapshotWriter(self, _Draft(self._disk, _file_name(self.group, index)), index, term, voters)

    def receive(self, index: int, term: int, size: int, crc: int) -> SnapshotReceiver:
        """Start receiving a snapshot from the leader, which has announced its `size` and `crc`."""
        return SnapshotReceiver(self, _Draft(self._disk, _file_name(self.group, index)), (index, term, size, crc))

    def latest(self, tombstone: Tombstone | None = None) -> Snapshot | None:
        """Return the newest valid snapshot, or None. Raise SnapshotDamaged if snapshots exist but none is valid.

        `tombstone` is the group's tombstone in the journal. A snapshot that it does not admit belongs to the deleted
        replica, and is left from a crash during the deletion. It is deleted now. A snapshot that it admits is valid
        state: the node may have received and acknowledged it before the journal recorded that.
        """
        first_error: SnapshotDamaged | None = None
        for index, name in sorted(self._files(), reverse=True):
            try:
                snapshot = self.verify(name)
                if snapshot.index != index:
                    raise SnapshotDamaged(f"{name}: ends at index {snapshot.index}, so the file was renamed")
            except SnapshotDamaged as error:
                first_error = first_error or error
            else:
                if tombstone is None or tombstone.is_covered_by(snapshot.index, snapshot.term):
                    return snapshot
                if first_error is None:
                    self.remove_all()
                break
        if first_error is not None:
            raise SnapshotDamaged(
                f"{first_error}; no other snapshot is valid: replace this node as if its disk had been lost"
            ) from first_error
        return None

    def verify(self, name: str) -> Snapshot:
        """Read and verify a whole snapshot file. Raise SnapshotDamaged if it is invalid."""
        file = self._disk.open(name)
        group, index, term, crc, voters = _verify(file, name)
        if group != self.group:
            raise SnapshotDamaged(f"{name}: is a snapshot of group {group}, not {self.group}")
        return Snapshot(self._disk, file, name, index, term, crc, voters)

    def remove_older(self, index: int) -> None:
        for older, name in self._files():
            if older < index:
                self._disk.remove(name)

    def remove_all(self) -> None:
        """Delete the snapshots of a deleted replica. Its tombstone must be durable."""
        for _, name in self._files():
            self._disk.remove(name)
        self._disk.sync_directory()

    def _files(self) -> list[tuple[int, str]]:
        return [(index, name) for name in self._disk.names() if (index := self._parse_index(name)) is not None]

    def _parse_index(self, name: str) -> int | None:
        match = _FILE_NAME_PATTERN.fullmatch(name)
        return int(match[2], 16) if match is not None and int(match[1]) == self.group else None
