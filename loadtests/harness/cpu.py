"""Processor time of other processes, to the nanosecond: ticks are too coarse for those that do little."""

from __future__ import annotations

import time

_SCHEDULER_CLOCK = 2


def cpu_s(pid: int) -> float:
    """Of all its threads, without its children. Linux only. Raises OSError when there is no such process."""
    # What clock_getcpuclockid(3) returns, which Python does not offer.
    return time.clock_gettime(~pid << 3 | _SCHEDULER_CLOCK)
