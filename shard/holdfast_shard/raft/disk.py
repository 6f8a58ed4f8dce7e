"""Access to one directory through an interface that is small enough to simulate: append, read, rename, remove, sync.

Only synced changes are guaranteed to survive a crash. A file's `sync` makes its contents durable, and `sync_directory`
makes its name durable.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from holdfast_common.protocol.durable import full_sync

from .append_file import RealAppendFile, note_sync
from .disk_errors import DirectoryInUse, DiskError, fail

TEMPORARY_SUFFIX: Final = ".tmp"
"""The suffix of temporary files. A crash may leave such files behind, and they are ignored."""

_PART_BYTES: Final = 1 << 20
LOCK_FILE: Final = "lock"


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
    def size(self) -> int:
        """The file size when the file was opened. `read` also returns what has been appended since."""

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


class _RealReadFile:
    __slots__ = ("_fd", "_path", "_size")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._size = os.fstat(self._fd).st_size
        except OSError as error:
            fail(error, "open", path)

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
            fail(error, "read", self._path)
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
        return RealAppendFile(self._path / name, ahead=ahead)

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
            fail(error, "list", self._path)

    def exists(self, name: str) -> bool:
        return (self._path / name).exists()

    def write_atomic(self, name: str, data: bytes) -> None:
        temporary = name + TEMPORARY_SUFFIX
        try:
            (self._path / temporary).unlink(missing_ok=True)
        except OSError as error:
            fail(error, "remove", self._path / temporary)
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
                full_sync(file.fileno())
        except OSError as error:
            fail(error, "truncate", path)

    def write_again(self, name: str, offset: int) -> None:
        path = self._path / name
        try:
            with path.open("r+b", buffering=0) as file:
                while part := os.pread(file.fileno(), _PART_BYTES, offset):
                    offset += os.pwrite(file.fileno(), part, offset)
                full_sync(file.fileno())
        except OSError as error:
            fail(error, "write", path)

    def rename(self, old: str, new: str) -> None:
        try:
            os.replace(self._path / old, self._path / new)
        except OSError as error:
            fail(error, "rename", self._path / old)

    def remove(self, name: str) -> None:
        try:
            os.unlink(self._path / name)
        except OSError as error:
            fail(error, "remove", self._path / name)

    def sync_directory(self) -> None:
        started_at = time.monotonic()
        try:
            full_sync(self._fd)
        except OSError as error:
            fail(error, "sync", self._path)
        note_sync(self._path, started_at)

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
            fail(error, "lock", self._path)

    def close(self) -> None:
        for fd in (self._fd, self._lock_fd):
            if fd >= 0:
                os.close(fd)
        self._fd = self._lock_fd = -1

    __del__ = close
