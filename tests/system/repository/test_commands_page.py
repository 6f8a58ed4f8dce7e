"""The reference of the commands matches their help texts."""

from __future__ import annotations

from docs.generate.commands import PAGE, render


def test_commands_page_is_current() -> None:
    assert PAGE.read_text() == render(), "run: python -m docs.generate.commands"
