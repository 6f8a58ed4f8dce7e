"""Tests the format of the servers' log lines."""

from __future__ import annotations

import datetime
import json
import logging
import sys
from pathlib import Path

from holdfast.servers.logs import JsonLines


def line_of(message: str, *arguments: object, error: BaseException | None = None, **extra: object) -> dict[str, object]:
    found = (type(error), error, error.__traceback__) if error else None
    record = logging.getLogger("a").makeRecord(
        "a", logging.WARNING, __file__, 1, message, arguments, found, extra=extra
    )
    text = JsonLines().format(record)
    assert "\n" not in text
    line: dict[str, object] = json.loads(text)
    return line


def test_log_line_has_event_level_extra_fields_and_timestamp() -> None:
    before = datetime.datetime.now(datetime.UTC)
    line = line_of("lost %s of %d", "one", 3, node=2, path=Path("a"))
    assert list(line) == ["event", "level", "node", "path", "timestamp"]
    assert line["event"] == "lost one of 3"
    assert line["level"] == "warning"
    assert line["node"] == 2
    assert line["path"] == repr(Path("a")), "other types are logged with repr()"
    assert str(line["timestamp"]).endswith("Z")
    stamp = datetime.datetime.fromisoformat(str(line["timestamp"]))
    assert before <= stamp + datetime.timedelta(milliseconds=1) <= before + datetime.timedelta(seconds=10)


def test_traceback_is_part_of_same_log_line() -> None:
    try:
        sys.intern(3)  # type: ignore[arg-type]
    except TypeError as error:
        line = line_of("failed", error=error)
    assert list(line) == ["event", "level", "timestamp", "exception"]
    assert str(line["exception"]).startswith("Traceback (most recent call last):\n")
    assert str(line["exception"]).splitlines()[-1].startswith("TypeError: ")
