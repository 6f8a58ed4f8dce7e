"""Accepts HTTP connections, and closes them when the router stops."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from holdfast.protocol.addresses import join_address
from holdfast.protocol.limits import CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX
from holdfast.protocol.tls import Certificates
from holdfast.servers.connections import Acceptor, AddressLimit
from holdfast.servers.logs import LogThrottle
from holdfast.servers.telemetry.metrics import Instruments

from ..operations import Operations
from ..traces.tracer import Tracer
from .application import Application, ConsoleRoutes
from .connection import HttpConnection

FAREWELL_S: Final = 1.0
"""How long requests in flight may take when the router stops; then as long again to report that they were ended."""
LINGER_S: Final = 0.1
"""How long new requests are still answered: their callers are told to try another router."""

log = logging.getLogger("holdfast.router")


class HttpServer:
    """``tls``: the certificate for new connections."""

    def __init__(
        self,
        operations: Operations,
        *,
        ready: Callable[[], bool],
        whole: Callable[[], bool],
        metrics: Instruments,
        tracer: Tracer,
        console: ConsoleRoutes,
        tls: Certificates | None = None,
        cors_origins: Iterable[str] = (),
    ) -> None:
        self._application = Application(
            operations,
            ready=ready,
            whole=whole,
            metrics=metrics,
            tracer=tracer,
            console=console,
            cors_origins=cors_origins,
        )
        self.key_gone = self._application.key_gone
        self._address_limit = AddressLimit(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX)
        self._connections: set[HttpConnection] = set()
        self._log_throttle = LogThrottle()
        self._acceptor = Acceptor(
            lambda: HttpConnection(self._application.asgi, self._address_limit, self._connections),
            tls=(lambda: tls.listening) if tls is not None else None,
            on_failed=self._on_failed,
        )
        self.address = ""

    def _on_failed(self, address: str, why: str) -> None:
        if self._log_throttle.due(address):
            log.warning("refused a caller", extra={"address": address, "why": why})

    async def listen(self, host: str, port: int) -> None:
        """Returns when it listens. Raises ``OSError`` when the port is taken."""
        self.address = join_address(*await self._acceptor.listen(host, port))

    async def finish(self) -> None:
        """Refuse new requests and wait for those in flight, ``FAREWELL_S`` at most, but not for watches."""
        self._acceptor.close()
        self._application.stopping = True
        for connection in self._connections:
            connection.stopping = True
        if self._connections:
            await asyncio.sleep(LINGER_S)
        await self._wait_while(self._is_busy)

    def _is_busy(self) -> bool:
        return any(connection.is_busy for connection in self._connections)

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        """Wait for ``FAREWELL_S`` at most."""
        until = asyncio.get_running_loop().time() + FAREWELL_S
        while condition():
            if asyncio.get_running_loop().time() >= until:
                break
            await asyncio.sleep(0.01)

    def let_go(self) -> None:
        """Cancel requests that go on without a caller, while groups can still be told. Leave locks to their holders."""
        self._application.close()

    async def close(self) -> None:
        """Cancel requests in flight and tell their callers."""
        self._acceptor.close()
        await self._wait_while(lambda: self._application.has_holdings)  # They are writing the event ``left``.
        for connection in self._connections:
            connection.cancel()
        await self._wait_while(self._is_busy)
        for connection in self._connections:
            connection.transport.close()
