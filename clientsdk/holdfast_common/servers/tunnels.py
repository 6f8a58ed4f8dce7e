"""Carries a router's connection to a node inside the connections that both have to another node (ADR 18).

A tunnel is an asyncio transport, so both ends use it like a TCP connection. The node in the middle passes segments on
and keeps no state for a tunnel. No segment is sent twice: the tunnel closes if one is missing.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection

WINDOW_BYTES: Final = 256 << 10
"""The most unacknowledged data in each direction of a tunnel. It limits what the node in the middle has to buffer, and
for how long a tunnel can delay the Raft messages with which it shares a connection."""
SEGMENT_BYTES_MAX: Final = WINDOW_BYTES // 8


# Sent by position, also between releases. Only append fields, each with a default.
class Segment(Struct, array_like=True):
    """The body of TO_NODE and TO_ROUTER. The request id of the message is the router's number for the tunnel."""

    address: int
    """The far end of the tunnel. A router sees the node's number, and that node sees a number for the router."""
    offset: int = 0
    """The number of bytes that the sender has sent before."""
    acknowledged: int = 0
    """The number of bytes that the sender has received."""
    data: bytes = b""
    is_last: bool = False


decode_segment = decoder(Segment)


def reject(outer_connection: Connection, kind: Msg, tunnel_id: int, segment: Segment) -> None:
    """Close the tunnel of a segment that cannot be delivered."""
    if not segment.is_last:
        outer_connection.send(kind, 0, tunnel_id, encode(Segment(segment.address, is_last=True)))


class Tunnel(asyncio.Transport):
    """One end of a tunnel. It has the peer address and the certificate of the connection that carries it."""

    def __init__(self, owner: Tunnels, address: int, tunnel_id: int, protocol: Connection) -> None:
        super().__init__()
        self._owner = owner
        self._address = address
        self._tunnel_id = tunnel_id
        self._protocol: Connection | None = protocol
        """The connection, which refers back to the tunnel, or None once the tunnel is closed."""
        self._unsent = bytearray()
        self._sent_bytes = 0
        self._send_limit = WINDOW_BYTES
        self._received_bytes = 0
        self._acknowledged_bytes = 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        transport = self._owner.outer_connection.transport
        if transport is None or name not in ("peername", "ssl_object"):
            return default
        return transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def is_closing(self) -> bool:
        return self._protocol is None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._unsent += data
        self._flush()

    def close(self) -> None:
        """Close the tunnel. The other end still receives the data that has fit into the window."""
        if not self.is_closing():
            self._send(b"", is_last=True)
            self._finish(None)

    def abort(self) -> None:
        self.close()

    def receive(self, segment: Segment) -> None:
        """Handle a segment from the other end."""
        if segment.is_last:
            self._finish(None)
        elif segment.offset != self._received_bytes:
            self._send(b"", is_last=True)
            self._finish(ConnectionResetError("the tunnel has lost data"))
        else:
            self._received_bytes += len(segment.data)
            self._send_limit = segment.acknowledged + WINDOW_BYTES
            self._flush()
            if self._received_bytes - self._acknowledged_bytes >= SEGMENT_BYTES_MAX:
                self._send(b"")
            if segment.data and self._protocol is not None:
                self._protocol.data_received(segment.data)

    def _flush(self) -> None:
        """Send as much as the flow-control window allows, and pause the writer while data remains."""
        if (protocol := self._protocol) is None:
            return
        while (size := min(len(self._unsent), self._send_limit - self._sent_bytes, SEGMENT_BYTES_MAX)) > 0:
            self._send(bytes(self._unsent[:size]))
            del self._unsent[:size]
        if self._unsent and not protocol.paused:
            protocol.pause_writing()
        elif not self._unsent and protocol.paused:
            protocol.resume_writing()

    def _send(self, data: bytes, *, is_last: bool = False) -> None:
        """Send one segment through the relaying node, and acknowledge all bytes received so far."""
        segment = Segment(self._address, self._sent_bytes, self._received_bytes, data, is_last)
        self._sent_bytes += len(data)
        self._acknowledged_bytes = self._received_bytes
        self._owner.outer_connection.send_now(self._owner.kind, 0, self._tunnel_id, encode(segment))

    def _finish(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:  # Any send can abort the outer connection, which closes the tunnel first.
            del self._owner.open_tunnels[self._address, self._tunnel_id]
            asyncio.get_running_loop().call_soon(protocol.connection_lost, error)


class Tunnels:
    """The ends of all tunnels that one connection carries.

    A node passes ``accept``, which returns the protocol for a new tunnel. A router calls :meth:`open` instead.
    """

    def __init__(self, outer_connection: Connection, accept: Callable[[], Connection] | None = None) -> None:
        self.outer_connection = outer_connection
        self.kind = Msg.TO_NODE if accept is None else Msg.TO_ROUTER
        """The kind of message that this side sends."""
        self.open_tunnels: dict[tuple[int, int], Tunnel] = {}
        """The open tunnels, by address and number."""
        self._accept = accept
        self._tunnel_ids = itertools.count(1)
        outer_connection.receivers[Msg.TO_ROUTER if accept is None else Msg.TO_NODE] = self._receive

    def open(self, node: int, protocol: Connection) -> None:
        """Connect ``protocol`` to a node. The node learns of the tunnel from its first data."""
        self._add(node, next(self._tunnel_ids), protocol)

    def close(self) -> None:
        for tunnel in list(self.open_tunnels.values()):
            tunnel.close()

    def _add(self, address: int, tunnel_id: int, protocol: Connection) -> None:
        """Register a connection that another node relays.

        ``address`` is the number of the node or router at its end.
        """
        tunnel = self.open_tunnels[address, tunnel_id] = Tunnel(self, address, tunnel_id, protocol)
        protocol.connection_made(tunnel)

    def _receive(self, group: int, tunnel_id: int, body: bytes) -> None:
        """Pass a segment to its relayed connection, accepting a new connection on its first data."""
        segment = decode_segment(body)
        key = segment.address, tunnel_id
        if key not in self.open_tunnels and self._accept is not None and segment.data and not segment.offset:
            self._add(*key, self._accept())
        if key in self.open_tunnels:
            self.open_tunnels[key].receive(segment)
        else:
            reject(self.outer_connection, self.kind, tunnel_id, segment)
