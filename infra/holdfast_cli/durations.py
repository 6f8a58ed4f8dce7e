"""Parses the durations and times of command-line options. ``protocol.text.durations`` defines the formats."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Annotated

import typer

from holdfast_cli.output import format_time
from holdfast_common.protocol.limits import TTL_MS_MAX
from holdfast_common.protocol.text.durations import parse_duration_s, parse_time_ms

Since = Annotated[
    str,
    typer.Option(
        metavar="WHEN", help="Start at this time: 2026-08-01 (UTC), 2026-08-01T09:30:00Z, or an age such as 2h."
    ),
]
Until = Annotated[str, typer.Option(metavar="WHEN", help="End before this time, in the format of --since.")]


def parse_seconds(text: str, option: str | None = None) -> float:
    """Parse a duration and return it in seconds. Raises ``typer.BadParameter``, which names the ``option``."""
    try:
        return parse_duration_s(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def parse_ttl(text: str) -> float | timedelta:
    """Parse a lock's ``--ttl`` for the SDK. Raises ``typer.BadParameter``.

    A TTL with a unit becomes a timedelta, because the SDK warns that a number such as 3000 may mean milliseconds.
    """
    seconds = parse_seconds(text, "--ttl")
    has_unit = any(character.isalpha() for character in text)
    return timedelta(seconds=seconds) if has_unit and 1 <= seconds <= TTL_MS_MAX / 1000 else seconds


def parse_time_option_ms(text: str, now_ms: int, option: str | None = None) -> int:
    """Parse a time and return it in Unix milliseconds. Raises ``typer.BadParameter``, which names the ``option``."""
    try:
        return parse_time_ms(text, now_ms)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def parse_range_ms(since: str, until: str) -> tuple[int, int]:
    """Parse ``--since`` and ``--until`` into Unix milliseconds, with 0 for an option that is not given.

    Raises ``typer.BadParameter``.
    """
    now_ms = int(time.time() * 1000)
    since_ms = parse_time_option_ms(since, now_ms, "--since") if since else 0
    until_ms = max(parse_time_option_ms(until, now_ms, "--until"), 1) if until else 0
    if until and since_ms >= until_ms:
        raise typer.BadParameter(
            f"--since must be before --until, got {format_time(since_ms)} and {format_time(until_ms)}"
        )
    return max(since_ms, 1) if since else 0, until_ms
