"""Parses command-line durations (``500ms``, ``10s``, ``1h30m``, ``7d``, or a number of seconds) and timestamps."""

from __future__ import annotations

import contextlib
import datetime
import math
import re

import typer

_UNITS = {"w": 604_800.0, "d": 86_400.0, "h": 3600.0, "min": 60.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_PART = re.compile(r"(\+?[\d_.]+(?:[eE][-+]?\d+)?)\s*([a-z]*)\s*")


def seconds(text: str) -> float:
    """Parse a duration and return it in seconds.

    The parts must go from the largest unit to the smallest. A single number without a unit means seconds. Raises
    ``typer.BadParameter`` for any other format and for negative or infinite values.
    """
    value = math.nan
    parts = _PART.findall(text)
    if parts and not _PART.sub("", text).strip():
        with contextlib.suppress(KeyError, ValueError):
            sizes = [_UNITS[unit if unit or len(parts) > 1 else "s"] for _, unit in parts]
            if sizes == sorted(set(sizes), reverse=True):
                value = sum(float(number) * size for (number, _), size in zip(parts, sizes, strict=True))
    if not 0 <= value < math.inf:
        raise typer.BadParameter(f"{text!r} is not a duration: write 500ms, 10s, 5m, 1h30m, 7d or 1w")
    return value


def moment_ms(text: str, now_ms: int) -> int:
    """Parse an RFC 3339 timestamp, or a duration before ``now_ms``, and return Unix time in milliseconds.

    Raises ``typer.BadParameter`` for any other format, a timestamp without a UTC offset, or a time before 1970.
    """
    found_ms = -1.0
    with contextlib.suppress(typer.BadParameter):
        found_ms = now_ms - 1000 * seconds(text)
    with contextlib.suppress(ValueError):
        moment = datetime.datetime.fromisoformat(text.strip().upper())
        found_ms = found_ms if moment.tzinfo is None else 1000 * moment.timestamp()
    if found_ms < 0:
        raise typer.BadParameter(f"{text!r} is not a time: write 2026-08-01T09:30:00Z, or 2h for two hours ago")
    return round(found_ms)
