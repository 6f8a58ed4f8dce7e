"""Parses durations (``500ms``, ``5min``, ``1h30m``, ``7d``, or a number of seconds) and points in time."""

from __future__ import annotations

import contextlib
import datetime
import math
import re
from typing import Final

from holdfast_common.protocol.redact import quoted

from .values import clean_input

_UNIT_NAMES: Final = {
    604_800.0: "w week weeks",
    86_400.0: "d day days",
    3600.0: "h hr hrs hour hours",
    60.0: "m min mins minute minutes",
    1.0: "s sec secs second seconds",
    0.001: "ms msec millisecond milliseconds",
}
_UNITS: Final = {name: size for size, names in _UNIT_NAMES.items() for name in names.split()}
_PART: Final = re.compile(r"(\+?[\d_.]+(?:[eE][-+]?\d+)?)\s*([a-zA-Z]*)\s*")
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d|(19[7-9]|2[01]\d)\d{5}")
_YEAR_10000_MS: Final = 253_402_300_800_000


def parse_duration_s(text: str) -> float:
    """Parse a duration and return it in seconds.

    The parts must go from the largest unit to the smallest. A single number without a unit means seconds. Raises
    ``ValueError`` for any other format and for negative or infinite values.
    """
    value, duration = math.nan, clean_input(text)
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


def parse_time_ms(text: str, now_ms: int) -> int:
    """Parse a point in time and return it as Unix time in milliseconds.

    The text is an RFC 3339 timestamp, a date (its start in UTC), a Unix time in seconds or milliseconds, or a duration
    before ``now_ms``. Raises ``ValueError`` for any other format, or a time before 1970.
    """
    try:
        unix_ms = _to_unix_ms(clean_input(text), now_ms)
        if not 0 <= unix_ms < _YEAR_10000_MS:
            raise ValueError("it must be between the years 1970 and 9999")
    except ValueError as error:
        raise ValueError(f"{quoted(text)} is not a time: {error}") from None
    return round(unix_ms)


def _to_unix_ms(text: str, now_ms: int) -> float:
    advice = "write 2026-08-01, 2026-08-01T09:30:00Z, or 2h for two hours ago"
    if _DATE.fullmatch(text):
        with contextlib.suppress(ValueError):
            return 1000 * datetime.datetime.fromisoformat(text).replace(tzinfo=datetime.UTC).timestamp()
        raise ValueError("there is no such date (the order is year, month, day)")
    if re.fullmatch(r"1\d{9}(\d{3})?", text):
        return int(text.ljust(13, "0"))
    with contextlib.suppress(ValueError):
        moment = datetime.datetime.fromisoformat(text.upper())
        if moment.tzinfo is not None:
            return 1000 * moment.timestamp()
        advice = "add the time zone, as in 2026-08-01T09:30:00Z or 2026-08-01T11:30:00+02:00"
    try:
        return now_ms - 1000 * parse_duration_s(text)
    except ValueError:
        raise ValueError(advice) from None
