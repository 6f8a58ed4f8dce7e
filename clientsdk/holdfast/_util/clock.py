"""The clock that measures leases. It keeps running during suspend, so that an expired lease is never treated as
valid."""

from __future__ import annotations

import sys
import time
from typing import Final

_HAS_CLOCKS: Final = hasattr(time, "clock_gettime")

if sys.platform != "darwin" and _HAS_CLOCKS and hasattr(time, "CLOCK_BOOTTIME"):

    def boottime_ms() -> float:
        """Return the time in milliseconds. Unlike ``time.monotonic``, CLOCK_BOOTTIME includes time spent in suspend."""
        return time.clock_gettime(time.CLOCK_BOOTTIME) * 1000.0

elif _HAS_CLOCKS and sys.platform == "darwin":

    def boottime_ms() -> float:
        """Return the time in milliseconds. Unlike ``time.monotonic``, this macOS clock includes time spent in
        suspend."""
        return time.clock_gettime(time.CLOCK_MONOTONIC) * 1000.0

else:

    def boottime_ms() -> float:
        """Return the monotonic time in milliseconds."""
        return time.monotonic() * 1000.0


def wall_ms() -> float:
    """Return the real Unix time in milliseconds, even if a test has frozen ``time.time``."""
    if not _HAS_CLOCKS:
        return time.time() * 1000.0
    return time.clock_gettime(time.CLOCK_REALTIME) * 1000.0
