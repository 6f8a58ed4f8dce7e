"""Helpers that extract the examples from a documentation page and run them."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[3]
BIN = Path(sys.executable).parent


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def commands(page: str, heading: str) -> list[str]:
    """Return the shell blocks, also those in lists, between a heading of a page and the next heading."""
    return _section_blocks(page, heading, "sh")


def outputs(page: str, heading: str) -> list[str]:
    """Return the blocks of output between a heading of a page and the next heading."""
    return _section_blocks(page, heading, "text")


def assert_shape(shown: str, printed: str) -> None:
    """Check that a command has printed the lines that a page shows, in that order.

    Spacing, words with a digit and units of time or size may differ. ``...`` stands for any text.
    """
    remaining = iter(printed.splitlines())
    for line in shown.splitlines():
        if line.strip() not in ("", "..."):
            pattern = r"\s*".join(map(_word_pattern, line.split()))
            assert any(re.fullmatch(pattern, each.strip()) for each in remaining), f"{line!r} is not in:\n{printed}"


def _word_pattern(word: str) -> str:
    if "..." in word:
        return ".*".join(map(_word_pattern, word.split("...")))
    if unit := re.fullmatch(r"(?:[mµ]?s|min|(?:[KMG]i?)?B)(\W*)", word):
        return rf"\w{{1,3}}{re.escape(unit[1])}"
    # In JSON, only the values may differ.
    parts = re.split(r"""(["{}()=])""", word)
    return "".join(r"""[^\s"{}()=]++""" if re.search(r"\d", part) else re.escape(part) for part in parts)


def _section_blocks(page: str, heading: str, language: str) -> list[str]:
    (section,) = re.findall(rf"(?ms)^##+ {re.escape(heading)}\n(.*?)(?=^##|\Z)", (ROOT / page).read_text())
    return [textwrap.dedent(block) for block in re.findall(rf"(?ms)^ *```{language}\n(.*?)^ *```", section)]


def run(command: list[str], environment: dict[str, str]) -> str:
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=50, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout
