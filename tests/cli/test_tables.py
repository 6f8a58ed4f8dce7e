"""A narrow terminal gets fewer columns, and a pipe gets all."""

import pytest

from holdfast_cli.tables import print_fitted


@pytest.mark.parametrize(
    ("is_terminal", "owner", "shown", "omitted"),
    [
        (False, "x" * 50, "name token owner detail", []),
        (True, "x", "name token owner detail", []),
        (True, "x" * 15, "name token owner", []),
        (True, "x" * 20, "name owner", ["token"]),
        (True, "x" * 50, "name token detail", ["owner"]),
    ],
)
def test_blank_and_oversized_columns_are_left_out_first(is_terminal, owner, shown, omitted, monkeypatch, capfd):
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    columns = ("name", "token", "owner", "detail")
    assert print_fitted(columns, [("a", 7, owner)], columns[1:]) == omitted
    out, err = capfd.readouterr()
    assert [each for each in columns if each in out] == shown.split()
    assert [each for each in columns if each in err] == omitted
