"""Maintains a connection to another server: connect, send HELLO, await WELCOME, monitor it, and reconnect."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from holdfast_common.protocol.errors import BadMessage, HoldfastError, WrongCluster
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.limits import LINK_DIAL_S, LINK_DIAL_S_MAX, LINK_RETRY_S_MAX, LINK_RETRY_S_MIN
from holdfast_common.protocol.messages import Hello, Msg, Welcome, decode_refusal, decode_welcome
from holdfast_common.protocol.racing import race
from holdfast_common.protocol.resolver import LOOKUP_S_MAX, LookupResult, LookupTimeout, Resolver
from holdfast_common.protocol.security.tls import LinkTls
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.text.addresses import join_address, split_address
from holdfast_common.servers.logs import LogThrottle

_NAME_MISMATCH: Final = 62
"""OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH."""
_resolvers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Resolver]] = WeakKeyDictionary()

log = logging.getLogger("holdfast.links")


async def open_link(
    factory: Callable[[], Connection], address: str, tls: LinkTls | None, *, turn: int = 0
) -> Connection:
    """Connect to a server and, with TLS, verify its identity. Raises ``OSError`` or ``ValueError``.

    If the host has several IP addresses, the first that accepts is used. Each ``turn`` begins with the next of them.
    """
    endpoints = [split_address(each) for each in await resolve(address)]
    first = turn % len(endpoints)
    connect = partial(_connect, factory, endpoints[first:] + endpoints[:first])
    if tls is None:
        return await connect()
    mismatches = []
    for name in (tls.name, *tls.other_names):
        try:
            return await connect(ssl=tls.context, server_hostname=name)
        except ssl.SSLCertVerificationError as error:
            if getattr(error, "verify_code", None) != _NAME_MISMATCH:
                raise
            mismatches.append(error.with_traceback(None))  # The traceback refers to this list.
    raise mismatches.pop(0)


async def _connect(factory: Callable[[], Connection], endpoints: list[tuple[str, int]], **tls: Any) -> Connection:
    loop, connection = asyncio.get_running_loop(), factory()
    try:
        if len(endpoints) == 1:
            await loop.create_connection(lambda: connection, *endpoints[0], **tls)
        else:
            # The event loop would try one address after another, and never get past one that drops packets.
            sock = await race(endpoints, _open_socket, socket.socket.close)
            await loop.create_connection(lambda: connection, sock=sock, **tls)
    except asyncio.CancelledError:
        if connection.transport is not None:
            connection.transport.abort()  # TLS would wait for the peer's response, and the event loop may end first
        raise
    return connection


async def _open_socket(endpoint: tuple[str, int]) -> socket.socket:
    """Connect to an IP address. In uvloop, ``sock_connect`` would resolve it, and wait behind lookups that hang."""
    loop, finished = asyncio.get_running_loop(), asyncio.Event()
    family = socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        sock.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            sock.connect(endpoint)
        loop.add_writer(sock, finished.set)
        try:
            await finished.wait()
        finally:
            loop.remove_writer(sock)
        if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, f"{os.strerror(code)}: {join_address(*endpoint)}")
    except BaseException:
        sock.close()
        raise
    return sock


def _start_lookup(host: str, port: int, on_result: Callable[[LookupResult], None]) -> asyncio.Task[None]:
    async def look_up() -> None:
        try:
            on_result(await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError) as error:
            on_result(error)

    return asyncio.create_task(look_up(), name=f"resolve {host}")


def _resolver() -> Resolver:
    loop = asyncio.get_running_loop()
    if loop not in _resolvers:
        _resolvers[loop] = Resolver(_start_lookup, lambda: asyncio.get_running_loop().time())
    return _resolvers[loop]


def prefetch(address: str) -> None:
    """Resolve an address in the background, so that it can be dialled after the name servers have failed."""
    with contextlib.suppress(ValueError):  # Dialling reports an invalid address.
        _resolver().prefetch(*split_address(address))


async def resolve(address: str, timeout_s: float = LOOKUP_S_MAX) -> list[str]:
    """Return ``IP:PORT`` for every IP address of a host, such as all pods of a service.

    If the lookup fails or is slow, return the last answer. Without one, raise ``OSError``.
    """
    host, port = split_address(address)
    return [join_address(ip, port) for ip in await _resolver().resolve(host, port, timeout_s)]


async def resolve_all(
    addresses: Sequence[str], timeout_s: float = LINK_DIAL_S
) -> tuple[list[str], dict[str, Exception]]:
    """Return every IP address and port that the addresses stand for, and the errors of those that do not resolve."""
    resolved: list[str] = []
    errors: dict[str, Exception] = {}
    for address in addresses:
        try:
            resolved += await resolve(address, timeout_s)
        except OSError as error:
            errors[address] = error.with_traceback(None)  # The traceback refers to this dict.
    return list(dict.fromkeys(resolved)), errors


class Dialer:
    """Keeps one connection to a server open until :meth:`run` is cancelled.

    ``on_welcome`` may raise a :class:`HoldfastError` if the wrong server responded. ``on_error`` receives the reason
    for a failure, at most once per ``LOG_THROTTLE_S`` for each reason; a clean close by the peer is not a failure.
    ``hello`` and ``tls`` are called for each attempt. If ``tls`` returns None, the connection is plaintext.
    ``on_wrong_server`` is called after each attempt that reached a server other than the intended one.
    ``delay_s`` is an additional wait before the first attempt, and after a connection has ended.
    ``tunnel`` connects each attempt's connection by other means than a socket, and may raise ``OSError``.
    """

    def __init__(
        self,
        address: Callable[[], str],
        hello: Callable[[], Hello],
        *,
        tls: Callable[[], LinkTls | None],
        on_welcome: Callable[[Connection, Welcome], None],
        on_message: Callable[[Connection, int, int, int, bytes], None],
        on_closed: Callable[[Connection], None],
        on_error: Callable[[str], None],
        on_wrong_server: Callable[[], None] = lambda: None,
        delay_s: float = 0.0,
        tunnel: Callable[[Connection], None] | None = None,
    ) -> None:
        self.address = ""
        """The address of the current attempt."""
        self._on_wrong_server = on_wrong_server
        self._delay_s = delay_s
        self._open_tunnel = tunnel
        self._timeout_s = LINK_DIAL_S
        self._next_address = address
        self._tls = tls
        self._build_hello = hello
        self._on_welcome = on_welcome
        self._on_message = on_message
        self._on_closed = on_closed
        self._on_error = on_error
        self._has_received_welcome = False
        """Whether the current attempt has received WELCOME."""
        self._failure_count = 0
        """The number of attempts without WELCOME. After each, another address of the host goes first."""
        self._log_throttle = LogThrottle()
        self._has_reported_failure = False
        """Whether a failure was reported since the last WELCOME."""

    async def run(self) -> None:
        pause_s = LINK_RETRY_S_MIN
        while True:
            if self._delay_s and (self._has_received_welcome or not self.address):
                await asyncio.sleep(self._delay_s)
            self._has_received_welcome = False
            address = self.address = self._next_address()
            try:
                failure = await self._dial(address)
            except (OSError, ValueError, OverflowError) as error:
                # Keep retrying even if the address is invalid, because it may be corrected in the meta group.
                failure = error
            if isinstance(failure, WrongCluster | ssl.SSLCertVerificationError):
                self._on_wrong_server()
            if failure is not None:
                self._report_failure(address, failure)
            if self._has_received_welcome:
                # Reset the backoff only after WELCOME, so that a peer that accepts and then refuses is not retried
                # thirty times a second.
                pause_s, self._timeout_s = LINK_RETRY_S_MIN, LINK_DIAL_S
            else:
                self._failure_count += 1
                if isinstance(failure, TimeoutError):
                    self._timeout_s = min(2 * self._timeout_s, LINK_DIAL_S_MAX)
            del failure  # Its traceback refers to this frame.
            # Add jitter, so that servers that disconnected together do not reconnect in lockstep.
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 - not used for security
            pause_s = min(2 * pause_s, LINK_RETRY_S_MAX)

    async def _dial(self, address: str) -> Exception | None:
        """Connect, wait until the connection closes, and return the error that closed it, if any."""
        loop = asyncio.get_running_loop()
        handshake_done = asyncio.Event()
        ended: asyncio.Future[Exception | None] = loop.create_future()

        def on_message(connection: Connection, kind: int, group: int, request_id: int, body: bytes | None) -> None:
            if body is None:
                return
            try:
                if not handshake_done.is_set():
                    self._on_handshake_message(connection, kind, body, handshake_done)
                elif kind == Msg.PING:
                    connection.send(Msg.PONG, 0, request_id, b"")
                else:
                    self._on_message(connection, kind, group, request_id, body)
            except DECODE_ERRORS as error:
                connection.abort(BadMessage(f"the server sent an invalid message: {error}"))
            except HoldfastError as error:
                connection.abort(error)

        def on_closed(connection: Connection, error: Exception | None) -> None:
            if error is None and not self._has_received_welcome:
                error = ConnectionResetError("the server closed the connection before WELCOME")
            handshake_done.set()
            if not ended.done():
                ended.set_result(error)
            self._on_closed(connection)

        connection: Connection | None = None
        try:
            async with asyncio.timeout(self._timeout_s):
                if self._open_tunnel is not None:
                    connection = Connection(on_message, on_closed)
                    self._open_tunnel(connection)
                else:
                    connection = await open_link(
                        lambda: Connection(on_message, on_closed), address, self._tls(), turn=self._failure_count
                    )
                connection.send(Msg.HELLO, 0, 0, encode(self._build_hello()))
                await handshake_done.wait()
            return await ended
        except TimeoutError:
            if connection is None and _resolver().awaits_first_answer(host := split_address(address)[0]):
                raise LookupTimeout.of(host) from None
            raise
        finally:
            if connection is not None:
                connection.abort()

    def _on_handshake_message(
        self, connection: Connection, kind: int, body: bytes, handshake_done: asyncio.Event
    ) -> None:
        if kind == Msg.REFUSED:
            raise decode_refusal(body).error()
        if kind == Msg.WELCOME:
            self._on_welcome(connection, decode_welcome(body))
            # Set this now rather than in the task, because the next message may be in the same read.
            self._has_received_welcome = True
            if self._has_reported_failure:
                self._has_reported_failure = False
                log.info("connected again", extra={"address": self.address})
            handshake_done.set()
            connection.start_pinging()

    def _report_failure(self, address: str, failure: Exception) -> None:
        reason = (type(failure), getattr(failure, "errno", None))
        if self._log_throttle.allow(reason):
            self._has_reported_failure = True
            self._on_error(f"{address}: {str(failure) or f'no WELCOME within {self._timeout_s:g} s'}")
