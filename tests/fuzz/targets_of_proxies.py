"""Fuzzes what a proxy says about its client. The result must be an IP address, however the bytes arrive."""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from typing import Final

from holdfast_common.servers.proxies import HEADER_BYTES_MAX, TrustedProxies, parse_header

_PROXIES: Final = TrustedProxies("10.0.0.0/8,fd00::/8")


def proxy_header(data: bytes) -> None:
    """Parse the first bytes of a connection. Later bytes must not change the result."""
    with suppress(ValueError):
        if (header := parse_header(data)) is None:
            assert len(data) < HEADER_BYTES_MAX
        elif header[0]:
            assert parse_header(data[: header[0]]) == header
            assert parse_header(data[: header[0] - 1]) is None


def forwarded_for(data: bytes) -> None:
    """Use each line as an ``X-Forwarded-For`` header. None may override an untrusted address to its right."""
    values = data.decode("latin-1").split("\n")
    address = _PROXIES.client_address("10.0.0.1", values)
    assert address == str(ipaddress.ip_address(address))
    assert _PROXIES.client_address("10.0.0.1", [*values, "192.0.2.1"]) == "192.0.2.1"
