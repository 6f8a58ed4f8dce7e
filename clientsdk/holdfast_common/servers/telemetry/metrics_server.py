"""The HTTP server from which Prometheus scrapes the metrics of a node or an agent."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.protocol.text.addresses import join_address
from holdfast_common.servers.connections import Acceptor
from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.streams import until_stream_ends

from .first_samples import TIMEOUT_HEADER, zero_period_s

CALLERS_MAX: Final = 16
HEAD_BYTES_MAX: Final = 8192
REQUEST_TIMEOUT_S: Final = 10.0
"""The time limit for one request, from accepting the connection to the end of the response."""

log = logging.getLogger("holdfast.telemetry")


class Scraped(Protocol):
    """The instruments of one process, or a parent that merges those of its children."""

    async def scrape(self, accept: str, zero_period_s: float = 0.0) -> tuple[str, bytes]: ...


class MetricsServer:
    """Serves ``GET /metrics``, one request per connection. With TLS, clients need a certificate from the cluster's
    CA.

    With ``why_unready``, it also serves ``GET /readyz``, which succeeds if that function returns an empty string.
    ``GET /healthz`` always succeeds. Without ``instruments``, all other requests get 503, so callers see it as down.
    """

    def __init__(
        self,
        instruments: Scraped | None,
        tls: Certificates | None,
        why_unready: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        self._why_unready = why_unready
        self._instruments = instruments
        self._log_throttle = LogThrottle()
        self._acceptor = Acceptor(
            self._create_protocol,
            tls=(lambda: tls.server_context) if tls is not None else None,
            on_failed=self._on_failed,
        )
        self._writers: set[asyncio.StreamWriter] = set()
        self.address = ""

    async def listen(self, host: str, port: int) -> None:
        """Start listening. Raises ``OSError`` if the port is in use."""
        self.address = join_address(*await self._acceptor.listen(host, port))

    def _create_protocol(self) -> asyncio.StreamReaderProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(HEAD_BYTES_MAX), self._serve)

    def _on_failed(self, address: str, reason: str) -> None:
        if self._log_throttle.allow(address):
            log.warning("refused a caller", extra={"address": address, "why": reason})

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._writers) >= CALLERS_MAX:
            writer.close()
            return
        self._writers.add(writer)
        is_closed = False
        try:
            with until_stream_ends():
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                    response = await self._respond(head)
                    if not writer.is_closing():  # uvloop raises an error for a write to a closed connection.
                        writer.write(response)
                    writer.close()
                    await writer.wait_closed()
                    is_closed = True
        finally:
            self._writers.remove(writer)
            if not is_closed:
                writer.transport.abort()  # A graceful close would keep the response of a client that does not read.

    async def _respond(self, head: bytes) -> bytes:
        parts = head.split(b"\r\n", 1)[0].split(b" ")
        path = parts[1].split(b"?")[0] if len(parts) == 3 and parts[0] == b"GET" else b""
        if path == b"/readyz" and self._why_unready is not None:
            reason = await self._why_unready()
            return _response(
                "503 Service Unavailable" if reason else "200 OK", "text/plain", f"{reason or 'ready'}\n".encode()
            )
        if path == b"/healthz":
            return _response("200 OK", "text/plain", b"ok\n")
        if self._instruments is None:
            return _response("503 Service Unavailable", "text/plain", b"the server has not started yet\n")
        if path == b"/metrics":
            accept, timeout = _header(head, b"accept"), _header(head, TIMEOUT_HEADER)
            return _response("200 OK", *await self._instruments.scrape(accept, zero_period_s(timeout)))
        return _response("404 Not Found", "text/plain", b"this port serves only GET /metrics\n")

    def close(self) -> None:
        self._acceptor.close()
        for writer in self._writers:
            writer.close()


def _header(head: bytes, name: bytes) -> str:
    return b",".join(re.findall(rb"\r\n%b:([^\r]*)" % name, head, re.IGNORECASE)).decode("latin-1")


def _response(status: str, media_type: str, body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 {status}\r\nContent-Type: {media_type}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body
