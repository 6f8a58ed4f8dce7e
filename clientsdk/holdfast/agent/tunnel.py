"""Tunnels for ordinary SDK connections. The agent forwards their bytes to a router and back."""

from __future__ import annotations

import asyncio
import contextlib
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
        self._abort_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.is_closed = False

    def data_received(self, data: bytes) -> None:
        if self._on_first is not None:
            on_first, self._on_first = self._on_first, None
            on_first(data)
        self.other.write(data)

    def write(self, data: bytes) -> None:
        """Send data to this end's peer, unless the connection has closed."""
        if not self.is_closed:
            self.transport.write(data)

    def pause_writing(self) -> None:
        if not self.other.is_closed:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.is_closed:
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self._on_closed()
        self.other.close()

    def close(self) -> None:
        """Close the connection after sending the buffered data, or abort it after ``CLOSING_S``."""
        if not self.is_closed and self._abort_timer is None:
            self.transport.close()
            self._abort_timer = asyncio.get_running_loop().call_later(CLOSING_S, self.transport.abort)


class _Attempt(asyncio.Protocol):
    """A connection to a router. An attempt that times out may have connected, so its events reach the tunnel only
    after :meth:`attach`."""

    def __init__(self) -> None:
        self._transport: asyncio.BaseTransport
        self._end: End | None = None
        self._early = b""
        self._is_lost = False

    def attach(self, end: End) -> None:
        """Pass all events to ``end``, including those that have already happened."""
        self._end = end
        end.connection_made(self._transport)
        if self._early:
            end.data_received(self._early)
        if self._is_lost:
            end.connection_lost(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        notice_silence(transport)

    def data_received(self, data: bytes) -> None:
        if self._end is None:
            self._early += data
        else:
            self._end.data_received(data)

    def pause_writing(self) -> None:
        if self._end is not None:
            self._end.pause_writing()

    def resume_writing(self) -> None:
        if self._end is not None:
            self._end.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        if self._end is not None:
            self._end.connection_lost(exc)


class Routers:
    """Connects tunnels to the first router that is reachable."""

    def __init__(self, address: Address, tls: Trust | None) -> None:
        self._hosts: Final = list(address.hosts)
        """The router addresses, in the order in which they will be tried."""
        self._tls = tls

    async def connect(self, end: End) -> None:
        """Connect ``end`` to a router. Raise :class:`Unavailable` if no router is reachable."""
        trouble = ""
        for host, port in [*self._hosts]:  # Other tunnels may change the order meanwhile.
            try:
                async with asyncio.timeout(DIAL_S):
                    attempt = await self._connect(host, port)
            except (OSError, TimeoutError) as error:
                trouble = f"{host}:{port}: {str(error) or 'timed out'}"
                self._hosts.remove((host, port))
                self._hosts.append((host, port))
            else:
                attempt.attach(end)
                return
        raise Unavailable(f"the agent cannot reach a router: {trouble}")

    async def _connect(self, host: str, port: int) -> _Attempt:
        *addresses, last = await addresses_of(host, port)
        context = self._tls.current() if self._tls is not None else None
        for address in addresses:
            with contextlib.suppress(OSError):
                return await open_connection(_Attempt, address, port, context, host)
        return await open_connection(_Attempt, last, port, context, host)
