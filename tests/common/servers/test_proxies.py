"""Tests whose word on a client's address counts, and the parsers of that address."""

from __future__ import annotations

import asyncio
import ipaddress
import ssl
import struct
from contextlib import asynccontextmanager, suppress

import pytest
import trustme

from holdfast_common.servers import connections
from holdfast_common.servers.connections import Acceptor
from holdfast_common.servers.proxies import HEADER_BYTES_MAX, HOPS_MAX, TrustedProxies, parse_header
from holdfast_common.servers.settings import SettingError, configure

V1 = b"PROXY TCP4 192.0.2.1 192.0.2.2 5000 8420\r\n"
CLIENT = ("192.0.2.1", 5000)


def v2(source: str, extensions: bytes = b"", command: int = 0x21) -> bytes:
    ip = ipaddress.ip_address(source)
    body = 2 * ip.packed + struct.pack("!HH", 5000, 8420) + extensions
    return b"\r\n\r\n\0\r\nQUIT\n" + struct.pack("!BBH", command, 0x11 if ip.version == 4 else 0x21, len(body)) + body


@pytest.mark.parametrize(
    ("peer", "headers", "client"),
    [
        ("192.0.2.9", ["192.0.2.1"], "192.0.2.9"),
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", ["192.0.2.1"], "192.0.2.1"),
        ("10.0.0.1", ["198.51.100.7, 192.0.2.1"], "192.0.2.1"),
        ("10.0.0.1", ["10.0.0.3, 192.0.2.1,, 10.0.0.2"], "192.0.2.1"),
        ("10.0.0.1", ["198.51.100.7", "192.0.2.1", "10.0.0.2"], "192.0.2.1"),
        ("10.0.0.1", ["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
        ("10.0.0.1", ["192.0.2.1, unknown, 10.0.0.2"], "10.0.0.2"),
        ("10.0.0.1", ["192.0.2.1:5000"], "192.0.2.1"),
        ("::ffff:10.0.0.1", ["::ffff:192.0.2.1"], "192.0.2.1"),
        ("fd00::1", ["[2001:DB8:0::1]:5000"], "2001:db8::1"),
        ("fd00::1", ["fe80::1%<b>"], "fe80::1"),
        ("10.0.0.1", ["192.0.2.1" + ",10.0.0.2" * (HOPS_MAX - 1)], "192.0.2.1"),
        ("10.0.0.1", ["192.0.2.1" + ",10.0.0.2" * HOPS_MAX], "10.0.0.2"),
    ],
)
def test_client_is_the_rightmost_hop_that_is_not_trusted(peer, headers, client):
    assert TrustedProxies("10.0.0.0/8, fd00::/8").client_address(peer, headers) == client


@pytest.mark.parametrize(
    ("header", "client"),
    [
        (V1, CLIENT),
        (b"PROXY TCP6 2001:db8::1 ::1 5000 8420\r\n", ("2001:db8::1", 5000)),
        (b"PROXY UNKNOWN " + 91 * b"x" + b"\r\n", None),
        (v2("192.0.2.1"), CLIENT),
        (v2("::ffff:192.0.2.1"), CLIENT),
        (v2("192.0.2.1", bytes(HEADER_BYTES_MAX - 28)), CLIENT),
        (v2("192.0.2.1", command=0x20), None),
    ],
    ids=range(7),
)
def test_header_is_parsed_once_it_is_complete(header, client):
    assert parse_header(header + b"GET /") == (len(header), client)
    assert not any(parse_header(header[:size]) for size in range(len(header)))


@pytest.mark.parametrize(
    "header",
    [
        b"PROXY TCP4 example 192.0.2.2 5000 8420\r\n",
        b"PROXY TCP4 192.0.2.1 192.0.2.2 65536 8420\r\n",
        b"PROXY UNKNOWN " + 92 * b"x" + b"\r\n",
        v2("192.0.2.1", command=0x31),
        v2("192.0.2.1", bytes(HEADER_BYTES_MAX - 27)),
        v2("192.0.2.1")[:14] + b"\0\1x",
    ],
    ids=range(6),
)
def test_invalid_header_is_rejected(header):
    with pytest.raises(ValueError, match="PROXY header"):
        parse_header(header)


def test_setting_takes_addresses_and_networks_but_no_names(tmp_path):
    (file := tmp_path / "a.toml").write_text('[router]\ntrusted-proxies = ["10.0.0.7", "[::1]", "::ffff:10.1.0.0/112"]')
    assert configure("router", {"config": str(file)}, {}).values["trusted_proxies"] == "10.0.0.7/32,::1/128,10.1.0.0/16"
    for value in ("balancer.example", "10.0.0.7/8", "*"):
        with pytest.raises(SettingError, match="--trusted-proxies: must be IP addresses or networks"):
            configure("router", {"trusted_proxies": value}, {})


class Echo(asyncio.Protocol):
    """Responds to the first bytes with the client that the acceptor has named, and with those bytes."""

    def __init__(self, client=None):
        self._client = client

    def connection_made(self, transport):
        self._transport = transport

    def data_received(self, data):
        self._transport.write(repr((self._client, data)).encode())
        self._transport.close()


@asynccontextmanager
async def port_that_trusts(networks, tls=None):
    """Yield a function that opens a connection, and the list of the reasons for rejected connections."""
    failures, writers = [], []
    acceptor = Acceptor(Echo, tls=tls, on_failed=lambda _, why: failures.append(why), proxies=TrustedProxies(networks))
    address = await acceptor.listen("127.0.0.1", 0)

    async def connect(data):
        reader, writer = await asyncio.open_connection(*address)
        writers.append(writer)
        writer.write(data)
        return reader, writer

    try:
        async with asyncio.timeout(30):
            yield connect, failures
    finally:
        acceptor.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("trusted", "sent", "seen"),
    [
        ("127.0.0.1", V1 + b"PING", (CLIENT, b"PING")),
        ("127.0.0.1", v2("192.0.2.1") + V1, (CLIENT, V1)),
        ("127.0.0.1", b"POST", (None, b"POST")),
        ("10.0.0.0/8", V1 + b"PING", (None, V1 + b"PING")),
    ],
)
async def test_header_counts_once_and_only_from_a_trusted_proxy(trusted, sent, seen):
    async with port_that_trusts(trusted) as (connect, _):
        reader, _ = await connect(sent)
        assert await reader.read() == repr(seen).encode()


async def test_header_may_arrive_in_pieces_before_tls():
    authority, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("a").configure_cert(server)
    authority.configure_trust(client := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    async with port_that_trusts("127.0.0.1", lambda: server) as (connect, failures):
        reader, writer = await connect(V1[:3])
        other, _ = await connect(b"PROXY nonsense\r\n")
        with suppress(ConnectionError):
            await other.read()  # By now, the port has seen the first piece.
        writer.write(V1[3:])
        await writer.start_tls(client, server_hostname="a")
        writer.write(b"PING")
        assert await reader.read(100) == repr((CLIENT, b"PING")).encode()
        assert len(failures) == 1


@pytest.mark.usefixtures("steady_clock")
async def test_unfinished_headers_are_limited_in_number_and_time(monkeypatch):
    monkeypatch.setattr(connections, "PROXY_HEADERS_MAX", 2)
    monkeypatch.setattr("holdfast_common.servers.proxies.HEADER_S", 0.3)
    async with port_that_trusts("127.0.0.1") as (connect, failures):
        for reader, _ in await asyncio.gather(*map(connect, (b"", V1[:-1], V1[:2]))):
            with suppress(ConnectionError):
                assert await reader.read() == b""
        assert [why[:12] for why in failures] == ["too many con", "a proxy must", "a proxy must"]
