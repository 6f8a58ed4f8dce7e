"""The connection over which the administration client sends its requests to a router."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import sys
import weakref
from collections.abc import Callable
from typing import Final, TypeVar

from .._util.throttling import when_admitted
from ..protocol.addresses import join_address
from ..protocol.admin_input import understood
from ..protocol.administration import (
    AdminCall,
    AdminRequest,
    decode_result,
)
from ..protocol.backup import BackupRequest
from ..protocol.changes import CHANGE_ID_BYTES
from ..protocol.errors import BadMessage, Conflict, HoldfastError, OutcomeUnknown, Unavailable
from ..protocol.frames import UNREADABLE, encode
from ..protocol.limits import PROTOCOL_VERSION
from ..protocol.messages import Hello, Msg, Role, decode_refusal
from ..protocol.stream import Connection, open_connection
from ..protocol.tls import trust_of
from . import confinement
from .diagnosis import why_not_connected, why_not_greeted
from .forgotten import warn_of_forgotten_client
from .url import Address

DIAL_S: Final = 2.0
"""The time limit for connecting to one router, after which the client tries the next."""

T = TypeVar("T")


class AdminTransport:
    """Keeps one connection to one router, reconnects when necessary, and matches responses to requests."""

    def __init__(self, address: Address, api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        self._address = address
        self._key = api_key
        self._timeout_s = timeout_s
        self._tls = trust_of(tls) if address.tls else None
        self._connection: Connection | None = None
        self._greeted: asyncio.Future[None] | None = None
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._next = 1
        self._opening = asyncio.Lock()

    async def open(self) -> None:
        """Connect to the first router that responds. :func:`connect` and the requests call this automatically.

        Raises:
            Unavailable: If no router responds in time.
            Unauthenticated: If the API key is unknown.
            Forbidden: If the tenant is suspended.
        """
        confinement.check(self._address, self._key)
        trouble: HoldfastError | None = None
        for host, port in self._address.ways:
            try:
                await self._dial(host, port)
            except (OSError, TimeoutError, Unavailable) as error:
                silent = "timed out; the router may be cut off from the meta group: see 'holdfast status'"
                why = silent if isinstance(error, TimeoutError) else why_not_connected(error, self._tls)
                trouble = Unavailable(f"{join_address(host, port)}: {why}")
            else:
                return
        assert trouble is not None, "an address has at least one host"
        raise trouble

    async def close(self) -> None:
        """Close the connection. Requests that are still in flight raise ``OutcomeUnknown``."""
        if self._connection is not None:
            self._connection.close()
            self._connection.abort()  # TLS would wait for the router's response, and the event loop may end first
            self._connection = None

    def __del__(self) -> None:
        connection = getattr(self, "_connection", None)
        if connection is None or connection.closed or self._greeted is None or sys.is_finalizing():
            return
        with contextlib.suppress(RuntimeError):  # the event loop is closed, and the transport is collected with it
            self._greeted.get_loop().call_soon_threadsafe(connection.abort)
        warn_of_forgotten_client()

    async def _dial(self, host: str, port: int) -> None:
        greeted = self._greeted = asyncio.get_running_loop().create_future()
        tls = self._tls.current() if self._tls else None
        async with asyncio.timeout(min(DIAL_S, self._timeout_s)):
            connection = await open_connection(
                lambda: Connection(_weakly(self._message), _weakly(self._closed)), host, port, tls, host
            )
            self._connection = connection
            connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, self._key, agent="admin")))
            try:
                await greeted
            except BaseException:
                connection.abort()
                raise

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if connection is not self._connection or body is None:
            return
        waiting = self._waiting.get(request)
        if kind == Msg.WELCOME and self._greeted is not None and not self._greeted.done():
            self._greeted.set_result(None)
        elif kind == Msg.ADMIN and waiting is not None and not waiting.done():
            waiting.set_result(body)
        elif kind == Msg.REFUSED:
            self._refused(waiting if request else None, body)

    def _refused(self, waiting: asyncio.Future[bytes] | None, body: bytes) -> None:
        try:
            error = decode_refusal(body).error()
        except UNREADABLE as reason:
            error = BadMessage(f"the router's refusal cannot be read: {reason}")
        if waiting is not None:
            if not waiting.done():
                waiting.set_exception(error)
        elif self._greeted is not None and not self._greeted.done():
            self._greeted.set_exception(error)

    def _closed(self, connection: Connection, error: Exception | None) -> None:
        if connection is not self._connection:
            return
        if self._greeted is not None and not self._greeted.done():
            why = why_not_greeted(str(error or "the router closed the connection"), self._tls)
            self._greeted.set_exception(Unavailable(why))
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(OutcomeUnknown("the connection was lost: check whether the request took effect"))

    async def _page(self, request: AdminRequest, kind: type[T]) -> T:
        """Fetch one page of a listing, and wait if necessary: a long listing exceeds the tenant's rate by itself."""
        return await when_admitted(lambda: self._request_newer(request, kind), self._timeout_s)

    async def _request_newer(self, request: AdminRequest | BackupRequest, kind: type[T]) -> T:
        """Send a request that routers of earlier releases do not know, and raise ``Conflict`` if the router is one."""
        try:
            return await self._request(request, kind)
        except BadMessage as error:
            if "$.request.type" not in str(error):
                raise
            text = "this router runs an older release: update every router, then run 'holdfast upgrade'"
            raise Conflict(text) from error

    async def _connected(self) -> Connection:
        """Return the connection. If it is closed, one caller opens a new one while the other callers wait."""
        confinement.check(self._address, self._key)  # a test may have begun since the connection was opened
        try:
            async with asyncio.timeout(self._timeout_s), self._opening:
                if self._connection is None or self._connection.closed:
                    await self.open()
        except TimeoutError:
            raise Unavailable(f"no router responded within {self._timeout_s:g} s") from None
        assert self._connection is not None
        return self._connection

    async def _request(self, request: AdminRequest | BackupRequest, kind: type[T]) -> T:
        if not isinstance(request, BackupRequest):
            request = understood(request)
        connection = await self._connected()
        number, self._next = self._next, self._next % 0xFFFFFFFF + 1
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[number] = answer
        connection.send(Msg.ADMIN, 0, number, encode(AdminCall(os.urandom(CHANGE_ID_BYTES), request)))
        try:
            async with asyncio.timeout(self._timeout_s):
                body = await answer
            result: T = decode_result(body, kind)
            return result
        except TimeoutError:
            text = f"no response within {self._timeout_s:g} s: check whether the request took effect"
            raise OutcomeUnknown(text) from None
        except UNREADABLE as error:
            raise BadMessage(f"the router sent an invalid result: {error}") from None
        finally:
            del self._waiting[number]


def _weakly(method: Callable[..., None]) -> Callable[..., None]:
    """Return a callback that does not keep the method's object alive. The event loop keeps every open connection."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: object) -> None:
        if (found := reference()) is not None:
            found(*arguments)

    return call
