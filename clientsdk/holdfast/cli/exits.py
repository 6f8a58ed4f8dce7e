"""Exit codes, as documented in ``docs/guide/cli.md``, and the end of a command that cannot go on."""

from __future__ import annotations

import contextlib
import enum
import os
import signal
import sys
from typing import Self

from holdfast.protocol.errors import Conflict, Forbidden, HoldfastError, InvalidArgument, NotFound, Unauthenticated


class Exit(enum.IntEnum):
    """Codes follow sysexits.h where it has one. A command that was run passes its own code through."""

    OK = 0
    NO = 1
    """``check``: no longer the holder's. ``break``: nobody held it. What was named does not exist, or does already."""
    USAGE = 64
    UNAVAILABLE = 69
    LOST = 70
    """The lock was lost while the command ran; the command was stopped."""
    NOT_HAD = 75
    DENIED = 77
    CONFIG = 78
    CANNOT_RUN = 126
    NOT_FOUND = 127


class Signalled(int):
    """The exit code 128 + N of a command that signal N has stopped, and that is to end by that signal itself.

    A shell reports both alike, but it stops its script after Ctrl-C only if the signal ended the command.
    """

    def __new__(cls, number: int) -> Self:
        return super().__new__(cls, 128 + number)

    def end_process(self) -> None:
        """Kill this process with the signal. Returns only in the first process of a container, which is immune."""
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                with contextlib.suppress(OSError):
                    stream.flush()
        signal.signal(self - 128, signal.SIG_DFL)
        os.kill(os.getpid(), self - 128)


class Stop(Exception):
    """Ends the command with a code and, on standard error, one reason."""

    def __init__(self, code: int, why: str) -> None:
        super().__init__(why)
        self.code = code


def exit_of(error: HoldfastError) -> Exit:
    """The code for an error that reached the end of a command."""
    if isinstance(error, NotFound | Conflict):
        return Exit.NO
    if isinstance(error, Unauthenticated | Forbidden):
        return Exit.DENIED
    if isinstance(error, InvalidArgument):
        return Exit.USAGE
    return Exit.UNAVAILABLE


def exit_of_status(status: int) -> int:
    """A process's return code as a shell reports it: 128 + the signal that killed it."""
    return status if status >= 0 else 128 - status
