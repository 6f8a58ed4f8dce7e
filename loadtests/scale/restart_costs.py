"""The results of a restart, for Holdfast and for etcd."""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from loadtests.harness.cpu import cpu_s

MIB = 1 << 20
REPEATING_S = 10.0
"""The total time of restarts after which they are not repeated. A long restart averages the noise by itself."""


class Cost(msgspec.Struct, frozen=True):
    """The cost of a restart, from the start of the process until it serves."""

    cpu_s: float
    ready_s: float
    peak_mib: float

    @classmethod
    def of(cls, pid: int, began: float) -> Cost:
        return cls(cpu_s(pid), time.monotonic() - began, peak_mib(pid))


class Row(msgspec.Struct, frozen=True):
    service: str
    locks: int
    groups: int
    entries: int
    """The number of log entries after the snapshots."""
    journal_mib: float
    running_mib: float
    """The peak memory before the first restart."""
    new: Cost
    used: Cost
    is_appended: bool = False
    """Whether the entries were appended to the journal instead of being left by real calls."""


def peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def median_cost(restart: Callable[[], Cost], repetitions: int) -> Cost:
    costs = [restart()]
    while len(costs) < repetitions and sum(cost.ready_s for cost in costs) < REPEATING_S:
        costs.append(restart())
    return Cost(*map(statistics.median, zip(*map(msgspec.structs.astuple, costs), strict=True)))
