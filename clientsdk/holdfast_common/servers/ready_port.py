"""The port of ``--ready``, by which a probe without a certificate learns whether a node or a router is ready."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, cast

from holdfast_common.protocol.text.addresses import join_address, split_address

from .connections import Acceptor
from .logs import LogThrottle

PORT_POLL_S: Final = 0.25

log = logging.getLogger("holdfast.listener")


class _Greeting(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The kernel accepts connections even for a frozen server, so only this word shows that it runs.
        cast(asyncio.Transport, transport).write(b"ready\n")
        transport.close()


class ReadyPort:
    """A port that accepts connections only while the server is ready. It sends one word, so it needs no TLS.

    It first opens when ``why_not_voting`` also returns no reason. After that, a replica that a node is still
    receiving does not close it.
    """

    def __init__(self, why_not_voting: Callable[[], str], unready: Callable[[], Awaitable[str]]) -> None:
        self._why_not_voting = why_not_voting
        self._why_unready = unready
        self._acceptor = Acceptor(_Greeting, tls=None, on_failed=lambda address, why: None)
        self._task: asyncio.Task[None] | None = None

    async def start(self, address: str) -> str:
        """Begin to follow the server, and return the bound address. Raise ``OSError`` if it cannot be bound."""
        host, port = split_address(address, port_min=0)
        _, port = await self._acceptor.listen(host, port)
        self._acceptor.close()
        self._task = asyncio.create_task(self._track_readiness(host, port), name="ready")
        return join_address(host, port)

    async def _track_readiness(self, host: str, port: int) -> None:
        while self._why_not_voting():  # noqa: ASYNC110 - no single event ends the wait
            await asyncio.sleep(PORT_POLL_S)
        is_open, log_throttle = False, LogThrottle()
        while True:
            if await self._why_unready():
                self._acceptor.close()
                is_open = False
            elif not is_open:
                try:
                    await self._acceptor.listen(host, port)
                    is_open = True
                except OSError as error:
                    if log_throttle.allow(error.errno):
                        log.error("cannot open the port of --ready", extra={"why": str(error)})
            await asyncio.sleep(PORT_POLL_S)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._acceptor.close()
