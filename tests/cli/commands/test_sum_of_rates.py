"""``tenant list`` and ``tenant apply`` show the sum of the rates to a person, and nothing more to a script."""

import sys

import pytest

from holdfast_cli.commands._tenant_apply import note_sum_of_rates


@pytest.mark.parametrize("is_terminal", [True, False])
def test_sum_is_noted_only_at_a_terminal(capsys, monkeypatch, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    note_sum_of_rates([2000, 2000, 100])
    output = capsys.readouterr()
    assert output.out == ""
    expected = "3 tenants may send 4,100 operations a second in all, or 41,000 renewals"
    assert (expected in output.err) if is_terminal else output.err == ""
