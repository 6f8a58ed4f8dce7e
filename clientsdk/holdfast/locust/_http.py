"""The load client for the HTTP interface. It uses no HTTP library, which would take more CPU than the router does."""

from __future__ import annotations

import asyncio
import json
import secrets
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any, Final
from urllib.parse import quote

from holdfast_common.protocol.text.addresses import join_address

from ._keys import Bearer
from ._results import LIST_LIMIT, TTL_MS, TTL_S, Grant, RequestFailed

RESPONSE_BYTES_MAX: Final = 16 << 20
ATTEMPT_S: Final = 2.0
"""The time after which a request goes to the next router, in addition to the time that it may wait for a lock."""
RETRY_DELAY_S: Final = 0.25
PROBLEM_TYPE: Final = b'"urn:holdfast:error:'
"""The start of the ``type`` of a router's own errors."""


class HttpConnection(asyncio.Protocol):
    """A connection that carries one request at a time."""

    def __init__(self) -> None:
        self._transport: Any = None
        self._received = b""
        self._response: asyncio.Future[tuple[int, bytes]] | None = None
        self._error: Exception = ConnectionError("the server closed the connection")
        self.is_open = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    async def request(self, request: bytes) -> tuple[int, bytes]:
        """Send a request, and return the status and body of the response. Raises OSError if the connection breaks."""
        if not self.is_open:
            raise self._error
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._response

    def close(self) -> None:
        self.is_open = False
        self._transport.abort()  # TLS would wait for the router's response, and the event loop may end first.

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            self._parse()
        except ValueError:
            self.close()
            self.connection_lost(ConnectionError("the server's response is not HTTP/1.1 with a known length"))

    def _parse(self) -> None:
        if len(self._received) > RESPONSE_BYTES_MAX or self._response is None:
            raise ValueError
        head, separator, rest = self._received.partition(b"\r\n\r\n")
        if not separator:
            return
        head = head.lower()
        if length := head.partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0]:
            body = rest if len(rest) >= int(length) else None
        elif b"chunked" in head:  # from a proxy
            body = _decode_chunked(rest)
        else:
            raise ValueError
        if body is None:
            return
        self._received = b""
        if not self._response.done():  # The caller is cancelled when the run ends.
            self._response.set_result((int(head[9:12]), body))
        if b"\r\nconnection: close" in head:
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self._error = error or self._error
        if self._response is not None and not self._response.done():
            self._response.set_exception(self._error)


def _decode_chunked(rest: bytes) -> bytes | None:
    """Return the body of a chunked response, or None if it is incomplete."""
    body = b""
    while True:
        line, separator, rest = rest.partition(b"\r\n")
        if not separator or len(rest) < (size := int(line.partition(b";")[0], 16)) + 2:
            return None
        if size <= 0:
            return body
        body, rest = body + rest[:size], rest[size + 2 :]


class Router:
    """The connections to one URL. They stay open, and another one is opened whenever all are in use."""

    def __init__(self, address: tuple[str, int], tls: Callable[[], ssl.SSLContext] | None, base: str) -> None:
        self.address = address
        self.tls = tls
        self.base = base
        self._headers = f"Host: {join_address(*address)}\r\nContent-Type: application/json\r\n"
        self._connections: list[HttpConnection] = []
        self._idle: list[HttpConnection] = []

    async def request(self, method: str, path: str, headers: str, body: str) -> tuple[int, bytes]:
        head = f"{method} {self.base}{path} HTTP/1.1\r\n{self._headers}{headers}"
        connection = await self._get_connection()
        try:
            response = await connection.request(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        except asyncio.CancelledError:
            connection.close()
            raise
        self._idle.append(connection)
        return response

    async def probe(self) -> None:
        self._idle.append(await self._get_connection())

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    async def _get_connection(self) -> HttpConnection:
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open:
                return connection
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(
            HttpConnection, *self.address, ssl=self.tls() if self.tls else None
        )
        self._connections = [*(each for each in self._connections if each.is_open), connection]
        return connection


class HttpClient:
    """A client that stays with one router, and moves on to the next of ``others`` after a failed attempt.

    Its methods raise ``OSError`` if no connection works. ``base`` is the path at which a proxy serves the router.
    """

    def __init__(
        self,
        address: tuple[str, int],
        api_key: str,
        tls: Callable[[], ssl.SSLContext] | None = None,
        base: str = "",
        others: Sequence[Router] = (),
    ) -> None:
        self._routers = [Router(address, tls, base), *others]
        self._bearer = Bearer(api_key)

    async def acquire(
        self,
        name: str,
        wait_s: float = 0.0,
        permits: int = 0,
        capacity: int = 0,
        session: str = "",
        ttl_s: float = TTL_S,
        shared: bool = False,
    ) -> Grant:
        fields: dict[str, Any] = (
            {"name": name, "session": session} if session else {"name": name, "ttl_ms": _to_ms(ttl_s)}
        )
        if wait_s:
            fields["wait_ms"] = _to_ms(wait_s)
        if capacity:
            fields |= {"mode": "permits", "permits": permits, "capacity": capacity}
        elif shared:
            fields["mode"] = "shared"
        sent_s = time.monotonic()
        grant = await self.post("/v1/acquire", fields)
        return Grant(name, grant["token"], grant["lock_id"], sent_s + grant["expires_in_ms"] / 1000, ttl_s)

    async def release(self, name: str, token: int, lock_id: str) -> None:
        await self.post("/v1/release", {"lock_id": lock_id})

    async def renew(self, name: str, token: int, lock_id: str, ttl_s: float = TTL_S) -> None:
        await self.post("/v1/renew", {"lock_id": lock_id, "ttl_ms": _to_ms(ttl_s)})

    async def check(self, name: str, token: int, lock_id: str) -> bool:
        return bool((await self.post("/v1/check", {"lock_id": lock_id}))["held"])

    async def get(self, name: str) -> int:
        return int((await self.post("/v1/get", {"name": name}))["holder_count"])

    async def list(self, prefix: str) -> int:
        return len((await self._send("GET", f"/v1/locks?prefix={quote(prefix, safe='')}&limit={LIST_LIMIT}"))["locks"])

    async def open_session(self) -> str:
        return str((await self.post("/v1/sessions", {"ttl_ms": TTL_MS}))["session"])

    async def end_session(self, session: str) -> None:
        await self._send("DELETE", f"/v1/sessions/{quote(session, safe='')}")

    async def post(self, path: str, fields: dict[str, Any]) -> Any:
        """Send a JSON object, and return the decoded response. Raises :class:`RequestFailed` unless it succeeds."""
        return await self._send("POST", path, fields)

    async def probe(self) -> None:
        """Open the first connection."""
        for _ in self._routers[1:]:
            try:
                async with asyncio.timeout(ATTEMPT_S):
                    return await self._routers[0].probe()
            except OSError:
                self._move_on(self._routers[0])
        return await self._routers[0].probe()

    async def close(self) -> None:
        for router in self._routers:
            router.close()

    async def _send(self, method: str, path: str, fields: dict[str, Any] | None = None) -> Any:
        """Try each router at most once, except that a proxy's own error does not end a wait."""
        headers = f"Authorization: {self._bearer.header()}\r\n"
        untried = len(self._routers) - 1
        has_key = bool(untried) and path in ("/v1/acquire", "/v1/sessions")
        if has_key:
            headers += f"Idempotency-Key: {secrets.token_hex(16)}\r\n"
        wait_s = fields.get("wait_ms", 0) / 1000 if fields else 0
        end_s = time.monotonic() + wait_s
        while True:
            router = self._routers[0]
            body = "" if fields is None else json.dumps(fields)
            try:
                async with asyncio.timeout(wait_s + ATTEMPT_S) if untried else nullcontext():
                    status, content = await router.request(method, path, headers, body)
            except OSError:
                self._move_on(router)
                if not untried:
                    raise
            else:
                if status >= 500:
                    self._move_on(router)
                # The router's own errors are results of the load test.
                if status < 500 or PROBLEM_TYPE in content or not (untried or time.monotonic() < end_s):
                    return _decode(status, content)
                if not untried:
                    await asyncio.sleep(RETRY_DELAY_S)
            untried = max(untried - 1, 0)
            if fields and wait_s and not has_key:  # A router rejects a known key with a different body.
                wait_s = max(end_s - time.monotonic(), 0)
                fields = fields | {"wait_ms": _to_ms(wait_s)}

    def _move_on(self, failed: Router) -> None:
        if self._routers[0] is failed:  # Several requests that see one fault move only once.
            self._routers = [*self._routers[1:], failed]


def _decode(status: int, content: bytes) -> Any:
    try:
        response = json.loads(content)
        if 200 <= status < 300:
            return response
        raise RequestFailed(response["code"], response.get("detail", ""), response.get("retry_after_ms", 0))
    except (ValueError, LookupError, TypeError):
        raise RequestFailed("bad-response", f"the response with HTTP status {status} is not Holdfast's") from None


def _to_ms(seconds: float) -> int:
    return round(1000 * seconds)
