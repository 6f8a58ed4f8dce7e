"""The clock of leases: it runs on through suspend, so that a lease that ended meanwhile is not taken for valid."""

from __future__ import annotations

import sys
import time
from typing import Final

_HAS_CLOCKS: Final = hasattr(time, "clock_gettime")

if _HAS_CLOCKS and hasattr(time, "CLOCK_BOOTTIME"):

    def boottime_ms() -> float:
        """Milliseconds; CLOCK_BOOTTIME counts suspended time, which ``time.monotonic`` does not."""
        return time.clock_gettime(time.CLOCK_BOOTTIME) * 1000.0

elif _HAS_CLOCKS and sys.platform == "darwin":

    def boottime_ms() -> float:
        """Milliseconds; this clock counts suspended time on macOS, which ``time.monotonic`` does not."""
        return time.clock_gettime(time.CLOCK_MONOTONIC) * 1000.0

else:

    def boottime_ms() -> float:
        """Milliseconds."""
        return time.monotonic() * 1000.0


def wall_ms() -> float:
    """Milliseconds of Unix time, also where a test has frozen ``time.time``."""
    if not _HAS_CLOCKS:
        return time.time() * 1000.0
    return time.clock_gettime(time.CLOCK_REALTIME) * 1000.0
