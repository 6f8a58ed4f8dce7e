"""Tests that user-supplied strings cannot inject markup or control characters into tables and JSON."""

import json

from holdfast_cli.output import print_json, print_rows


def test_only_a_terminal_gets_long_rows_wrapped_between_their_numbers(capfd, monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    print_rows(("name", "token"), [("orders/7", 285383799603479)])
    assert capfd.readouterr().out.splitlines()[1:] == ["orders/7  285383799603479"]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_rows(("name", "token"), [("orders/7", 285383799603479)])
    assert capfd.readouterr().out.splitlines()[1:] == ["orders/7", "  285383799603479"]


def test_table_prints_names_literally_and_aligned(capfd):
    print_rows(("name", "owner"), [("a:lock:7", "[red]\x1b[2J"), ("注文", 1), ("short",)])
    assert capfd.readouterr().out.splitlines() == [
        "name      owner",
        "a:lock:7  [red]\ufffd[2J",
        "注文      1",
        "short",
    ]


def test_json_has_no_control_characters(capfd):
    text = "ü\x1b\x7f\x9b2J\u202e\U000e0001"
    print_json(text)
    shown = capfd.readouterr().out.removesuffix("\n")
    assert shown.isprintable()
    assert "ü" in shown
    assert json.loads(shown) == text


def test_one_very_long_cell_widens_only_its_own_row(capfd):
    print_rows(("name", "owner"), [("a", 1), ("x" * 512, 2), ("b", 3)])
    assert capfd.readouterr().out.splitlines() == ["name  owner", "a     1", "x" * 512 + "  2", "b     3"]
