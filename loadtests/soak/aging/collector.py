"""An OTLP collector that comes and goes, and discards what it receives."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, suppress
from typing import Final

from holdfast.cluster.forming import free_ports

STATES: Final = ("working", "absent", "absent", "overloaded", "silent")
TIMEOUT_S: Final = 30.0


class Collector:
    def __init__(self) -> None:
        (self._port,) = free_ports(1, reserve=True)
        self.environment = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{self._port}",
            "OTEL_METRIC_EXPORT_INTERVAL": "20000",
            "no_proxy": "127.0.0.1",
        }
        self.exports = 0
        """The number of accepted exports."""
        self._state = "absent"
        self._server: asyncio.Server | None = None

    async def become(self, state: str) -> None:
        self._state = state
        if state != "absent":
            self._server = self._server or await asyncio.start_server(self._serve, "127.0.0.1", self._port)
        elif self._server is not None:
            self._server.close()
            self._server = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Python 3.11 logs an error for a handler that is cancelled at the end of the run.
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            async with asyncio.timeout(TIMEOUT_S):
                while length := re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n")):
                    await reader.readexactly(int(length[1]))
                    if self._state == "absent":
                        return
                    if self._state != "silent":
                        self.exports += self._state == "working"
                        status = b"200 OK" if self._state == "working" else b"503 Service Unavailable"
                        writer.write(b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % status)
