"""Tunnels for ordinary SDK connections. The agent forwards their bytes to a router and back."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import Final, TypeVar, cast

from holdfast._transport.diagnosis import explain_handshake_failure
from holdfast._transport.dialing import DIAL_S_MAX, REBALANCE_TURNS
from holdfast._transport.dns import addresses_of, resolver
from holdfast._transport.url import Address
from holdfast.errors import HoldfastError, Unavailable
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import CLOSING_S
from holdfast_common.protocol.messages import Msg, refusal_of
from holdfast_common.protocol.racing import race
from holdfast_common.protocol.security.tls import TrustStore
from holdfast_common.protocol.stream import Splitter, enable_keepalive, open_connection, pack
from holdfast_common.protocol.text.addresses import join_address

T = TypeVar("T")
REJECTION_S: Final = 0.5
"""The time to wait for a router to reject the agent's certificate, which TLS 1.3 does only after the handshake."""


class TunnelEnd(asyncio.Protocol):
    """One end of a tunnel. It writes the data that it receives to the other end, with flow control."""

    def __init__(self, on_closed: Callable[[], None], on_first: Callable[[bytes], None] | None = None) -> None:
        self._on_closed = on_closed
        self._on_first_data = on_first
        """A callback for the first data that this end receives."""
        self.transport: asyncio.Transport
        self.other: TunnelEnd
        self.is_closed = True
        self._abort_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.is_closed = False

    def data_received(self, data: bytes) -> None:
        if self._on_first_data is not None:
            on_first, self._on_first_data = self._on_first_data, None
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
        del self.other, self._on_closed  # Both refer back to this end.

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
        self._end: TunnelEnd | None = None
        self._early_data = b""
        self.lost = asyncio.Event()
        self._silence_refusal = b""
        self.doubt = ""
        """The reason why the router may belong to another cluster. It replaces a refusal of the handshake."""

    def close(self) -> None:
        self._transport.close()

    def attach(self, end: TunnelEnd, silence_refusal: bytes = b"") -> None:
        """Pass all events to ``end``, including those that have already happened.

        The client gets ``silence_refusal`` if the router closes the connection without having sent anything.
        """
        self._end, self._silence_refusal = end, silence_refusal
        end.connection_made(self._transport)
        if self._early_data:
            self.data_received(self._early_data)
        if self.lost.is_set():
            self.connection_lost(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        enable_keepalive(transport)

    def data_received(self, data: bytes) -> None:
        if self._end is None:
            self._early_data += data
        else:
            if self.doubt and _is_refusal(data):
                data = _unavailable(self.doubt)
            self._silence_refusal, self.doubt = b"", ""
            self._end.data_received(data)

    def pause_writing(self) -> None:
        if self._end is not None:
            self._end.pause_writing()

    def resume_writing(self) -> None:
        if self._end is not None:
            self._end.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        if self._end is not None:
            self._end.other.write(self._silence_refusal)
            self._end.connection_lost(exc)


class Routers:
    """Connects tunnels to routers. The SDK in a tunnel decides when to leave a router, and opens another tunnel."""

    def __init__(self, address: Address, tls: TrustStore | None) -> None:
        self._address = address
        self._tls = tls
        self._tunnel_counter = count()
        self._was_reached = False

    def prefetch(self) -> None:
        """Resolve all routers in the background, because the name servers may be slow or down when one is needed."""
        for host, port in self._address.hosts:
            resolver.prefetch(host, port)

    async def reachability_error(self) -> str:
        """Return why the URL and the certificates lead to no router, or an empty string from the first success on."""
        if not self._was_reached:
            host_indexes = list(range(len(self._address.hosts)))
            try:
                _, attempt = await self._connect_to_any(host_indexes, 0)
            except Unavailable as error:
                return str(error)
            with closing(attempt), suppress(TimeoutError):
                if self._tls is not None:
                    async with asyncio.timeout(REJECTION_S):
                        await attempt.lost.wait()
                    return self._explain_silence()
            self._was_reached = True
        return ""

    def _explain_silence(self) -> str:
        return explain_handshake_failure("a router closed the agent's connection", self._tls)

    async def connect(self, end: TunnelEnd, turn: int = 0) -> None:
        """Connect ``end`` to a router, or raise :class:`Unavailable`. ``turn`` numbers the client's attempts.

        A client's consecutive turns begin with different routers. So do new tunnels, unless the order is fixed.
        """
        hosts, is_ordered = self._address.hosts, self._address.is_ordered
        if is_ordered and turn in REBALANCE_TURNS:
            raise Unavailable("the order of the agent's routers is fixed")
        has_tried_all = len(hosts) <= turn < REBALANCE_TURNS.start
        if not turn and not is_ordered:
            turn = next(self._tunnel_counter)
        host_indexes = _rotated(list(range(len(hosts))), turn)
        if not has_tried_all:
            host_indexes.sort(key=lambda index: resolver.is_missing(hosts[index][0]))
        host_index, attempt = await self._connect_to_any(host_indexes, turn // len(hosts))
        if host_index and is_ordered:
            end.other.write(pack(Msg.FALLBACK, host_index, 0, b""))
        if resolver.is_missing(host := hosts[host_index][0]):
            attempt.doubt = f"the name {host} no longer exists, and its last address refuses the client"
        attempt.attach(end, _unavailable(self._explain_silence()))

    async def _connect_to_any(self, host_indexes: list[int], rotation: int) -> tuple[int, _Attempt]:
        try:
            return await race(host_indexes, partial(self._connect, rotation), lambda late: late[1].close())
        except Unavailable as error:
            raise Unavailable(f"the agent cannot reach a router: {error}") from None

    async def _connect(self, rotation: int, host_index: int) -> tuple[int, _Attempt]:
        host, port = self._address.hosts[host_index]
        deadline = asyncio.get_running_loop().time() + DIAL_S_MAX

        async def in_time(step: Awaitable[T]) -> T:
            try:
                async with asyncio.timeout_at(deadline):
                    return await step
            except OSError as error:
                raise Unavailable(f"{join_address(host, port)}: {str(error) or 'timed out'}") from None

        async def dial(address: str) -> _Attempt:
            return await in_time(open_connection(_Attempt, address, port, context, host))

        context = self._tls.current() if self._tls is not None else None
        addresses = _rotated(await in_time(addresses_of(host, port)), rotation)
        return host_index, await race(addresses, dial, _Attempt.close)


def _unavailable(text: str) -> bytes:
    return pack(Msg.REFUSED, 0, 0, encode(refusal_of(Unavailable(text))))


def _is_refusal(data: bytes) -> bool:
    with suppress(HoldfastError):
        return any(kind == Msg.REFUSED for kind, *_ in Splitter().feed(data))
    return False


def _rotated(items: list[T], rotation: int) -> list[T]:
    index = rotation % len(items)
    return items[index:] + items[:index]
