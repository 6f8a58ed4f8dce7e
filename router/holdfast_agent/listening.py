"""Manages the agent's listening sockets, including one passed by systemd, and the lock file that guards their path."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Self

from holdfast.errors import InvalidArgument, Unavailable
from holdfast_common.protocol.text.values import read_env
from holdfast_common.servers.listening import BACKLOG

from .callers import peer_credentials

CHECK_S: Final = 1.0
"""The interval at which the agent calls :meth:`ListeningSockets.restore`."""
FAILURES_MAX: Final = 5
"""The number of consecutive failures to restore the socket file after which the agent exits."""
PATH_BYTES_MAX: Final = 107
"""Linux's limit for the path of a Unix socket."""
_FOLDER_MODE: Final = 0o755
"""The mode of the socket's directory. Every user can reach the socket, but no other user can replace it.

The mode of the socket itself decides who may connect.
"""
_SD_LISTEN_FDS_START: Final = 3
"""The number of the first descriptor that systemd passes to a service."""

log = logging.getLogger("holdfast.agent")


def default_path() -> Path:
    directory = read_env("XDG_RUNTIME_DIR")
    return Path(directory) / "holdfast-agent.sock" if directory else Path("/run/holdfast/agent.sock")


class ListeningSockets:
    """The sockets on which the agent accepts connections, and the file lock on their path.

    The file lock is held until the process exits. Otherwise an agent that was suspended could resume and find that
    another agent has taken over its locks.
    """

    def __init__(self, path: Path, mode: int, lock: int) -> None:
        self.path = path
        self.lock_fd = lock
        self._mode = mode
        self.own_socket: socket.socket | None = None
        """The socket that the agent created."""
        self.systemd_socket: socket.socket | None = None
        """The socket that systemd created."""
        self._socket_stat: os.stat_result | None = None
        """The ``stat`` result of the socket file through which processes reach the agent."""
        self._failures = 0
        self._was_path_used = True
        """Whether the lock file named an earlier agent when this one started."""

    @classmethod
    def start(cls, path: Path, mode: int) -> Self:
        """Lock the path and listen on it.

        Raise :class:`InvalidArgument` if the path is unusable, or :class:`Unavailable` if another agent is using it.
        """
        activated = _activated_socket()
        if activated is not None:
            path = Path(activated.getsockname())
        elif (size := len(os.fsencode(path))) > PATH_BYTES_MAX:
            raise InvalidArgument(
                f"cannot listen at {path}: the path must be at most {PATH_BYTES_MAX} bytes, got {size}"
            )
        try:
            _check_replaceable(path)
            was_used = _names_an_agent(path)
            listening_sockets = cls(path, mode, _acquire_lock_file(path))
            listening_sockets._was_path_used = was_used
            if activated is not None:
                listening_sockets._adopt(activated, is_own=False)
            else:
                listening_sockets._bind()
        except OSError as error:
            raise _listen_error(path, error) from None
        return listening_sockets

    @classmethod
    def from_descriptors(cls, lock: int, listening: int, mode: int, *, is_own: bool) -> Self:
        """Continue with the descriptors that the previous run passed on during a reload."""
        stream = socket.socket(fileno=listening)
        listening_sockets = cls(Path(stream.getsockname()), mode, lock)
        os.set_inheritable(lock, False)
        listening_sockets._adopt(stream, is_own=is_own)
        return listening_sockets

    def _adopt(self, stream: socket.socket, *, is_own: bool) -> None:
        """Use a socket that is already listening, and check whether the file at the path still leads to it."""
        stream.setblocking(False)
        stream.set_inheritable(False)
        self.own_socket, self.systemd_socket = (stream, None) if is_own else (None, stream)
        with contextlib.suppress(OSError):
            file, pid = self.path.stat(), _listener_pid(self.path)
            if pid == os.getpid() or (pid is not None and not (is_own and pid) and self._has_lock_file):
                self._socket_stat, self._mode = file, stat.S_IMODE(file.st_mode)

    @property
    def sockets(self) -> list[socket.socket]:
        """The listening sockets, starting with the one from systemd.

        The systemd socket always stays in use, because its file may be in another mount namespace.
        """
        return [each for each in (self.systemd_socket, self.own_socket) if each is not None]

    @property
    def _has_lock_file(self) -> bool:
        return _is_same_file(_lock_path(self.path), os.fstat(self.lock_fd))

    @property
    def _has_socket_file(self) -> bool:
        return self._socket_stat is not None and _is_same_file(self.path, self._socket_stat)

    def is_taken_over(self) -> bool:
        """Return whether the path's files were removed and another agent has locked it, even one that has ended."""
        return not (self._has_socket_file or self._has_lock_file) and _names_an_agent(self.path)

    def restore(self, accept_from: Callable[[list[socket.socket]], None]) -> None:
        """Recreate the directory, the lock file and the socket if they were removed or replaced.

        Raise :class:`Unavailable` if another agent has taken the path, and :class:`InvalidArgument` if creating the
        socket has failed ``FAILURES_MAX`` times in a row.
        """
        if self.is_taken_over():
            raise Unavailable(f"another agent serves {self.path}, or has served it since its files were removed")
        try:
            if not self._has_lock_file:
                old_lock_fd, self.lock_fd = self.lock_fd, _acquire_lock_file(self.path)
                os.close(old_lock_fd)
            if not self._has_socket_file:
                old_socket = self.own_socket
                self._bind()
                accept_from(self.sockets)
                if old_socket is not None:
                    old_socket.close()
                log.warning("the socket was removed, and the agent has made it again", extra={"path": str(self.path)})
        except Unavailable:
            if not self._has_socket_file:  # Otherwise the other agent is starting, and will find this one listening.
                raise
        except OSError as error:
            self._failures = 0 if self._has_socket_file else self._failures + 1
            if self._failures >= FAILURES_MAX:
                raise _listen_error(self.path, error) from None
        else:
            self._failures = 0

    def _bind(self) -> None:
        """Create the socket, replacing a stale socket file if there is one."""
        _check_replaceable(self.path)
        pid = _listener_pid(self.path)
        if pid is not None:
            raise _path_in_use_error(self.path, pid)
        self.path.unlink(missing_ok=True)
        stream = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            with _creation_mode(self._mode):
                stream.bind(str(self.path))
            stream.listen(BACKLOG)
            stream.setblocking(False)
            self.own_socket, self._socket_stat = stream, self.path.stat()
        except BaseException:
            stream.close()
            raise

    def remove(self) -> None:
        """Remove the agent's own socket file. A systemd socket stays, and queues connections for the next agent."""
        with contextlib.suppress(OSError):
            if (
                self.own_socket is not None
                and self._socket_stat is not None
                and os.path.samestat(self.path.stat(), self._socket_stat)
            ):
                self.path.unlink()

    def undo_start(self) -> None:
        """Leave the path without having served it, so that an agent whose files were removed can continue."""
        self.remove()
        if not self._was_path_used:
            os.ftruncate(self.lock_fd, 0)


def _is_same_file(path: Path, file: os.stat_result) -> bool:
    """Return whether the path still leads to this file. If that cannot be determined, return True."""
    try:
        return os.path.samestat(path.stat(), file)
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)


def _check_replaceable(path: Path) -> None:
    if os.path.lexists(path) and not path.is_socket():
        raise FileExistsError(errno.EEXIST, "it exists and is not a socket")


def _listener_pid(path: Path) -> int | None:
    """Return the id of the process that listens at the path: 0 if that is not known, None if there is none."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return None
        except BlockingIOError:  # Its backlog is full.
            return 0
        return peer_credentials(probe).pid


def _lock_path(path: Path) -> Path:
    return path.with_name(path.name + ".lock")


def _names_an_agent(path: Path) -> bool:
    """Return whether the path's lock file contains a process id."""
    try:
        return _lock_path(path).lstat().st_size > 0
    except OSError:
        return False


def _acquire_lock_file(path: Path) -> int:
    """Create the socket's directory and lock file, and return the descriptor that holds the file lock."""
    with _creation_mode(_FOLDER_MODE):
        path.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(_lock_path(path), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _path_in_use_error(path, os.read(lock, 20).decode(errors="replace").strip()) from None
        os.ftruncate(lock, 0)
        os.write(lock, f"{os.getpid()}\n".encode())
    except BaseException:
        os.close(lock)
        raise
    return lock


@contextlib.contextmanager
def _creation_mode(mode: int) -> Iterator[None]:
    old_umask = os.umask(0o777 & ~mode)
    try:
        yield
    finally:
        os.umask(old_umask)


def _path_in_use_error(path: Path, pid: int | str) -> Unavailable:
    return Unavailable(f"another agent serves {path}: process {pid or 'unknown'}")


def _listen_error(path: Path, error: OSError) -> InvalidArgument:
    where = f" ({error.filename})" if error.filename else ""
    return InvalidArgument(f"cannot listen at {path}: {error.strerror or error}{where}; --listen sets another path")


def _activated_socket() -> socket.socket | None:
    """Return the Unix socket that systemd has passed (sd_listen_fds), if there is one."""
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return None
    if os.environ.get("LISTEN_FDS") != "1":
        raise InvalidArgument("the agent's systemd socket unit must have exactly one ListenStream=")
    passed = socket.socket(fileno=_SD_LISTEN_FDS_START)
    if passed.family != socket.AF_UNIX or passed.type != socket.SOCK_STREAM or isinstance(passed.getsockname(), bytes):
        raise InvalidArgument("ListenStream= must be a file path, because the agent listens on a Unix socket")
    return passed
