"""The exit codes that ``docs/reference/cli.md`` documents, and the exception that aborts a command."""

from __future__ import annotations

import contextlib
import enum
import os
import signal
import sys
from collections.abc import Iterator
from typing import Self

from holdfast_common.protocol.errors import (
    Conflict,
    Forbidden,
    HoldfastError,
    InvalidArgument,
    NotFound,
    TooLarge,
    Unauthenticated,
)


class Exit(enum.IntEnum):
    """Exit codes, following sysexits.h where possible. The exit code of a child command is passed through."""

    OK = 0
    NO = 1
    """A negative result: ``check`` found a stale token, ``break``, ``renew``, ``release`` or ``checkpoint`` found no
    holder, or the named object is missing or already exists."""
    USAGE = 64
    UNAVAILABLE = 69
    LOST = 70
    """The lock was lost while the command ran; the command was stopped."""
    TIMED_OUT = 75
    DENIED = 77
    CONFIG = 78
    CANNOT_RUN = 126
    NOT_FOUND = 127


class SignalExitCode(int):
    """The exit code 128 + N of a command that was stopped by signal N and should now die from that same signal.

    A shell reports the same code either way, but after Ctrl-C it aborts its script only if the signal killed the
    command.
    """

    def __new__(cls, signum: int) -> Self:
        return super().__new__(cls, 128 + signum)

    def end_process(self) -> None:
        """Kill this process with the signal. This returns only in PID 1 of a container, which ignores the signal."""
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                with contextlib.suppress(OSError):
                    stream.flush()
        signal.signal(self - 128, signal.SIG_DFL)
        os.kill(os.getpid(), self - 128)


class CommandError(Exception):
    """Aborts the command with an exit code and a message on standard error."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class Terminated(SystemExit):
    """Aborts a command that has received SIGTERM, so that it removes its unfinished files before it exits."""


@contextlib.contextmanager
def raising_on_sigterm() -> Iterator[None]:
    """Raise :class:`Terminated` in the block at the first SIGTERM. Later ones do not interrupt the cleanup."""

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        raise Terminated

    previous_handler = signal.signal(signal.SIGTERM, terminate)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def exit_code_for_error(error: HoldfastError) -> Exit:
    """Return the exit code for an error that the command did not handle."""
    if isinstance(error, NotFound | Conflict):
        return Exit.NO
    if isinstance(error, Unauthenticated | Forbidden):
        return Exit.DENIED
    if isinstance(error, InvalidArgument | TooLarge):
        return Exit.USAGE
    return Exit.UNAVAILABLE


def shell_exit_code(status: int) -> int:
    """Convert a return code to the exit code that a shell reports: 128 + N for a process killed by signal N."""
    return status if status >= 0 else 128 - status
