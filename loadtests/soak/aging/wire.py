"""A connection that can end in all the ways in which a client or its network can end it."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from typing import Final, NamedTuple, cast

LINGER_S: Final = 0.5
"""The time for which a client lets the server respond to its last message."""


class Endpoint(NamedTuple):
    address: tuple[str, int] | str
    """A host and port, or the path of a Unix socket."""
    tls: ssl.SSLContext | None = None


class Wire(asyncio.Protocol):
    """A buffered connection. Its methods raise ``OSError``, and their caller sets the deadline."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.received = b""
        self._transport: asyncio.Transport | None = None
        self._changed = asyncio.Event()

    @property
    def is_open(self) -> bool:
        return self._transport is not None

    async def connect(self) -> None:
        loop, (address, tls) = asyncio.get_running_loop(), self.endpoint
        if isinstance(address, str):
            await loop.create_unix_connection(lambda: self, address)
        else:
            await loop.create_connection(lambda: self, *address, ssl=tls)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.received += data
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._changed.set()

    def send(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    async def receive(self) -> None:
        """Wait for more data."""
        if not self.is_open:
            raise ConnectionError("the server closed the connection")
        self._changed.clear()
        await self._changed.wait()

    async def read_until(self, marker: bytes) -> bytes:
        while marker not in self.received:
            await self.receive()
        data, _, self.received = self.received.partition(marker)
        return data

    def close(self) -> None:
        """End the TLS session, and close the socket soon even if the server does not respond, as grpcio does not."""
        if self._transport is not None:
            self._transport.close()
            asyncio.get_running_loop().call_later(LINGER_S, self.drop)

    def drop(self) -> None:
        """Close the socket without ending the TLS session, as the exit of a process does."""
        if self._transport is not None:
            self._transport.abort()

    def reset(self) -> None:
        if self._transport is not None:
            linger = struct.pack("ii", 1, 0)
            self._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        self.drop()
