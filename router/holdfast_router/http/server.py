"""Accepts HTTP connections, and closes them when the router stops."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from holdfast_common.protocol.limits import CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.protocol.text.addresses import join_address
from holdfast_common.servers.connections import Acceptor, ConnectionLimit
from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.proxies import NO_PROXIES, TrustedProxies
from holdfast_common.servers.telemetry.metrics_server import Scraped

from ..input import connection_turns
from ..operations import Operations
from ..traces.tracer import Tracer
from .application import Application, ConsoleRoutes, TenantPage
from .connection import HttpConnection
from .owners import RequestOwners

SHUTDOWN_GRACE_S: Final = 1.0
"""The time that requests in flight get to finish at shutdown. Cancelled requests get the same time again to send their
errors."""
LINGER_S: Final = 0.1
"""The time during shutdown for which new requests still get a response that directs them to another router."""

log = logging.getLogger("holdfast.router")


class HttpServer:
    """The router's HTTP listener. If ``tls`` is given, it supplies the certificate for each new connection."""

    def __init__(
        self,
        operations: Operations,
        *,
        ready: Callable[[], bool],
        reaches_all_groups: Callable[[], bool],
        metrics: Scraped,
        tenant_metrics: TenantPage,
        tracer: Tracer,
        console: ConsoleRoutes,
        tenant_of_key: Callable[[str], int | None],
        tls: Certificates | None = None,
        cors_origins: Iterable[str] = (),
        limit: ConnectionLimit | None = None,
        proxies: TrustedProxies = NO_PROXIES,
    ) -> None:
        self._application = Application(
            operations,
            ready=ready,
            reaches_all_groups=reaches_all_groups,
            metrics=metrics,
            tenant_metrics=tenant_metrics,
            tracer=tracer,
            console=console,
            cors_origins=cors_origins,
            proxies=proxies,
        )
        self.on_keys_invalid = self._application.on_keys_invalid
        self._limit = limit or ConnectionLimit(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX)
        self._connections: set[HttpConnection] = set()
        self._log_throttle = LogThrottle()
        owners = RequestOwners(tenant_of_key, console.caller, proxies, operations.reject_unread)
        self._acceptor = Acceptor(
            partial(HttpConnection, self._application.asgi, self._limit, self._connections, owners=owners),
            tls=(lambda: tls.server_context) if tls is not None else None,
            on_failed=self._log_refused,
            queued_max=self._limit.per_address,
            proxies=proxies,
            take_turn=connection_turns(has_tls=tls is not None),
        )
        self.address = ""

    def _log_refused(self, address: str, reason: str) -> None:
        if self._log_throttle.allow(address):
            log.warning("refused a caller", extra={"address": address, "why": reason})

    async def listen(self, host: str, port: int) -> None:
        """Start listening. Raises ``OSError`` if the port is in use."""
        self.address = join_address(*await self._acceptor.listen(host, port))

    async def finish(self) -> None:
        """Reject new requests, and wait up to ``SHUTDOWN_GRACE_S`` for those in flight.

        Event streams are not awaited.
        """
        self._acceptor.close()
        self._application.stopping = True
        for connection in self._connections:
            connection.closes_after_response = True
        if self._connections:
            await asyncio.sleep(LINGER_S)
        await self._wait_while(self._is_busy)

    def _is_busy(self) -> bool:
        return any(connection.is_busy for connection in self._connections)

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` is false, but no longer than ``SHUTDOWN_GRACE_S``."""
        deadline = asyncio.get_running_loop().time() + SHUTDOWN_GRACE_S
        while condition():
            if asyncio.get_running_loop().time() >= deadline:
                break
            await asyncio.sleep(0.01)

    def close_application(self) -> None:
        """Cancel abandoned requests while the groups are still reachable, and end all ``/v1/hold`` streams without
        releasing their locks."""
        self._application.close()

    async def close(self) -> None:
        """Cancel the requests in flight, send their error responses, and close all connections."""
        self._acceptor.close()
        await self._wait_while(lambda: self._application.has_holdings)  # Let the streams send their final event.
        for connection in self._connections:
            connection.cancel()
        await self._wait_while(self._is_busy)
        for connection in self._connections:
            connection.transport.close()
