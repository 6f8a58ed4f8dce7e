"""The connection over which the administration client sends its requests to a router."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from holdfast.protocol.admin.backup import BackupRequest
from holdfast.protocol.admin.requests import (
    AdminCall,
    AdminRequest,
    decode_result,
)
from holdfast.protocol.admin.validation import understood
from holdfast.protocol.security.tls import trust_of
from holdfast.protocol.text.addresses import join_address

from .._util.throttling import when_admitted
from ..core.runtime import fail, settle
from ..protocol.changes import CHANGE_ID_BYTES
from ..protocol.errors import BadMessage, Conflict, Forbidden, OutcomeUnknown, Throttled, Unauthenticated, Unavailable
from ..protocol.frames import UNREADABLE, encode
from ..protocol.limits import PROTOCOL_VERSION
from ..protocol.messages import Hello, Msg, Role, decode_refusal, decode_welcome
from ..protocol.stream import Connection
from . import confinement
from .api_keys import source_of
from .diagnosis import why_not_connected, why_not_greeted
from .dns import addresses_of
from .forgotten import warn_of_forgotten_client
from .opening import connect_protocol
from .racing import race
from .url import Address

T = TypeVar("T")


class AdminTransport:
    """Keeps one connection to one router, reconnects when necessary, and matches responses to requests."""

    def __init__(self, address: Address, api_key: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        self._address = address
        self._key = api_key
        self._keys = source_of(api_key)
        self._timeout_s = timeout_s
        self._tls = trust_of(tls) if address.tls else None
        self._connection: Connection | None = None
        self._loop: asyncio.AbstractEventLoop
        self._greetings: dict[Connection, asyncio.Future[bytes]] = {}
        """The connections that wait for a response to HELLO."""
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
        self._loop = asyncio.get_running_loop()
        deadline, errors = self._loop.time() + self._timeout_s, []
        for key in self._keys.candidates():
            try:
                self._connection = await race(self._address.ways, partial(self._dial, deadline, key), Connection.abort)
            except (Unauthenticated, Forbidden, Throttled) as error:
                errors.append(error)
            else:
                return
        raise errors[0]

    async def close(self) -> None:
        """Close the connection. Requests that are still in flight raise ``OutcomeUnknown``."""
        if self._connection is not None:
            self._connection.close()
            self._connection.abort()  # TLS would wait for the router's response, and the event loop may end first
            self._connection = None

    def __del__(self) -> None:
        connection = getattr(self, "_connection", None)
        if connection is None or connection.closed or sys.is_finalizing():
            return
        with contextlib.suppress(RuntimeError):  # the event loop is closed, and the transport is collected with it
            self._loop.call_soon_threadsafe(connection.abort)
        warn_of_forgotten_client()

    async def _dial(self, deadline: float, key: str, way: tuple[str, int]) -> Connection:
        host, port = way
        try:
            async with asyncio.timeout_at(deadline):
                return await race(
                    await addresses_of(host, port), partial(self._greet, key, host, port), Connection.abort
                )
        except (OSError, Unavailable) as error:
            silent = "timed out; the router may be cut off from the meta group: see 'holdfast status'"
            why = silent if isinstance(error, TimeoutError) else why_not_connected(error, self._tls)
            raise Unavailable(f"{join_address(host, port)}: {why}") from None

    async def _greet(self, key: str, host: str, port: int, address: str) -> Connection:
        connection = Connection(_weakly(self._message), _weakly(self._closed))
        greeted = self._greetings[connection] = self._loop.create_future()
        try:
            await connect_protocol(lambda: connection, address, port, self._tls, host)
            connection.send(Msg.HELLO, 0, 0, encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key, agent="admin")))
            self._keys.accept(key, _tenant_in(await greeted))
        except BaseException:
            greeted.cancel()
            connection.abort()
            raise
        finally:
            del self._greetings[connection]
        return connection

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if body is None:
            return
        waiter = self._waiting.get(request) if connection is self._connection else self._greetings.get(connection)
        if kind in (Msg.WELCOME, Msg.ADMIN):
            settle(waiter, body)
        elif kind == Msg.REFUSED:
            try:
                fail(waiter, decode_refusal(body).error())
            except UNREADABLE as reason:
                fail(waiter, BadMessage(f"the router's refusal cannot be read: {reason}"))

    def _closed(self, connection: Connection, error: Exception | None) -> None:
        if connection is not self._connection:
            why = why_not_greeted(str(error or "the router closed the connection"), self._tls)
            fail(self._greetings.get(connection), Unavailable(why))
            return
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
            if "$.request.type" not in str(error) and "unknown field" not in str(error):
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


def _tenant_in(welcome: bytes) -> int:
    try:
        return decode_welcome(welcome).tenant
    except UNREADABLE as error:
        raise BadMessage(f"the router sent an invalid WELCOME: {error}") from None


def _weakly(method: Callable[..., None]) -> Callable[..., None]:
    """Return a callback that does not keep the method's object alive. The event loop keeps every open connection."""
    reference = weakref.WeakMethod(method)

    def call(*arguments: object) -> None:
        if (found := reference()) is not None:
            found(*arguments)

    return call
