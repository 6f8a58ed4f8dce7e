"""The clock that measures leases. It keeps running during suspend, so that an expired lease is never treated as
valid."""

from __future__ import annotations

import sys
import time
from typing import Final

_HAS_CLOCKS: Final = hasattr(time, "clock_gettime")
_LEASE_CLOCK: Final[int] = getattr(time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", -1)
"""The system's clock that, unlike ``time.monotonic``, includes time spent in suspend, or -1 if there is none."""


def boottime_ms() -> float:
    """Return the monotonic time in milliseconds, including time spent in suspend if the system can measure it."""
    if _LEASE_CLOCK < 0:
        return time.monotonic() * 1000.0
    return time.clock_gettime(_LEASE_CLOCK) * 1000.0


def wall_ms() -> float:
    """Return the real Unix time in milliseconds, even if a test has frozen ``time.time``."""
    if not _HAS_CLOCKS:
        return time.time() * 1000.0
    return time.clock_gettime(time.CLOCK_REALTIME) * 1000.0
