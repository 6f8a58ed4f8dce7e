"""Parses the durations and times of command-line options. ``holdfast.protocol.text.durations`` defines the formats."""

from __future__ import annotations

import typer

from holdfast.protocol.text.durations import parse_duration_s, parse_time_ms


def parse_seconds(text: str, option: str | None = None) -> float:
    """Parse a duration and return it in seconds. Raises ``typer.BadParameter``, which names the ``option``."""
    try:
        return parse_duration_s(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def parse_time_option_ms(text: str, now_ms: int, option: str | None = None) -> int:
    """Parse a time and return it in Unix milliseconds. Raises ``typer.BadParameter``, which names the ``option``."""
    try:
        return parse_time_ms(text, now_ms)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None
