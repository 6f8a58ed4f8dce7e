"""Identifies the process at the other end of a Unix socket, and detects when it ends or replaces its program."""

from __future__ import annotations

import errno
import os
import socket
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_CREDENTIALS: Final = struct.Struct("3i")
SO_PEERPIDFD: Final = 77
"""Since Linux 6.5; Python has no name for it."""
_START_TIME: Final = 19
"""In ``/proc/PID/stat``, counted from the field after the program's name."""
_ROUNDING_MS: Final = 20.0


class CallerEnded(Exception):
    """The process that opened the connection is no more."""


@dataclass(frozen=True, slots=True)
class Caller:
    pid: int
    """0 where a container hides it."""
    uid: int


def caller_of(stream: socket.socket) -> Caller:
    """As it was when it connected."""
    pid, uid, _ = _CREDENTIALS.unpack(stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return Caller(pid, uid)


def pidfd_of(stream: socket.socket, caller: Caller, accepted_ms: float) -> int | None:
    """A descriptor that becomes readable when the caller's process ends; None where the system cannot tell.

    ``accepted_ms``: when the connection was accepted. Raises :class:`CallerEnded`.
    """
    try:
        return stream.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD)
    except OSError as error:
        if error.errno == errno.ESRCH:
            raise CallerEnded from None
    if not caller.pid or not hasattr(os, "pidfd_open"):  # as in builds of Python for an old C library
        return None
    try:
        pidfd = os.pidfd_open(caller.pid)
    except ProcessLookupError:
        raise CallerEnded from None
    except OSError:
        return None
    started_ms = _started_ms(caller.pid)
    if started_ms is not None and started_ms > accepted_ms + _ROUNDING_MS:
        # The number is another process's by now.
        os.close(pidfd)
        raise CallerEnded
    return pidfd


def memory_of(pidfd: int | None) -> int | None:
    """Open a descriptor for :func:`is_memory_gone`. Return None if the agent may not inspect the process.

    An open ``pagemap`` stays bound to the address space that the process had then, which an exec destroys."""
    if pidfd is None:
        return None
    try:
        # This is the id that the process has in /proc, which may belong to another namespace than the agent.
        pid = int(Path(f"/proc/self/fdinfo/{pidfd}").read_text().partition("\nPid:")[2].split()[0])
        memory = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
    except (OSError, ValueError, IndexError):
        return None
    if is_memory_gone(memory):  # For example, only the main thread has ended.
        os.close(memory)
        return None
    return memory


def is_memory_gone(memory: int) -> bool:
    """Return whether the address space is destroyed, which proves that no thread of its program runs any more."""
    try:
        # While it exists, Linux refuses to read part of an entry. So this neither reads from nor waits for the process.
        return not os.pread(memory, 1, 0)
    except OSError:
        return False


def _started_ms(pid: int) -> float | None:
    """By the clock of leases; None where that cannot be read."""
    try:
        after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return int(after_name[_START_TIME]) * 1000 / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return None
