"""Accepts incoming connections, limits them by address and by tenant, and enforces the HELLO handshake.

This module calls accept() itself instead of using the event loop's server. That way each connection gets the current
certificates, and failed TLS handshakes and connections rejected for lack of file descriptors can be logged. uvloop's
server closes those silently.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import resource
import socket
import ssl
from collections import Counter, OrderedDict
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from holdfast_common.protocol.errors import BadMessage, Code, Overloaded, TooLarge, VersionMismatch
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.limits import (
    ADDRESSES_KNOWN_MAX,
    BUSY_RETRY_MS,
    CONNECTIONS_MAX,
    CONNECTIONS_PER_ADDRESS_MAX,
    FAILED_LOGINS_BURST,
    FAILED_LOGINS_EVERY_S,
    HANDSHAKES_MAX,
    HANDSHAKES_PER_ADDRESS_MAX,
    HELLO_BYTES_MAX,
    PROTOCOL_VERSION,
    TLS_HANDSHAKE_S,
)
from holdfast_common.protocol.messages import Hello, Msg, Refusal, decode_hello
from holdfast_common.protocol.stream import Connection

from .listening import listening_sockets
from .logs import LogThrottle
from .proxies import NO_PROXIES, Peer, TrustedProxies, read_header
from .wrong_port import interface_of


def origin_of(address: str) -> str:
    """Return the key under which an address is counted: the address itself for IPv4, and its /64 network for IPv6.

    An IPv6 host usually controls a whole /64, so counting single addresses would not limit it.
    """
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, ipaddress.IPv4Address):
        return address
    if ip.ipv4_mapped is not None:
        return str(ip.ipv4_mapped)
    return str(ipaddress.IPv6Network((ip, 64), strict=False))


class AddressLimit:
    """Limits concurrent connections or calls to ``total_max`` overall and ``per_address_max`` per address."""

    def __init__(self, total_max: int, per_address_max: int) -> None:
        self._total_max = total_max
        self._per_address_max = per_address_max
        self._total = 0
        self._by_origin: dict[str, int] = {}

    def enter(self, address: str) -> bool:
        """Take a slot for the address and return True, or return False if a limit is reached. :meth:`leave` frees
        it."""
        origin = origin_of(address)
        count = self._by_origin.get(origin, 0)
        if self._total >= self._total_max or count >= self._per_address_max:
            return False
        self._total += 1
        self._by_origin[origin] = count + 1
        return True

    def leave(self, address: str) -> None:
        """Stop counting one connection or call against its source address or IPv6 network."""
        origin = origin_of(address)
        self._total -= 1
        self._by_origin[origin] -= 1
        if not self._by_origin[origin]:
            del self._by_origin[origin]


RESERVE_DIVISOR: Final = 8
"""A port's capacity divided by this number is the size of each of its two reserves."""


class ConnectionLimit(AddressLimit):
    """Limits the connections of one port: by address until they have authenticated, and then by tenant.

    Any tenant may use the whole ``capacity``. Beyond it, there is one reserve for tenants with few connections, and one
    for connections whose tenant is not known yet. In the first, a tenant may have as many connections as remain free.
    """

    def __init__(
        self,
        capacity: int = CONNECTIONS_MAX,
        per_address: int = CONNECTIONS_PER_ADDRESS_MAX,
        per_tenant: int = CONNECTIONS_MAX,
    ) -> None:
        self._reserved_capacity = capacity // RESERVE_DIVISOR
        super().__init__(capacity + 2 * self._reserved_capacity, per_address)
        self.per_address = per_address
        self._per_tenant_max = per_tenant
        self._free_capacity = capacity
        """The capacity that tenants do not use. It is negative while they use their reserve."""
        self._count_by_tenant: Counter[int] = Counter()

    def assign(self, address: str, previous: int | None, tenant: int) -> None:
        """Count a connection for its tenant from now on, or raise ``Overloaded`` and leave it with its address.

        A connection that has a ``previous`` tenant is never rejected, because a balancer shares it among tenants.
        """
        count = self._count_by_tenant[tenant]
        has_room = count < self._per_tenant_max and (
            self._free_capacity > 0 or count < self._reserved_capacity + self._free_capacity
        )
        if previous is None and not has_room:
            text = f"this router has no room for more than this tenant's {count} connections: close unused clients"
            raise Overloaded(text, BUSY_RETRY_MS)
        self.leave(address, previous)
        self._adjust_count(tenant, 1)

    def leave(self, address: str, tenant: int | None = None) -> None:
        """Stop counting a connection against its tenant, or against its address if it has not authenticated."""
        if tenant is None:
            super().leave(address)
        else:
            self._adjust_count(tenant, -1)

    def _adjust_count(self, tenant: int, change: int) -> None:
        self._total += change
        self._free_capacity -= change
        self._count_by_tenant[tenant] += change
        if not self._count_by_tenant[tenant]:
            del self._count_by_tenant[tenant]


class FailedLogins:
    """Limits failed logins per address to ``burst`` in a row, and then to one every ``every_s`` seconds.

    For each address, the table stores the ``clock`` time at which all of its failures are forgiven. When the table is
    full, the address whose last failure is oldest is evicted.
    """

    def __init__(
        self, clock: Callable[[], float], burst: int = FAILED_LOGINS_BURST, every_s: float = FAILED_LOGINS_EVERY_S
    ) -> None:
        self._clock = clock
        self._burst = burst
        self._every_s = every_s
        self._penalty_ends_at: OrderedDict[str, float] = OrderedDict()

    def wait_s(self, address: str) -> float:
        """Return the seconds until this address may try to log in again, or 0 if it may do so now."""
        penalty_ends_at = self._penalty_ends_at.get(origin_of(address), 0.0)
        return max(penalty_ends_at - self._clock() - (self._burst - 1) * self._every_s, 0.0)

    def record_failure(self, address: str) -> None:
        origin, now = origin_of(address), self._clock()
        self._penalty_ends_at[origin] = max(self._penalty_ends_at.get(origin, now), now) + self._every_s
        self._penalty_ends_at.move_to_end(origin)
        while len(self._penalty_ends_at) > ADDRESSES_KNOWN_MAX:
            self._penalty_ends_at.popitem(last=False)


ACCEPTED_AT_ONCE: Final = 64
"""The most connections accepted in one iteration of the event loop."""
AWAITING_TURN_MAX: Final = 4096
"""The most accepted connections that wait for their turn. Further ones are set up at once: in the backlog, the
connections of every address would wait for the turns of the busiest."""
RESERVED_FILES: Final = 64
"""The number of file descriptors reserved for journals, snapshots and links to other servers."""
RETRY_S: Final = 0.2
"""The pause after accept() has failed. New clients wait in the backlog meanwhile."""
QUEUED_S: Final = 10.0
"""The longest time that a connection waits for the start of its TLS handshake."""
PROXY_HEADERS_MAX: Final = 4096
"""The most connections of trusted proxies that have not sent their first bytes yet."""
LOG_INTERVAL_S: Final = 10.0
"""The shortest interval between two log messages about rejected connections."""

_TOO_MANY_FILES: Final = (
    "this process has too many open files: raise its limit (ulimit -Hn, or LimitNOFILE= of systemd) and restart it"
)
_ERRNO_MESSAGES: Final = {
    errno.EMFILE: _TOO_MANY_FILES,
    errno.ENFILE: "this machine has too many open files: raise its limit (sysctl fs.file-max)",
}

_Factory = Callable[[], asyncio.Protocol]
TakeTurn = Callable[[str, Callable[[], None]], None]
"""A function that gets a client's address and a callback, and calls that now or later to set up the connection."""

log = logging.getLogger("holdfast.listener")


class Acceptor:
    """Accepts connections on one listening address.

    ``tls`` returns the TLS context for the next connection, or is None for plaintext. ``on_failed(address, reason)`` is
    called for each failed handshake, but not for a client that simply disconnects. Up to ``queued_max``
    connections wait while too many handshakes are in progress, as when a crowd reconnects through one load balancer.

    If one of ``proxies`` starts a connection with a PROXY header, the limits apply to the client that it names, and
    ``connection`` is called with that client's address and port.
    """

    def __init__(
        self,
        connection: Callable[..., asyncio.Protocol],
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        on_failed: Callable[[str, str], None],
        queued_max: int = 0,
        proxies: TrustedProxies = NO_PROXIES,
        take_turn: TakeTurn = lambda address, start: start(),
    ) -> None:
        self._protocol_factory = connection
        self._take_turn = take_turn
        self._awaiting_turn: set[socket.socket] = set()
        self._tls = tls
        self._on_failed = on_failed
        self._handshake_limit = AddressLimit(HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS_MAX)
        self._queue_space_left = queued_max
        self._handshake_queues: dict[str, dict[socket.socket, tuple[str, _Factory, asyncio.TimerHandle]]] = {}
        """The connections that wait for a handshake, each with its address, protocol and timeout, by origin."""
        self._proxies = proxies
        self._header_reads: dict[socket.socket, asyncio.Task[Peer | None]] = {}
        self._sockets: list[socket.socket] = []
        self._tasks: set[asyncio.Task[object]] = set()
        self._refused_count = 0
        self._refusal_reason = ""
        """The reason for the rejections since the last log message. ``_refused_count`` counts them."""
        self._log_timer: asyncio.TimerHandle | None = None

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and return the bound address.

        Raises ``OSError`` if the address cannot be bound, and ``UnicodeError`` if the host name is invalid.
        """
        self.serve(await listening_sockets(host, port))
        name = self._sockets[0].getsockname()
        return str(name[0]), int(name[1])

    def serve(self, listening: list[socket.socket]) -> None:
        """Accept connections from these non-blocking sockets. :meth:`close` closes them."""
        self._sockets = listening
        self.resume()

    def pause(self) -> None:
        """Stop accepting until :meth:`resume`. New clients wait in the backlog."""
        for sock in self._sockets:
            asyncio.get_running_loop().remove_reader(sock)

    def resume(self) -> None:
        for sock in self._sockets:
            self._accept_from(sock)

    def _accept_from(self, listener: socket.socket) -> None:
        if listener in self._sockets:  # not closed meanwhile
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                client_socket, address = listener.accept()
            except (BlockingIOError, InterruptedError, ConnectionError):
                return  # The backlog is empty, or the client has already disconnected.
            except OSError as error:
                # The socket stays readable, so retrying without a pause would spin.
                loop.remove_reader(listener)
                loop.call_later(RETRY_S, self._accept_from, listener)
                self._record_refusal(_ERRNO_MESSAGES.get(error.errno or 0, str(error)), 0)
                return
            host = address[0] if isinstance(address, tuple) else ""  # The peer of a Unix socket has no address.
            if _uses_reserved_descriptor(client_socket):
                client_socket.close()
                self._record_refusal(_TOO_MANY_FILES, 1)
            elif host not in self._proxies:
                self._admit(client_socket, host, self._protocol_factory)
            elif len(self._header_reads) < PROXY_HEADERS_MAX:
                read = self._header_reads[client_socket] = loop.create_task(read_header(client_socket), name="proxy")
                read.add_done_callback(partial(self._on_header, client_socket, host))
            else:
                client_socket.close()
                self._on_failed(host, "too many connections of proxies have sent nothing yet")

    def _on_header(self, client_socket: socket.socket, proxy: str, read: asyncio.Task[Peer | None]) -> None:
        """Continue with a proxy's connection after its PROXY header, or close it if that failed."""
        del self._header_reads[client_socket]
        error = None if read.cancelled() else read.exception()
        if read.cancelled() or error is not None or not self._sockets:
            client_socket.close()
            if isinstance(error, ValueError):  # An OSError is a health check that has only opened the port.
                self._on_failed(proxy, str(error))
        elif (client := read.result()) is None:
            self._admit(client_socket, proxy, self._protocol_factory)
        else:
            self._admit(client_socket, client[0], partial(self._protocol_factory, client))

    def _admit(self, client_socket: socket.socket, address: str, factory: _Factory) -> None:
        if len(self._awaiting_turn) < AWAITING_TURN_MAX:
            self._awaiting_turn.add(client_socket)
            self._take_turn(address, partial(self._on_turn, client_socket, address, factory))
        else:
            self._set_up(client_socket, address, factory)

    def _on_turn(self, client_socket: socket.socket, address: str, factory: _Factory) -> None:
        if client_socket in self._awaiting_turn:  # not closed meanwhile
            self._awaiting_turn.remove(client_socket)
            self._set_up(client_socket, address, factory)

    def _set_up(self, client_socket: socket.socket, address: str, factory: _Factory) -> None:
        """Pass a connection to its protocol, after a TLS handshake if the port has TLS."""
        loop = asyncio.get_running_loop()
        if self._tls is None:
            self._spawn(loop.connect_accepted_socket(factory, client_socket))
        elif self._handshake_limit.enter(address):
            self._spawn(self._handshake(client_socket, address, factory, self._tls()))
        elif self._queue_space_left:
            self._queue_space_left -= 1
            timer = loop.call_later(QUEUED_S, self._expire, client_socket, address)
            self._handshake_queues.setdefault(origin_of(address), {})[client_socket] = address, factory, timer
        else:
            self._reject_handshake(client_socket, address)

    def _reject_handshake(self, client_socket: socket.socket, address: str) -> None:
        client_socket.close()
        self._on_failed(address, "too many TLS handshakes are in progress")

    def _expire(self, client_socket: socket.socket, address: str) -> None:
        """Close a connection that has waited too long for its TLS handshake to start."""
        self._dequeue(client_socket, origin_of(address))
        self._reject_handshake(client_socket, address)

    def _dequeue(self, client_socket: socket.socket, origin: str) -> None:
        """Remove a socket from the TLS handshake queue of its source address or IPv6 network (``origin``)."""
        self._queue_space_left += 1
        queue = self._handshake_queues.pop(origin)
        queue.pop(client_socket)[-1].cancel()
        if queue:
            self._handshake_queues[origin] = queue  # It is now the last one, so the origins take turns.

    def _start_next_handshake(self) -> None:
        """Start a waiting handshake. The newest goes first, because the client of the oldest may have timed out."""
        assert self._tls is not None
        for origin, queue in self._handshake_queues.items():
            client_socket, (address, factory, _) = next(reversed(queue.items()))
            if self._handshake_limit.enter(address):
                self._dequeue(client_socket, origin)
                self._spawn(self._handshake(client_socket, address, factory, self._tls()))
                return

    async def _handshake(
        self, client_socket: socket.socket, address: str, factory: _Factory, context: ssl.SSLContext
    ) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                factory, client_socket, ssl=context, ssl_handshake_timeout=TLS_HANDSHAKE_S
            )
        except (ConnectionResetError, BrokenPipeError):
            pass  # The client disconnected, or was only checking that the port is open.
        except OSError as error:
            self._on_failed(address, f"TLS: {getattr(error, 'verify_message', '') or error}")
        finally:
            self._handshake_limit.leave(address)
            self._start_next_handshake()

    def _spawn(self, coroutine: Coroutine[Any, Any, object]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine, name="accept")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _record_refusal(self, reason: str, count: int) -> None:
        """Record rejected connections. The first is logged immediately, and later ones periodically."""
        self._refusal_reason = reason
        self._refused_count += count
        if self._log_timer is None:
            self._log_refusals()

    def _log_refusals(self) -> None:
        self._log_timer = None
        if self._refusal_reason:
            log.error("cannot accept connections", extra={"why": self._refusal_reason, "refused": self._refused_count})
            self._refusal_reason, self._refused_count = "", 0
            self._log_timer = asyncio.get_running_loop().call_later(LOG_INTERVAL_S, self._log_refusals)

    def close(self) -> None:
        """Stop accepting. Established connections stay open."""
        for sock in self._sockets:
            asyncio.get_running_loop().remove_reader(sock)
            sock.close()
        self._sockets = []
        while self._awaiting_turn:
            self._awaiting_turn.pop().close()
        for read in self._header_reads.values():
            read.cancel()
        while self._handshake_queues:
            for client_socket, (*_, timer) in self._handshake_queues.popitem()[1].items():
                timer.cancel()
                client_socket.close()
        if self._tls is not None:
            for task in self._tasks:
                task.cancel()
        if self._log_timer is not None:
            self._log_timer.cancel()


def _uses_reserved_descriptor(client_socket: socket.socket) -> bool:
    """Return whether the socket uses one of the last, reserved descriptors. The system assigns the lowest free
    number."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit != resource.RLIM_INFINITY and client_socket.fileno() >= limit - RESERVED_FILES


HELLO_TIMEOUT_S: Final = 5.0


class NewConnections:
    """Limits a server's connections, and checks that each one sends exactly one HELLO, first and in time.

    ``server`` is "router" or "node".
    """

    def __init__(self, server: str, limit: ConnectionLimit | None = None) -> None:
        self._server_kind = server
        self._log = logging.getLogger(f"holdfast.{server}")
        self._log_throttle = LogThrottle()
        self.limit = limit or ConnectionLimit()
        self._tenants: dict[Connection, int] = {}
        self._awaiting_hello: set[Connection] = set()
        """The connections that have not sent HELLO yet."""

    def enter(self, connection: Connection) -> bool:
        """Admit a connection, or reject it and return False if over the limit. Call :meth:`leave` if it was
        admitted."""
        if not self.limit.enter(host_of(connection)):
            text = f"this {self._server_kind} has too many connections"
            self.refuse(connection, Refusal(Code.OVERLOADED, text, 1000))
            return False
        self._awaiting_hello.add(connection)
        connection.keep_alive()
        asyncio.get_running_loop().call_later(HELLO_TIMEOUT_S, self._on_hello_timeout, connection)
        return True

    def check_protocol(self, connection: Connection, users: str, ports: Mapping[str, int] | None = None) -> None:
        """Refer the client to the right port if its first bytes are of another interface than that of ``users``."""
        receive = connection.on_data

        def on_first_data(data: bytes) -> None:
            interface = interface_of(data)
            if interface is None:
                connection.on_data = receive
                connection.data_received(data)
                return
            assert connection.transport is not None
            self.log_refused(host_of(connection), f"a client of {interface.name} connected to the port for {users}")
            connection.on_data = lambda _: None
            interface.refuse(connection.transport, data, users, ports)

        connection.on_data = on_first_data

    def assign(self, connection: Connection, tenant: int) -> None:
        """Count an authenticated connection for its tenant instead of its address, or raise ``Overloaded``."""
        self.limit.assign(host_of(connection), None, tenant)
        self._tenants[connection] = tenant

    def leave(self, connection: Connection) -> None:
        """Forget a closed connection, and free its place in the connection limits."""
        self._awaiting_hello.discard(connection)
        self.limit.leave(host_of(connection), self._tenants.pop(connection, None))

    def _on_hello_timeout(self, connection: Connection) -> None:
        if connection in self._awaiting_hello:
            text = f"a connection must start with HELLO within {HELLO_TIMEOUT_S:g} s"
            self.refuse(connection, Refusal(Code.BAD_MESSAGE, text))

    def read_hello(self, connection: Connection, kind: int, body: bytes | None) -> Hello:
        """Decode the message that must be this connection's HELLO. ``body`` is None if the message was too large.

        Raises ``BadMessage``, ``TooLarge`` or ``VersionMismatch``, after which the connection should be rejected.
        """
        if body is None:
            raise TooLarge(f"a message must be at most {HELLO_BYTES_MAX} bytes until HELLO is accepted")
        if kind != Msg.HELLO:
            raise BadMessage("a connection must start with HELLO")
        if connection not in self._awaiting_hello:
            raise BadMessage("a connection must send HELLO only once")
        self._awaiting_hello.remove(connection)
        try:
            hello = decode_hello(body)
        except DECODE_ERRORS as error:
            raise BadMessage(f"invalid HELLO: {error}") from None
        if hello.version != PROTOCOL_VERSION:
            raise VersionMismatch(
                f"this {self._server_kind} speaks version {PROTOCOL_VERSION}, but got {hello.version}"
            )
        return hello

    def refuse(self, connection: Connection, refusal: Refusal) -> None:
        self.log_refused(host_of(connection), refusal.message)
        connection.send(Msg.REFUSED, 0, 0, encode(refusal))
        connection.close()

    def log_refused(self, address: str, reason: str) -> None:
        if self._log_throttle.allow(address):
            self._log.warning("refused a caller", extra={"address": address, "why": reason})


def host_of(connection: Connection) -> str:
    """Return the peer's address without the port."""
    return connection.peer.rpartition(":")[0].strip("[]")
