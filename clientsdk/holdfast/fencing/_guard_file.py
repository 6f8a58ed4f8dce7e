"""The guard file of a resource: its newest token, and the ``flock`` that orders its users. No call waits for a lock.

A process is admitted under an exclusive lock, and a ``with guard`` block keeps that lock, as in version 0.4.0. Two
kinds of holders then change to a shared lock, which still excludes 0.4.0 but lets a process of this version pass:

- A writer has created its *draft*, the file that it will rename to the target. A newer token deletes the draft, so the
  rename fails however late it comes. The same token waits for the rename.
- A *sharer* is a web request that has begun its response. It holds a shared lock on ``<guard file>.use``, which
  contains its token. The same token passes. A newer token is recorded, which tells the sharers to stop, and waits.

A process that finds only shared locks takes one, too, and tries the next *level*: ``<guard file>.1``, then ``.2``. Two
processes cannot both have an exclusive lock, because the one at the deeper level shares the other's level. A draft is
named after its writer's level, so no other process can create that name while the writer lives. The last user of each
of these extra files deletes it.
"""

from __future__ import annotations

import errno
import os
import secrets
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from holdfast.fencing import TokenTooOld
from holdfast.fencing._blocking import fsync
from holdfast.fencing._permissions import grant_to_writers

try:
    import fcntl
except ImportError as error:
    raise ImportError("holdfast.fencing.files needs flock, which this system does not have") from error


class Busy(Exception):
    """The guard is in use. The caller may try again."""


class BusyWithoutOlderToken(Busy):
    """The guard is in use with the caller's own token or a newer one, so no earlier holder is stuck inside it."""


class _LockFile:
    """An open file for ``flock``. A forked child closes its copy without unlocking it."""

    def __init__(self, path: Path, target: Path | None, temporary: bool) -> None:
        self.path = path
        self._temporary = temporary
        self._target = target
        try:
            self._open()
        except FileNotFoundError:
            _create_guard_file(path, target)
            try:
                self._open()
            except FileNotFoundError:
                raise Busy from None  # another process has used and deleted it

    def _open(self) -> None:
        try:
            with _fork_lock:
                self.descriptor = os.open(self.path, os.O_RDWR)
                _open_files.add(self)
        except PermissionError as error:
            fix = f"user {os.geteuid()} must be able to write the guard file; change its group or mode, but keep it"
            raise PermissionError(error.errno, f"{error.strerror}: {fix}", str(self.path)) from None

    def repair_permissions(self) -> None:
        """Widen the permissions of a file that version 0.4.0 created, or whose target has become shared."""
        with suppress(OSError):
            grant_to_writers(self.descriptor, self.path, self._target, created=False)

    def lock(self, operation: int) -> bool:
        """Take or convert the lock, and return whether that succeeded."""
        try:
            fcntl.flock(self.descriptor, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        except OSError as error:
            if error.errno == errno.ESTALE:  # another NFS client has deleted the file
                raise Busy from None
            raise
        if self._temporary and not is_same_file(self.path, self.descriptor):
            raise Busy  # its last user has deleted it
        return True

    def close(self) -> None:
        try:
            with suppress(OSError, Busy):
                if self._temporary and self.lock(fcntl.LOCK_EX):
                    self.path.unlink()
            with suppress(OSError):  # closing is not enough while a child that is about to exec has the descriptor
                fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        finally:
            with _fork_lock:
                _open_files.discard(self)
            os.close(self.descriptor)


_open_files: Final[set[_LockFile]] = set()
_fork_lock: Final = threading.RLock()
"""The mutex of ``_open_files``. It also prevents forks between opening a file and recording it there."""


def _close_in_child() -> None:
    _fork_lock.release()
    while _open_files:
        with suppress(OSError):
            os.close(_open_files.pop().descriptor)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_fork_lock.acquire, after_in_parent=_fork_lock.release, after_in_child=_close_in_child)


class Admission:
    """The file locks held by a caller whose token was accepted. Blocks nested inside the caller's block share them."""

    def __init__(self, file: Path, target: Path | None, resource: str) -> None:
        self.file = file
        self._target = target
        self._resource = resource
        self._pid = os.getpid()
        self._mutex = threading.RLock()
        """The mutex of the fields below, once a block has made this object visible to other threads."""
        self._ref_count = 1
        self._exclusive = True
        self._is_first_token = False
        self._lock_files: list[_LockFile] = []

    @property
    def temp_path(self) -> Path:
        return self._temp_path_at(len(self._lock_files) - 1)

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    @property
    def is_held(self) -> bool:
        return self._ref_count > 0 and not self.is_inherited

    def acquire(self, token: int) -> None:
        """Take the exclusive lock and record ``token``. Raise :class:`Busy` or ``TokenTooOld`` with nothing held."""
        try:
            self._lock_first_free_file(token)
            newest_token = self.check(token)
            # Only a shared lock of the guard file means that another caller may have a draft, or be a sharer.
            is_shared = len(self._lock_files) > 1
            if is_shared:
                os.close(os.open(self.file.parent, os.O_RDONLY))  # makes an NFS client check its cached names
            self._delete_temp_files(revoke=token > newest_token)
            self._record_token(token, newest_token)
            if is_shared and Path(f"{self.file}.use").exists():
                self._check_sharers(token)
        except BaseException:
            self.leave()
            raise

    def join(self, token: int) -> bool:
        """Admit a nested block. Return False if the lock is no longer held exclusively by this process."""
        if self.is_inherited:
            return False
        with self._mutex:
            if not self.is_held or not self._exclusive:
                return False
            self._record_token(token, self.check(token))
            self._ref_count += 1
            return True

    def leave(self) -> None:
        """Drop one reference to the file locks, and release them with the last. Do nothing in a forked child."""
        if self.is_inherited:
            return
        with self._mutex:
            self._ref_count -= 1
            while not self._ref_count and self._lock_files:
                self._lock_files.pop().close()

    def check(self, token: int) -> int:
        """Return the newest token, or raise ``TokenTooOld`` if it is newer than ``token``."""
        with self._mutex:
            stored = _read_token(self._lock_files[0].descriptor)
        if stored and not stored.isdigit():
            raise ValueError(f"{self.file} holds no fencing token: write the newest one of {self._resource!r} into it")
        newest_token = int(stored or b"0")
        if token < newest_token:
            raise TokenTooOld(self._resource, token, newest_token)
        return newest_token

    def check_while_held(self, token: int) -> None:
        """Check ``token`` from a thread that may run after the block has ended."""
        if self.is_inherited:
            return
        with self._mutex:
            if self.is_held:
                self.check(token)

    def commit(self, token: int, change: Callable[[], object]) -> None:
        """Check ``token`` and call ``change``, before a nested block in another thread can record a newer token."""
        with self._mutex:
            self.check(token)
            change()

    def sync(self) -> None:
        """Sync the token to disk, because the process that recorded it may have died before doing so."""
        with self._mutex:
            guard_file, is_first_token = self._lock_files[0], self._is_first_token
        guard_file.repair_permissions()
        fsync(guard_file.descriptor)
        if is_first_token:
            sync_directory(self.file.parent)

    def allow_takeover(self) -> None:
        """Let a caller with a newer token proceed without waiting. A writer must have created its draft file by now."""
        self._exclusive = False
        if not self._lock_files[-1].lock(fcntl.LOCK_SH):
            raise Busy

    def share(self, token: int) -> None:
        """Admit other callers with the same token. Keep the exclusive lock if that is not possible."""
        if self.is_inherited:
            return
        with self._mutex:
            if self._ref_count != 1 or not self._exclusive:
                return
            with suppress(Busy, OSError), ExitStack() as on_failure:
                sharers_file = self._open(".use")
                on_failure.callback(sharers_file.close)
                if not sharers_file.lock(fcntl.LOCK_SH):
                    return
                _write_token(sharers_file.descriptor, token)
                on_failure.pop_all()
                self._lock_files.insert(1, sharers_file)
                self._exclusive = False
                self._lock_files[0].lock(fcntl.LOCK_SH)
                while len(self._lock_files) > 2:
                    self._lock_files.pop().close()

    def _open(self, suffix: str) -> _LockFile:
        try:
            return _LockFile(Path(f"{self.file}{suffix}"), self._target, temporary=bool(suffix))
        except PermissionError:
            if suffix:
                raise Busy from None  # a user who cannot write to the directory waits until the guard file is free
            raise

    def _lock_first_free_file(self, token: int) -> None:
        """Lock the guard file exclusively, moving on to the next numbered file while one has shared locks.

        Raises :class:`Busy` if another caller holds one of the files exclusively.
        """
        while True:
            lock_file = self._open(f".{len(self._lock_files)}" if self._lock_files else "")
            self._lock_files.append(lock_file)
            if lock_file.lock(fcntl.LOCK_EX):
                return
            if not lock_file.lock(fcntl.LOCK_SH):
                newest_token = _read_token(self._lock_files[0].descriptor)
                raise BusyWithoutOlderToken if newest_token.isdigit() and int(newest_token) >= token else Busy

    def _temp_path_at(self, lock_index: int) -> Path:
        return Path(f"{self.file}.{lock_index}.new")

    def _delete_temp_files(self, revoke: bool) -> None:
        """Make sure that no writer admitted earlier can still rename its draft file. Any existing draft has the newest
        token."""
        if self._target is None:
            return
        with suppress(OSError):
            self.temp_path.unlink()  # if it exists, its writer was killed
        for lock_index in range(len(self._lock_files) - 1):
            if not revoke and self._temp_path_at(lock_index).exists():
                raise BusyWithoutOlderToken
            try:
                self._temp_path_at(lock_index).unlink(missing_ok=True)
            except PermissionError:
                raise Busy from None

    def _record_token(self, token: int, newest_token: int) -> None:
        if token > newest_token:
            _write_token(self._lock_files[0].descriptor, token)
            self._is_first_token = self._is_first_token or not newest_token

    def _check_sharers(self, token: int) -> None:
        """Raise :class:`Busy` if callers with a different token still hold shared locks on the ``.use`` file."""
        sharers_file = self._open(".use")
        try:
            if not sharers_file.lock(fcntl.LOCK_EX) and int(_read_token(sharers_file.descriptor) or b"0") != token:
                raise Busy
        finally:
            sharers_file.close()


def is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether ``path`` still leads to the open file."""
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fsync(descriptor)
    finally:
        os.close(descriptor)


def _create_guard_file(path: Path, target: Path | None) -> None:
    """Create an empty guard file unless it exists. Permissions are set first, so no user is ever locked out."""
    if not path.is_symlink():
        temp_path = path.with_name(f".{secrets.token_hex(8)}.fence.new")
        try:
            descriptor = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from None
        try:
            grant_to_writers(descriptor, path, target, created=True)
            with suppress(OSError):
                with suppress(FileExistsError):
                    os.link(temp_path, path)
                return
        finally:
            os.close(descriptor)
            temp_path.unlink()
    os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o666))  # a dangling link, or a file system without hard links


def _read_token(descriptor: int) -> bytes:
    return os.pread(descriptor, 64, 0).strip(b"\0\n")  # zeros: created just before the power failed


def _write_token(descriptor: int, token: int) -> None:
    # Write in place, because the flock belongs to this inode. A write this small at offset 0 is atomic.
    os.pwrite(descriptor, b"%020d\n" % token, 0)
