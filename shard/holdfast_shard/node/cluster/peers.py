"""Connections between nodes. Every pair has one, which carries Raft messages and the addresses of all nodes.

Both nodes dial while they have no connection, because only one of them may know the other's address. A new connection
replaces the old one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

from holdfast.protocol.errors import BadMessage, HoldfastError, VersionMismatch, WrongCluster
from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.levels import KNOWN
from holdfast.protocol.limits import LINK_DIAL_S, LINK_DIAL_S_MAX, PROTOCOL_VERSION
from holdfast.protocol.messages import Hello, Msg, Role, Welcome, decode_refusal
from holdfast.protocol.security.tls import Certificates
from holdfast.protocol.stream import Connection
from holdfast.servers.address_book import VERSION_MAX, Addresses, Reported, decode_addresses
from holdfast.servers.links import Dialer, resolve_all
from holdfast.servers.visits import FAILURES, visit
from holdfast_shard.formation import Formation
from holdfast_shard.node.environment import Clocks

from .members import Members
from .old_copies import WriteNumbers

YIELD_S: Final = 0.5
"""The time for which the node with the lower number waits before it dials. Two connections that cross replace each
other, so one node must go first."""
DOWN_S: Final = 2.0
"""The time without a connection after which a peer counts as down. It covers the wait before dialling."""
SEEK_S: Final = 2.0
"""The pause between two searches at the addresses of ``--join`` while no peer is connected."""

_PEER: Final = int(Msg.PEER)

log = logging.getLogger("holdfast.node")


class Peers:
    def __init__(
        self,
        formation: Formation,
        node: int,
        *,
        tls: Certificates | None,
        members: Members,
        writes: WriteNumbers,
        requires: Callable[[], int],
        clocks: Clocks,
        on_connected: Callable[[int], None],
        on_disconnected: Callable[[int], None],
        on_message: Callable[[int, int, int, bytes], None] | None = None,
        on_unfinished: Callable[[int], None] = lambda _: None,
        silence_s_min: float = 0.0,
    ) -> None:
        """Create the connection set. ``requires`` returns the level that every peer must support.

        ``on_message`` receives the peer's node number, followed by the arguments of a :attr:`Connection.receivers`
        callback. It may also be assigned later, but before the first connection. ``on_unfinished`` receives the
        number of a peer whose next message has arrived only in part. A silent connection stays open for at least
        ``silence_s_min``, because closing it starts elections.
        """
        self._formation = formation
        self._node = node
        self._tls = tls
        self._members = members
        self._writes = writes
        self._requires = requires
        self._clocks = clocks
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self.on_message = on_message
        self._on_unfinished = on_unfinished
        self._silence_s_min = silence_s_min
        self.on_link: Callable[[int, Connection, int], None] | None = None
        """The callback for each new connection, with the peer's node number and the newest level that it supports."""
        self._live: dict[int, Connection] = {}
        self._informed: set[int] = set()
        """The connected peers that accept MEMBERS and WRITES messages."""
        self._dialing: dict[int, asyncio.Task[None]] = {}
        self._unreached: set[int] = set()
        """The peers for which a failure to connect has been logged since their last connection."""
        self._absent_at: dict[int, float] = {}
        """The time since which each peer without a connection has been dialled."""
        self._is_running = False

    def start(self) -> None:
        self._is_running = True
        self.follow_nodes()

    def follow_nodes(self) -> None:
        """Dial the nodes that have joined, and disconnect from those that have been removed."""
        members = self._members
        for peer in [peer for peer in self._dialing if peer not in members.book.current]:
            self._stop_dialing(peer)
            self._absent_at.pop(peer, None)
            self._clocks.forget(peer)
        for peer, connection in list(self._live.items()):
            if members.layout.is_removed(peer):
                self._clocks.forget(peer)
                connection.abort()
        for peer in members.book.current:
            if peer != self._node and peer not in self._dialing:
                self.redial(peer)

    def down(self) -> list[int]:
        """Return the nodes that this node has been dialling for ``DOWN_S`` without success."""
        now = asyncio.get_running_loop().time()
        return sorted(peer for peer, at in self._absent_at.items() if now - at >= DOWN_S)

    def redial(self, peer: int) -> None:
        """Start dialling a peer from the beginning, unless it is connected."""
        if self._is_running and peer not in self._live and self._may_dial(peer):
            self._absent_at.setdefault(peer, asyncio.get_running_loop().time())
            self._stop_dialing(peer)
            self._dialing[peer] = asyncio.create_task(self._dial(peer), name=f"dial node {peer}")

    def _may_dial(self, peer: int) -> bool:
        """Return whether the peer's address is known, unless this node has replaced the peer at that address."""
        members = self._members
        address = members.book.current.get(peer)
        return address is not None and (address != members.own.address or peer in members.layout.staying)

    def _stop_dialing(self, peer: int) -> None:
        task = self._dialing.pop(peer, None)
        if task is not None:
            task.cancel()

    async def _dial(self, peer: int) -> None:
        await self._dialer(peer).run()

    async def seek(self, hints: Sequence[str]) -> None:
        """Ask the servers at these addresses where the other nodes are, whenever no peer is connected."""
        limit_s = LINK_DIAL_S
        while hints:
            await asyncio.sleep(SEEK_S)
            if self._live:
                limit_s = LINK_DIAL_S
                continue
            for address in (await resolve_all(hints, limit_s))[0]:
                with suppress(*FAILURES):
                    async with asyncio.timeout(limit_s):
                        with closing(await visit(self._formation, address, self._tls)) as node:
                            welcome = node.welcome
                    if welcome.members and self._members.is_member(welcome.node, welcome.identity):
                        self._members.learn(decode_addresses(welcome.members))
            limit_s = min(2 * limit_s, LINK_DIAL_S_MAX)

    def publish(self, kind: Msg, body: bytes) -> None:
        """Send a MEMBERS or WRITES message to the peers that accept it."""
        for peer in sorted(self._informed):
            self._live[peer].send(kind, 0, 0, body)

    def send(self, messages: dict[int, list[bytes]]) -> None:
        for peer, bundles in messages.items():
            connection = self._live.get(peer)
            if connection is not None:
                for bundle in bundles[:-1]:
                    connection.send(_PEER, 0, 0, bundle)
                # Send immediately, not at the end of the turn, so that the followers write while this node syncs.
                connection.send_now(_PEER, 0, 0, bundles[-1])

    @property
    def connections(self) -> set[Connection]:
        return set(self._live.values())

    def accepted(self, hello: Hello, connection: Connection) -> None:
        """Learn a peer's address from its HELLO, and use its connection unless it wanted to reach another node."""
        peer = hello.node
        if hello.to in (0, self._node):
            self._stop_dialing(peer)
            if peer in self._unreached:
                log.info("connected again", extra={"peer": peer})
            self._use(peer, connection, bool(hello.address), hello.levels[1])
        if not hello.address:
            self._members.book.met_earlier_release(peer)
        elif 0 <= hello.address_version <= VERSION_MAX:
            self._members.learn(Addresses({peer: Reported(hello.address, hello.address_version)}))

    def _use(self, peer: int, connection: Connection, is_informed: bool, level: int) -> None:
        assert self.on_message is not None
        old = self._live.get(peer)
        self._live[peer] = connection
        self._unreached.discard(peer)
        self._absent_at.pop(peer, None)
        connection.silence_s_min = self._silence_s_min
        connection.on_unfinished = partial(self._on_unfinished, peer)
        connection.receivers[Msg.PEER] = partial(self.on_message, peer)
        connection.receivers[Msg.MEMBERS] = partial(self._on_members, connection)
        connection.receivers[Msg.WRITES] = partial(self._on_writes, connection)
        if self.on_link is not None:
            self.on_link(peer, connection, level)
        if is_informed:
            self._informed.add(peer)
        else:
            self._informed.discard(peer)
        self._on_connected(peer)
        if old is not None and old is not connection:
            old.abort()

    def _on_members(self, connection: Connection, group: int, request: int, body: bytes) -> None:
        try:
            news = decode_addresses(body)
        except UNREADABLE as error:
            connection.abort(BadMessage(f"the peer sent invalid addresses: {error}"))
        else:
            self._members.learn(news)

    def _on_writes(self, connection: Connection, group: int, request: int, body: bytes) -> None:
        try:
            self._writes.learn(body)
        except HoldfastError as error:
            connection.abort(error)

    def closed(self, peer: int, connection: Connection) -> None:
        if self._live.get(peer) is connection:
            del self._live[peer]
            self._informed.discard(peer)
            self._on_disconnected(peer)
            if peer in self._dialing:
                self._absent_at[peer] = asyncio.get_running_loop().time()
            else:
                self.redial(peer)

    def _dialer(self, peer: int) -> Dialer:
        formation, members = self._formation, self._members

        def on_welcome(connection: Connection, welcome: Welcome) -> None:
            if welcome.cluster != formation.cluster or not members.is_member(welcome.node, welcome.identity):
                raise WrongCluster("a different node is listening at this address")
            if welcome.levels[1] < self._requires():
                # The peer would skip the entries that it does not understand and diverge from the other replicas.
                raise VersionMismatch(
                    f"this cluster is at level {self._requires()}, but the peer supports at most {welcome.levels[1]}:"
                    " upgrade the peer to this node's release"
                )
            members.book.welcomed(peer, dialer.address, welcome, members.learn)
            self._writes.admit(peer, welcome.identity, welcome.writes)
            if self._dialing.get(peer) is not task:
                # The WELCOME changed the peer's address, or the peer's own connection arrived first.
                connection.abort()
                return
            self._clocks.heard(peer, welcome.wall_ms)
            self._use(peer, connection, bool(welcome.members), welcome.levels[1])
            if welcome.members:
                connection.send(Msg.MEMBERS, 0, 0, members.encoded())

        def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
            if kind == Msg.REFUSED:
                connection.abort(decode_refusal(body).error())

        def on_trouble(why: str) -> None:
            self._unreached.add(peer)
            log.warning("cannot connect to node", extra={"peer": peer, "why": why})

        task = self._dialing[peer]
        dialer: Dialer = Dialer(
            lambda: members.book.next_attempt(peer, [self._node, *self._live]),
            lambda: Hello(
                PROTOCOL_VERSION,
                Role.NODE,
                formation.secret,
                formation.cluster,
                self._node,
                members.record.identity,
                levels=KNOWN,
                wall_ms=self._clocks.wall_ms,
                to=peer,
                address=members.own.address,
                address_version=members.own.version,
                writes=self._writes.for_handshake(peer),
            ),
            tls=lambda: members.toward(peer, self._tls),
            on_welcome=on_welcome,
            on_message=on_message,
            on_closed=lambda connection: self.closed(peer, connection),
            on_trouble=on_trouble,
            on_wrong_server=lambda: members.book.displaced(peer),
            delay_s=YIELD_S if peer > self._node else 0.0,
        )
        return dialer

    async def close(self) -> None:
        self._is_running = False
        tasks = list(self._dialing.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for connection in list(self._live.values()):
            connection.close()
