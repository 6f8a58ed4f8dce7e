from __future__ import annotations

import pytest
import typer

from holdfast.cli.durations import moment_ms, seconds


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("10s", 10), ("500ms", 0.5), ("2m", 120), ("1h", 3600), ("7", 7), ("1.5s", 1.5), ("0", 0), (" 3s ", 3),
        ("3 s", 3), ("1e3", 1000), (".5h", 1800), ("5min", 300), ("1d", 86_400), ("7d", 604_800), ("1w", 604_800),
        ("1h30m", 5400), ("1h 30min", 5400), ("1m500ms", 60.5),
    ],
)  # fmt: skip
def test_valid_duration_is_parsed(text: str, value: float) -> None:
    assert seconds(text) == pytest.approx(value)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "s",
        "-1s",
        "ten",
        "1y",
        "1M",
        "inf",
        "nan",
        "1e999h",
        "5 s x",
        "1h30",
        "1m1h",
        "1m1m",
        "1h-5m",
        "1 2",
        "1.2.3s",
    ],
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="is not a duration"):
        seconds(text)


@pytest.mark.parametrize(
    ("text", "value_ms"),
    [
        ("2h", 1_792_800_000), ("90", 1_799_910_000), ("0s", 1_800_000_000), ("1970-01-01T00:00:01Z", 1_000),
        ("1970-01-01t01:00:01.5+01:00", 1_500),
    ],
)  # fmt: skip
def test_timestamp_or_age_is_parsed(text: str, value_ms: int) -> None:
    assert moment_ms(text, 1_800_000_000) == value_ms


@pytest.mark.parametrize("text", ["", "yesterday", "2026-08-32", "2026-08-01T00:00:00", "1969-01-01T00:00:00Z", "501h"])
def test_invalid_timestamp_is_rejected(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="is not a time"):
        moment_ms(text, 1_800_000_000)
