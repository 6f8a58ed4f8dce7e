from __future__ import annotations

import pytest
import typer

from holdfast_cli.durations import parse_seconds, parse_time_option_ms


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("10s", 10), ("500ms", 0.5), ("2m", 120), ("1h", 3600), ("7", 7), ("1.5s", 1.5), ("0", 0), (" 3s ", 3),
        ("3 s", 3), ("1e3", 1000), (".5h", 1800), ("5min", 300), ("1d", 86_400), ("7d", 604_800), ("1w", 604_800),
        ("1h30m", 5400), ("1h 30min", 5400), ("1m500ms", 60.5),
    ],
)  # fmt: skip
def test_valid_duration_is_parsed(text: str, value: float) -> None:
    assert parse_seconds(text) == pytest.approx(value)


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
        parse_seconds(text)


@pytest.mark.parametrize(
    ("text", "value_ms"),
    [
        ("2h", 1_792_800_000), ("90", 1_799_910_000), ("0s", 1_800_000_000), ("1970-01-01T00:00:01Z", 1_000),
        ("1970-01-01t01:00:01.5+01:00", 1_500),
    ],
)  # fmt: skip
def test_timestamp_or_age_is_parsed(text: str, value_ms: int) -> None:
    assert parse_time_option_ms(text, 1_800_000_000) == value_ms


@pytest.mark.parametrize("text", ["", "yesterday", "2026-08-32", "2026-08-01T00:00:00", "1969-01-01T00:00:00Z", "501h"])
def test_invalid_timestamp_is_rejected(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="is not a time"):
        parse_time_option_ms(text, 1_800_000_000)


NOW_MS = 1_798_250_000_000
CHRISTMAS_MS = 1_798_156_800_000


@pytest.mark.parametrize(
    "text", ["2026-12-25", "20261225", "'2026-12-25'\r", "2026-12-25 01:00+01:00", "1798156800", "1798156800000"]
)
def test_date_or_unix_time_is_not_read_as_age(text: str) -> None:
    assert parse_time_option_ms(text, NOW_MS) == CHRISTMAS_MS


@pytest.mark.parametrize("age_s", [2026, 86_400, 2_592_000, 31_536_000])
def test_plain_number_of_seconds_is_an_age(age_s: int) -> None:
    assert parse_time_option_ms(str(age_s), NOW_MS) == NOW_MS - 1000 * age_s


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("20261327", "no such date"), ("2026-12-25 09:30", "add the time zone"), ("25.12.2026", "write 2026-08-01"),
        ("1e308", "1970"), ("9999-12-31T23:59:59-12:00", "9999"),
    ],
)  # fmt: skip
def test_incomplete_or_impossible_time_is_rejected_with_its_cause(text: str, cause: str) -> None:
    with pytest.raises(typer.BadParameter, match=cause):
        parse_time_option_ms(text, NOW_MS)
