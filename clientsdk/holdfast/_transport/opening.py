"""Opens connections to routers in such a way that another thread may fork at any time."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, TypeVar

from holdfast._util.fork import delaying_forks
from holdfast_common.protocol.security.tls import TrustStore
from holdfast_common.protocol.stream import open_connection, open_socket
from holdfast_common.protocol.text.addresses import join_address

AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.Protocol)


def connect_socket(address: str, port: int, limit_s: float) -> socket.socket:
    """Connect to an IP address, or with port 0 to a Unix socket. A fork does not wait for the network."""
    if not port:
        return open_socket(address, port, limit_s)
    sockaddr: tuple[Any, ...] = address, port
    if "%" in address:  # Only a zone needs the resolver. Under gevent, it waits behind the program's lookups.
        with delaying_forks(f"a lookup of {address}"):
            sockaddr = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0][4]
    sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.settimeout(limit_s)
        sock.connect(sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock


async def connect_protocol(
    factory: Callable[[], AnyProtocol], address: str, port: int, trust: TrustStore | None, host: str
) -> AnyProtocol:
    """Connect like :func:`connect_socket`, with asyncio. An IP address needs no thread of the loop's executor."""
    if trust is None:
        return await open_connection(factory, address, port, None, host)
    # The event loop runs the steps of the handshake, so a fork in another thread has to wait for all of it.
    with delaying_forks(f"a TLS handshake with {join_address(address, port)}"):
        return await open_connection(factory, address, port, trust.current(), host)
