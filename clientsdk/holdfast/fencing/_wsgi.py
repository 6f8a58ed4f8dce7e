"""Handles one fenced WSGI request."""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, suppress
from contextvars import copy_context
from http import HTTPStatus
from io import BufferedReader
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Any, Final

from holdfast.fencing import TokenTooOld
from holdfast.fencing._http import (
    CHUNK_BYTES,
    MEMORY_BYTES_MAX,
    Refusal,
    SharableGuard,
    bytes_to_buffer,
    check_body_size,
    parse_int_header,
    refusing_if_busy,
)

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


_SOCKET_BUFFER_BYTES: Final = 1 << 16
"""The largest response that fits into the socket buffers, so that the server need not wait for the client to read
it."""
_IDLE_S: Final = 0.25
"""How long the WSGI server may keep control while a request with a newer token is waiting.

The server may be blocked by a client that has stopped reading.
"""
_CLOSE_WAIT_S: Final = 10.0
"""The time that a finished response waits for ``close`` if no newer token arrives. Some test clients never call it."""


class WSGIExchange:
    """Runs the application inside its fencing guard. This object is also the iterable that the WSGI server sends.

    A watchdog releases a sharable guard if the server keeps control for too long. The guard is checked, or entered
    again, before the application continues. Any other guard may be a transaction, so it is entered only once, and the
    response is held back until it exits. ``close`` runs the application's callbacks, so a finished response is closed
    inside the guard.
    """

    def __init__(self, guard: Callable[[], AbstractContextManager[object]], start_response: StartResponse) -> None:
        self.has_responded = False
        self._create_guard = guard
        self._server_start_response = start_response
        self._server_write: Callable[[bytes], object] | None = None
        self._guard_stack = ExitStack()
        self._is_guarded = False
        self._sharable_guard: Any = None
        self._mutex = threading.RLock()
        """The mutex of ``_idle_since``. While that is set, the watchdog may use the guard and the iterable under it."""
        self._idle_since: float | None = None
        self._watchdog_stop: threading.Event | None = None
        self._request_body = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 (it lives until close)
        weakref.finalize(self, self._request_body.close)  # some test clients never call close
        self._start_response_args: tuple[Any, ...] | None = None
        self._content_length: int | None = None
        self._response_bytes = 0
        self._bytes_to_buffer = 0
        self._close_iterable: Callable[[], object] | None = None
        self._chunks: Iterator[bytes] | None = None
        self._is_finished = False
        self._unsent_chunks: deque[bytes] = deque()
        self._deferred_error: Exception | None = None

    def start(self, app: WSGIApplication, environ: WSGIEnvironment, body_bytes_max: int) -> Iterable[bytes]:
        """Read the request, and run the application up to the first part of its response."""
        try:
            if environ.get("HTTP_EXPECT", "").lower() == "100-continue":
                self._enter_guard()  # refuse a late request before its upload
                self._exit_guard()
            self._read_body(environ, body_bytes_max)
            self._enter_guard()
            result = app(environ, self._start_response)
            self._close_iterable = getattr(result, "close", None)
            if self._try_file_passthrough(result, environ.get("wsgi.file_wrapper")):
                self._yield_to_server()
                self._send_headers()
                return result
            self._chunks = iter(result)
            self._pull_chunks(read_all=isinstance(result, list | tuple) or getattr(result, "streaming", None) is False)
            self._send_headers()
        except BaseException as error:
            self._end(error)
            raise
        if type(result) in (list, tuple):
            self._request_body.close()
            return list(self._unsent_chunks)  # servers derive Content-Length from a list with one element
        return self

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            if not self._unsent_chunks and self._chunks is not None:
                self._resume_app()
                self._pull_chunks()
            self._send_headers()
        except BaseException as error:
            self._chunks = None
            if self._sharable_guard is None:
                self._end(error)
            self._yield_to_server()
            raise
        if not self._unsent_chunks:
            raise StopIteration
        return self._unsent_chunks.popleft()

    def close(self) -> None:
        self._end(None if self._chunks is None else GeneratorExit())
        error, self._deferred_error = self._deferred_error, None
        if error is not None:
            raise error

    def _end(self, error: BaseException | None) -> None:
        """Close the application's iterable, as WSGI requires even if the guard can no longer be entered."""
        with self._mutex:
            self._idle_since = None
            close, self._close_iterable, self._chunks = self._close_iterable, None, None
        with self._request_body, ExitStack() as stack:
            stack.callback(self._exit_guard, error)
            if close is not None:
                stack.callback(close)
                with suppress(TokenTooOld, TimeoutError):
                    self._resume_app()

    def _try_file_passthrough(self, result: Any, wrapper: object) -> bool:
        """Return whether the server may send ``result`` itself, as with sendfile. If so, take over its ``close``."""
        if (
            self._sharable_guard is None
            or self._unsent_chunks
            or not (isinstance(wrapper, type) and isinstance(result, wrapper))
        ):
            return False
        try:
            result.close = self.close  # type: ignore[attr-defined]
        except AttributeError:
            return False
        return True

    def _read_body(self, environ: WSGIEnvironment, size_max: int) -> None:
        length = parse_int_header(str(environ.get("CONTENT_LENGTH") or "").strip())
        is_terminated = environ.get("wsgi.input_terminated")
        is_chunked = "chunked" in environ.get("HTTP_TRANSFER_ENCODING", "").lower()
        if length is None and not is_terminated:
            if not is_chunked:
                return
            if isinstance(environ["wsgi.input"], BufferedReader):  # the bare connection, as under wsgiref
                raise Refusal(HTTPStatus.LENGTH_REQUIRED, "length-missing", "this server needs Content-Length")
        check_body_size(length or 0, size_max)
        size, limit = 0, size_max + 1 if length is None or is_terminated else length
        while size < limit and (chunk := environ["wsgi.input"].read(min(CHUNK_BYTES, limit - size))):
            size += len(chunk)
            self._request_body.write(chunk)
        check_body_size(size, size_max)
        if length is not None and size < length:
            detail = f"the request body must have {length} bytes, got {size}"
            raise Refusal(HTTPStatus.BAD_REQUEST, "body-incomplete", detail)
        self._request_body.seek(0)
        environ["wsgi.input"] = self._request_body

    def _enter_guard(self) -> None:
        """Check the token by entering a new guard, and note whether requests with the same token can share it."""
        guard = self._create_guard()
        self._sharable_guard = guard if isinstance(guard, SharableGuard) else None
        with refusing_if_busy():
            self._guard_stack.enter_context(guard)
        self._is_guarded = True

    def _exit_guard(self, error: BaseException | None = None) -> None:
        with self._mutex:
            self._is_guarded = False
            if self._watchdog_stop is not None:
                self._watchdog_stop.set()
                self._watchdog_stop = None
            if error is None:
                self._guard_stack.close()
            else:
                self._guard_stack.__exit__(type(error), error, error.__traceback__)

    def _yield_to_server(self) -> None:
        """Admit other requests with the same token, and start a thread that exits the guard if the server stalls."""
        with self._mutex:
            if self._sharable_guard is not None and self._is_guarded:
                self._sharable_guard.share()
                self._idle_since = time.monotonic()
                if self._watchdog_stop is None:
                    self._watchdog_stop = stop = threading.Event()
                    run = copy_context().run  # A guard that requests share finds this request's block by its context.
                    threading.Thread(
                        target=run, args=(self._run_watchdog, stop), name="holdfast-fencing", daemon=True
                    ).start()

    def _run_watchdog(self, stop: threading.Event) -> None:
        """Exit the guard if the WSGI server stops consuming the response, so that it cannot block newer tokens."""
        while not stop.wait(_IDLE_S / 2):
            with self._mutex:
                idle_s = 0 if self._idle_since is None else time.monotonic() - self._idle_since
                if stop.is_set() or idle_s <= _IDLE_S:
                    continue
                if not self._is_finished:
                    self._exit_guard()  # only the server's thread may close a generator that is still running
                elif idle_s > _CLOSE_WAIT_S or self._has_newer_token():
                    self._close_iterable_early()
                    self._exit_guard()

    def _has_newer_token(self) -> bool:
        try:
            self._sharable_guard.check()
        except (TokenTooOld, OSError, ValueError):
            return True
        return False

    def _resume_app(self) -> None:
        """Prepare to give control to the application. Raise ``TokenTooOld`` if a newer token has arrived."""
        with self._mutex:
            self._idle_since = None
        if self._sharable_guard is None:
            return
        if self._is_guarded:
            self._sharable_guard.check()
        else:
            self._guard_stack.enter_context(self._sharable_guard)
            self._is_guarded = True
            self._sharable_guard.share()

    def _pull_chunks(self, read_all: bool = False) -> None:
        """Take the next chunk from the application, or all of them if the response is known to be complete."""
        try:
            for chunk in self._chunks or ():
                self._queue_chunk(chunk)
                if not read_all and self._may_send:
                    self._yield_to_server()
                    return
        except Exception as error:
            if (
                self._response_bytes != self._content_length
                or self._sharable_guard is None
                or isinstance(error, TokenTooOld)
            ):
                raise
            self._deferred_error = error  # Send the complete response to the client first.
        self._chunks = None
        self._finish()

    def _finish(self) -> None:
        """End the guard after the last chunk, or keep it for ``close``, which runs the application's callbacks."""
        self._is_finished = True
        may_stall = self._unsent_chunks and self._response_bytes > _SOCKET_BUFFER_BYTES
        if self._close_iterable is None or self._sharable_guard is None or may_stall:
            self._close_iterable_early()
            self._exit_guard()
        else:
            self._yield_to_server()

    def _close_iterable_early(self) -> None:
        """Close the application's iterable inside the guard. Save any error until the server calls ``close``."""
        close, self._close_iterable = self._close_iterable, None
        try:
            if close is not None:
                close()
        except Exception as error:
            if self._sharable_guard is None:
                raise  # a transaction must roll back
            self._deferred_error = error

    @property
    def _may_send(self) -> bool:
        """Whether the chunks so far may be sent while the application has yet to finish."""
        return self._response_bytes != self._content_length and self._response_bytes >= self._bytes_to_buffer

    def _queue_chunk(self, chunk: bytes) -> None:
        if chunk or not self._unsent_chunks:
            self._unsent_chunks.append(chunk)
        self._response_bytes += len(chunk)

    def _start_response(
        self, status: str, headers: list[tuple[str, str]], exc_info: Any = None
    ) -> Callable[[bytes], object]:
        """Save the status and headers for later, and buffer the body if the guard may still have to commit."""
        self._start_response_args = (status, headers) if exc_info is None else (status, headers, exc_info)
        if self.has_responded:
            self._server_write = self._server_start_response(*self._start_response_args)  # raises if it is too late
        self._unsent_chunks.clear()
        self._response_bytes = 0
        lengths = (parse_int_header(str(value)) for name, value in headers if name.lower() == "content-length")
        self._content_length = next(lengths, None)
        if self._sharable_guard is None:
            self._bytes_to_buffer = bytes_to_buffer(
                {name.lower(): value for name, value in headers}.get("content-type")
            )
        return self._write

    def _send_headers(self) -> None:
        if not self.has_responded and self._start_response_args is not None:
            self.has_responded = True
            self._server_write = self._server_start_response(*self._start_response_args)

    def _write(self, chunk: bytes) -> None:
        """Implement WSGI's ``write`` callable, holding back chunks that must wait until the application finishes."""
        self._queue_chunk(chunk)
        if self._may_send:
            self._yield_to_server()
            try:
                self._send_headers()
                while self._unsent_chunks and self._server_write is not None:
                    self._server_write(self._unsent_chunks.popleft())
            finally:
                self._resume_app()
