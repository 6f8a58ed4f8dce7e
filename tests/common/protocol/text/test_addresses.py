"""Tests the parsing of HOST:PORT addresses."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.text.addresses import (
    join_address,
    parse_host,
    parse_host_port,
    parse_origin,
    split_address,
)


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("127.0.0.1:1", ("127.0.0.1", 1)),
        ("node-1.example:65535", ("node-1.example", 65535)),
        ("[::1]:7001", ("::1", 7001)),
        ("::1:7001", ("::1", 7001)),
    ],
)
def test_address_is_split_into_host_and_port(text: str, parts: tuple[str, int]) -> None:
    assert split_address(text) == parts
    assert split_address(join_address(*parts)) == parts


@pytest.mark.parametrize(
    "text", ["", "host", ":1", "[]:1", "host:", "host:0", "host:65536", "host:-1", "host:1a", "h:\u0661"]
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not HOST:PORT"):
        split_address(text)


def test_port_0_is_allowed_for_listening() -> None:
    assert split_address("127.0.0.1:0", port_min=0) == ("127.0.0.1", 0)
    with pytest.raises(ValueError, match="0 to 65535"):
        split_address("127.0.0.1:65536", port_min=0)


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("Bücher.example", "xn--bcher-kva.example"), ("[::1]", "::1"), (" 'db_1.local.'\r\n", "db_1.local."),
        ("fe80::1%Eth0", "fe80::1%Eth0"), ("10.0.0.1", "10.0.0.1"), ("1.example", "1.example"),
    ],
)  # fmt: skip
def test_typed_host_is_normalized(text: str, host: str) -> None:
    assert parse_host(text) == host


@pytest.mark.parametrize("text", ["straße.example", "STRAẞE.example", "a\u200db.example"], ids=ascii)
def test_host_that_idna_would_turn_into_another_name_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be one host name"):
        parse_host(text)


@pytest.mark.parametrize(
    "text",
    [
        "a,b", "a:8420", "[::1]:1", "http://a", "a/", "a..b", "m\udcfcller", "010.0.0.1", "1.2.3.256", "127.1",
        "1::2::3", "fe80::1%\udcfc", "*.example", "", "-a", "a" * 64, "a." * 127 + "a",
    ],
    ids=lambda text: ascii(text[:20]),
)  # fmt: skip
def test_invalid_host_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be one host name or IP address"):
        parse_host(text)


@pytest.mark.parametrize(
    "text", ["http://a:1", "a:1,b:2", "a:1:2", "::1", "2001:db8::1:2", "user@a:1", "a b:1", "a:" + "1" * 30]
)
def test_invalid_typed_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not HOST:PORT"):
        parse_host_port(text)


@pytest.mark.parametrize(
    ("text", "origin"),
    [
        ("https://admin.example/", "https://admin.example"), ("HTTPS://Admin.Example:443", "https://admin.example"),
        ("http://a:443", "http://a:443"), ("http://[0:0::1]:3000/", "http://[::1]:3000"), ("*", "*"),
        ("https://bücher.example", "https://xn--bcher-kva.example"), ("tauri://localhost", "tauri://localhost"),
    ],
)  # fmt: skip
def test_origin_is_written_as_a_browser_sends_it(text: str, origin: str) -> None:
    assert parse_origin(text) == origin


@pytest.mark.parametrize("text", ["admin.example", "https://a/app", "https://*.a", "https://a,https://b", "https://"])
def test_origin_that_can_never_match_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be an origin"):
        parse_origin(text)
