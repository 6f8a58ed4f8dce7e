"""The backup file, which contains one snapshot of each group. docs/internals/backup-format.md specifies the format.

The reader and the writer keep only one chunk of a snapshot in memory.

The binary layouts and the tags are stored. A change needs a new format version, and old files must remain readable.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import struct
import tempfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Final, Self, TypeVar

import msgspec

from holdfast_common.protocol.durable import full_sync
from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.limits import SLOTS

from ..machine import META_GROUP
from ..raft.disk import TEMPORARY_SUFFIX
from ..raft.snapshots import CHUNK_BYTES_MAX

MAGIC: Final = b"HFBACKUP"
VERSION: Final = 1
_CRC: Final = struct.Struct("<I")
_FILE_HEADER: Final = struct.Struct("<8sI")
"""The magic bytes and the version. A CRC-32 of these fields follows them."""
_RECORD_HEADER: Final = struct.Struct("<cII")
"""The kind of a record, and the length and CRC-32 of its payload. A CRC-32 of these fields follows them."""
_CLUSTER, _PART, _CHUNK, _END = b"C", b"G", b"S", b"E"
_YEAR_10000_MS: Final = 253_402_300_800_000

T = TypeVar("T")


class BackupUnusable(Exception):
    """A backup cannot be read or written. The message names the file or directory and the reason."""


class _Cluster(msgspec.Struct, frozen=True):
    cluster: str


class Part(msgspec.Struct, frozen=True):
    """The description of one group's snapshot in a backup."""

    group: Annotated[int, msgspec.Meta(ge=0)]
    taken_ms: Annotated[int, msgspec.Meta(ge=0, lt=_YEAR_10000_MS)]
    """The Unix time in milliseconds at which the group had this state."""
    ahead_ms: Annotated[int, msgspec.Meta(ge=0, lt=_YEAR_10000_MS)] = 0
    """How far the nodes' clocks, from which fencing tokens are derived, were ahead of the clock of ``taken_ms``."""
    slots: tuple[Annotated[int, msgspec.Meta(ge=0, lt=SLOTS)], ...] = ()
    """If not empty, the part is a *supplement*: an earlier snapshot that provides only the marks of these slots."""


def _with_crc(fields: bytes) -> bytes:
    return fields + _CRC.pack(zlib.crc32(fields))


class Backup:
    """A backup file whose checksums have been verified. Use it as a context manager.

    The constructor reads the whole file. It raises :class:`BackupUnusable` if the file is unreadable, damaged or
    truncated, or has a newer format.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.cluster = ""
        self.checksum = b""
        self.parts: dict[int, Part] = {}
        """The parts by group. The meta group is always present, but a shard group that was lost may be absent."""
        self.supplements: list[Part] = []
        self._offsets: dict[Part, int] = {}
        try:
            # Without O_NONBLOCK, opening a named pipe would wait for a writer.
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        except OSError as error:
            raise BackupUnusable(f"cannot read {path}: {error.strerror}") from None
        try:
            file_stat = os.fstat(self._fd)
            if not stat.S_ISREG(file_stat.st_mode):
                raise BackupUnusable(f"cannot read {path}: a backup must be a regular file")
            self.size = file_stat.st_size
            self._verify()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def chunks(self, part: Part) -> Iterator[bytes]:
        """Yield the chunks of a snapshot, exactly as its state machine exported them."""
        return (chunk for _, chunk in self.located_chunks(part))

    def located_chunks(self, part: Part) -> Iterator[tuple[int, bytes]]:
        """Yield each chunk of a snapshot, preceded by the offset at which :meth:`chunk_at` finds it again."""
        offset = self._offsets[part]
        for kind, _, payload, end in self._read_records(offset):
            if kind != _CHUNK:
                return
            yield offset, payload
            offset = end

    def chunk_at(self, offset: int) -> bytes:
        return next(self._read_records(offset))[2]

    def _verify(self) -> None:
        start = self._read_file_header()
        digest = hashlib.sha256(start)
        for kind, header, payload, end in self._read_records(len(start)):
            if kind == _END:
                if payload != digest.digest():
                    raise self._damage_error("its checksum is wrong")
                if end != self.size:
                    raise self._damage_error(f"it has {self.size - end} unexpected bytes after its end")
                self.checksum = payload
                break
            digest.update(header)
            digest.update(payload)
            if kind == _CLUSTER and not self.cluster:
                self.cluster = self._decode(payload, _Cluster).cluster
            elif kind == _PART and self.cluster:
                self._add_part(self._decode(payload, Part), end)
            elif kind != _CHUNK or not self._offsets:
                raise self._damage_error(f"the record that ends at byte {end} is out of place")
        if META_GROUP not in self.parts:
            raise self._damage_error("it does not contain the meta group")

    def _add_part(self, part: Part, offset: int) -> None:
        """Register where a snapshot starts. One that lists slots only fills in for slots that the others lack."""
        if part in self._offsets or (part.group in self.parts and not part.slots):
            raise self._damage_error(f"it contains group {part.group} twice")
        self._offsets[part] = offset
        if part.slots:
            self.supplements.append(part)
        else:
            self.parts[part.group] = part

    def _read_file_header(self) -> bytes:
        if not MAGIC.startswith(self._read(0, min(self.size, len(MAGIC)))):
            raise BackupUnusable(f"{self.path} is not a Holdfast backup: it does not begin with {MAGIC.decode()}")
        header = self._read_header(0, _FILE_HEADER)
        _, version = _FILE_HEADER.unpack_from(header)
        if version > VERSION:
            raise BackupUnusable(
                f"{self.path} was written by a newer release: its format has version {version}, but this release "
                f"supports up to {VERSION}; install the release that wrote it"
            )
        return header

    def _read_records(self, offset: int) -> Iterator[tuple[bytes, bytes, bytes, int]]:
        """Yield the kind, header, payload and end offset of each record from ``offset`` on."""
        while True:
            header = self._read_header(offset, _RECORD_HEADER)
            kind, length, crc = _RECORD_HEADER.unpack_from(header)
            if length > CHUNK_BYTES_MAX:
                raise self._damage_error(f"the record at byte {offset} is too large")
            payload = self._read(offset + len(header), length)
            if zlib.crc32(payload) != crc:
                raise self._damage_error(f"the record at byte {offset} has a wrong checksum")
            offset += len(header) + length
            yield kind, header, payload, offset

    def _read_header(self, offset: int, layout: struct.Struct) -> bytes:
        header = self._read(offset, layout.size + _CRC.size)
        if header != _with_crc(header[: layout.size]):
            raise self._damage_error(f"the header at byte {offset} has a wrong checksum")
        return header

    def _read(self, offset: int, length: int) -> bytes:
        data = b""
        try:
            while len(data) < length and (piece := os.pread(self._fd, length - len(data), offset + len(data))):
                data += piece
        except OSError as error:
            raise BackupUnusable(f"cannot read {self.path}: {error.strerror}") from None
        if len(data) < length:
            raise BackupUnusable(
                f"{self.path} is truncated: it ends after {offset + len(data)} bytes; use another copy or backup"
            )
        return data

    def _decode(self, payload: bytes, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(payload, type=kind)
        except DECODE_ERRORS as error:
            raise self._damage_error(f"a description is invalid: {error}") from None

    def _damage_error(self, reason: str) -> BackupUnusable:
        return damage_error(self.path, reason)


def damage_error(path: Path, reason: str) -> BackupUnusable:
    """Return the error for a backup with invalid contents."""
    return BackupUnusable(f"{path} is damaged: {reason}; use another copy or backup")


def is_replaceable(path: Path) -> bool:
    """Return whether writing a backup to ``path`` destroys nothing but an earlier backup."""
    try:
        with path.open("rb") as file:
            return file.read(len(MAGIC)) in (b"", MAGIC)
    except OSError:
        return not os.path.lexists(path)


class BackupWriter:
    """Writes a backup under a temporary name, with mode 600. Use it as a context manager.

    ``path`` does not change until :meth:`finish` is called. All methods raise :class:`BackupUnusable` if the file
    cannot be written.
    """

    def __init__(self, path: Path, cluster: str) -> None:
        self._path = path
        self._cluster = cluster
        with self._translate_errors():
            self._fd, name = tempfile.mkstemp(TEMPORARY_SUFFIX, f"{path.name}.", path.parent)
        self._temporary = Path(name)
        try:
            self.start_over()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)
        self._temporary.unlink(missing_ok=True)

    def start_over(self) -> None:
        """Discard all snapshots that have been added."""
        self._digest = hashlib.sha256()
        self._size = 0
        self._is_sealed = False
        self._write(_with_crc(_FILE_HEADER.pack(MAGIC, VERSION)))
        self._write_record(_CLUSTER, msgspec.json.encode(_Cluster(self._cluster)))

    def add(self, part: Part, chunks: Iterable[bytes]) -> None:
        """Append the snapshot of a group. If ``chunks`` raises an error, the group can be added again."""
        self._is_sealed = False
        size, digest = self._size, self._digest.copy()
        try:
            self._write_record(_PART, msgspec.json.encode(part))
            for chunk in chunks:
                self._write_record(_CHUNK, chunk)
        except BaseException:
            self._size, self._digest = size, digest
            raise

    def seal(self) -> Path:
        """Complete and sync the file. Return its temporary path, at which it can be checked before :meth:`finish`.

        Further snapshots can still be added.
        """
        if not self._is_sealed:
            size, digest = self._size, self._digest.copy()
            self._write_record(_END, self._digest.digest())
            with self._translate_errors():
                os.ftruncate(self._fd, self._size)
                full_sync(self._fd)
            self._size, self._digest, self._is_sealed = size, digest, True
        return self._temporary

    def finish(self) -> None:
        """Complete the file and give it its final name, atomically and durably."""
        self.seal()
        with self._translate_errors():
            self._temporary.replace(self._path)
            directory = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY)
            try:
                full_sync(directory)
            finally:
                os.close(directory)

    def _write_record(self, kind: bytes, payload: bytes) -> None:
        self._write(_with_crc(_RECORD_HEADER.pack(kind, len(payload), zlib.crc32(payload))) + payload)

    def _write(self, data: bytes) -> None:
        self._digest.update(data)
        with self._translate_errors():
            while data:
                written = os.pwrite(self._fd, data, self._size)
                self._size, data = self._size + written, data[written:]

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise BackupUnusable(f"cannot write {self._path}: {error.strerror}") from None
