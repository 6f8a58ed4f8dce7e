"""The result of one bulk run on either service, and the killing of a leader during it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from loadtests.harness.cpu import CpuMeter, cpu_s
from loadtests.harness.workers import RunFailed

DOWN_S = 3.0
"""The time after which a killed server is started again, so that most of the second half has three replicas too."""


class Run(NamedTuple):
    """One run. ``violations`` is ``None`` if its grants were not checked."""

    names: int
    operations: int
    seconds: float
    servers_s: float
    longest_pause_s: float
    slowest_call_s: float
    failed_calls: int
    violations: int | None = None

    @property
    def rate(self) -> float:
        return self.operations / self.seconds

    @property
    def servers_us(self) -> float:
        return 1e6 * self.servers_s / self.operations


class Servers:
    """The servers of a service during one run. If ``kill_at`` is set, a leader is killed after so many operations.

    ``kill_leader`` returns a function that starts the server again.
    """

    def __init__(
        self, pids: Callable[[], Iterable[int]], kill_leader: Callable[[], Callable[[], None]], kill_at: int | None
    ) -> None:
        self._pids, self._kill_leader, self._kill_at = pids, kill_leader, kill_at
        self._first_pids = set(pids())
        self._meters = {pid: CpuMeter([pid]) for pid in self._first_pids}
        self._before_kill_s: dict[int, float] = {}
        self._fault: Future[None] | None = None

    def on_progress(self, operations: int) -> None:
        if self._kill_at is not None and operations >= self._kill_at and self._fault is None:
            pool = ThreadPoolExecutor(1)  # The load must not wait for the restart.
            self._fault = pool.submit(self._kill_and_restart)
            pool.shutdown(wait=False)

    def finish(self) -> float:
        """Return the CPU seconds so far, with those of a killed server and its successor. Then await the restart."""
        used_s = sum(max(meter.seconds(), self._before_kill_s.get(pid, 0.0)) for pid, meter in self._meters.items())
        used_s += sum(map(cpu_s, set(self._pids()) - self._first_pids))
        if self._fault is not None:
            self._fault.result()
        elif self._kill_at is not None:
            raise RunFailed("the run has ended before a leader was killed")
        return used_s

    def _kill_and_restart(self) -> None:
        self._before_kill_s = {pid: meter.seconds() for pid, meter in self._meters.items()}
        restart = self._kill_leader()
        time.sleep(DOWN_S)
        restart()
