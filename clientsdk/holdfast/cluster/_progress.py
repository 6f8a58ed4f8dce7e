"""Follows the progress of starting nodes, which can need minutes for a large state or a long log."""

from __future__ import annotations

import math
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from .server_process import ServerFailed, ServerProcess
from .status import ClusterStatus

REPORT_S = 2.0


class Progress:
    """The deadline of one wait. If ``timeout_s`` is infinite, it lies ``stall_s`` after the latest progress."""

    def __init__(self, timeout_s: float, stall_s: float, report: Callable[[str], None]) -> None:
        self._started = self._reported = time.monotonic()
        self._stall_s, self._report = stall_s if timeout_s == math.inf else 0, report
        self._applied: dict[tuple[int, int], int] = {}
        self.deadline = self._started + (self._stall_s or timeout_s)
        self.stall = f", with no progress for {stall_s:g} s" if self._stall_s else ""
        """The words that an error adds about the deadline."""

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started

    def await_listening(self, node: ServerProcess) -> None:
        """Wait while the node verifies its journal and loads its snapshots. It responds to nothing until then."""
        work = ""
        while True:
            try:
                node.await_listening(min(self.deadline, time.monotonic() + REPORT_S / 4))
            except ServerFailed as error:
                if error.code is not None:
                    raise
                if work != (work := _work_of(node.pid)):
                    self._advance(f"{node.name} is loading its journal and snapshots: {work}")
                if time.monotonic() >= self.deadline:
                    raise ServerFailed(
                        node.name, None, f"did not listen in time{self.stall}{node.log_tail()}"
                    ) from None
            else:
                return

    def note_replay(self, status: ClusterStatus) -> None:
        """Count the entries applied in groups that do not serve yet. The others write new entries all the time."""
        serving = status.leaders()
        replicas = {(node.node, each.group): each for node in status.nodes for each in node.groups}
        replaying = {key: each for key, each in replicas.items() if each.group not in serving}
        if any(each.applied > self._applied.get(key, each.applied) for key, each in replaying.items()):
            left = sum(each.last - each.applied for each in replaying.values())
            self._advance(f"the nodes are replaying their logs: {left:,} entries are left")
        self._applied.update((key, each.applied) for key, each in replicas.items())

    def _advance(self, text: str) -> None:
        now = time.monotonic()
        self.deadline = max(self.deadline, now + self._stall_s) if self._stall_s else self.deadline
        if now - self._reported >= REPORT_S:
            self._reported = now
            self._report(text)


def _work_of(pid: int) -> str:
    """Describe how much a process has read or, on a system that does not report that, how long it has computed."""
    with suppress(OSError):
        return f"{int(Path(f'/proc/{pid}/io').read_text().split()[1]) >> 20} MiB read"
    with suppress(OSError, subprocess.SubprocessError):
        return f"{subprocess.check_output(['/bin/ps', '-o', 'time=', '-p', str(pid)], text=True).strip()} of CPU time"
    return ""
