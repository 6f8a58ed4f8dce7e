"""The reference of log messages agrees with the code."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.sources import PRODUCT

ROOT = Path(__file__).parents[3]


def test_documented_log_messages_exist() -> None:
    files = (file for folder in PRODUCT for file in (ROOT / folder).rglob("*.py"))
    source = "".join(file.read_text() for file in files)
    tables = (ROOT / "docs" / "reference" / "logs.md").read_text().partition("\n## ")[2]
    events = re.findall(r"`(.+?)`", "".join(re.findall(r"^\| (`.+?) \|", tables, re.MULTILINE)))
    assert events
    assert [event for event in events if any(part not in source for part in event.split("…"))] == []
