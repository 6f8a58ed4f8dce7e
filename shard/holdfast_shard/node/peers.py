"""Connections between nodes. The node with the higher number connects, and a new connection replaces the old one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from holdfast.protocol.errors import VersionMismatch, WrongCluster
from holdfast.protocol.levels import KNOWN
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.messages import Hello, Msg, Role, Welcome, decode_refusal
from holdfast.protocol.stream import Connection
from holdfast.protocol.tls import Certificates, node_name
from holdfast.servers.links import Dialer

from ..formation import Formation
from .environment import Clocks

_PEER: Final = int(Msg.PEER)

log = logging.getLogger("holdfast.node")


class Peers:
    def __init__(
        self,
        formation: Formation,
        node: int,
        *,
        tls: Certificates | None,
        address_of: Callable[[int], str],
        requires: Callable[[], int],
        clocks: Clocks,
        on_connected: Callable[[int], None],
        on_disconnected: Callable[[int], None],
        on_message: Callable[[int, int, int, bytes], None] | None = None,
    ) -> None:
        """Create the connection set. ``requires`` returns the level that every peer must support.

        ``on_message`` receives the peer's node number, followed by the arguments of a :attr:`Connection.receivers`
        callback. It may also be assigned later, but before the first connection.
        """
        self._formation = formation
        self._node = node
        self._tls = tls
        self._address_of = address_of
        self._requires = requires
        self._clocks = clocks
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self.on_message = on_message
        self._live: dict[int, Connection] = {}
        self._dialing: list[asyncio.Task[None]] = []
        self._numbers = sorted(
            {peer for members in formation.members_of(node).values() for peer in members if peer != node}
        )

    def start(self) -> None:
        for peer in self._numbers:
            if peer < self._node:
                self._dialing.append(asyncio.create_task(self._dialer(peer).run(), name=f"dial node {peer}"))

    def send(self, messages: dict[int, list[bytes]]) -> None:
        for peer, bundles in messages.items():
            connection = self._live.get(peer)
            if connection is not None:
                for bundle in bundles:
                    # Send immediately, not at the end of the turn, so that the followers write while this node syncs.
                    connection.send_now(_PEER, 0, 0, bundle)

    @property
    def connections(self) -> set[Connection]:
        return set(self._live.values())

    def accepted(self, peer: int, connection: Connection) -> None:
        """Start using a peer's connection after its handshake has succeeded."""
        if peer not in self._numbers:
            return
        assert self.on_message is not None
        old = self._live.get(peer)
        self._live[peer] = connection
        connection.receivers[Msg.PEER] = partial(self.on_message, peer)
        self._on_connected(peer)
        if old is not None and old is not connection:
            old.abort()

    def closed(self, peer: int, connection: Connection) -> None:
        if self._live.get(peer) is connection:
            del self._live[peer]
            self._on_disconnected(peer)

    def _dialer(self, peer: int) -> Dialer:
        formation = self._formation

        def on_welcome(connection: Connection, welcome: Welcome) -> None:
            if welcome.cluster != formation.cluster or welcome.identity != formation.node(peer).identity:
                raise WrongCluster("a different node is listening at this address")
            if welcome.levels[1] < self._requires():
                # The peer would skip the entries that it does not understand and diverge from the other replicas.
                raise VersionMismatch(
                    f"this cluster is at level {self._requires()}, but the peer supports at most {welcome.levels[1]}:"
                    " upgrade the peer to this node's release"
                )
            self._clocks.heard(peer, welcome.wall_ms)
            self.accepted(peer, connection)

        def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
            if kind == Msg.REFUSED:
                connection.abort(decode_refusal(body).error())

        me, tls, name = formation.node(self._node), self._tls, node_name(peer, formation.cluster)
        return Dialer(
            lambda: self._address_of(peer),
            lambda: Hello(
                PROTOCOL_VERSION,
                Role.NODE,
                formation.secret,
                formation.cluster,
                self._node,
                me.identity,
                levels=KNOWN,
                wall_ms=self._clocks.wall_ms,
            ),
            tls=lambda: tls.toward(name) if tls is not None else None,
            on_welcome=on_welcome,
            on_message=on_message,
            on_closed=lambda connection: self.closed(peer, connection),
            on_trouble=lambda why: log.warning("cannot connect to node", extra={"peer": peer, "why": why}),
        )

    async def close(self) -> None:
        for task in self._dialing:
            task.cancel()
        await _settled(self._dialing)
        for connection in list(self._live.values()):
            connection.close()


async def _settled(tasks: Iterable[asyncio.Task[None]]) -> None:
    await asyncio.gather(*tasks, return_exceptions=True)
