"""The agent's socket file, its lock file, and a socket that systemd opened."""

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
from holdfast.servers.connections import BACKLOG

from .callers import caller_of

CHECK_S: Final = 1.0
"""How often the agent calls :meth:`Listening.restore`."""
FAILURES_MAX: Final = 5
"""After so many failed attempts in a row to restore its files, the agent ends."""
PATH_BYTES_MAX: Final = 107
"""Linux's limit for the path of a Unix socket."""
_FOLDER_MODE: Final = 0o755
"""Every user can reach the socket, whose own mode decides who may connect. No other user can replace it."""
_FIRST_PASSED: Final = 3
"""Number of the first descriptor that systemd passes on."""

log = logging.getLogger("holdfast.agent")


def default_path() -> Path:
    directory = os.environ.get("XDG_RUNTIME_DIR")
    return Path(directory) / "holdfast-agent.sock" if directory else Path("/run/holdfast/agent.sock")


class Listening:
    """The sockets on which the agent accepts connections, and its claim to their path.

    The lock is held until the process ends: an agent that was stopped may wake up, and must not find another in its
    place that takes over what it has."""

    def __init__(self, path: Path, mode: int, lock: int) -> None:
        self.path = path
        self.lock = lock
        self._mode = mode
        self.own: socket.socket | None = None
        """The socket that the agent made."""
        self.activated: socket.socket | None = None
        """The socket that systemd made."""
        self._file: os.stat_result | None = None
        """The file that leads to one of these sockets."""
        self._failures = 0

    @classmethod
    def start(cls, path: Path, mode: int) -> Self:
        """Take the path. Raises :class:`InvalidArgument`, or :class:`Unavailable` if another agent serves there."""
        activated = _activated_socket()
        if activated is not None:
            path = Path(activated.getsockname())
        elif (size := len(os.fsencode(path))) > PATH_BYTES_MAX:
            raise InvalidArgument(f"cannot listen at {path}: it must have at most {PATH_BYTES_MAX} bytes, got {size}")
        try:
            _check_replaceable(path)
            found = cls(path, mode, _lock(path))
            if activated is not None:
                found._adopt(activated, is_own=False)
            else:
                found._bind()
        except OSError as error:
            raise _cannot_listen(path, error) from None
        return found

    @classmethod
    def resumed(cls, lock: int, listening: int, mode: int, *, is_own: bool) -> Self:
        """Go on with the descriptors that an earlier run left."""
        stream = socket.socket(fileno=listening)
        found = cls(Path(stream.getsockname()), mode, lock)
        os.set_inheritable(lock, False)
        found._adopt(stream, is_own=is_own)
        return found

    def _adopt(self, stream: socket.socket, *, is_own: bool) -> None:
        """Use a socket that is listening already, and find out whether the file at the path still leads to it."""
        stream.setblocking(False)
        stream.set_inheritable(False)
        self.own, self.activated = (stream, None) if is_own else (None, stream)
        with contextlib.suppress(OSError):
            file, pid = self.path.stat(), _listener_at(self.path)
            if pid == os.getpid() or (pid is not None and not (is_own and pid) and self._has_lock_file):
                self._file, self._mode = file, stat.S_IMODE(file.st_mode)

    @property
    def sockets(self) -> list[socket.socket]:
        """The socket of systemd comes first. It stays in use, because its file may be in another mount namespace."""
        return [each for each in (self.activated, self.own) if each is not None]

    @property
    def _has_lock_file(self) -> bool:
        return _is_at(_lock_path(self.path), os.fstat(self.lock))

    @property
    def _has_socket_file(self) -> bool:
        return self._file is not None and _is_at(self.path, self._file)

    def restore(self, accept_from: Callable[[list[socket.socket]], None]) -> None:
        """Make the folder, the lock file and the socket again if they were removed or replaced.

        Raises :class:`Unavailable` if another agent has taken the path, and :class:`InvalidArgument` if the socket
        could not be made for ``FAILURES_MAX`` calls."""
        try:
            if not self._has_lock_file:
                removed, self.lock = self.lock, _lock(self.path)
                os.close(removed)
            if not self._has_socket_file:
                unreachable = self.own
                self._bind()
                accept_from(self.sockets)
                if unreachable is not None:
                    unreachable.close()
                log.warning("the socket was removed, and the agent has made it again", extra={"path": str(self.path)})
        except Unavailable:
            if not self._has_socket_file:  # Otherwise the other agent is starting, and will find this one listening.
                raise
        except OSError as error:
            self._failures = 0 if self._has_socket_file else self._failures + 1
            if self._failures >= FAILURES_MAX:
                raise _cannot_listen(self.path, error) from None
        else:
            self._failures = 0

    def _bind(self) -> None:
        """Make the socket, in place of one on which no process listens."""
        _check_replaceable(self.path)
        pid = _listener_at(self.path)
        if pid is not None:
            raise _taken(self.path, pid)
        self.path.unlink(missing_ok=True)
        stream = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            with _creating_with(self._mode):
                stream.bind(str(self.path))
            stream.listen(BACKLOG)
            stream.setblocking(False)
            self.own, self._file = stream, self.path.stat()
        except BaseException:
            stream.close()
            raise

    def remove(self) -> None:
        """Remove the agent's own socket file. That of systemd stays, and keeps callers for the next agent."""
        with contextlib.suppress(OSError):
            if self.own is not None and self._file is not None and os.path.samestat(self.path.stat(), self._file):
                self.path.unlink()


def _is_at(path: Path, file: os.stat_result) -> bool:
    """Return False if the path is known not to lead to this file any more."""
    try:
        return os.path.samestat(path.stat(), file)
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)


def _check_replaceable(path: Path) -> None:
    if os.path.lexists(path) and not path.is_socket():
        raise FileExistsError(errno.EEXIST, "it exists and is not a socket")


def _listener_at(path: Path) -> int | None:
    """Return the id of the process that listens at the path: 0 if that is not known, None if there is none."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.connect(str(path))
        except (FileNotFoundError, ConnectionRefusedError):
            return None
        except BlockingIOError:  # Its backlog is full.
            return 0
        return caller_of(probe).pid


def _lock_path(path: Path) -> Path:
    return path.with_name(path.name + ".lock")


def _lock(path: Path) -> int:
    """Make the socket's folder and lock file, and return the descriptor that holds the lock."""
    with _creating_with(_FOLDER_MODE):
        path.parent.mkdir(parents=True, exist_ok=True)
    lock = os.open(_lock_path(path), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _taken(path, os.read(lock, 20).decode(errors="replace").strip()) from None
        os.ftruncate(lock, 0)
        os.write(lock, f"{os.getpid()}\n".encode())
    except BaseException:
        os.close(lock)
        raise
    return lock


@contextlib.contextmanager
def _creating_with(mode: int) -> Iterator[None]:
    before = os.umask(0o777 & ~mode)
    try:
        yield
    finally:
        os.umask(before)


def _taken(path: Path, pid: int | str) -> Unavailable:
    return Unavailable(f"another agent serves {path}: process {pid or 'unknown'}")


def _cannot_listen(path: Path, error: OSError) -> InvalidArgument:
    where = f" ({error.filename})" if error.filename else ""
    return InvalidArgument(f"cannot listen at {path}: {error.strerror or error}{where}; --listen sets another path")


def _activated_socket() -> socket.socket | None:
    """Return the Unix socket that systemd has passed (sd_listen_fds), if there is one."""
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return None
    if os.environ.get("LISTEN_FDS") != "1":
        raise InvalidArgument("the agent listens on one socket: its systemd unit has one ListenStream=")
    passed = socket.socket(fileno=_FIRST_PASSED)
    if passed.family != socket.AF_UNIX or passed.type != socket.SOCK_STREAM or isinstance(passed.getsockname(), bytes):
        raise InvalidArgument("the agent listens on a Unix socket: ListenStream= names a file")
    return passed
