"""The router's connections to the nodes: one per node, with automatic reconnection."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from holdfast.protocol.frames import encode
from holdfast.protocol.layout import Layout
from holdfast.protocol.levels import HARDENED, KNOWN
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.messages import (
    Beat,
    GroupRole,
    Hello,
    MetaDelta,
    MetaRecord,
    Msg,
    Refusal,
    Role,
    Welcome,
    decode_beat,
    decode_delta,
    decode_meta,
    decode_refusal,
    decode_roles,
)
from holdfast.protocol.stream import Connection
from holdfast.protocol.tls import Certificates
from holdfast.servers.address_book import AddressBook, decode_addresses
from holdfast.servers.formation import FormationFile
from holdfast.servers.links import Dialer

from ..peers import Peers

log = logging.getLogger("holdfast.router")


class NodeConnections:
    """Maintains the connections to all nodes and passes their messages to callbacks. Call :meth:`keep` to connect."""

    def __init__(
        self,
        formation: FormationFile,
        peers: Peers,
        *,
        tls: Certificates | None,
        on_up: Callable[[], None],
        on_down: Callable[[int], None],
        on_meta: Callable[[MetaRecord | MetaDelta], None],
        on_beat: Callable[[Beat], None],
        on_roles: Callable[[int, list[GroupRole]], None],
        on_answers: Callable[[int, int, bytes], None],
        on_times: Callable[[int, int, bytes], None],
        on_refused: Callable[[int, int, Refusal], None],
        on_events: Callable[[int, bytes], None],
        on_watched: Callable[[int, int, bytes], None],
    ) -> None:
        self.cluster = formation.cluster
        self._secret = formation.secret
        self._formed = {record.node for record in formation.nodes}
        self._peers = peers
        self._tls = tls
        self._on_up = on_up
        self._on_down = on_down
        self._on_meta = on_meta
        self._on_beat = on_beat
        self._on_roles = on_roles
        self._on_answers = on_answers
        self._on_times = on_times
        self._on_refused = on_refused
        self._on_events = on_events
        self._on_watched = on_watched
        self._book = AddressBook(self._redial)
        self._dialers: dict[int, asyncio.Task[None]] = {}
        self.live: dict[int, Connection] = {}
        """The open connections, by node."""
        self.levels: dict[int, int] = {}
        """The newest level that each node supported when it last connected."""
        self._asked: dict[int, asyncio.Future[bytes]] = {}
        self._next_request = 0
        self._is_closed = False

    def keep(self, addresses: dict[int, str], version: int = 0) -> None:
        """Maintain a connection to exactly the given nodes, and reconnect to a node whose address has changed.

        ``version`` is that of the meta record with these addresses, or 0 if they come from the formation. An address
        that a node reports for itself takes precedence.
        """
        self._book.follow(addresses, version)

    def met(self, address: str, welcome: Welcome) -> None:
        """Learn about the nodes from the WELCOME that one of them has sent on another connection."""
        self._book.met(address, welcome, partial(self._book.merge_from, welcome.node))

    def _redial(self, nodes: list[int]) -> None:
        if self._is_closed:
            return
        for node in sorted(self._dialers.keys() - self._book.current.keys()):
            log.info("a node has left the cluster", extra={"node": node})
            self._dialers.pop(node).cancel()
        for node in nodes:
            old = self._dialers.pop(node, None)
            if old is not None:
                old.cancel()
            self._dialers[node] = asyncio.create_task(self._dial(node), name=f"dial node {node}")

    async def _dial(self, node: int) -> None:
        await self._dialer(node).run()

    @property
    def alone(self) -> bool:
        """Whether the router has no connection to any node."""
        return not self.live

    @property
    def addresses(self) -> dict[int, str]:
        return self._book.current

    @property
    def layout(self) -> Layout | None:
        """The newest layout that a node has passed on, or None if the cluster is as it was formed."""
        return self._book.layout

    def up(self) -> dict[int, bool]:
        """Return whether each node is connected."""
        return {node: node in self.live for node in self.addresses}

    async def status(self, node: int, timeout_s: float, tenants: Sequence[int] = ()) -> Any:
        """Return a node's status, including the usage of ``tenants`` on that node, or None if it does not respond."""
        try:
            body = encode(tenants) if tenants else b""
            return msgspec.msgpack.decode(await self.ask(node, Msg.STATUS, 0, body, timeout_s))
        except (TimeoutError, msgspec.DecodeError):
            return None

    async def ask(self, node: int, kind: Msg, group: int, body: bytes, timeout_s: float) -> bytes:
        """Send a request to a node and return the body of the response.

        Raises ``TimeoutError`` if the node does not respond in time or is not connected.
        """
        connection = self.live.get(node)
        if connection is None:
            raise TimeoutError
        self._next_request += 1
        request = self._next_request
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._asked[request] = answer
        connection.send(kind, group, request, body)
        try:
            async with asyncio.timeout(timeout_s):
                return await answer
        finally:
            del self._asked[request]

    def _dialer(self, node: int) -> Dialer:
        def on_welcome(connection: Connection, welcome: Welcome) -> None:
            self._book.welcomed(node, dialer.address, welcome, partial(self._book.merge_from, welcome.node))
            if self._dialers.get(node) is not task:
                connection.abort()  # the node has been removed, or it advertises another address
                return
            connection.receivers[Msg.ANSWERS] = self._on_answers
            connection.receivers[Msg.TIMES] = self._on_times
            self.live[node], self.levels[node] = connection, welcome.levels[1]
            if welcome.levels[1] >= HARDENED:
                self._peers.node_up(node, connection)
            self._on_up()

        def on_closed(connection: Connection) -> None:
            if self.live.get(node) is connection:
                del self.live[node]
                self._peers.node_down(node)
                self._on_down(node)

        tls, joined, identity = self._tls, node not in self._formed, self._peers.me.identity
        hello = Hello(PROTOCOL_VERSION, Role.ROUTER, self._secret, self.cluster, 0, identity, levels=KNOWN, to=node)
        task = self._dialers[node]
        dialer: Dialer = Dialer(
            lambda: self._book.next_attempt(node, list(self.live)),
            lambda: hello,
            tls=lambda: tls.toward_node(node, self.cluster, joined=joined) if tls is not None else None,
            on_welcome=on_welcome,
            on_message=partial(self._received, node),
            on_closed=on_closed,
            on_trouble=lambda why: log.warning("cannot connect to a node", extra={"node": node, "why": why}),
            on_wrong_server=lambda: self._book.displaced(node),
        )
        return dialer

    def _received(self, node: int, connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
        if kind == Msg.EVENTS:
            self._on_events(group, body)
        elif kind == Msg.WATCHED:
            self._on_watched(node, request, body)
        elif kind == Msg.ROLES:
            self._on_roles(node, decode_roles(body))
        elif kind == Msg.META:
            self._on_meta(decode_meta(body))
        elif kind == Msg.TENANTS:
            self._on_meta(decode_delta(body))
        elif kind == Msg.MEMBERS:
            self._book.merge_from(node, decode_addresses(body))
        elif kind == Msg.BEAT:
            self._on_beat(decode_beat(body))
        elif kind in (Msg.ROUTERS, Msg.RELAY):
            self._peers.received(node, kind, body)
        elif kind == Msg.REFUSED:
            refusal = decode_refusal(body)
            if request == 0:
                connection.abort(refusal.error())
            else:
                self._on_refused(group, request, refusal)
        elif kind in (Msg.STATUS, Msg.REQUIRE, Msg.RISE, Msg.BACKUP):
            waiting = self._asked.get(request)
            if waiting is not None and not waiting.done():
                waiting.set_result(body)

    async def close(self) -> None:
        self._is_closed = True
        for task in self._dialers.values():
            task.cancel()
        await asyncio.gather(*self._dialers.values(), return_exceptions=True)
