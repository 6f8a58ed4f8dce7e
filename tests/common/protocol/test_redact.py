"""Tests that secrets are hidden in messages, and that other text is not changed."""

from __future__ import annotations

import json
import logging

import pytest

from holdfast_common.protocol.admin.requests import BreakLock
from holdfast_common.protocol.admin.validation import normalize_request
from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.messages import refusal_of
from holdfast_common.protocol.redact import SEARCHED_CHARS_MAX, quoted, without_secrets
from holdfast_common.servers.logs import JsonLines

SECRET = "Sec-ret_9" * 4 + "abcdefg"
KEY = f"hf_abcdefghijkl_{SECRET}"
WITH_SECRETS = [
    KEY,
    KEY[:40],
    f"HF_ABCDEFGHIJKL_{SECRET}",
    f"HFJ_cluster_0123abcd_{SECRET}",
    f"/path?API_KEY={SECRET}",
    f"Bearer {KEY}\n",
    f"redis://:{SECRET}@host:6379/0",
    f"rediss://{SECRET}@host:6379",
    f"redis://user:a@b/c#{SECRET}@host",
    f"unix:///run/redis.sock?db=1&password={SECRET}",
    f"-----BEGIN EC PRIVATE KEY-----\n{SECRET}\n-----END EC PRIVATE KEY-----",
]


@pytest.mark.parametrize("text", WITH_SECRETS)
def test_secret_is_hidden_in_message_and_in_log_line(text: str) -> None:
    assert "Sec-ret" not in without_secrets(f"cannot use {text!r}")
    record = logging.makeLogRecord({"msg": text, "settings": {"files": [text]}, "why": ValueError(text)})
    line = JsonLines().format(record)
    assert "Sec-ret" not in line
    assert "<hidden>" in json.loads(line)["event"]


@pytest.mark.parametrize("value", [SECRET, f"user:{SECRET}@host:1", f"https://a b {SECRET}@host", KEY.encode()])
def test_rejected_value_is_quoted_without_its_secret(value: object) -> None:
    assert "Sec-ret" not in quoted(value)


@pytest.mark.parametrize(
    "text",
    [
        "hf_transformers_model_download_lock",
        "ssh://git@host/repo",
        "https://host:8443/@ann",
        "redis://[[USER]:PASSWORD@]HOST",
    ],
)
def test_text_without_secret_is_unchanged(text: str) -> None:
    assert without_secrets(text) == text


def test_huge_value_is_quoted_briefly() -> None:
    assert max(len(quoted(10**5000)), len(quoted("x" * 100_000))) < 300


def test_error_that_repeats_a_huge_value_is_shortened() -> None:
    message = refusal_of(InvalidArgument(f"{KEY} {'x' * (1 << 20)}")).message
    assert "Sec-ret" not in message
    assert len(message) <= SEARCHED_CHARS_MAX


def test_huge_field_of_an_administrative_request_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="reason must be at most"):
        normalize_request(BreakLock(name="a", reason="redis://" * 125_000))


def test_megabyte_of_blanks_is_quoted() -> None:
    """A pattern that backtracks over them would not end for hours."""
    assert quoted(" " * (1 << 20)).endswith(" ...")
