"""Responds to callers that have a join token: newcomers, founders, ``holdfast init`` and routers.

Any node passes a JOIN on to the leader of the meta group. The leader checks the token before it proposes anything, so a
caller without one cannot write to the log. Any replica of the meta group responds to a founder, and to a router that
needs the cluster's credentials, even without a leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.batches import command_options, internal_request
from holdfast_common.protocol.errors import (
    BadMessage,
    HoldfastError,
    NotFound,
    NotLeader,
    Overloaded,
    Unauthenticated,
    Unavailable,
    WrongCluster,
)
from holdfast_common.protocol.frames import DECODE_ERRORS, Kind, encode
from holdfast_common.protocol.layout import Layout, NodeLayout
from holdfast_common.protocol.messages import Msg, Role, refusal_of
from holdfast_common.protocol.security.join_tokens import JoinToken, parse_join_token
from holdfast_common.protocol.security.tls import Certificates, any_node_name, peer_dns_names
from holdfast_common.protocol.stream import Connection
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS
from holdfast_common.servers.connections import host_of
from holdfast_common.servers.credentials import Credentials, decode_credentials_request
from holdfast_common.servers.logs import LogThrottle
from holdfast_shard.formation import Formation
from holdfast_shard.machine import META_GROUP, MetaMachine
from holdfast_shard.machine.meta_state.joins import Join, JoinTokens
from holdfast_shard.node.environment import Clocks

from .admission import ServerAdmission
from .exchange import exchange
from .founding_messages import Member
from .join_messages import Joined, JoinRequest, decode_join_request, is_final_refusal
from .members import Members

JOINS_MAX: Final = 32
"""The number of requests that a node works on at a time."""
COMMIT_TIMEOUT_S: Final = 2.0
"""The longest time for which the leader waits for its proposal to be applied."""
FORWARD_TIMEOUT_S: Final = 3.0
"""The longest time for which another node waits for the leader."""
POLL_S: Final = 0.01
"""The interval at which the leader checks whether its proposal has been applied."""
RETRY_MS: Final = 1000
"""The time after which a newcomer should ask an overloaded node again."""

log = logging.getLogger("holdfast.node")


class JoinServer:
    """Handles the JOIN, ASK and CREDENTIALS requests that reach this node.

    ``meta_if_leader`` returns the meta group's state while this node leads that group, and ``propose`` writes to it.
    ``down_nodes`` returns the nodes that seem to be down. ``known_tokens`` returns None unless this node has a replica
    of the meta group that knows which tokens were revoked.
    """

    def __init__(
        self,
        formation: Callable[[], Formation],
        members: Members,
        admission: ServerAdmission,
        *,
        tls: Certificates | None,
        clocks: Clocks,
        meta_if_leader: Callable[[], MetaMachine | None],
        propose: Callable[[bytes], None],
        down_nodes: Callable[[], list[int]],
        known_tokens: Callable[[], JoinTokens | None] = lambda: None,
        groups_with_leader: Callable[[], set[int]] = set,
    ) -> None:
        self._formation = formation
        self._members = members
        self._admission = admission
        self._tls = tls
        self._clocks = clocks
        self._meta_if_leader = meta_if_leader
        self._propose = propose
        self._down_nodes = down_nodes
        self._known_tokens = known_tokens
        self._groups_with_leader = groups_with_leader
        self._tasks: dict[Connection, asyncio.Task[None]] = {}
        self._log_throttle = LogThrottle()

    def serve(self, connection: Connection, body: bytes, kind: Msg = Msg.JOIN) -> None:
        """Respond to the request with which a connection began, and close the connection."""
        if connection in self._tasks:
            return
        if len(self._tasks) >= JOINS_MAX:
            self._refuse(connection, Overloaded(f"this node is already handling {JOINS_MAX} joins", RETRY_MS))
        else:
            self._tasks[connection] = asyncio.create_task(self._respond(connection, body, kind), name="join")

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    async def _respond(self, connection: Connection, body: bytes, kind: Msg) -> None:
        try:
            respond = self._respond_to_newcomer if kind == Msg.JOIN else self._respond_to_router
            connection.send(kind, 0, 0, self._describe_node() if kind == Msg.ASK else await respond(connection, body))
            connection.close()
        except HoldfastError as error:
            self._refuse(connection, error)
        finally:
            del self._tasks[connection]

    def _describe_node(self) -> bytes:
        """Respond to ASK. No token is checked, so that ``holdfast init`` gets the real reason for its refusal."""
        with_leader = self._groups_with_leader()
        leaderless = [each.group for each in self._members.layout.groups if each.group not in with_leader]
        return encode(Member(self._formation().cluster, leaderless))

    def _respond_to_founder(self, join: Join) -> bytes:
        """Return the formation if it lists the identity, which exists only in the memory of the caller."""
        formation = self._formation()
        node = formation.founder(join.identity)
        if node is None or self._members.layout.is_removed(node):
            raise NotFound(f"the caller is not a founder of cluster {formation.cluster}")
        if formation.restored_from:
            raise Unavailable("a founder of a restored cluster needs its snapshots: repeat 'holdfast init --from'")
        if (tokens := self._known_tokens()) is None:
            raise Unavailable("the node has no current replica of the meta group")
        tokens.check(join)
        return encode(Joined(node, formation, self._members.book.addresses))

    async def _respond_to_newcomer(self, connection: Connection, body: bytes) -> bytes:
        request = self._read_request(connection, body)
        join = self._build_join(request)
        if request.is_empty:
            return self._respond_to_founder(join)
        if (meta := self._meta_if_leader()) is not None:
            return await self._admit(meta, join)
        if request.via:
            raise NotLeader("the node does not lead the meta group")
        return await self._forward(Msg.JOIN, encode(replace(request, via=self._members.record.node)))

    async def _respond_to_router(self, connection: Connection, body: bytes) -> bytes:
        try:
            request = decode_credentials_request(body)
        except DECODE_ERRORS as error:
            raise BadMessage(f"invalid CREDENTIALS: {error}") from None
        if self._tls is not None:
            self._admission.check_names(Role.ROUTER, 0, peer_dns_names(connection.transport))
        self._admission.check_levels(request.levels)
        token = self._read_token(request.token)
        if (tokens := self._known_tokens()) is None:
            if request.via:
                raise NotLeader("the node has no current replica of the meta group")
            return await self._forward(Msg.CREDENTIALS, encode(replace(request, via=self._members.record.node)))
        tokens.check(Join(token.id, token.digest, self._now_ms(), "", ""))
        log.info("gave the cluster's secret to a router", extra={"address": host_of(connection), "id": token.id})
        whole, has_leader = self._formation(), META_GROUP in self._groups_with_leader()
        return encode(
            Credentials(
                whole.cluster, whole.secret, whole.nodes, whole.groups, has_leader, chosen_name=whole.chosen_name
            )
        )

    def _refuse(self, connection: Connection, error: HoldfastError) -> None:
        refusal, address = refusal_of(error), host_of(connection)
        if not isinstance(error, NotLeader | NotFound) and self._log_throttle.allow(address):
            log.warning("refused a caller", extra={"address": address, "why": refusal.message})
        connection.send(Msg.REFUSED, 0, 0, encode(refusal))
        connection.close()

    def _read_request(self, connection: Connection, body: bytes) -> JoinRequest:
        try:
            request = decode_join_request(body)
        except DECODE_ERRORS as error:
            raise BadMessage(f"invalid JOIN: {error}") from None
        if self._tls is not None:
            names, shared_name = peer_dns_names(connection.transport), any_node_name(self._formation().name)
            if request.via:
                self._admission.check_names(Role.NODE, request.via, names)
            elif shared_name not in names:
                raise Unauthenticated(f"the certificate of a newcomer must have the name {shared_name}: use node.pem")
        self._admission.check_levels(request.levels)
        return request

    def _read_token(self, text: str) -> JoinToken:
        token, cluster = parse_join_token(text, "the request"), self._formation().name
        if token.cluster != cluster:
            raise WrongCluster(f"this node belongs to cluster {cluster}, but the token is for cluster {token.cluster}")
        return token

    def _now_ms(self) -> int:
        return int(self._clocks.unix_s() * 1000)

    def _build_join(self, request: JoinRequest) -> Join:
        token, now_ms = self._read_token(request.token), self._now_ms()
        return Join(
            token.id, token.digest, now_ms, request.identity, request.address, request.zone, tuple(self._down_nodes())
        )

    async def _admit(self, meta: MetaMachine, join: Join) -> bytes:
        meta.check_join(join)
        if meta.layout.node_by_identity(join.identity) is None:
            self._propose(internal_request(Kind.JOIN, [command_options(encode(join))]))
        for _ in range(round(COMMIT_TIMEOUT_S / POLL_S)):
            if (node := meta.layout.node_by_identity(join.identity)) is not None:
                self._check_never_started(node, meta.layout)
                log.info("a node has joined", extra={"peer": node.node, "address": join.address})
                return encode(Joined(node.node, self._formation(), self._members.book.addresses))
            await asyncio.sleep(POLL_S)
        raise Unavailable("the meta group has not recorded the join yet")

    def _check_never_started(self, node: NodeLayout, layout: Layout) -> None:
        """Refuse to repeat the response for a node that has run. It has lost its votes and entries since."""
        is_formed = any(record.node == node.node for record in self._formation().nodes)
        if is_formed or node.state == "active" or any(node.node in group.voters for group in layout.groups):
            raise Unauthenticated(
                f"the data directory has the identity of node {node.node}, but has lost that node's other files: "
                "empty it, so that it joins as a new node"
            )

    async def _forward(self, kind: Msg, body: bytes) -> bytes:
        """Send the request to all members of the meta group at once, and return the first response."""
        members = self._members
        messages = [(kind, 0, body)]
        attempts = [
            asyncio.create_task(exchange(address, members.tls_for(node, self._tls), messages, kind, FORWARD_TIMEOUT_S))
            for node, address in members.meta_addresses().items()
            if node != members.record.node
        ]
        try:
            for attempt in asyncio.as_completed(attempts):
                try:
                    return await attempt
                except CONNECTION_ERRORS as error:
                    if is_final_refusal(error):
                        raise
        finally:
            await _cancel_all(attempts)
        raise Unavailable(f"node {members.record.node} cannot reach a leader of the meta group")


async def _cancel_all(tasks: list[asyncio.Task[bytes]]) -> None:
    """End the tasks and empty the list, to which the tracebacks of their errors refer."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    tasks.clear()
