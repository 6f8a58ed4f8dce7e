"""Who calls this node: routers, peers and operators; one HELLO each, then messages of their role."""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import islice

from msgspec.structs import replace

from holdfast.protocol.errors import Code, HoldfastError, Unauthenticated, VersionMismatch, WrongCluster
from holdfast.protocol.frames import UNREADABLE, Event, encode
from holdfast.protocol.levels import KNOWN, OLDEST
from holdfast.protocol.limits import (
    HELLO_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    PROTOCOL_VERSION,
)
from holdfast.protocol.messages import (
    GroupRole,
    Hello,
    Msg,
    Refusal,
    Role,
    Watched,
    Welcome,
    decode_level,
    decode_tenant_ids,
    decode_tenants,
    decode_watch,
    refusal_of,
)
from holdfast.protocol.stream import Connection
from holdfast.protocol.tls import Certificates, names_shown, node_name, router_name
from holdfast.servers.connections import Acceptor, NewConnections, host_of

from ..formation import Formation
from .environment import Clocks
from .service import GroupService, Sender, Told, read_group_request
from .timing import Timing

REMIND_EVERY_S = 1.0
"""A router that is reminded makes all its callers ask for what they await, and one that stops reading again and again,
for the large answers of a few, must not make everybody ask each time."""
ROUTES_KEPT = 100_000
"""Ways to clients of a group that are kept, whether the group still knows the client or not."""

Client = tuple[int, int]
"""(tenant, number)."""

log = logging.getLogger("holdfast.node")


class Caller:
    """One accepted connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.role: str = ""
        self.node = 0
        self.identity = ""
        self.level = OLDEST
        """The newest that it knows."""
        self.missed: set[int] = set()
        """Groups of which it has missed events, for it did not read."""
        self.reminded = False
        """Less than ``REMIND_EVERY_S`` ago."""


class Listener:
    def __init__(
        self,
        formation: Formation,
        node: int,
        services: dict[int, GroupService],
        *,
        clock: Callable[[], float],
        tls: Certificates | None,
        members: Callable[[], set[int]],
        on_input: Callable[[], None],
        on_peer: Callable[[int, Connection], None],
        on_peer_closed: Callable[[int, Connection], None],
        status: Callable[[list[int]], dict[str, object]],
        roles: Callable[[], list[GroupRole]],
        greeting: Callable[[], list[tuple[Msg, bytes]]],
        on_balancer: Callable[[], None],
        requires: Callable[[], int],
        clocks: Clocks,
        on_level: Callable[[int, int, int, Told], None],
    ) -> None:
        """``requires``: the level that callers have to know. ``on_level`` gets (kind, group, level) of what a router
        asks of levels, and whom to tell how it ended."""
        self._formation = formation
        self._node = node
        self._services = services
        self._clock = clock
        self._tls = tls
        self._members = members
        self._on_input = on_input
        self._on_peer = on_peer
        self._on_peer_closed = on_peer_closed
        self._status = status
        self._roles = roles
        self._greeting = greeting
        self._on_balancer = on_balancer
        self._requires = requires
        self._clocks = clocks
        self._on_level = on_level
        self._loop = asyncio.get_running_loop()
        self._new = NewConnections("node")
        self._acceptor = Acceptor(
            self._accept, tls=(lambda: tls.listening) if tls is not None else None, on_failed=self._new.log_refused
        )
        self.tenant_ids: dict[int, str] = {}
        """As the balancer told them last; only nodes without a replica of the meta group are told."""
        self._callers: dict[Connection, Caller] = {}
        self._routes: dict[int, OrderedDict[Client, Caller]] = {group: OrderedDict() for group in services}
        """Per group: the router from which each client was last heard; events may be lost."""
        self._former: dict[int, dict[Client, Caller]] = {group: {} for group in services}
        """And the one before it, for what came last may be a late copy of what a client sent before it moved on.
        Invariant: another than in ``_routes``, which has the client, too."""

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Raises ``OSError`` when the port is taken."""
        return await self._acceptor.listen(host, port)

    def _accept(self) -> Connection:
        return Connection(
            self._on_message,
            self._on_closed,
            on_open=self._on_open,
            body_bytes_max=HELLO_BYTES_MAX,
            on_flow=self._on_flow,
            patient=False,
        )

    def _on_open(self, connection: Connection) -> None:
        # What is turned away is not one of the callers: its messages are ignored.
        if self._new.enter(connection):
            self._callers[connection] = Caller(connection)

    def _on_flow(self, connection: Connection) -> None:
        """A router that reads again is told once more who leads the groups of which it has missed events: its callers
        ask for what they await then."""
        caller = self._callers.get(connection)
        if caller is None or not caller.missed or connection.paused or caller.reminded:
            return
        roles = [role for role in self._roles() if role.group in caller.missed]
        caller.missed.clear()
        connection.send(Msg.ROLES, 0, 0, encode(roles))
        caller.reminded = True
        self._loop.call_later(REMIND_EVERY_S, self._remind_again, caller)

    def _remind_again(self, caller: Caller) -> None:
        """Of what it has missed since."""
        caller.reminded = False
        self._on_flow(caller.connection)

    def _on_closed(self, connection: Connection, error: Exception | None) -> None:
        caller = self._callers.pop(connection, None)
        if caller is None:
            return
        self._new.leave(connection)
        if isinstance(error, HoldfastError):
            self._new.log_refused(host_of(connection), str(error))
        elif isinstance(error, TimeoutError):
            log.warning("closed a silent connection", extra={"address": connection.peer, "role": caller.role})
        if caller.role == Role.NODE:
            self._on_peer_closed(caller.node, connection)
        elif caller.role in (Role.ROUTER, Role.BALANCER):
            for service in self._services.values():
                service.drop_caller(caller)
            for group in self._services:
                self._forget_way(group, caller)

    # Messages.

    def _on_message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        caller = self._callers.get(connection)
        if caller is None:
            return
        if kind == Msg.PEER and caller.role == Role.NODE:
            pass  # of a node that shares no group with this one, or too large
        elif not caller.role or kind == Msg.HELLO:
            self._on_hello(caller, kind, body)
        elif body is None:
            self._refuse(
                connection, request, Refusal(Code.TOO_LARGE, f"a message has at most {MESSAGE_BYTES_MAX} bytes")
            )
        elif kind == Msg.WATCH and caller.role == Role.ROUTER:
            self._on_watch(caller, group, request, body)
        elif kind in (Msg.REQUIRE, Msg.RISE) and caller.role == Role.ROUTER:
            self._on_levels(connection, kind, group, request, body)
        elif kind == Msg.STATUS:
            self._on_status(connection, request, body)
        elif kind == Msg.TENANT_IDS and caller.role == Role.BALANCER:
            self._on_tenant_ids(connection, request, body)
        elif kind == Msg.PING:
            connection.send(Msg.PONG, 0, request, b"")
        elif kind == Msg.PONG:
            pass  # a sign of life, which the connection has noted
        else:
            self._refuse(connection, request, Refusal(Code.BAD_MESSAGE, f"a {caller.role} does not send kind {kind}"))

    def _on_tenant_ids(self, connection: Connection, request: int, body: bytes) -> None:
        try:
            self.tenant_ids = decode_tenant_ids(body)
        except UNREADABLE as error:
            self._refuse(connection, request, Refusal(Code.BAD_MESSAGE, f"invalid ids of tenants: {error}"))

    def _on_status(self, connection: Connection, request: int, body: bytes) -> None:
        try:
            tenants = decode_tenants(body) if body else []
        except UNREADABLE as error:
            self._refuse(connection, request, Refusal(Code.BAD_MESSAGE, f"invalid status request: {error}"))
        else:
            connection.send(Msg.STATUS, 0, request, encode(self._status(tenants)))

    def _on_group_request(self, caller: Caller, kind: int, group: int, request: int, body: bytes) -> None:
        connection = caller.connection
        service = self._services.get(group)
        if service is None:
            self._refuse(connection, request, Refusal(Code.NO_SUCH_GROUP, f"group {group} has no replica here"), group)
            return
        try:
            group_request, senders = read_group_request(caller, request, body, self._clock())
        except HoldfastError as error:
            self._refuse(connection, request, refusal_of(error), group)
            return
        if group_request.traceparent:
            group_request = replace(group_request, timing=Timing(group_request.traceparent, self._clock))
        self._learn(group, caller, senders)
        if kind == Msg.OPS:
            service.write(group_request)
        else:
            service.read(group_request)
        self._on_input()

    def _on_watch(self, caller: Caller, group: int, request: int, body: bytes) -> None:
        service = self._services.get(group)
        if service is None or service.watches is None:
            self._no_watch(caller, group, request, Code.NO_SUCH_GROUP, f"group {group} has no locks here")
            return
        try:
            asked = decode_watch(body)
        except UNREADABLE as error:
            self._no_watch(caller, group, request, Code.BAD_MESSAGE, f"invalid watch request: {error}")
            return
        service.watches.ask(caller, request, asked, service.leading_term)
        self._on_input()

    def _on_levels(self, connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
        def told(refusal: Refusal | None) -> None:
            connection.send(Msg(kind), group, request, encode(refusal))

        try:
            level = decode_level(body)
        except UNREADABLE as error:
            told(Refusal(Code.BAD_MESSAGE, f"invalid level: {error}"))
        else:
            self._on_level(kind, group, level, told)
            self._on_input()

    def _no_watch(self, caller: Caller, group: int, request: int, code: Code, text: str) -> None:
        """Watches have request ids of their own: REFUSED would be taken for that of a group request."""
        caller.connection.send(Msg.WATCHED, group, request, encode(Watched(False, [], Refusal(code, text))))

    def _learn(self, group: int, caller: Caller, senders: list[Sender]) -> None:
        routes, former, machine = self._routes[group], self._former[group], self._services[group].machine
        for sender in senders:
            key = (sender.tenant, sender.batch.client)
            before = routes.get(key)
            if before is caller or not machine.knows(*key):
                continue
            if before is not None:
                former[key] = before
            routes[key] = caller
            if len(routes) > ROUTES_KEPT:
                self._drop_forgotten(group)

    def _forget_way(self, group: int, caller: Caller) -> None:
        """Whoever was heard another way before is told things that way."""
        routes, former = self._routes[group], self._former[group]
        for key in [key for key, via in former.items() if via is caller]:
            del former[key]
        for key in [key for key, via in routes.items() if via is caller]:
            if key in former:
                routes[key] = former.pop(key)
            else:
                del routes[key]

    def _drop_forgotten(self, group: int) -> None:
        """Look at two for each that is new, and forget those that the group has forgotten."""
        routes, machine = self._routes[group], self._services[group].machine
        for key in list(islice(routes, 2)):
            if machine.knows(*key):
                routes.move_to_end(key)
            else:
                del routes[key]
                self._former[group].pop(key, None)

    def _on_hello(self, caller: Caller, kind: int, body: bytes | None) -> None:
        connection = caller.connection
        try:
            hello = self._new.hello(connection, kind, body)
            self._check_hello(hello)
            if self._tls is not None:
                self._check_names(hello, names_shown(connection.transport))
        except HoldfastError as error:
            self._new.turn_away(connection, refusal_of(error))
            return
        caller.role, caller.node, caller.identity = hello.role, hello.node, hello.identity
        caller.level = hello.levels[1]
        if hello.role == Role.NODE:
            self._clocks.heard(hello.node, hello.wall_ms)
        connection.body_bytes_max = MESSAGE_BYTES_MAX
        identity = self._formation.node(self._node).identity
        welcome = Welcome(
            PROTOCOL_VERSION, self._formation.cluster, 0, self._node, identity, levels=KNOWN,
            wall_ms=self._clocks.wall_ms,
        )  # fmt: skip
        connection.send(Msg.WELCOME, 0, 0, encode(welcome))
        if hello.role in (Role.ROUTER, Role.BALANCER):
            for asked in (Msg.OPS, Msg.READ):
                connection.receivers[asked] = partial(self._on_group_request, caller, asked)
        if hello.role in (Role.ROUTER, Role.NODE, Role.BALANCER):
            connection.watch()
        if hello.role == Role.NODE:
            self._on_peer(hello.node, connection)
        elif hello.role == Role.ROUTER:
            for kind, said in self._greeting():
                connection.send(kind, 0, 0, said)
            connection.send(Msg.ROLES, 0, 0, encode(self._roles()))
        elif hello.role == Role.BALANCER:
            connection.send(Msg.ROLES, 0, 0, encode(self._roles()))
            self._on_balancer()

    def _check_hello(self, hello: Hello) -> None:
        formation = self._formation
        if hello.role not in (Role.ROUTER, Role.NODE, Role.BALANCER, Role.ADMIN):
            raise Unauthenticated("a node serves routers and nodes; clients connect to a router")
        if hello.cluster != formation.cluster:
            raise WrongCluster(f"this node is of cluster {formation.cluster}, the caller of {hello.cluster or 'none'}")
        if not hmac.compare_digest(hello.key.encode(), formation.secret.encode()):
            raise Unauthenticated("the cluster secret is wrong")
        if hello.role != Role.ADMIN and hello.levels[1] < self._requires():
            raise VersionMismatch(
                f"this cluster is at level {self._requires()}, the caller's release knows {hello.levels[1]} at most: "
                "install this node's release there"
            )
        if hello.role in (Role.NODE, Role.BALANCER):
            known = {record.node: formation.node(record.node).identity for record in formation.nodes}
            if hello.node == self._node or known.get(hello.node) != hello.identity:
                raise WrongCluster(
                    f"node {hello.node} with identity {hello.identity or 'none'} is no member: its disk was replaced, "
                    "or it was formed anew"
                )

    def _check_names(self, hello: Hello, names: frozenset[str]) -> None:
        """Whoever calls is what its certificate says, and that is of this cluster as the meta group knows it now."""
        cluster = self._formation.cluster
        nodes = {node_name(node, cluster) for node in self._members()}
        # Nodes ask the meta group as routers do, to say where they are.
        allowed = (
            {node_name(hello.node, cluster)} & nodes
            if hello.role in (Role.NODE, Role.BALANCER)
            else {*nodes, router_name(cluster)}
        )
        if not allowed & names:
            shown = ", ".join(sorted(names)) or "no name"
            raise Unauthenticated(f"a certificate for {shown} is not that of a {hello.role} of cluster {cluster}")

    def _refuse(self, connection: Connection, request: int, refusal: Refusal, group: int = 0) -> None:
        connection.send(Msg.REFUSED, group, request, encode(refusal))

    def older_than(self, level: int) -> list[str]:
        """Who is connected and does not know ``level``: role and address."""
        return [
            f"{caller.role} {caller.node or host_of(connection)}"
            for connection, caller in self._callers.items()
            if caller.role not in ("", Role.ADMIN) and caller.level < level
        ]

    # Output.

    def answer(self) -> None:
        """Send what the services have to say."""
        for group, service in self._services.items():
            if service.replies:
                replies, service.replies = service.replies, []
                for reply in replies:
                    caller = reply.caller
                    assert isinstance(caller, Caller)
                    if reply.timing is not None:
                        caller.connection.send(Msg.TIMES, group, reply.request, encode(reply.timing.answered()))
                    if reply.answers is not None:
                        caller.connection.send(Msg.ANSWERS, group, reply.request, reply.answers)
                    elif reply.refusal is not None:
                        self._refuse(caller.connection, reply.request, reply.refusal, group)
            if service.events:
                events, service.events = service.events, []
                self._send_events(group, events)
            if service.watches is not None and service.watches.busy:
                for notice in service.take_notices(service.watches, _listens):
                    assert isinstance(notice.caller, Caller)
                    notice.caller.connection.send(Msg.WATCHED, group, notice.request, encode(notice.watched))

    def _send_events(self, group: int, events: list[Event]) -> None:
        routes, former = self._routes[group], self._former[group]
        by_caller: dict[Caller, list[Event]] = {}
        for event in events:
            client = (event.tenant, event.client)
            for caller in (routes.get(client), former.get(client)):
                if caller is not None:
                    by_caller.setdefault(caller, []).append(event)
        for caller, mine in by_caller.items():
            # A router that does not read gets no events: its clients find out by tickets and change numbers.
            if caller.connection.paused:
                caller.missed.add(group)
            else:
                caller.connection.send(Msg.EVENTS, group, 0, encode(mine))

    def broadcast(self, kind: Msg, body: bytes, role: Role = Role.ROUTER) -> bool:
        """To everybody of this role; returns whether there was anybody."""
        callers = [caller for caller in self._callers.values() if caller.role == role]
        for caller in callers:
            caller.connection.send(kind, 0, 0, body)
        return bool(callers)

    @property
    def connections(self) -> set[Connection]:
        return set(self._callers)

    @property
    def routers(self) -> int:
        """How many are connected, each process counted once; a node that announces itself is none."""
        return len({caller.identity for caller in self._callers.values() if caller.role == Role.ROUTER} - {""})

    async def close(self) -> None:
        self._acceptor.close()
        for connection in list(self._callers):
            connection.close()


def _listens(caller: object) -> bool:
    """A router that does not read is told when it reads again."""
    assert isinstance(caller, Caller)
    return not caller.connection.paused
