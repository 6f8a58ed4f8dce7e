"""Tests for the parser and the encoder of the Redis protocol."""

from __future__ import annotations

import pytest

from holdfast_router.resp.protocol import COMMAND_BYTES_MAX, Parser, ProtocolError, encode
from holdfast_router.resp.replies import NIL_ARRAY, Double, Error, Refused, Status, Verbatim
from tests.router.resp.raw_client import packed


def parser_with(data):
    parser = Parser()
    parser.buffer += data
    return parser


@pytest.mark.parametrize(
    ("data", "command"),
    [
        (packed("SET", b"a\r\n\x00", ""), [b"SET", b"a\r\n\x00", b""]),
        (b"*0\r\n", []),
        (b"*-1\r\n", []),
        (b"\r\n", []),
        (b" GET \t a\n", [b"GET", b"a"]),
        (b"""SET "a b\\x41\\n\\"" 'it\\'s\\n' "" x"y"\r\n""", [b"SET", b'a bA\n"', b"it's\\n", b"", b"xy"]),
    ],
)
def test_command_is_returned_with_its_last_byte(data, command):
    parser = Parser()
    for byte in data:
        assert parser.take(100) is None
        parser.buffer.append(byte)
    assert parser.take(100) == (command, len(data))
    assert not parser.buffer


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*01\r\n", "invalid multibulk length"),
        (b"*1\n", "invalid multibulk length"),
        (b"*" + b"9" * 30 + b"\r\n", "invalid multibulk length"),
        (b"*17\r\n", "at most 100 bytes, got 17 arguments"),
        (b"*1\r\n:1\r\n", r"expected '\$', got ':'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$1\r\nab\r\n", "longer than its bulk length"),
        (b'GET "a\r\n', "unbalanced quotes"),
        (b"GET 'a'b\r\n", "unbalanced quotes"),
        (b"a" * 100, "too big inline request"),
    ],
)
def test_invalid_stream_is_rejected(data, message):
    with pytest.raises(ProtocolError, match=message):
        parser_with(data).take(100)


def test_command_beyond_the_limit_is_skipped():
    largest, larger = (packed("ECHO", bytes(COMMAND_BYTES_MAX - 24 + extra)) for extra in (0, 1))
    parser = parser_with(largest + larger + packed("PING"))
    assert parser.take(COMMAND_BYTES_MAX)[1] == COMMAND_BYTES_MAX
    with pytest.raises(Refused, match="a command must be at most 65536 bytes, got 65537"):
        parser.take(COMMAND_BYTES_MAX)
    assert parser.take(COMMAND_BYTES_MAX)[0] == [b"PING"]


def test_skipped_argument_is_not_buffered():
    parser = parser_with(b"*1\r\n$1000000000\r\n" + bytes(1000))
    assert parser.take(100) is None
    assert not parser.buffer


@pytest.mark.parametrize(
    ("reply", "in_resp2", "in_resp3"),
    [
        (None, b"$-1\r\n", b"_\r\n"),
        (NIL_ARRAY, b"*-1\r\n", b"_\r\n"),
        (Double(b"1.5"), b"$3\r\n1.5\r\n", b",1.5\r\n"),
        (Verbatim(b"a"), b"$1\r\na\r\n", b"=5\r\ntxt:a\r\n"),
        ({b"a": [-1]}, b"*2\r\n$1\r\na\r\n*1\r\n:-1\r\n", b"%1\r\n$1\r\na\r\n*1\r\n:-1\r\n"),
        (Error("ERR a\r\n+OK"), b"-ERR a  +OK\r\n", b"-ERR a  +OK\r\n"),
        (Status(b"a\r\n+OK"), b"+a  +OK\r\n", b"+a  +OK\r\n"),
    ],
)
def test_reply_is_encoded_in_both_versions(reply, in_resp2, in_resp3):
    assert (encode(reply, 2), encode(reply, 3)) == (in_resp2, in_resp3)
