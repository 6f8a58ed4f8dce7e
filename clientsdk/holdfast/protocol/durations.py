"""Parses durations (``500ms``, ``5min``, ``1h30m``, ``7d``, or a number of seconds) and points in time."""

from __future__ import annotations

import contextlib
import math
import re
from typing import Final

from .redact import quoted
from .typed import cleaned

_NAMES: Final = {
    604_800.0: "w week weeks",
    86_400.0: "d day days",
    3600.0: "h hr hrs hour hours",
    60.0: "m min mins minute minutes",
    1.0: "s sec secs second seconds",
    0.001: "ms msec millisecond milliseconds",
}
_UNITS: Final = {name: size for size, names in _NAMES.items() for name in names.split()}
_PART: Final = re.compile(r"(\+?[\d_.]+(?:[eE][-+]?\d+)?)\s*([a-zA-Z]*)\s*")


def typed_seconds(text: str) -> float:
    """Parse a duration and return it in seconds.

    The parts must go from the largest unit to the smallest. A single number without a unit means seconds. Raises
    ``ValueError`` for any other format and for negative or infinite values.
    """
    value, duration = math.nan, cleaned(text)
    parts = _PART.findall(duration)
    # A capital M means months in systemd and elsewhere.
    if parts and not _PART.sub("", duration) and all(unit != "M" for _, unit in parts):
        with contextlib.suppress(KeyError, ValueError):
            sizes = [_UNITS[unit.lower() if unit or len(parts) > 1 else "s"] for _, unit in parts]
            if sizes == sorted(set(sizes), reverse=True):
                value = sum(float(number) * size for (number, _), size in zip(parts, sizes, strict=True))
    if not 0 <= value < math.inf:
        raise ValueError(f"{quoted(text)} is not a duration: write 500ms, 10s, 5m, 1h30m, 7d or 1w")
    return value
