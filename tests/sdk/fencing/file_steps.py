"""Fenced file operations in forked children that stop, die or fail at a chosen system call."""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from holdfast.fencing import TokenTooOld

DONE, TOO_OLD, FAILED, CRASHED, NOT_REACHED = 0, 10, 11, 12, 13
_CALLS = ("open", "link", "pread", "pwrite", "write", "fchown", "fchmod", "fsync", "replace", "unlink")


class Child:
    def __init__(self, work: Callable[[], object]) -> None:
        self.code: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            code = CRASHED
            try:
                work()
                code = DONE
            except TokenTooOld:
                code = TOO_OLD
            except OSError:
                traceback.print_exc()
                code = FAILED
            except BaseException:  # noqa: BLE001 - the exit code reports it
                traceback.print_exc()
            finally:
                os._exit(code)

    def wait(self) -> int | None:
        """Return the exit code, or None if the child has stopped."""
        status = os.waitpid(self.pid, os.WUNTRACED)[1]
        if not os.WIFSTOPPED(status):
            self.code = os.waitstatus_to_exitcode(status)
        return self.code

    def resume(self) -> int | None:
        os.kill(self.pid, signal.SIGCONT)
        return self.wait()


@contextmanager
def forked(work: Callable[[], object]) -> Iterator[Child]:
    child = Child(work)
    try:
        yield child
    finally:
        if child.code is None:
            os.kill(child.pid, signal.SIGKILL)
            child.wait()


def stop() -> None:
    os.kill(os.getpid(), signal.SIGSTOP)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def fail() -> None:
    raise OSError(errno.EIO, "the disk failed")


def interrupted(work: Callable[[], object], point: int | str, interrupt: Callable[[], None]) -> Callable[[], None]:
    """Wrap ``work`` for a child. ``point`` is like "before fsync", or counts the points before and after all calls.

    The child exits with NOT_REACHED if the work ends without reaching the point.
    """
    counter, reached = itertools.count(), []

    def arrive(name: str) -> None:
        if point in (next(counter), name) and not reached:
            reached.append(name)
            interrupt()

    def wrap(module: object, name: str) -> None:
        real = getattr(module, name)

        def call(*arguments, **options):
            arrive(f"before {name}")
            result = real(*arguments, **options)
            arrive(f"after {name}")
            return result

        setattr(module, name, call)

    def run() -> None:
        wrap(fcntl, "flock")
        for name in _CALLS:
            wrap(os, name)
        work()
        if not reached:
            os._exit(NOT_REACHED)

    return run
