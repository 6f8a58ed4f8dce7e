"""Read the CPU time of processes in nanoseconds. Clock ticks are too coarse for processes that do little."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Mapping

import psutil

_SCHEDULER_CLOCK = 2


def cpu_s(pid: int) -> float:
    """Return the CPU seconds of all threads of a process, without its children.

    Only Linux supports this. Raises OSError if the process does not exist.
    """
    # This is the clock ID that clock_getcpuclockid(3) returns. Python does not expose that function.
    return time.clock_gettime(~pid << 3 | _SCHEDULER_CLOCK)


def with_children(pids: Iterable[int]) -> list[int]:
    """Return the process ids together with those of their children, such as the recorders of nodes."""
    found = list(pids)
    return found + [each.pid for each in psutil.process_iter(["ppid"]) if each.info["ppid"] in found]


@contextlib.contextmanager
def pinned(cores: Mapping[int, set[int]], usual: set[int]) -> Iterator[None]:
    """Run all threads of each process on its cores during the block."""

    def pin(pid: int, allowed: set[int]) -> None:
        for thread in psutil.Process(pid).threads():
            with contextlib.suppress(ProcessLookupError):  # The thread has ended.
                os.sched_setaffinity(thread.id, allowed)

    try:
        for pid, allowed in cores.items():
            pin(pid, allowed)
        yield
    finally:
        for pid in cores:
            pin(pid, usual)


class CpuMeter:
    """The CPU time that a set of processes has used since the meter was created."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._started = time.monotonic()
        self._before = _read(pids)

    def seconds(self) -> float:
        """Return the CPU seconds used so far. Processes that have exited are not counted."""
        return sum(used - self._before[pid] for pid, used in _read(self._before).items())

    def cores(self) -> float:
        """Return the mean number of cores that the processes have kept busy."""
        return self.seconds() / (time.monotonic() - self._started)


class MachineMeter:
    """The CPU time that all programs on the machine have used since the meter was created."""

    def __init__(self) -> None:
        self._started, self._before_s = time.monotonic(), _busy_s()

    def cores(self) -> float:
        """Return the mean number of busy cores."""
        return (_busy_s() - self._before_s) / (time.monotonic() - self._started)


def _busy_s() -> float:
    times = psutil.cpu_times()
    return float(sum(times) - times.idle - times.iowait)


def _read(pids: Iterable[int]) -> dict[int, float]:
    used = {}
    for pid in pids:
        try:
            used[pid] = cpu_s(pid)
        except OSError:
            pass  # The process has exited, as PostgreSQL's autovacuum workers do.
    return used
