"""Measures how much of a core a node or a router has used lately."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from holdfast_common.protocol.limits import CPU_WINDOW_S

SAMPLE_EVERY_S: Final = 10


class CpuUse:
    """Samples the CPU time of the process. ``now`` and ``cpu_s`` return seconds."""

    def __init__(self, now: Callable[[], float], cpu_s: Callable[[], float]) -> None:
        self._now = now
        self._cpu_s = cpu_s
        self._samples: deque[tuple[float, float]] = deque(maxlen=CPU_WINDOW_S // SAMPLE_EVERY_S + 1)
        self._timer: asyncio.TimerHandle | None = None

    def sample(self) -> None:
        """Take a sample now, and then at regular intervals."""
        self._samples.append((self._now(), self._cpu_s()))
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_EVERY_S, self.sample)

    def cores(self) -> float | None:
        """Return the mean over ``CPU_WINDOW_S``, or None until the server has run that long."""
        return self._mean(CPU_WINDOW_S // SAMPLE_EVERY_S)

    def recent_cores(self) -> float | None:
        """Return the mean between the last two samples, or None until there are two."""
        return self._mean(1)

    def _mean(self, intervals: int) -> float | None:
        if len(self._samples) <= intervals:
            return None
        (first_at, first_s), (last_at, last_s) = self._samples[-1 - intervals], self._samples[-1]
        return round((last_s - first_s) / (last_at - first_at), 3)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
