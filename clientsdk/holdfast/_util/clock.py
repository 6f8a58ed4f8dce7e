"""The clock that measures leases. It keeps running during suspend, so that an expired lease is never treated as
valid."""

from __future__ import annotations

import sys
import time
from typing import Final

_HAS_CLOCKS: Final = hasattr(time, "clock_gettime")
_CLOCK_NAME: Final = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"

if _HAS_CLOCKS and hasattr(time, _CLOCK_NAME):
    _CLOCK: Final[int] = getattr(time, _CLOCK_NAME)

    def boottime_ms() -> float:
        """Return the time in milliseconds. Unlike ``time.monotonic``, this clock includes time spent in suspend."""
        return time.clock_gettime(_CLOCK) * 1000.0

else:

    def boottime_ms() -> float:
        """Return the monotonic time in milliseconds."""
        return time.monotonic() * 1000.0


def wall_ms() -> float:
    """Return the real Unix time in milliseconds, even if a test has frozen ``time.time``."""
    if not _HAS_CLOCKS:
        return time.time() * 1000.0
    return time.clock_gettime(time.CLOCK_REALTIME) * 1000.0
