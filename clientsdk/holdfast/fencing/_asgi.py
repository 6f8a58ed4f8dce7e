"""Handles one fenced ASGI request."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial
from http import HTTPStatus
from tempfile import SpooledTemporaryFile
from typing import Any, Final, TypeAlias, TypeVar

from holdfast.fencing import TokenTooOld
from holdfast.fencing._blocking import current_task, in_thread
from holdfast.fencing._http import (
    MEMORY_BYTES_MAX,
    Refusal,
    SharableGuard,
    bytes_to_buffer,
    check_body_size,
    parse_int_header,
    refusing_if_busy,
)

Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
ASGIApplication: TypeAlias = Callable[[Message, Receive, Send], Awaitable[None]]
T = TypeVar("T")

_MESSAGE_OVERHEAD_BYTES: Final = 256
"""The memory overhead of one ASGI message, not counting its body."""
_CHECK_EVERY_S: Final = 0.25
_GRACE_S: Final = 1.0
"""How long an unfinished response may continue once a request with a newer token is waiting for it."""


def header_of(message: Message, name: bytes) -> str | None:
    values = [value.decode("latin-1") for key, value in message.get("headers", ()) if key.lower() == name]
    return ", ".join(values) if values else None


def _deadline(seconds: float) -> AbstractAsyncContextManager[object]:
    return nullcontext() if current_task() is None else asyncio.timeout(seconds)


class _BufferedBody:
    """A request body that is received before the guard is entered, and replayed to the application."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 (it lives until close)
        self.is_replayed = False
        self._size = 0
        self._replayed_bytes = 0
        self._read_lock = threading.Lock()

    async def receive_all(self, receive: Receive, size_max: int, timeout_s: float) -> bool:
        """Receive and store the whole body. Return False if the client disconnected first."""
        while True:
            try:
                async with _deadline(timeout_s):
                    message = await receive()
            except TimeoutError:
                detail = f"no part of the request body arrived for {timeout_s:g} s"
                raise Refusal(HTTPStatus.REQUEST_TIMEOUT, "body-incomplete", detail) from None
            if message["type"] == "http.disconnect":
                return False
            chunk = message.get("body", b"")
            self._size += len(chunk)
            check_body_size(self._size, size_max)
            await self._run_file_io(partial(self._file.write, chunk))
            if not message.get("more_body"):
                return True

    async def replay(self) -> Message:
        chunk = await self._run_file_io(partial(self._read_at, self._replayed_bytes))
        self._replayed_bytes += len(chunk)  # only now, so that a cancelled call loses nothing
        self.is_replayed = self._replayed_bytes == self._size
        return {"type": "http.request", "body": chunk, "more_body": not self.is_replayed}

    async def close(self) -> None:
        await self._run_file_io(self._file.close)

    def _read_at(self, start: int) -> bytes:
        with self._read_lock:
            self._file.seek(start)
            return self._file.read(MEMORY_BYTES_MAX)

    async def _run_file_io(self, function: Callable[[], T]) -> T:
        return await in_thread(function) if self._size > MEMORY_BYTES_MAX else function()


class ASGIExchange:
    """Runs the application inside its fencing guard, and passes its response on.

    The guard lasts until the application returns, so it covers background tasks. Once the response has started, a
    sharable guard admits other requests with the same token, and stops waiting for the client when a newer token
    arrives. Any other guard may be a transaction, so the response is held back until the guard has exited.
    """

    def __init__(
        self, guard: Callable[[], AbstractAsyncContextManager[object]], receive: Receive, send: Send, timeout_s: float
    ) -> None:
        self.has_responded = False
        self._create_guard = guard
        self._server_receive = receive
        self._server_send = send
        self._timeout_s = timeout_s
        self._body = _BufferedBody()
        self._sharable_guard: SharableGuard | None = None
        self._failure: Exception | None = None
        """The error that has ended the response early. Each further ``send`` raises it."""
        self._token_watch_task: asyncio.Task[None] | None = None
        self._client_io_timeouts: set[asyncio.Timeout] = set()
        self._last_send_task: asyncio.Task[None] | None = None
        self._unsent_messages: deque[Message] = deque()
        self._bytes_to_buffer = 0
        self._status = 0
        self._is_error_page = False
        self._bytes_left: int | None = None
        self._is_response_complete = False
        self._has_last_message = False

    async def run(self, app: ASGIApplication, scope: Message, body_bytes_max: int) -> None:
        try:
            check_body_size(parse_int_header(header_of(scope, b"content-length")) or 0, body_bytes_max)
            if (header_of(scope, b"expect") or "").lower() == "100-continue":
                with refusing_if_busy():
                    async with self._create_guard():  # refuse a late request before its upload
                        pass
            if not await self._body.receive_all(self._server_receive, body_bytes_max, self._timeout_s):
                return
            error = await self._run_guarded(app, scope)
            if self._last_send_task is not None:
                await self._last_send_task
            if self._failure is None and (self._is_response_complete or error is None):
                await self._flush()
            if error := error or self._failure:
                raise error
        finally:
            for task in (self._token_watch_task, self._last_send_task):
                if task is not None:
                    task.cancel()
            await self._body.close()

    async def _run_guarded(self, app: ASGIApplication, scope: Message) -> Exception | None:
        """Run the application. Return its error if the client should still get the response, and raise any other
        error."""
        guard, app_error = self._create_guard(), None
        if isinstance(guard, SharableGuard):
            self._sharable_guard = guard
        try:
            async with AsyncExitStack() as stack:
                with refusing_if_busy():
                    await stack.enter_async_context(guard)
                try:
                    await app(scope, self._receive, self._send)
                except Exception as error:
                    app_error = error
                    if self._sharable_guard is None or self._is_error_page or not self._is_response_complete:
                        raise  # a transaction must roll back
                    return error
        except Exception as error:
            may_be_undone = self._sharable_guard is None and self._status < HTTPStatus.BAD_REQUEST
            if error is not app_error or isinstance(error, TokenTooOld) or may_be_undone:
                raise
            return error
        return None

    async def _receive(self) -> Message:
        """Give the application the buffered body, and a disconnect once the response ends or a newer token ends it."""
        if not self._body.is_replayed:
            return await self._body.replay()
        if self._failure is None and not self._has_last_message:
            async with self._until_superseded():
                return await self._server_receive()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        """Pass a response message on to the server, or buffer it while the guard may still have to commit."""
        if self._failure is not None:
            raise self._failure
        self._track_response(message)
        self._unsent_messages.append(message)
        is_start = message["type"] == "http.response.start"
        if self._is_error_page and (is_start or self._is_response_complete):
            pass  # Starlette raises the error after its page: a transaction must see it, and TokenTooOld becomes 409
        elif self._sharable_guard is not None:
            if is_start:
                await in_thread(self._sharable_guard.share)
                self._token_watch_task = asyncio.create_task(self._watch_for_newer_token(self._sharable_guard))
            await self._flush_until_superseded()
        elif not self._is_response_complete and self._bytes_to_buffer <= 0 and not is_start:
            async with _deadline(self._timeout_s):
                await self._flush()

    def _track_response(self, message: Message) -> None:
        """Note the response's status and progress, and whether it is a 500 page that may still be replaced."""
        kind, size = message["type"], len(message.get("body", b""))
        self._bytes_to_buffer -= size + _MESSAGE_OVERHEAD_BYTES
        if kind == "http.response.start":
            may_be_replaced = self._sharable_guard is None or isinstance(sys.exception(), TokenTooOld)
            self._status = message["status"]
            self._is_error_page = may_be_replaced and self._status == HTTPStatus.INTERNAL_SERVER_ERROR
            self._bytes_left = parse_int_header(header_of(message, b"content-length"))
            self._bytes_to_buffer = bytes_to_buffer(header_of(message, b"content-type"))
        elif kind in ("http.response.body", "http.response.pathsend", "http.response.zerocopysend"):
            if self._bytes_left is not None:
                self._bytes_left -= size
            self._has_last_message = not message.get("more_body")
            self._is_response_complete = self._is_response_complete or self._has_last_message or self._bytes_left == 0

    async def _flush(self, after: Awaitable[None] | None = None) -> None:
        if after is not None:
            await after
        while self._unsent_messages:
            message = self._unsent_messages.popleft()
            self.has_responded = self.has_responded or message["type"] == "http.response.start"
            await self._server_send(message)

    async def _flush_until_superseded(self) -> None:
        """Send the response, but do not let a client that is not reading delay a request with a newer token."""
        if self._is_response_complete and self._token_watch_task is not None:
            # The end of a response is never cut off. If the client is slow, it is sent after the guard has ended.
            self._last_send_task = send_task = asyncio.create_task(self._flush(after=self._last_send_task))
            await asyncio.wait([send_task, self._token_watch_task], return_when=asyncio.FIRST_COMPLETED)
            if send_task.done():
                self._last_send_task = None
                send_task.result()
            return
        async with self._until_superseded():
            await self._flush()
        if self._failure is not None:
            raise self._failure

    @asynccontextmanager
    async def _until_superseded(self) -> AsyncIterator[None]:
        """Leave the block early if :meth:`_watch_for_newer_token` ends the response."""
        if self._sharable_guard is None:
            yield
            return
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._client_io_timeouts.add(wait)
                yield
        except TimeoutError:
            if not wait.expired():
                raise
        finally:
            self._client_io_timeouts.discard(wait)

    async def _watch_for_newer_token(self, guard: SharableGuard) -> None:
        """Return once a request with a newer token has waited long enough. End the response if it is still
        unfinished."""
        try:
            while True:
                await asyncio.sleep(_CHECK_EVERY_S)
                await in_thread(guard.share)  # in case a nested block has prevented it so far
                await in_thread(guard.check)
        except (TokenTooOld, OSError, ValueError) as error:
            await asyncio.sleep(_GRACE_S)
            if not self._is_response_complete:
                self._failure = error
                for wait in self._client_io_timeouts:
                    wait.reschedule(0)
