"""Tunnels for ordinary SDK connections. The agent forwards their bytes to a router and back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from holdfast._transport.base import DIAL_S
from holdfast._transport.dns import addresses_of
from holdfast._transport.url import Address
from holdfast.errors import Unavailable
from holdfast.protocol.limits import CLOSING_S
from holdfast.protocol.stream import notice_silence, open_connection
from holdfast.protocol.tls import Trust


class End(asyncio.Protocol):
    """One end of a tunnel. It writes the data that it receives to the other end, with flow control."""

    def __init__(self, on_closed: Callable[[], None], on_first: Callable[[bytes], None] | None = None) -> None:
        self._on_closed = on_closed
        self._on_first = on_first
        """A callback for the first data that this end receives."""
        self.transport: asyncio.Transport
        self.other: End
        self.is_closed = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.is_closed = False

    def data_received(self, data: bytes) -> None:
        if self._on_first is not None:
            on_first, self._on_first = self._on_first, None
            on_first(data)
        self.other.transport.write(data)

    def pause_writing(self) -> None:
        if not self.other.is_closed:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.is_closed:
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._on_closed()
        self.other.close()

    def close(self) -> None:
        """Close the connection after sending the buffered data, or abort it after ``CLOSING_S``."""
        if not self.is_closed:
            self.transport.close()
            asyncio.get_running_loop().call_later(CLOSING_S, self.transport.abort)


class Routers:
    """Connects tunnels to the first router that is reachable."""

    def __init__(self, address: Address, tls: Trust | None) -> None:
        self._hosts: Final = list(address.hosts)
        """The router addresses, in the order in which they will be tried."""
        self._tls = tls

    async def connect(self, end: End) -> None:
        """Connect ``end`` to a router. Raise :class:`Unavailable` if no router is reachable."""
        trouble = ""
        for _ in range(len(self._hosts)):
            host, port = self._hosts[0]
            try:
                async with asyncio.timeout(DIAL_S):
                    await self._connect(end, host, port)
            except (OSError, TimeoutError) as error:
                trouble = f"{host}:{port}: {str(error) or 'timed out'}"
                self._hosts.append(self._hosts.pop(0))
            else:
                notice_silence(end.transport)
                return
        raise Unavailable(f"the agent cannot reach a router: {trouble}")

    async def _connect(self, end: End, host: str, port: int) -> None:
        addresses = await addresses_of(host, port)
        context = self._tls.current() if self._tls is not None else None
        for left, address in zip(range(len(addresses) - 1, -1, -1), addresses, strict=True):
            try:
                await open_connection(lambda: end, address, port, context, host)
            except OSError:
                if not left:
                    raise
            else:
                return
