"""One request of an HTTP/1.1 connection and its response, as the ASGI application sees them."""

from __future__ import annotations

import asyncio
import select
import time
from collections.abc import Callable, Iterable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final, Protocol

import msgspec
from starlette.types import Message, Scope

from holdfast.errors import Unavailable
from holdfast_common.protocol.stream import enable_keepalive

from ..traces.trace import Trace
from ..traces.tracer import log_fields
from ..turns import Owner
from . import asgi
from .problem_details import MEDIA_TYPE, details_of

EXCHANGE: Final = asgi.EXCHANGE
TENANT: Final = "tenant"
"""The key of the caller's tenant in ``scope["state"]``. It is set after authentication."""
BODY_BUFFER_BYTES: Final = 64 << 10
"""The amount of unread body data to buffer. Above it, the connection pauses reading."""
_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus}
_BODILESS: Final = (204, 304)
_HUNG_UP: Final[int] = getattr(select, "POLLRDHUP", select.POLLHUP)
"""The poll event for a closed peer. On Linux it is reported before the remaining data has been read."""


class Carrier(Protocol):
    """The connection that carries an exchange. ``connection`` implements it."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    drain_waiter: asyncio.Future[None] | None
    closes_after_response: bool

    def assign(self, tenant: int) -> None: ...
    def exempt(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def write(self, data: bytes) -> None: ...
    def on_response_complete(self, *, keeps_alive: bool) -> None: ...


class Exchange:
    """One HTTP/1.1 request and its response, which are read and written as ASGI messages.

    The response carries ``request_id``, so that client and router can refer to the request by the same id.
    """

    __slots__ = (
        "_body",
        "_body_delivered",
        "_connection",
        "_disconnect_callback",
        "_expects_continue",
        "_head",
        "_keeps_alive",
        "_last_message",
        "_wakeup",
        "disconnected",
        "has_hung_up",
        "is_chunked",
        "owner",
        "request_complete",
        "request_id",
        "response_complete",
        "response_started",
        "scope",
        "trace",
        "waited_s",
    )

    def __init__(
        self, connection: Carrier, scope: Scope, request_id: bytes, *, keeps_alive: bool, expects_continue: bool
    ) -> None:
        self._connection = connection
        self.scope = scope
        self.request_id = request_id
        self.trace: Trace | None = None
        self.owner: Owner = ""
        """The tenant or address whose turn the request takes."""
        self.waited_s = 0.0
        """The time for which the request has waited for turns."""
        self._keeps_alive = keeps_alive
        self._expects_continue = expects_continue
        self._body = bytearray()
        self._wakeup: asyncio.Future[None] | None = None
        """The future on which ``receive`` waits for more body data or for the end of the request."""
        self._body_delivered = False
        self._head = b""
        """The response headers. They are held back so that they can be sent in one write with a body of known
        length."""
        self._last_message: Message | None = None
        """The end of the response, while it waits to be written."""
        self.is_chunked = False
        """True if the response uses chunked encoding. Most such responses are open-ended event streams."""
        self._disconnect_callback: Callable[[], object] | None = None
        self.request_complete = False
        """True once the whole request, including its body, has been received."""
        self.response_started = self.response_complete = False
        """``response_started`` becomes true when the response starts, and ``response_complete`` when the response is
        complete."""
        self.disconnected = self.has_hung_up = False
        """Two flags: ``disconnected`` is true once the connection is closed, and ``has_hung_up`` is true if the client
        closed it. A client that has merely become unreachable may still be running."""

    def set_tenant(self, tenant: int) -> None:
        """Record the request's tenant. Raise ``Overloaded`` if it has too many connections."""
        self.scope["state"][TENANT] = tenant
        self._connection.assign(tenant)

    def log_context(self, elapsed_s: float) -> dict[str, object]:
        """Return the log fields that describe this request."""
        fields = {
            "correlation_id": self.request_id.decode(),
            "latency_ms": round(elapsed_s * 1000, 1),
            **log_fields(self.trace),
        }
        return {**fields, "tenant_id": self.scope["state"][TENANT]} if TENANT in self.scope["state"] else fields

    # Reading the request.

    @property
    def buffered_bytes(self) -> int:
        return len(self._body)

    def feed(self, body: bytes) -> None:
        if not self.response_complete:
            self._body += body
            if len(self._body) > BODY_BUFFER_BYTES:
                self._connection.pause_reading()
            self._wake()

    def end(self) -> None:
        self.request_complete = True
        self._wake()

    def on_disconnect(self, *, hung_up: bool) -> None:
        """Record that the connection has closed, and notify the application."""
        self.disconnected, self.has_hung_up = True, hung_up
        self._wake()
        if self._disconnect_callback is not None:
            self._disconnect_callback()

    def _wake(self) -> None:
        wakeup, self._wakeup = self._wakeup, None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)

    def take_whole_body(self, bytes_max: int) -> bytes | None:
        """Return the body if it has arrived and is not too large. Otherwise, use :meth:`read`."""
        if not self.request_complete or self.disconnected or self._expects_continue or len(self._body) > bytes_max:
            return None
        body, self._body, self._body_delivered = bytes(self._body), bytearray(), True
        return body

    def read(self) -> Message | asyncio.Future[None]:
        """Return the next message, or a future after which to try again."""
        if self._expects_continue and not self.response_started and not self.disconnected:
            self._expects_continue = False
            self._connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if not (
            self.disconnected
            or self.response_complete
            or self._body
            or (self.request_complete and not self._body_delivered)
        ):
            wakeup = self._wakeup = self._connection.loop.create_future()
            self._connection.resume_reading()
            return wakeup
        if self.disconnected or self.response_complete:
            return {"type": "http.disconnect"}
        body, self._body = bytes(self._body), bytearray()
        self._body_delivered = self.request_complete
        return {"type": "http.request", "body": body, "more_body": not self.request_complete}

    # Detecting a disconnect.

    @property
    def is_peer_closed(self) -> bool:
        """True if the client can no longer receive a response, even if the event loop has not noticed the hang-up
        yet."""
        if self.disconnected or self._connection.transport.is_closing():
            return True
        poller = select.poll()
        poller.register(self._connection.transport.get_extra_info("socket").fileno(), _HUNG_UP)
        return bool(poller.poll(0))

    def set_disconnect_callback(self, callback: Callable[[], object] | None) -> None:
        """Register a callback for when the connection closes, or clear it with None. If the connection is already
        closed, the callback runs immediately."""
        self._disconnect_callback = callback
        if callback is not None:
            # A hang-up is only detected by reading, so resume reading even if pipelined requests have paused it.
            self._connection.resume_reading()
            if self.disconnected:
                callback()

    def set_ack_timeout(self, within_ms: int) -> None:
        """Close the connection if sent data stays unacknowledged for ``within_ms``."""
        enable_keepalive(self._connection.transport, within_ms)

    def exempt_connection(self) -> None:
        """Let the connection stay for this response even if its tenant has no room for it."""
        self._connection.exempt()

    # Writing the response.

    @property
    def drain_waiter(self) -> asyncio.Future[None] | None:
        return self._connection.drain_waiter

    def finish_soon(self, message: Message) -> None:
        """Write the end of the response and call its ``on_delivery`` by the next iteration, even after a disconnect.

        Responses that are ready together take less CPU time if they are sent together.
        """
        self._last_message = message
        self._connection.loop.call_soon(self.flush)

    def flush(self) -> None:
        message, self._last_message = self._last_message, None
        if message is not None:
            try:
                self._deliver(message)
            finally:
                self.close_if_unanswered()

    def _deliver(self, message: Message) -> None:
        is_delivered = True
        if on_delivery := message["on_delivery"]:
            is_delivered = not self.is_peer_closed
            on_delivery(is_delivered)
        self.write(message if is_delivered else _refusal_instead_of(message))

    def close_if_unanswered(self) -> None:
        if not self.response_complete and self._last_message is None:
            self._connection.transport.close()

    def write(self, message: Message) -> None:
        if self.disconnected:
            return
        if message["type"] == "http.response.start":
            self.response_started = True
            self._head = self._encode_head(message["status"], message.get("headers", ()), message.get("head", b""))
            if self.is_chunked:
                self._connection.write(self._head)  # The first chunk may be a long time away.
                self._head = b""
            if "body" not in message:
                return
        body: bytes = message.get("body", b"")
        is_last = not message.get("more_body", False)
        if self.scope["method"] == "HEAD":
            body = b""
        elif self.is_chunked:
            body = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + (b"0\r\n\r\n" if is_last else b"")
        self._connection.write(self._head + body)
        self._head = b""
        if is_last:
            self.response_complete = True
            self._wake()
            self._connection.on_response_complete(keeps_alive=self._keeps_alive)

    def _encode_head(self, status: int, headers: Iterable[tuple[bytes, bytes]], encoded: bytes) -> bytes:
        lines = [_STATUS_LINES[status], _date_header(int(time.time())), b"x-request-id: %b\r\n" % self.request_id]
        has_length = bool(encoded)
        for name, value in headers:
            lines.append(b"%b: %b\r\n" % (name, value))
            if name == b"content-length":
                has_length = True
        if not has_length and status not in _BODILESS and self.scope["method"] != "HEAD":
            if self.scope["http_version"] == "1.0":
                self._keeps_alive = False  # HTTP/1.0 clients read the body until the connection closes.
            else:
                self.is_chunked = True
                lines.append(b"transfer-encoding: chunked\r\n")
        if self._connection.closes_after_response:
            self._keeps_alive = False
        if not self._keeps_alive:
            lines.append(b"connection: close\r\n")
        head = b"".join(lines)
        assert head.count(b"\n") == len(lines), "a header must not contain a line break"
        return head + encoded + b"\r\n"


def _refusal_instead_of(message: Message) -> Message:
    """Return the error that replaces a grant that is undone, because a half-closed client may still read."""
    error = Unavailable("the client closed its side of the connection: keep it open until the response")
    details = msgspec.structs.replace(details_of(error), definite=False)
    body = msgspec.json.encode(details)
    if message["type"] == "http.response.body":  # Heartbeats have started an event stream.
        return {**message, "body": b"event: problem\ndata: %b\n\n" % body}
    fields = {"content-type": MEDIA_TYPE, "content-length": len(body), **details.headers}
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode()
    return {**message, "status": details.status, "head": head, "body": body}


@lru_cache(1)
def _date_header(second: int) -> bytes:
    return f"date: {formatdate(second, usegmt=True)}\r\n".encode()
