"""The command reference of the website is generated from the help texts."""

from __future__ import annotations

import re

from docs.generate.commands import render


def section(command: str) -> str:
    return render().split(f"### `{command}`\n")[1].partition("\n### ")[0]


def test_subcommand_lists_its_own_options_and_names_the_common_ones() -> None:
    text = section("holdfast tenant apply FILE")
    assert "| `--dry-run` |" in text
    assert "Common options: `--json`." in text


def test_init_gives_the_same_advice_on_groups_as_the_manual() -> None:
    assert re.search("two (groups )?for every machine", section("holdfast init"))
