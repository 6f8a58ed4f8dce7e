"""A node service or router service whose parent runs several processes."""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

from holdfast.cluster import Guardian, ServerProcess
from holdfast.cluster.server_process import ServerFailed

CHILD_START_S: Final = 30.0
"""The further time that a service gets to listen, because its children begin to load only after the parent has."""
DEATH_S: Final = 30.0
"""The time within which all processes of a service must be gone once its parent has been killed."""


class Service(ServerProcess):
    """The parent process. SIGSTOP and SIGCONT reach all its descendants, and it must deal with other signals itself."""

    def __init__(
        self, name: str, arguments: Sequence[str], log: Path, guardian: Guardian, prefix: Sequence[str], processes: int
    ) -> None:
        self._output = log.with_suffix(".out")
        self._output.touch()
        redirect = ["sh", "-c", 'exec "$@" >> "$0"', str(self._output)]
        super().__init__(name, [*arguments, "--processes", str(processes)], log, guardian, [*prefix, *redirect])
        self._count = processes
        self._log_start = self._output_start = 0

    def start(self) -> None:
        self.log.touch()
        self._log_start, self._output_start = self.log.stat().st_size, self._output.stat().st_size
        super().start()

    def children(self, *, since_start: bool = False) -> dict[int, dict[str, Any]]:
        """Return the last line with which each child has reported that it listens, by the child's number."""
        lines = self._output.read_bytes()[self._output_start if since_start else 0 :].split(b"\n")[:-1]
        return dict(sorted({e["process"]: e for e in map(json.loads, lines) if e["event"] == "listening"}.items()))

    def failure(self) -> int | None:
        """Return the parent's exit code, or else the first code with which a child has failed since the start."""
        found = re.search(rb'"exit_code": ?([1-9]\d*)', self.log.read_bytes()[self._log_start :])
        return int(found[1]) if found and self.running() else self.exit_code()

    def await_listening(self, deadline: float) -> dict[str, Any]:
        """Wait until all children listen, and return the line of the first."""
        while len(children := self.children(since_start=True)) < self._count:
            if (code := self.failure()) is not None:
                raise ServerFailed(self.name, code, f"failed with code {code}{self.log_tail()}")
            if time.monotonic() > deadline + CHILD_START_S:
                raise ServerFailed(self.name, None, f"did not listen in time{self.log_tail()}")
            time.sleep(0.02)  # The children write to a file, which must be polled.
        return children[1]

    def signal(self, number: int) -> None:
        super().signal(number)
        if number in (signal.SIGSTOP, signal.SIGCONT):
            for process in self._descendants():
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def kill(self) -> None:
        """Kill the parent, and check that its descendants die with it."""
        descendants, deadline = self._descendants(), time.monotonic() + DEATH_S
        super().kill()
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                while process.status() != psutil.STATUS_ZOMBIE:
                    assert time.monotonic() < deadline, f"{process.cmdline()} has outlived {self.name}"
                    time.sleep(0.005)  # They are not children of this process, so it cannot wait for them.

    def _descendants(self) -> list[psutil.Process]:
        return psutil.Process(self.pid).children(recursive=True) if self.running() else []
