"""Tests the output of ``--help``."""

from itertools import pairwise

import pytest
from rich.text import Text

from holdfast_cli.program import run_program


@pytest.mark.parametrize("command", ["", "status", "tenant", "tenant apply"])
def test_flags_are_shown_without_a_type(command, capfd):
    assert run_program([*command.split(), "--help"]) == 0
    shown = capfd.readouterr().out
    assert ("Show this message" in shown, "bool" in shown.lower()) == (True, False)


@pytest.mark.parametrize("command", ["lock", "agent", "node remove", "tenant apply"])
def test_paragraphs_fill_their_lines(command, monkeypatch, capfd):
    monkeypatch.setenv("COLUMNS", "80")
    run_program([*command.split(), "--help"])
    lines = [line.strip() for line in Text.from_ansi(capfd.readouterr().out).plain.partition("╭")[0].splitlines()]
    assert [line for line, after in pairwise(lines) if line and after and len(line + after.split()[0]) < 77] == []


def test_mistyped_command_gets_a_suggestion(capfd):
    assert run_program(["aquire"]) == 64
    assert "'acquire'" in capfd.readouterr().err
