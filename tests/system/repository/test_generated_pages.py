"""The website's tables of commands, settings and metrics are generated from the code."""

from __future__ import annotations

import re
from pathlib import Path

from docs.generate.commands import render
from docs.generate.pages import MARKER, generated

DOCS = Path(__file__).parents[3] / "docs"


def section(command: str) -> str:
    return render().split(f"### `{command}`\n")[1].partition("\n### ")[0]


def test_every_generated_table_has_one_place_in_the_manual() -> None:
    titles = [title for page in DOCS.rglob("*.md") for title in MARKER.findall(page.read_text())]
    assert sorted(titles) == sorted(generated())


def test_subcommand_lists_its_own_options_and_names_the_common_ones() -> None:
    text = section("holdfast tenant apply FILE")
    assert "| `--dry-run` |" in text
    assert "Common options: `--json`." in text


def test_init_gives_the_same_advice_on_groups_as_the_manual() -> None:
    assert re.search("two (groups )?for every machine", section("holdfast init"))
