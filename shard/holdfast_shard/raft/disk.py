"""Access to one directory through an interface that is small enough to simulate: append, read, rename, remove, sync.

Only synced changes are guaranteed to survive a crash. A file's `sync` makes its contents durable, and `sync_directory`
makes its name durable.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn, Protocol

TEMPORARY_SUFFIX: Final = ".tmp"
"""The suffix of temporary files. A crash may leave such files behind, and they are ignored."""

_BUFFERS_PER_CALL: Final = os.sysconf("SC_IOV_MAX")
_PART_BYTES: Final = 1 << 20
AHEAD_BYTES: Final = 1 << 18
"""The number of zero bytes that are preallocated at a time. A file never ends with more preallocated bytes than
this."""
_ZEROS: Final = bytes(AHEAD_BYTES)
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
"""The fcntl command for a full sync on macOS, where fsync leaves data in the drive's cache."""
_NO_FULL_SYNC: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.ENOTTY})
"""The error codes of file systems that do not support a full sync, such as network file systems."""
LOCK_FILE: Final = "lock"


def _sync_whole(fd: int) -> None:
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
        else:
            return
    os.fsync(fd)


_sync_data: Final = getattr(os, "fdatasync", _sync_whole)  # macOS has no fdatasync

SLOW_SYNC_S: Final = 0.25
"""The duration above which a sync is logged as slow. A leader cannot grant locks while it waits for a sync."""
SLOW_SYNC_LOG_S: Final = 60.0

log = logging.getLogger("holdfast.node")


class DiskError(Exception):
    """A disk operation failed. The message names the operation, the path and the cause."""


class DiskFull(DiskError):
    """The disk is full, or a quota or file size limit was reached. The data being written may be incomplete."""


class DirectoryInUse(DiskError):
    """Another process is using this directory."""


class JournalFailed(DiskError):
    """A journal write or sync failed. It is never retried, and the journal is unusable until the process restarts."""


class JournalFull(JournalFailed, DiskFull):
    """A journal write or sync failed because the disk is full."""


class AppendFile(Protocol):
    """An append-only file. Its methods raise DiskFull or DiskError."""

    @property
    def size(self) -> int:
        """The file size in bytes, including data that has not been synced yet."""

    def write(self, data: bytes) -> None: ...
    def write_all(self, buffers: Sequence[bytes]) -> None:
        """Write the buffers in order, without concatenating them in memory."""

    def sync(self) -> None:
        """Block until all written data is durable. After an error, the data on disk can no longer be trusted, even if a
        later sync succeeds ("fsyncgate")."""

    def trim(self) -> None:
        """Remove the preallocated space from the end of the file. Call this after the last write."""

    def close(self) -> None: ...


class ReadFile(Protocol):
    """A file opened for reading. It stays readable even if the file is removed or replaced."""

    @property
    def size(self) -> int: ...
    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes at `offset`. Return fewer only at the end of the file."""

    def close(self) -> None: ...


class Disk(Protocol):
    """A directory whose files are addressed by plain file names.

    The methods raise DiskFull or DiskError, and FileNotFoundError if a file does not exist.
    """

    @property
    def place(self) -> str:
        """The name of the directory for use in error messages."""

    def append(self, name: str, *, ahead: bool = False) -> AppendFile:
        """Open a file for appending, and create it if it does not exist.

        With ``ahead``, space is preallocated: zeros may follow the written data, also after a crash, until the file is
        trimmed. If the file and its blocks already exist, a sync only has to write data. It then does not wait for the
        file system's own journal, which all processes share (see fdatasync(2) and
        docs/internals/adr/0002-journal-per-node.md).
        """

    def open(self, name: str) -> ReadFile: ...
    def read(self, name: str) -> bytes: ...
    def names(self) -> list[str]:
        """Return the names of all files in sorted order."""

    def exists(self, name: str) -> bool: ...
    def write_atomic(self, name: str, data: bytes) -> None:
        """Replace the contents of a file atomically. The new contents are durable when this method returns."""

    def truncate(self, name: str, size: int) -> None:
        """Truncate a file to `size` bytes. The change is durable when this method returns."""

    def write_again(self, name: str, offset: int) -> None:
        """Rewrite a file in place from `offset` to its end. The data is durable when this method returns.

        After a failed sync, the kernel may mark pages as clean although they never reached the disk, and a later sync
        would skip them (fsyncgate). Only a new write makes them dirty again.
        """

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing any existing file. The change is durable after `sync_directory`."""

    def remove(self, name: str) -> None: ...
    def sync_directory(self) -> None: ...
    def lock(self) -> None:
        """Lock the directory for this process. Raise DirectoryInUse if another process has locked it."""


class _SlowSyncs:
    """Logs slow syncs, at most once per ``SLOW_SYNC_LOG_S``. Each message gives the number of slow syncs since the
    previous message."""

    def __init__(self) -> None:
        self._silent_until = 0.0
        self._count = 0

    def add(self, path: Path, began: float, ended: float) -> None:
        self._count += 1
        if ended < self._silent_until:
            return
        extra = {"path": str(path), "latency_ms": round((ended - began) * 1000), "count": self._count}
        log.warning("the disk is slow: a sync took long", extra=extra)
        self._silent_until, self._count = ended + SLOW_SYNC_LOG_S, 0


_slow_syncs: Final = _SlowSyncs()


def _fail(error: OSError, doing: str, path: Path) -> NoReturn:
    if error.errno in _FULL:
        raise DiskFull(f"disk full: cannot {doing} {path}: {error.strerror}; free space on that volume") from error
    if isinstance(error, FileNotFoundError):
        raise error
    raise DiskError(f"cannot {doing} {path}: {error.strerror or error}") from error


class _RealAppendFile:
    __slots__ = ("_ahead", "_end", "_fd", "_path", "_size")

    def __init__(self, path: Path, *, ahead: bool) -> None:
        self._path = path
        self._ahead = ahead
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._size = os.fstat(self._fd).st_size
        except OSError as error:
            _fail(error, "open", path)
        self._end = self._size
        """The size of the file on disk, including preallocated space."""

    @property
    def size(self) -> int:
        return self._size

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                written = os.pwrite(self._fd, rest, self._size)
            except OSError as error:
                _fail(error, "write", self._path)
            self._size += written
            rest = rest[written:]
        if self._size >= self._end and self._ahead:
            self._go_ahead()

    def write_all(self, buffers: Sequence[bytes]) -> None:
        for at in range(0, len(buffers), _BUFFERS_PER_CALL):
            batch = buffers[at : at + _BUFFERS_PER_CALL]
            try:
                written = os.pwritev(self._fd, batch, self._size)
            except OSError as error:
                _fail(error, "write", self._path)
            self._size += written
            if written != sum(map(len, batch)):
                self.write(b"".join(batch)[written:])
        if self._size >= self._end and self._ahead:
            self._go_ahead()

    def _go_ahead(self) -> None:
        self._end = self._size
        try:
            self._end += os.pwrite(self._fd, _ZEROS, self._size)
        except OSError:
            # Preallocation is optional. If the error persists, the next real write reports it.
            self._ahead = False

    def trim(self) -> None:
        self._ahead = False
        if self._end > self._size:
            try:
                os.ftruncate(self._fd, self._size)
            except OSError as error:
                _fail(error, "truncate", self._path)
            self._end = self._size

    def sync(self) -> None:
        began = time.monotonic()
        try:
            _sync_data(self._fd)
        except OSError as error:
            _fail(error, "sync", self._path)
        ended = time.monotonic()
        if ended - began > SLOW_SYNC_S:
            _slow_syncs.add(self._path, began, ended)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    __del__ = close


class _RealReadFile:
    __slots__ = ("_fd", "_path", "_size")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._size = os.fstat(self._fd).st_size
        except OSError as error:
            _fail(error, "open", path)

    @property
    def size(self) -> int:
        return self._size

    def read(self, offset: int, length: int) -> bytes:
        parts = []
        try:
            while length > 0 and (part := os.pread(self._fd, length, offset)):
                parts.append(part)
                offset += len(part)
                length -= len(part)
        except OSError as error:
            _fail(error, "read", self._path)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    __del__ = close


class RealDisk:
    """A directory in the real file system, created if it does not exist. Only the owner can read its files."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = Path(path)
        self._fd = self._lock_fd = -1
        try:
            self._path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._fd = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise DiskError(f"cannot use directory {self._path}: {error.strerror}") from error

    @property
    def place(self) -> str:
        return str(self._path)

    def append(self, name: str, *, ahead: bool = False) -> AppendFile:
        return _RealAppendFile(self._path / name, ahead=ahead)

    def open(self, name: str) -> ReadFile:
        return _RealReadFile(self._path / name)

    def read(self, name: str) -> bytes:
        file = self.open(name)
        try:
            return file.read(0, file.size)
        finally:
            file.close()

    def names(self) -> list[str]:
        try:
            return sorted(os.listdir(self._path))
        except OSError as error:
            _fail(error, "list", self._path)

    def exists(self, name: str) -> bool:
        return (self._path / name).exists()

    def write_atomic(self, name: str, data: bytes) -> None:
        temporary = name + TEMPORARY_SUFFIX
        try:
            (self._path / temporary).unlink(missing_ok=True)
        except OSError as error:
            _fail(error, "remove", self._path / temporary)
        file = self.append(temporary)
        try:
            file.write(data)
            file.sync()
        finally:
            file.close()
        self.rename(temporary, name)
        self.sync_directory()

    def truncate(self, name: str, size: int) -> None:
        path = self._path / name
        try:
            with path.open("r+b") as file:
                file.truncate(size)
                _sync_whole(file.fileno())
        except OSError as error:
            _fail(error, "truncate", path)

    def write_again(self, name: str, offset: int) -> None:
        path = self._path / name
        try:
            with path.open("r+b", buffering=0) as file:
                while part := os.pread(file.fileno(), _PART_BYTES, offset):
                    offset += os.pwrite(file.fileno(), part, offset)
                _sync_whole(file.fileno())
        except OSError as error:
            _fail(error, "write", path)

    def rename(self, old: str, new: str) -> None:
        try:
            os.replace(self._path / old, self._path / new)
        except OSError as error:
            _fail(error, "rename", self._path / old)

    def remove(self, name: str) -> None:
        try:
            os.unlink(self._path / name)
        except OSError as error:
            _fail(error, "remove", self._path / name)

    def sync_directory(self) -> None:
        try:
            _sync_whole(self._fd)
        except OSError as error:
            _fail(error, "sync", self._path)

    def lock(self) -> None:
        """Lock the directory until `close` is called or the process exits. Calling this again has no effect.

        Two locks are taken. The directory itself is locked because earlier releases lock nothing else. A file in it is
        locked because NFS propagates only file locks to other machines.
        """
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if self._lock_fd < 0:
                self._lock_fd = os.open(self._path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DirectoryInUse(
                f"{self._path} is in use by another process; stop it or choose another path"
            ) from error
        except OSError as error:
            _fail(error, "lock", self._path)

    def close(self) -> None:
        for fd in (self._fd, self._lock_fd):
            if fd >= 0:
                os.close(fd)
        self._fd = self._lock_fd = -1

    __del__ = close
