"""The other routers of the cluster, and the exchange of messages with them through the nodes (ADR 13)."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
from collections import Counter
from collections.abc import Callable, Container, Coroutine, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final, Generic, TypeVar

from msgspec.structs import replace

from holdfast_common.protocol.frames import DECODE_ERRORS, decoder, encode
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.relay import (
    PAYLOAD_BYTES_MAX,
    Purpose,
    Relayed,
    RouterRecord,
    RouterState,
    decode_relayed,
    decode_routers,
)
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.text.addresses import is_wildcard
from holdfast_common.servers.processes.child import this_child

GATHER_S: Final = 2.0
"""The default time for which a router waits for the responses of the others. A query crosses two links, or four if both
routers' connections are forwarded, and a large response needs several round trips."""
RESPONDING_MAX: Final = 1024
"""The number of queries for which coroutine handlers may run at once. Further queries fail."""

Q = TypeVar("Q")
R = TypeVar("R")

_FAILED: Final = object()

log = logging.getLogger("holdfast.router")


class Notice(Generic[Q]):
    """A kind of message that has no response. Later releases may only append fields with defaults to its type."""

    def __init__(self, name: str, content: type[Q]) -> None:
        self.name = name
        self.decode = decoder(content)


class Query(Generic[Q, R]):
    """A kind of request and its response. Later releases may only append fields with defaults to their types."""

    def __init__(self, name: str, request: type[Q], response: type[R]) -> None:
        self.name = name
        self.decode_request = decoder(request)
        self.decode_response = decoder(response)


@dataclass
class Gathered(Generic[R]):
    """The responses of the routers to one query."""

    responses: dict[RouterRecord, R] = field(default_factory=dict)
    """The response of each router that responded, beginning with this router's own."""
    missing: list[RouterRecord] = field(default_factory=list)
    """The routers that are down or did not respond in time."""


class Peers:
    """Tracks the cluster's routers, and sends them notices and queries. Delivery is not guaranteed."""

    def __init__(self, identity: str) -> None:
        # The processes of one service have the same address, so only the number tells a failed one from its siblings.
        host = socket.gethostname() + (f"#{child.number}" if (child := this_child()) else "")
        self.own_record = RouterRecord(identity, host)
        self._relay_connections: dict[int, Connection] = {}
        """The connections to the nodes, which relay messages."""
        self._routers_by_node: dict[int, list[RouterRecord]] = {}
        """The routers that each of those nodes has listed."""
        self._listings: Counter[RouterRecord] = Counter()
        """The number of nodes that list each record. Most lists repeat what another node has already reported."""
        self._reached_by_node: dict[int, set[str]] = {}
        """The routers to which each node can relay, in the order in which this router prefers the nodes."""
        self._cached_others: list[RouterRecord] | None = None
        """The result of :meth:`others`, until a list changes."""
        self._listeners: dict[str, Callable[[str, bytes], None]] = {}
        self._handlers: dict[str, Callable[[bytes], object]] = {}
        self._response_tasks: set[asyncio.Task[None]] = set()
        self._pending_responses: dict[tuple[str, int], asyncio.Future[bytes | None]] = {}
        self._query_ids = itertools.count(1)
        self._observers: list[Callable[[], None]] = []

    def others(self) -> list[RouterRecord]:
        """Return the other routers that are up or have failed recently, sorted by name.

        A failed router is omitted once another router has taken over its host and address.
        Callers must not change the result.
        """
        if self._cached_others is None:
            self._cached_others = self._merge_lists()
        return self._cached_others

    def _merge_lists(self) -> list[RouterRecord]:
        """Merge the nodes' lists of routers, without this router and failed ones whose address has been reused."""
        best: dict[str, RouterRecord] = {}
        for record in self._listings:
            best[record.identity] = max(record, best.get(record.identity, record), key=_record_rank)
        best.pop(self.own_record.identity, None)
        running = [each for each in best.values() if each.state is RouterState.UP]
        in_use = {(each.host, each.address) for each in (self.own_record, *running)}
        failed = {(each.host, each.address): each for each in best.values() if each.state is RouterState.DOWN}
        routers = [*running, *(each for endpoint, each in failed.items() if endpoint not in in_use)]
        return sorted(routers, key=lambda each: (each.name, each.identity))

    def name_of(self, router: RouterRecord) -> str:
        """Return a router's name, with its address or identity if another router on its host has the same port."""
        routers = (self.own_record, *self.others())
        twins = [each for each in routers if each.host == router.host and each.name == router.name]
        if not router.address or all(each.identity == router.identity for each in twins):
            return router.name
        is_ambiguous = is_wildcard(router.address) or sum(each.address == router.address for each in twins) > 1
        return f"{router.name}/{router.identity[:6] if is_ambiguous else router.address.rpartition(':')[0]}"

    def on_change(self, observer: Callable[[], None]) -> None:
        """Call ``observer`` whenever the result of :meth:`others` may have changed."""
        self._observers.append(observer)

    def listen(self, notice: Notice[Q], listener: Callable[[str, Q], None]) -> None:
        """Call ``listener`` with the sender's identity and the content of each such notice from another router."""
        self._listeners[notice.name] = lambda sender, payload: listener(sender, notice.decode(payload))

    def publish(self, notice: Notice[Q], content: Q, *, to: str = "") -> None:
        """Send a notice to the router with the identity ``to``, or else to all other routers."""
        receivers = [to] if to else self._receivers()
        if receivers:
            self._send(receivers, Purpose.NOTICE, notice.name, 0, encode(content))

    def serve(self, query: Query[Q, R], handler: Callable[[Q], R | Coroutine[None, None, R]]) -> None:
        """Respond to each such query, including this router's own, with the result of ``handler``.

        A handler that is a coroutine function must limit its own duration.
        """
        self._handlers[query.name] = lambda payload: handler(query.decode_request(payload))

    async def gather(
        self,
        query: Query[Q, R],
        request: Q,
        timeout_s: float = GATHER_S,
        *,
        among: Container[str] | None = None,
        retry: bool = False,
    ) -> Gathered[R]:
        """Send a query to all routers, including this one, and return the responses that arrive in time.

        With ``among``, the other routers are only those with these identities. With ``retry``, a query without a
        response after a third of the time is repeated through another node, because the first node may be frozen.
        """
        payload, query_id = encode(request), next(self._query_ids)
        others = [each for each in self.others() if among is None or each.identity in among]
        receivers = [each.identity for each in others if _is_receiver(each)]
        reached = self._send(receivers, Purpose.REQUEST, query.name, query_id, payload)
        futures = {identity: asyncio.get_running_loop().create_future() for identity in reached}
        self._pending_responses.update(((identity, query_id), future) for identity, future in futures.items())
        try:
            own_result = self._handlers[query.name](payload)
            own_result = encode(await own_result if isinstance(own_result, Coroutine) else own_result)
            if futures and retry:
                await asyncio.wait(futures.values(), timeout=timeout_s / 3)
                timeout_s -= timeout_s / 3
                silent = [identity for identity, future in futures.items() if not future.done()]
                self._send(silent, Purpose.REQUEST, query.name, query_id, payload, reversed(self._reached_by_node))
            if futures:
                await asyncio.wait(futures.values(), timeout=timeout_s)
        finally:
            for identity in futures:
                del self._pending_responses[identity, query_id]
        gathered: Gathered[R] = Gathered({self.own_record: query.decode_response(own_result)})
        for router in others:
            future = futures.get(router.identity)
            if future is not None and future.done() and (response := future.result()) is not None:
                with contextlib.suppress(*DECODE_ERRORS):
                    gathered.responses[router] = query.decode_response(response)
        gathered.missing = [router for router in others if router not in gathered.responses]
        return gathered

    def announce_address(self, address: str) -> None:
        """Tell the other routers on which address this one listens for SDKs."""
        self._announce(replace(self.own_record, address=address))

    def close(self) -> None:
        """Announce an orderly shutdown, so that the other routers do not report this one as failed."""
        self._announce(replace(self.own_record, state=RouterState.STOPPED))
        for task in self._response_tasks:
            task.cancel()

    # From the connections to the nodes.

    def node_up(self, node: int, connection: Connection) -> None:
        """Start using a node to relay messages."""
        self._relay_connections[node] = connection
        connection.send(Msg.ROUTERS, 0, 0, encode(self.own_record))

    def node_down(self, node: int) -> None:
        self._relay_connections.pop(node, None)
        self._reached_by_node.pop(node, None)
        self._replace_listings(self._routers_by_node.pop(node, []), [])

    def _on_list(self, node: int, records: list[RouterRecord]) -> None:
        """Store the routers that a node lists."""
        is_new_node = node not in self._reached_by_node
        self._reached_by_node[node] = {each.identity for each in records if _is_receiver(each)}
        if is_new_node:
            # Each router prefers other nodes, so that no node relays all messages.
            order = sorted(self._reached_by_node, key=lambda each: _preference(self.own_record.identity, each))
            self._reached_by_node = {each: self._reached_by_node[each] for each in order}
        before, self._routers_by_node[node] = self._routers_by_node.get(node, []), records
        self._replace_listings(before, records)

    def _replace_listings(self, before: list[RouterRecord], after: list[RouterRecord]) -> None:
        """Replace one node's records, and notify the observers if a record has appeared or disappeared."""
        has_changed = any(record not in self._listings for record in after)
        self._listings.update(after)
        for record in before:
            self._listings[record] -= 1
            if not self._listings[record]:
                del self._listings[record]
                has_changed = True
        if has_changed:
            self._cached_others = None
            for observer in self._observers:
                observer()

    def on_message(self, node: int, kind: int, body: bytes) -> None:
        """Handle a ROUTERS or RELAY message from a node."""
        if kind == Msg.ROUTERS:
            self._on_list(node, decode_routers(body))
            return
        # The connection also carries lock operations, so no error in another router's message may close it.
        try:
            self._handle(node, decode_relayed(body))
        except Exception:
            log.exception("could not handle a message from another router")

    def _handle(self, node: int, message: Relayed) -> None:
        if message.purpose is Purpose.REQUEST:
            self._respond(node, message)
        elif message.purpose is Purpose.NOTICE:
            if message.topic in self._listeners:
                self._listeners[message.topic](message.sender, message.payload)
        elif (
            future := self._pending_responses.get((message.sender, message.number))
        ) is not None and not future.done():
            future.set_result(message.payload if message.purpose is Purpose.RESPONSE else None)

    def _respond(self, node: int, request: Relayed) -> None:
        try:
            result = self._handlers[request.topic](request.payload) if request.topic in self._handlers else _FAILED
        except Exception:
            self._send_result(node, request, _FAILED)
            raise
        if not isinstance(result, Coroutine):
            self._send_result(node, request, result)
        elif len(self._response_tasks) >= RESPONDING_MAX:
            result.close()
            self._send_result(node, request, _FAILED)
        else:
            task = asyncio.create_task(self._respond_later(node, request, result), name="respond to a router")
            self._response_tasks.add(task)
            task.add_done_callback(self._response_tasks.discard)

    async def _respond_later(self, node: int, request: Relayed, coroutine: Coroutine[None, None, object]) -> None:
        try:
            result = await coroutine
        except Exception:
            log.exception("could not handle a message from another router")
            result = _FAILED
        self._send_result(node, request, result)

    def _send_result(self, node: int, request: Relayed, result: object) -> None:
        """Respond to a request, if possible through the ``node`` that has just relayed it."""
        nodes = sorted(self._reached_by_node, key=lambda each: each != node)
        sent: list[str] = []
        try:
            if result is not _FAILED:
                payload = encode(result)
                sent = self._send([request.sender], Purpose.RESPONSE, request.topic, request.number, payload, nodes)
        finally:
            if not sent:
                self._send([request.sender], Purpose.FAILURE, request.topic, request.number, b"", nodes)

    def _announce(self, record: RouterRecord) -> None:
        self.own_record, self._cached_others = record, None
        for connection in self._relay_connections.values():
            connection.send_now(Msg.ROUTERS, 0, 0, encode(record))

    def _receivers(self) -> list[str]:
        """Return the identities of the other running routers."""
        return [each.identity for each in self.others() if _is_receiver(each)]

    def _send(
        self,
        receivers: Iterable[str],
        purpose: Purpose,
        topic: str,
        query_id: int,
        payload: bytes,
        nodes: Iterable[int] | None = None,
    ) -> list[str]:
        """Send a message to each receiver through one node that reaches it. Return the receivers that have one.

        ``nodes`` replaces the order in which this router prefers the nodes.
        """
        if len(payload) > PAYLOAD_BYTES_MAX:
            log.warning("a message for other routers is too large", extra={"topic": topic, "bytes": len(payload)})
            return []
        remaining = set(receivers)
        by_node: dict[int, list[str]] = {}
        for node in nodes or self._reached_by_node:
            routers = self._reached_by_node[node]
            if not self._relay_connections[node].paused and (reached := sorted(remaining & routers)):
                by_node[node] = reached
                remaining.difference_update(reached)
            if not remaining:
                break
        for node, reached in by_node.items():
            message = Relayed(self.own_record.identity, reached, purpose, topic, query_id, payload)
            self._relay_connections[node].send(Msg.RELAY, 0, 0, encode(message))
        return list(itertools.chain.from_iterable(by_node.values()))


def _preference(identity: str, node: int) -> bytes:
    return blake2b(f"{identity} {node}".encode(), digest_size=8).digest()


def _is_receiver(record: RouterRecord) -> bool:
    return record.state is RouterState.UP


def _record_rank(record: RouterRecord) -> tuple[int, bool]:
    """Rank the records that different nodes have of one router. The most complete record of a running router wins."""
    return record.state, bool(record.address)
