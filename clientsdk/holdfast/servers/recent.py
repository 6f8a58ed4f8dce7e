"""The latest durations of something, for ``holdfast status``. A server keeps them with or without metrics."""

from __future__ import annotations

from collections import deque
from typing import Final

RECENT_MAX: Final = 256


def recent_durations() -> deque[float]:
    """Append seconds to it."""
    return deque(maxlen=RECENT_MAX)


def percentiles_ms(recent: deque[float]) -> tuple[float, float] | None:
    """The median and the 99th percentile, or None if nothing was measured yet."""
    if not recent:
        return None
    ordered = sorted(recent)
    return round(ordered[len(ordered) // 2] * 1000, 3), round(ordered[len(ordered) * 99 // 100] * 1000, 3)
