"""Starts and controls the guardian process (``holdfast.cluster.guardian``) from its parent."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path

_PROGRAM = Path(__file__).with_name("guardian.py")


class Guardian:
    """A watchdog process that kills registered process groups and their descendants when this process dies.

    This works however this process dies, including by ``kill -9``. Creating the object starts the watchdog.
    """

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", str(_PROGRAM)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin

    def __repr__(self) -> str:
        return f"<Guardian pid={self._process.pid} alive={self.alive}>"

    @property
    def alive(self) -> bool:
        """Whether the watchdog is still running. If it is not, the registered groups are unprotected."""
        return self._process.poll() is None

    def enlist(self) -> None:
        """Register the calling process's group. Pass this method as ``preexec_fn`` of a child that leads a new group.

        The child never runs unguarded: it holds the watchdog's pipe open until exec, so the watchdog reads the
        registration before it can see the end of its input.
        """
        os.write(self._pipe.fileno(), b"add %d\n" % os.getpid())

    def drop(self, group: int) -> None:
        """Unregister a process group. Call this at the latest on reaping its leader, whose id can then be reused.

        Args:
            group: The process group id.
        """
        self._send_command(f"drop {group}")

    def deadline(self, at_s: float) -> None:
        """Kill the registered groups at a given time, unless a later call replaces the deadline.

        Args:
            at_s: The time in seconds on CLOCK_BOOTTIME (CLOCK_MONOTONIC on macOS).
        """
        self._send_command(f"deadline {at_s!r}")

    def _send_command(self, line: str) -> None:
        with contextlib.suppress(BrokenPipeError):
            os.write(self._pipe.fileno(), line.encode() + b"\n")

    def close(self) -> None:
        """Kill all groups that are still registered, and wait for the watchdog to exit."""
        with contextlib.suppress(BrokenPipeError):
            self._pipe.close()
        self._process.wait()
