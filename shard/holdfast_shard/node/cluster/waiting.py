"""A node without a formation, which waits until ``holdfast init`` makes it a founder or a cluster lets it join.

It never founds anything itself. Its identity exists only in memory until it has a formation that lists it, so no later
disk can have that identity. ``docs/internals/founding.md`` has the rules.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import secrets
from collections.abc import Callable
from typing import Final

from holdfast_common.protocol.errors import (
    BadMessage,
    Conflict,
    HoldfastError,
    NotFound,
    Unauthenticated,
    Unavailable,
    VersionMismatch,
)
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.levels import NEWEST, SUPPORTED_LEVELS
from holdfast_common.protocol.limits import HELLO_BYTES_MAX, MESSAGE_BYTES_MAX
from holdfast_common.protocol.messages import Msg, Role, decode_hello, refusal_of
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates, any_node_name, peer_dns_names
from holdfast_common.protocol.stream import Connection
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS, describe_errors
from holdfast_common.servers.connections import Acceptor, NewConnections, host_of
from holdfast_common.servers.links import resolve_all
from holdfast_common.servers.logs import LogThrottle
from holdfast_shard.formation import Formation
from holdfast_shard.raft.disk import Disk
from holdfast_shard.raft.disk_errors import DiskError

from .empty_directory import EmptyDirectory
from .founding_messages import Empty, Found, Joining, decode_ask, decode_found
from .join_messages import Joined, JoinRequest, is_final_refusal
from .joining import IDENTITY_BYTES, JoinRefused, JoinSettings, join, send_join, store_joined

AWAITING_FILE: Final = "the node is waiting for its join token"
AWAITING_CLUSTER: Final = "the node is empty, and waits for 'holdfast init' or for a running node of its cluster"
SURVIVOR_S: Final = 5.0
"""The time for which a node that has dialled counts as running. It covers several attempts over a slow link."""

log = logging.getLogger("holdfast.node")


class WaitingNode:
    """Serves ASK and FOUND, and asks the addresses in ``settings`` for a cluster, until the directory is complete.

    The caller must lock the directory. Call :meth:`listen`, :meth:`wait` and :meth:`close` in this order.
    """

    def __init__(
        self,
        disk: Disk,
        settings: JoinSettings,
        tls: Certificates | None,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        self._disk = disk
        self._settings = settings
        self._tls = tls
        self._random_bytes = random_bytes
        self._directory = EmptyDirectory(disk)
        self._identity = random_bytes(IDENTITY_BYTES).hex() if self._directory.is_unused else None
        """The identity that a formation may list, or None once the node cannot become a founder."""
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._new = NewConnections("node")
        self._acceptor = Acceptor(
            self._accept, tls=(lambda: tls.server_context) if tls is not None else None, on_failed=self._new.log_refused
        )
        self._strangers: set[Connection] = set()
        self._authenticated: set[Connection] = set()
        self._log_throttle = LogThrottle()
        self._survivor, self._survivor_until = "", 0.0
        self.reason = AWAITING_CLUSTER
        """The reason for which the node is not ready."""
        self.is_cluster_down = True
        """Whether the node knows of no cluster that could admit it now."""

    async def listen(self, host: str, port: int) -> None:
        """Open the node's port. Raises ``OSError`` and ``UnicodeError``."""
        await self._acceptor.listen(host, port)

    async def wait(self) -> None:
        """Return once the directory is complete. Raises what :func:`join` raises."""
        search = asyncio.create_task(self._find_cluster(), name="find cluster")
        try:
            await asyncio.wait([self._done, search], return_when=asyncio.FIRST_COMPLETED)
            (self._done if self._done.done() else search).result()
        finally:
            search.cancel()
            await asyncio.gather(search, return_exceptions=True)

    def close(self) -> None:
        self._acceptor.close()
        for connection in (*self._strangers, *self._authenticated):
            connection.close()

    # Looking for a cluster.

    async def _find_cluster(self) -> None:
        while self._identity is not None:
            if (token := self._settings.token()) is None:
                self._report(AWAITING_FILE, {})
            else:
                await self._ask_nodes(token, self._identity)
            if self._identity is not None:
                await asyncio.sleep(self._settings.retry_s)
        if not self._done.done():
            self.reason = "the node is joining"
            if self._settings.process > 1:
                # All servers dial a node as soon as it is admitted, and refusing them would take a TLS handshake each
                # time. A first process keeps its port open, because 'holdfast init' must learn that it is joining.
                self._acceptor.close()
            await join(self._disk, self._settings, self._tls, self._random_bytes, self._on_join_failed)

    async def _ask_nodes(self, token: JoinToken, identity: str) -> None:
        """Ask each node once whether its formation lists this node's identity."""
        settings = self._settings
        request = JoinRequest(token.text, identity, settings.address, SUPPORTED_LEVELS, settings.zone, is_empty=True)
        resolved, errors = await resolve_all(settings.addresses)
        for address in resolved:
            joined: Joined | None = None
            try:
                joined = await send_join(request, token, address, self._tls)
            except NotFound:
                pass
            except CONNECTION_ERRORS as error:
                if is_final_refusal(error):
                    raise JoinRefused(f"cannot join: {error}") from None
                errors[address] = error
                continue
            if self._identity is not None:  # A FOUND may have arrived meanwhile.
                self._on_cluster_found(identity, joined)
            return
        self._report(AWAITING_CLUSTER, errors)

    def _on_cluster_found(self, identity: str, joined: Joined | None) -> None:
        """Become a founder or a newcomer. ``joined`` is None if the cluster has not admitted this identity."""
        if joined is not None and joined.formation.founder(identity) is not None:
            self._become_founder(joined.formation)
            return
        self._identity = None
        self._directory.clear()
        if joined is not None:
            store_joined(self._disk, joined, self._settings.address, identity)

    def _report(self, reason: str, errors: dict[str, Exception]) -> None:
        self.reason = reason
        if self._log_throttle.allow((reason, *map(type, errors.values()))):
            log.warning("waiting for a cluster", extra={"why": reason, "nodes": describe_errors(errors)})

    def _on_join_failed(self, errors: dict[str, Exception]) -> None:
        self.reason = f"the node cannot join yet: {describe_errors(errors)}"
        self.is_cluster_down = not any(isinstance(error, Conflict) for error in errors.values())

    def _become_founder(self, formation: Formation) -> None:
        node = formation.founder(self._identity)
        if node is None:
            raise Unavailable("the formation does not list this node's identity, or the node is no longer empty")
        self._directory.fill(formation, node)
        self._identity = None
        self._done.set_result(None)
        log.info("became a founder", extra={"cluster": formation.cluster, "node": node})

    # Serving.

    def _accept(self) -> Connection:
        return Connection(self._on_message, self._on_closed, on_open=self._on_open, body_bytes_max=HELLO_BYTES_MAX)

    def _on_open(self, connection: Connection) -> None:
        if self._new.enter(connection):
            self._strangers.add(connection)

    def _on_closed(self, connection: Connection, error: Exception | None) -> None:
        self._authenticated.discard(connection)
        self._forget_stranger(connection)

    def _forget_stranger(self, connection: Connection) -> None:
        if connection in self._strangers:
            self._strangers.remove(connection)
            self._new.leave(connection)

    def _on_message(self, connection: Connection, kind: int, group: int, request_id: int, body: bytes | None) -> None:
        try:
            if self._done.done():
                connection.close()
            elif kind == Msg.ASK and body is not None:
                connection.send(Msg.ASK, 0, request_id, encode(self._on_ask(connection, body)))
            elif kind == Msg.FOUND and body is not None and connection in self._authenticated:
                self._on_found(connection, body)
                connection.send(Msg.FOUND, 0, request_id, b"")
            else:
                if kind == Msg.HELLO and body is not None:
                    self._note_survivor(connection, body)
                # Other waiting nodes and routers ask all the time, so this is not logged.
                connection.send(
                    Msg.REFUSED, 0, 0, encode(refusal_of(Unavailable("this node waits for 'holdfast init'")))
                )
                connection.close()
        except HoldfastError as error:
            self._new.refuse(connection, refusal_of(error))
        except DiskError as error:
            self._new.refuse(connection, refusal_of(Conflict(str(error))))
            self._done.set_exception(error)
        except (ValueError, *DECODE_ERRORS) as error:
            self._new.refuse(connection, refusal_of(BadMessage(str(error))))

    def _has_node_certificate(self, connection: Connection, token: JoinToken) -> bool:
        return self._tls is None or any_node_name(token.cluster) in peer_dns_names(connection.transport)

    def _note_survivor(self, connection: Connection, body: bytes) -> None:
        """Remember a node that looks for its peer here, because that shows that its cluster has not been stopped."""
        hello = decode_hello(body)
        token = self._settings.token() if hello.role == Role.NODE else None
        if token is not None and self._has_node_certificate(connection, token):
            self._survivor = f"node {hello.node} at {host_of(connection)}"
            self._survivor_until = asyncio.get_running_loop().time() + SURVIVOR_S

    def _on_ask(self, connection: Connection, body: bytes) -> Empty | Joining:
        request, token = decode_ask(body), self._settings.token()
        if token is None:
            raise Unavailable(AWAITING_FILE)
        if not self._has_node_certificate(connection, token):
            name = any_node_name(token.cluster)
            raise Unauthenticated(f"the caller's certificate must have the name {name}: use node.pem")
        if not hmac.compare_digest(request.token.encode(), token.text.encode()):
            raise Unauthenticated("the node has another join token: give all hosts the same token file")
        if request.level > NEWEST:
            raise VersionMismatch(
                f"the node supports at most level {NEWEST}, got {request.level}: install the same release everywhere"
            )
        self._forget_stranger(connection)
        self._authenticated.add(connection)
        connection.body_bytes_max = MESSAGE_BYTES_MAX
        if self._identity is None:
            return Joining()
        survivor = self._survivor if asyncio.get_running_loop().time() < self._survivor_until else ""
        return Empty(
            self._identity, self._settings.address, self._directory.snapshots, survivor, self._settings.processes
        )

    def _on_found(self, connection: Connection, body: bytes) -> None:
        message = decode_found(body)
        if isinstance(message, Found):
            message.formation.check()
            self._become_founder(message.formation)
        elif self._identity is None:
            raise Unavailable("the node is no longer empty")
        else:
            self._directory.add_piece(message, connection)
