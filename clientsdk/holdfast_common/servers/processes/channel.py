"""Carries requests in both directions over the socket pair between a parent and a child."""

from __future__ import annotations

import asyncio
import itertools
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from holdfast_common.servers.streams import until_stream_ends

_LENGTH: Final = struct.Struct("<I")


class Channel:
    """One end of the pair. ``handlers`` respond to the other end's requests, by name."""

    def __init__(self, sock: socket.socket, handlers: Mapping[str, Callable[..., Awaitable[Any]]]) -> None:
        self._socket = sock
        self._handlers = handlers
        self._writer: asyncio.StreamWriter | None = None
        self._ids = itertools.count()
        self._pending: dict[int, asyncio.Future[Any]] = {}

    async def run(self, on_message: Callable[[], None] = lambda: None) -> None:
        """Pass on messages until the other end closes."""
        reader, writer = await asyncio.open_unix_connection(sock=self._socket)
        self._writer = writer
        responses: set[asyncio.Task[None]] = set()
        try:
            with until_stream_ends():
                while True:
                    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                    request_id, name, body = msgspec.msgpack.decode(await reader.readexactly(length))
                    on_message()
                    if name:
                        responses.add(task := asyncio.create_task(self._respond(request_id, name, body)))
                        task.add_done_callback(responses.discard)
                    elif (future := self._pending.pop(request_id, None)) and not future.done():
                        future.set_result(body)
        finally:
            self._writer = None
            writer.transport.abort()
            self.abandon_requests()

    def request(self, name: str, *arguments: object) -> asyncio.Future[Any]:
        """Send a request. Its result is None if the channel closes or the request is abandoned."""
        future = asyncio.get_running_loop().create_future()
        if self._send(request_id := next(self._ids), name, arguments):
            self._pending[request_id] = future
        else:
            future.set_result(None)
        return future

    def abandon_requests(self) -> None:
        while self._pending:
            if not (future := self._pending.popitem()[1]).done():
                future.set_result(None)

    async def _respond(self, request_id: int, name: str, arguments: list[Any]) -> None:
        result = None
        try:
            result = await self._handlers[name](*arguments)
        finally:
            self._send(request_id, "", result)

    def _send(self, request_id: int, name: str, body: object) -> bool:
        if self._writer is None or self._writer.is_closing():
            return False
        message = msgspec.msgpack.encode((request_id, name, body))
        self._writer.write(_LENGTH.pack(len(message)) + message)
        return True
