"""A TCP proxy between holders and their router, which fails on request."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass


@dataclass(eq=False)
class _Connection:
    client: asyncio.StreamWriter
    router: asyncio.StreamWriter | None = None

    def close(self) -> None:
        for side in filter(None, (self.client, self.router)):
            side.close()


class Proxy:
    def __init__(self) -> None:
        self._servers: list[asyncio.Server] = []
        self._connections: dict[_Connection, asyncio.Task] = {}
        self._passes_requests = self._passes_responses = True

    async def forward(self, address: str) -> str:
        """Listen for connections to ``HOST:PORT``, and return the address that clients use instead."""
        host, _, port = address.rpartition(":")
        server = await asyncio.start_server(lambda *client: self._serve(*client, host, int(port)), "127.0.0.1", 0)
        self._servers.append(server)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def drop_responses(self) -> None:
        self._passes_responses = False

    def drop_everything(self) -> None:
        """Let no data through, and tell neither side when the other closes its connection."""
        self._passes_requests = self._passes_responses = False

    def vanish(self) -> None:
        """Close the connections to the router, while clients receive nothing."""
        self.drop_everything()
        for connection in self._connections:
            if connection.router is not None:
                connection.router.close()

    def reset(self) -> None:
        """Close all connections on both sides. New connections work."""
        for connection, task in self._connections.items():
            connection.close()
            task.cancel()
        self._passes_requests = self._passes_responses = True

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        self.reset()
        await asyncio.gather(*self._connections.values(), return_exceptions=True)

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter, host: str, port: int) -> None:
        connection = _Connection(client)
        self._connections[connection] = asyncio.current_task()
        try:
            if self._passes_requests:
                responses, connection.router = await asyncio.open_connection(host, port)
                await asyncio.gather(
                    _copy(requests, connection.router, lambda: self._passes_requests),
                    _copy(responses, client, lambda: self._passes_responses),
                )
            else:
                await _copy(requests, client, lambda: False)
        except (OSError, asyncio.CancelledError):
            pass  # The router is down, or the proxy was reset.
        finally:
            connection.close()
            del self._connections[connection]


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, passes) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read(65536):
            if passes() and not sink.is_closing():
                sink.write(data)
    if passes():
        sink.close()
