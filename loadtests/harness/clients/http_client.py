"""The load client for the HTTP interface. It uses no HTTP library, which would take more CPU than the router does."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any

from .base import TTL_MS, Grant, RequestFailed


class HttpConnection(asyncio.Protocol):
    """A connection that carries one request at a time. Responses must have a Content-Length header."""

    def __init__(self) -> None:
        self._transport: Any = None
        self._received = b""
        self._response: asyncio.Future[tuple[int, bytes]] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    async def request(self, request: bytes) -> tuple[int, bytes]:
        """Send a request, and return the status and body of the response. Raises OSError if the connection breaks."""
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._response

    def close(self) -> None:
        self._transport.close()

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, found, body = self._received.partition(b"\r\n\r\n")
        if not found:
            return
        length = int(head.lower().partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0])
        if len(body) < length:
            return
        self._received = b""
        assert self._response is not None, "the server sent a response without a request"
        if not self._response.done():  # The caller is cancelled when the run ends.
            self._response.set_result((int(head[9:12]), body))

    def connection_lost(self, error: Exception | None) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(error or ConnectionError("the server closed the connection"))


class HttpClient:
    """A client that keeps its connections open, and opens another one whenever all are in use."""

    def __init__(self, address: tuple[str, int], api_key: str) -> None:
        self._address = address
        self._head = f"Host: {address[0]}\r\nAuthorization: Bearer {api_key}\r\nContent-Type: application/json\r\n"
        self._connections: list[HttpConnection] = []
        self._idle: list[HttpConnection] = []

    async def acquire(self, name: str) -> Grant:
        sent_s = time.monotonic()
        grant = await self.post("/v1/acquire", {"name": name, "ttl_ms": TTL_MS})
        return Grant(name, grant["token"], grant["lock_id"], sent_s + grant["expires_in_ms"] / 1000)

    async def release(self, name: str, token: int, lock_id: str) -> None:
        await self.post("/v1/release", {"lock_id": lock_id})

    async def renew(self, name: str, token: int, lock_id: str) -> None:
        await self.post("/v1/renew", {"lock_id": lock_id, "ttl_ms": TTL_MS})

    async def post(self, path: str, fields: dict[str, Any]) -> Any:
        """Send a JSON object, and return the decoded response.

        Raises :class:`RequestFailed` unless the status is 200.
        """
        body = json.dumps(fields)
        request = f"POST {path} HTTP/1.1\r\n{self._head}Content-Length: {len(body)}\r\n\r\n{body}"
        connection = self._idle.pop() if self._idle else await self._connect()
        status, content = await connection.request(request.encode())
        self._idle.append(connection)
        response = json.loads(content)
        if status != 200:
            raise RequestFailed(response["code"], response.get("detail", ""), response.get("retry_after_ms", 0))
        return response

    async def close(self) -> None:
        for connection in self._connections:
            connection.close()

    async def _connect(self) -> HttpConnection:
        _, connection = await asyncio.get_running_loop().create_connection(HttpConnection, *self._address)
        self._connections.append(connection)
        return connection
