"""Finds a client's address behind trusted proxies, from ``X-Forwarded-For`` or from a PROXY protocol header.

The PROXY protocol is specified in https://www.haproxy.org/download/2.6/doc/proxy-protocol.txt.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from holdfast_common.protocol.redact import quoted

Peer = tuple[str, int]
"""A client's IP address and port."""
_Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

HOPS_MAX: Final = 16
"""The maximum number of ``X-Forwarded-For`` entries that are read, from the right."""
HEADER_BYTES_MAX: Final = 4096
"""The maximum size of a PROXY header, including the extensions of version 2."""
HEADER_S: Final = 10.0
"""The time within which a proxy must send its whole header, or the first bytes of another protocol."""

_PARTIAL_POLL_S: Final = 0.05
_V1: Final = b"PROXY "
_V1_BYTES_MAX: Final = 107
_V1_LINE: Final = re.compile(rb"PROXY (?:UNKNOWN.*|TCP[46] ([!-~]+) [!-~]+ (\d{1,5}) \d{1,5})")
_V2: Final = b"\r\n\r\n\0\r\nQUIT\n"
_V2_HEAD: Final = struct.Struct("!12xBBH")
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_SOURCES: Final = {0x11: struct.Struct("!4s4xH2x"), 0x21: struct.Struct("!16s16xH2x")}
"""The layout of the source address and port, for TCP over IPv4 and over IPv6."""
_WITH_PORT: Final = re.compile(r"\[(.*)\](?::\d+)?|([\d.]+):\d+")
_ENTRY_CHARS_MAX: Final = 80


def parse_networks(text: str) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Parse IP addresses and networks that are separated by commas or spaces. Raise ``ValueError`` for others."""
    networks = []
    for item in text.replace(",", " ").split():
        try:
            network = ipaddress.ip_network(item.replace("[", "").replace("]", ""))
        except ValueError:
            raise ValueError(
                f"must be IP addresses or networks without host bits, such as 10.0.0.7,10.1.0.0/16, got {quoted(item)}"
            ) from None
        if isinstance(network, ipaddress.IPv6Network) and (mapped := network.network_address.ipv4_mapped):
            network = ipaddress.IPv4Network((mapped, network.prefixlen - 96))
        networks.append(network)
    return networks


def _unmapped(ip: _Ip) -> _Ip:
    return (ip.ipv4_mapped or ip) if isinstance(ip, ipaddress.IPv6Address) else ip


@lru_cache(4096)
def _parse_ip(text: str) -> _Ip | None:
    """Return the IP address in ``text`` without its port and zone, or None if there is none."""
    if match := _WITH_PORT.fullmatch(text):
        text = match[1] or match[2] or ""
    try:
        return _unmapped(ipaddress.ip_address(text.partition("%")[0]))
    except ValueError:
        return None


class TrustedProxies:
    """The proxies that may report a client's address. ``networks`` is the value of ``--trusted-proxies``."""

    def __init__(self, networks: str = "") -> None:
        self._networks = parse_networks(networks)

    def __contains__(self, address: str) -> bool:
        ip = _parse_ip(address) if self._networks else None
        return ip is not None and any(ip in network for network in self._networks)

    def client_address(self, peer: str, forwarded_for: Iterable[str]) -> str:
        """Return the address of a request's client, given its peer and the values of its ``X-Forwarded-For`` headers.

        Each proxy appends the address of its own peer. So an entry counts only if all hops to its right are trusted,
        and the client may have written anything to the left of its own address.
        """
        if peer not in self:
            return peer
        for entry in reversed(",".join(forwarded_for).rsplit(",", HOPS_MAX)[-HOPS_MAX:]):
            if not (text := entry.strip()):
                continue
            if len(text) > _ENTRY_CHARS_MAX or (ip := _parse_ip(text)) is None:
                break
            peer = str(ip)
            if peer not in self:
                break
        return peer


NO_PROXIES: Final = TrustedProxies()


def parse_header(data: bytes) -> tuple[int, Peer | None] | None:
    """Return the size of the PROXY header that starts ``data`` and the client that it names, or None if it is too
    short to tell. Raise ``ValueError`` if the header is invalid.

    The size is 0 if there is no header. The client is None if the proxy speaks for itself, as in a health check.
    """
    if data.startswith(_V1):
        return _parse_v1(data)
    if data.startswith(_V2):
        return _parse_v2(data)
    return None if _V1.startswith(data) or _V2.startswith(data) else (0, None)


def _parse_v1(data: bytes) -> tuple[int, Peer | None] | None:
    line, end, _ = data[:_V1_BYTES_MAX].partition(b"\r\n")
    if not end and len(data) < _V1_BYTES_MAX:
        return None
    if end and (match := _V1_LINE.fullmatch(line)):
        if match[1] is None:
            return len(line + end), None
        if (ip := _parse_ip(match[1].decode())) is not None and int(match[2]) < 1 << 16:
            return len(line + end), (str(ip), int(match[2]))
    raise ValueError("a PROXY header must be a line such as PROXY TCP4 192.0.2.1 192.0.2.2 50000 8420")


def _parse_v2(data: bytes) -> tuple[int, Peer | None] | None:
    if len(data) < _V2_HEAD.size:
        return None
    command, family, length = _V2_HEAD.unpack_from(data)
    size = _V2_HEAD.size + length
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise ValueError(f"a PROXY header's version and command must be 0x20 or 0x21, got {command:#04x}")
    if size > HEADER_BYTES_MAX:
        raise ValueError(f"a PROXY header must be at most {HEADER_BYTES_MAX} bytes, got {size}")
    if len(data) < size:
        return None
    if command == _V2_LOCAL or (layout := _V2_SOURCES.get(family)) is None:
        return size, None
    if length < layout.size:
        raise ValueError(f"a PROXY header's addresses must have {layout.size} bytes, got {length}")
    packed, port = layout.unpack_from(data, _V2_HEAD.size)
    return size, (str(_unmapped(ipaddress.ip_address(packed))), port)


async def read_header(connection: socket.socket) -> Peer | None:
    """Remove the PROXY header from a new connection, if it has one, and return the client that it names.

    All later bytes stay in the socket, for TLS or the port's own protocol. Raises ``ValueError`` if the header is
    invalid or late, and ``OSError`` if the connection has ended.
    """
    connection.setblocking(False)
    try:
        async with asyncio.timeout(HEADER_S):
            while (header := parse_header(await _peek(connection))) is None:  # noqa: ASYNC110 - it stays readable
                await asyncio.sleep(_PARTIAL_POLL_S)
    except TimeoutError:
        raise ValueError(f"a proxy must send its PROXY header or a request within {HEADER_S:g} s") from None
    size, client = header
    connection.recv(size)
    return client


async def _peek(connection: socket.socket) -> bytes:
    """Wait for the first bytes of a connection, and return them without removing them."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection.fileno())
    if data := connection.recv(HEADER_BYTES_MAX, socket.MSG_PEEK):
        return data
    raise ConnectionResetError
