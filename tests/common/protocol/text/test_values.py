"""Tests that typed values are cleaned."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.text.values import clean_input, file_text, parse_path


@pytest.mark.parametrize(
    ("text", "value"), [(' " a b "\r\n', "a b"), ("'a'", "a"), ("\"'a'\"", "'a'"), ("'a\"", "'a\""), ('"', '"')]
)
def test_whitespace_and_one_pair_of_quotes_are_removed(text: str, value: str) -> None:
    assert clean_input(text) == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=ascii)
@pytest.mark.parametrize("text", ["", "\n", "# Größe\r\n"], ids=ascii)
def test_file_may_be_utf_8_or_utf_16_with_or_without_byte_order_mark(encoding: str, mark: str, text: str) -> None:
    """The function of ``json`` that detects the encoding is undocumented, so a new Python could change it."""
    assert file_text((mark + text).encode(encoding)) == text


@pytest.mark.parametrize(
    "text",
    [
        "hf_abcdefghijkl_" + "Secret" * 8,
        "hfj_prod_0123456789ab_" + "Secret" * 8,
        "-----BEGIN PRIVATE KEY-----\nSecret\n-----END PRIVATE KEY-----\n",
        "redis://user:Secret@host",
    ],
)
def test_secret_in_place_of_a_path_is_rejected_and_hidden(text: str) -> None:
    with pytest.raises(ValueError, match=r"^must be a path, got an API key or another secret$"):
        parse_path(text)
