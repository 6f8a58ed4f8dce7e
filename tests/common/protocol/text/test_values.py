"""Tests that typed values are cleaned."""

from __future__ import annotations

from holdfast_common.protocol.text.values import clean_input


def test_nested_quotes_and_blanks_are_removed() -> None:
    assert clean_input("\ufeff \"' a b '\"\n") == "a b"


def test_text_of_nothing_but_quotes_is_not_peeled_pair_by_pair() -> None:
    """That would stop a router for minutes."""
    assert len(clean_input('"' * 100_000)) > 99_000
