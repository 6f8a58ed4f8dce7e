"""Short durations are rounded for people, and stay exact for scripts."""

import sys

import pytest

from holdfast_cli.output import format_duration


@pytest.mark.parametrize(("is_terminal", "text"), [(True, "0.46 ms"), (False, "0.456128 ms")])
def test_duration_is_rounded_only_in_a_terminal(monkeypatch, is_terminal, text):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    assert format_duration(0.456128) == text
