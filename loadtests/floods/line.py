"""A *line* is one connection of a flood. It sends requests that were encoded in advance, and only counts responses."""

from __future__ import annotations

import asyncio
import enum
import socket
import struct
from abc import ABC, abstractmethod
from dataclasses import dataclass
from itertools import cycle, islice
from typing import cast

TAG = "{flood}"
"""The start of all names of a flood. It keeps a tenant's names in one group."""
WATCHED = f"{TAG}watched"
NAMES = [f"{TAG}{number}" for number in range(256)]
LONG_NAME_BYTES = 480
"""The length of a name in a large request. A full batch of the SDK protocol then has almost 1 MiB."""


class Request(enum.Enum):
    READ = enum.auto()
    LARGE_READ = enum.auto()
    WATCH = enum.auto()
    LOGIN = enum.auto()
    """The smallest request that makes the router check the key."""


@dataclass
class Tally:
    """The results of all lines of a flood. A notification counts as a response that was served."""

    served: int = 0
    refused: int = 0
    connections: int = 0
    """The number of connections that are open and take part in the flood."""


def long_names(count: int) -> list[str]:
    return [f"{TAG}{number}".ljust(LONG_NAME_BYTES, "x") for number in range(count)]


class Markers:
    """A counter of the responses in a text protocol. It looks for their starts, which must all have one length."""

    def __init__(self, served: tuple[bytes, ...], refused: tuple[bytes, ...]) -> None:
        self._served, self._refused = served, refused
        self._tail = b"\n"
        """The last bytes received, which may be the start of a marker."""

    def count(self, data: bytes) -> tuple[int, int]:
        data = self._tail + data
        self._tail = data[1 - len(self._served[0]) :]
        return sum(map(data.count, self._served)), sum(map(data.count, self._refused))


class Line(asyncio.Protocol, ABC):
    """The part of a line that all interfaces share. It sends ``requests`` in turn, which :meth:`encode` has made."""

    def __init__(self, key: str, requests: list[bytes], tally: Tally) -> None:
        self.closed = asyncio.Event()
        self._key = key
        self._requests = cycle(requests)
        self._tally = tally
        self._repeats = False
        self._pause_s = 0.0
        self._response: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._transport: asyncio.Transport

    @staticmethod
    @abstractmethod
    def encode(request: Request, key: str) -> list[bytes]:
        """Return the variants of a request, which all lines of a tenant share."""

    @abstractmethod
    def _greeting(self) -> bytes:
        """Return the first bytes of a connection."""

    @abstractmethod
    def _count(self, data: bytes) -> tuple[int, int]:
        """Return the numbers of served and refused requests whose responses have arrived with this data."""

    def _frame(self, requests: list[bytes]) -> bytes:
        return b"".join(requests)

    async def await_greeting(self) -> None:
        """Wait until the router has responded to the greeting, or has closed the connection."""
        await self._response

    async def send_once(self) -> bool:
        """Send one request, and return whether the router has served it."""
        if self.closed.is_set():
            return False
        self._response = asyncio.get_running_loop().create_future()
        self._send(1)
        return await self._response

    def repeat(self, depth: int, pause_s: float = 0.0) -> None:
        """Send ``depth`` requests, and another ``pause_s`` after each response, until the connection closes."""
        self._repeats, self._pause_s = True, pause_s
        self._send(depth)

    def close(self) -> None:
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # End with a reset, because the connections of earlier floods would otherwise use up the local ports.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._write(self._greeting())

    def data_received(self, data: bytes) -> None:
        served, refused = self._count(data)
        if served or refused:
            self._tally.served += served
            self._tally.refused += refused
            self._set_response(is_served=not refused)
            if self._pause_s:
                asyncio.get_running_loop().call_later(self._pause_s, self._send, served + refused)
            elif self._repeats:
                self._send(served + refused)

    def connection_lost(self, error: Exception | None) -> None:
        self._set_response(is_served=False)
        self.closed.set()

    def _set_response(self, *, is_served: bool) -> None:
        if not self._response.done():
            self._response.set_result(is_served)

    def _send(self, count: int) -> None:
        self._write(self._frame(list(islice(self._requests, count))))

    def _write(self, data: bytes) -> None:
        if data and not self._transport.is_closing():
            self._transport.write(data)
