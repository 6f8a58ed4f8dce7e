"""Tests the flow control of tunnels, and that a tunnel closes instead of losing or repeating data."""

from __future__ import annotations

import asyncio
import random
import weakref
from unittest.mock import Mock

import pytest

from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection
from holdfast_common.servers.process import collector_paused
from holdfast_common.servers.tunnels import SEGMENT_BYTES_MAX, WINDOW_BYTES, Segment, Tunnels
from holdfast_shard.node.forwarding import Forwarder

TARGET = 2


class Wire(asyncio.Transport):
    """Keeps what a connection writes until the test delivers it."""

    def __init__(self, sender: Connection, receiver: Connection) -> None:
        super().__init__()
        self.sender, self.receiver, self.written = sender, receiver, []
        sender.connection_made(self)

    def write(self, data: bytes) -> None:
        self.written.append(data)


class Path:
    """A tunnel from a router through node 1 to the target. Node 1 has only the peer ``connected``."""

    def __init__(self, connected: int = TARGET) -> None:
        self.received: list[bytes] = []
        self.accepted: list[Connection] = []
        router, from_router, to_target, target = (self.connection() for _ in range(4))
        self.onward = Wire(to_target, target)
        self.wires = [Wire(router, from_router), self.onward, Wire(target, to_target), Wire(from_router, router)]
        middle = Forwarder(self.accept)
        middle.add_router(from_router)
        middle.add_peer(connected, to_target)
        Forwarder(self.accept).add_peer(1, target)
        self.tunnel = self.connection()
        Tunnels(router).open(TARGET, self.tunnel)

    def connection(self) -> Connection:
        return Connection(lambda *message: self.received.append(message[-1]), lambda *_: None)

    def accept(self) -> Connection:
        self.accepted.append(self.connection())
        return self.accepted[-1]

    async def deliver(self, *, stalled: Wire | None = None) -> None:
        await asyncio.sleep(0)
        while wire := next((each for each in self.wires if each.written and each is not stalled), None):
            wire.receiver.data_received(wire.written.pop(0))
            await asyncio.sleep(0)


async def test_node_in_the_middle_buffers_at_most_a_window_of_a_large_message() -> None:
    path, body = Path(), random.Random(1).randbytes(5 * WINDOW_BYTES)
    path.tunnel.send(Msg.OPS, 0, 0, body)
    await path.deliver(stalled=path.onward)
    assert path.tunnel.paused
    assert WINDOW_BYTES < sum(map(len, path.onward.written)) < 1.01 * WINDOW_BYTES
    await path.deliver()
    assert not path.tunnel.paused
    path.accepted[0].send(Msg.ANSWERS, 0, 0, body[::-1])
    await path.deliver()
    assert path.received == [body, body[::-1]]


@pytest.mark.parametrize(("copies", "received"), [(0, [b"0"]), (2, [b"0", b"1"])])
async def test_lost_or_repeated_segment_closes_both_ends(copies: int, received: list[bytes]) -> None:
    path = Path()
    for body in (b"0", b"1", b"2"):
        path.tunnel.send(Msg.OPS, 0, 0, body)
        await path.deliver(stalled=path.onward)
    path.onward.written[1:2] *= copies
    await path.deliver()
    assert path.received == received
    assert [each.closed for each in (path.tunnel, *path.accepted)] == [True, True]


async def test_tunnel_to_an_unconnected_node_closes() -> None:
    path = Path(connected=TARGET + 1)
    path.tunnel.send(Msg.HELLO, 0, 0, b"")
    await path.deliver(stalled=path.onward)
    assert path.tunnel.closed
    assert path.onward.written == []


async def test_closed_tunnel_is_freed_without_the_garbage_collector() -> None:
    """Servers freeze their long-lived objects, and rarely collect their cycles."""
    path = Path()
    path.tunnel.send(Msg.HELLO, 0, 0, b"")
    await path.deliver()
    ends = [weakref.ref(each.transport) for each in (path.tunnel, *path.accepted)]
    with collector_paused():
        path.tunnel.abort()
        await path.deliver()
        del path.tunnel, path.accepted
        assert [end() for end in ends] == [None, None]


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(lambda tunnel: tunnel.close(), id="close"),
        pytest.param(lambda tunnel: tunnel.write(bytes(2 * WINDOW_BYTES)), id="write"),
        pytest.param(lambda tunnel: tunnel.receive(Segment(TARGET, offset=1)), id="gap"),
        pytest.param(lambda tunnel: tunnel.receive(Segment(TARGET, data=bytes(SEGMENT_BYTES_MAX))), id="acknowledge"),
    ],
)
async def test_tunnel_closes_once_if_its_own_segment_overflows_the_outer_connection(step) -> None:
    outer, inner = Connection(Mock(), lambda *_: tunnels.close(), unsent_bytes_max=0), Mock()
    outer.connection_made(Mock(get_write_buffer_size=lambda: 1))
    outer.pause_writing()
    tunnels = Tunnels(outer)
    tunnels.open(TARGET, inner)
    (tunnel,) = tunnels.open_tunnels.values()
    step(tunnel)
    await asyncio.sleep(0)
    assert outer.closed
    assert not tunnels.open_tunnels
    inner.connection_lost.assert_called_once()
