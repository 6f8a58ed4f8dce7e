"""One connection of HTTP/1.1: httptools reads it, an ASGI application answers one request after the other."""

from __future__ import annotations

import asyncio
import logging
import re
import select
import time
from collections import deque
from collections.abc import Callable, Iterable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from random import getrandbits
from typing import Any, Final, cast

import msgspec
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser, parse_url
from starlette.types import ASGIApp, Message, Scope

from holdfast.errors import BadMessage, Overloaded
from holdfast.protocol.limits import BUSY_RETRY_MS, STALLED_S, UNFINISHED_S
from holdfast.protocol.stream import notice_silence
from holdfast.servers.connections import AddressLimit

from ..traces.recent import Trace
from ..traces.tracer import log_fields
from .problem_details import MEDIA_TYPE, ProblemDetails, details_of, plain_problem

HEADER_BYTES_MAX: Final = 16 << 10
FIRST_REQUEST_S: Final = 10.0
"""Within which a connection has to have sent the head of its first request."""
IDLE_S: Final = 75.0
PIPELINED_MAX: Final = 64
"""Requests behind one that is not answered yet; they are small, and each costs memory as soon as its head is read."""

_REQUEST_ID: Final = re.compile(rb"[!-~]{1,128}")
"""Both make the ids of requests that bring none."""

log = logging.getLogger("holdfast.router")


class HttpConnection(asyncio.Protocol):
    """Counted, and closed when a request that was begun does not end, or an answer is not taken."""

    def __init__(self, application: ASGIApp, address_limit: AddressLimit, others: set[HttpConnection]) -> None:
        """``others``: all that are open; this one joins them."""
        self._application = application
        self._address_limit = address_limit
        self._others = others
        self.loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self._origin: str | None = None
        """None while it is not counted."""
        self._scheme = "http"
        self._client: tuple[str, int] | None = None
        self._parser = _parser(self)
        self._is_reading = True
        self.drained: asyncio.Future[None] | None = None
        """Ends when the other end has taken what it was answered; None while nothing stands in the way."""
        self.stopping = False
        """Whether each answer is the last one."""
        self._exchanges: deque[Exchange] = deque()
        """The first is being answered."""
        self._task: asyncio.Task[None] | None = None
        self._incoming: Exchange | None = None
        """Whose body is coming, or has come last."""
        self._url = self._id = b""
        self._fields: list[tuple[bytes, bytes]] = []
        self._expects_continue = False
        self._goes_on = False
        """Whether the parser reads a head that we wrote ourselves: see :meth:`_go_on`."""
        self._messages = 0
        """Requests begun."""
        self._in_message = self._in_head = False
        """Whether the latest of them, or its head, has not ended."""
        self._head_bytes = 0
        """Of a head that has not ended, in whole reads."""
        self._unfinished: asyncio.TimerHandle | None = None
        """Runs while a request has been begun and not ended."""
        self._timed = 0
        """The request for which it runs."""
        self._stalled: asyncio.TimerHandle | None = None
        """Runs while there is more to write than the other end takes."""
        self._is_dropped = False
        """Whether this end has closed the connection during an answer."""
        self._idle: asyncio.TimerHandle | None = None
        self._idle_since = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        if peer:
            self._client = (str(peer[0]), int(peer[1]))
        origin = self._client[0] if self._client is not None else ""
        if not self._address_limit.enter(origin):
            self.transport.write(FULL)
            transport.close()
            return
        self._origin = origin
        self._others.add(self)
        notice_silence(transport)
        if transport.get_extra_info("sslcontext") is not None:
            self._scheme = "https"
        self.loop.call_later(FIRST_REQUEST_S, self._expect_request)

    def _expect_request(self) -> None:
        came = self._messages > 1 or (self._messages == 1 and not self._in_head)
        if not came and not self.transport.is_closing():
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._origin is None:
            return
        self._address_limit.leave(self._origin)
        self._origin = None
        self._others.discard(self)
        for timer in (self._unfinished, self._stalled, self._idle):
            if timer is not None:
                timer.cancel()
        self.resume_writing()
        exchanges, self._exchanges = self._exchanges, deque()
        # A timeout or an unreachable host says nothing about the other end, which may still be at work.
        hung_up = not self._is_dropped and (exc is None or isinstance(exc, ConnectionError))
        for exchange in exchanges:
            exchange.cut(hung_up=hung_up)
        # The parser refers to this object, too: else a cycle, and the collector looks at what is old very seldom.
        del self._parser
        self._incoming = None

    # What comes.

    def data_received(self, data: bytes) -> None:
        if self._origin is None:
            return
        # What belongs to this head: all of a read that began with it or within it. Of one that another request ended in
        # the rest is not counted, and a head that comes at once is looked at when it has (``application``).
        first = self._messages + (not self._in_message)
        self._feed(data)
        if self._in_head and self._messages == first:
            self._head_bytes += len(data)
            if self._head_bytes > HEADER_BYTES_MAX and not self.transport.is_closing():
                self._end(LONG_HEAD)
        if self._in_message or self._unfinished is not None:
            self._time_unfinished()

    def _feed(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            self._go_on(data[upgrade.args[0] :])
        except HttpParserError:
            self._end(UNREADABLE)

    def _go_on(self, rest: bytes) -> None:
        """The request asks for another protocol, as Java's does for HTTP/2. We stay with this one (RFC 9110, 7.8); but
        the parser leaves the body to whoever speaks the other, and begins anew behind the head. So another parser reads
        the body, behind a head that says no more than how long it is."""
        framing = [field for field in self._fields if field[0] in (b"content-length", b"transfer-encoding")]
        self._parser = _parser(self)
        self._goes_on = True
        self._feed(b"POST / HTTP/1.1\r\n%b\r\n" % b"".join(b"%b: %b\r\n" % field for field in framing))
        self._goes_on = False
        if rest and not self.transport.is_closing():
            self._feed(rest)

    def on_message_begin(self) -> None:
        if self._goes_on:
            return
        self._messages += 1
        self._in_message = self._in_head = True
        self._head_bytes = 0
        self._url = self._id = b""
        self._fields = []
        self._expects_continue = False

    def on_url(self, url: bytes) -> None:
        if not self._goes_on:
            self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._goes_on:
            return
        name = name.lower()
        self._fields.append((name, value))
        if name == b"expect" and value.lower() == b"100-continue":
            self._expects_continue = True
        elif name == b"x-request-id" and _REQUEST_ID.fullmatch(value):
            self._id = value

    def on_headers_complete(self) -> None:
        if self._goes_on:
            return
        self._in_head = False
        if len(self._exchanges) > PIPELINED_MAX:
            raise Overloaded("too many requests wait behind one that is not answered", BUSY_RETRY_MS)
        parser = self._parser
        version = parser.get_http_version()
        path, _, query = self._url.partition(b"?")
        if not path.startswith((b"/", b"*")):  # what proxies are asked; RFC 9112, 3.2.2, wants it understood
            url = parse_url(self._url)
            path, query = url.path or b"/", url.query or b""
        scope: dict[str, Any] = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": version,
            "method": parser.get_method().decode("ascii"),
            "scheme": self._scheme,
            "path": path.decode("ascii", "replace"),
            "raw_path": path,
            "query_string": query,
            "root_path": "",
            "headers": self._fields,
            "client": self._client,
            "server": None,
            "state": {},
        }
        exchange = self._incoming = Exchange(
            self,
            scope,
            self._id or b"%016x" % getrandbits(64),  # a counter would show a tenant how much the others ask
            keeps_alive=version != "1.0" and parser.should_keep_alive(),
            expects_continue=self._expects_continue,
        )
        scope["state"][EXCHANGE] = exchange
        self._exchanges.append(exchange)
        if len(self._exchanges) == 1:
            self._answer(exchange)
        else:
            self.pause_reading()

    def on_body(self, body: bytes) -> None:
        assert self._incoming is not None, "a body follows on a head"
        self._incoming.feed(body)

    def on_message_complete(self) -> None:
        if not self._goes_on and self._parser.should_upgrade():
            return  # so the parser says; the body is still to come
        self._in_message = False
        assert self._incoming is not None, "an end follows on a head"
        self._incoming.end()

    def pause_reading(self) -> None:
        if self._is_reading and not self.transport.is_closing():
            self._is_reading = False
            self.transport.pause_reading()

    def resume_reading(self) -> None:
        if not self._is_reading and not self.transport.is_closing():
            self._is_reading = True
            self.transport.resume_reading()

    # What is answered.

    def _answer(self, exchange: Exchange) -> None:
        self._task = self.loop.create_task(self._answered_by_application(exchange))

    async def _answered_by_application(self, exchange: Exchange) -> None:
        began = self.loop.time()
        try:
            await self._application(exchange.scope, exchange.receive, exchange.send)
        except Exception:
            log.exception("a request failed", extra=exchange.described(self.loop.time() - began))
        finally:
            if not exchange.answered:
                self.transport.close()

    def answered(self, *, keeps_alive: bool) -> None:
        """The first of the requests is."""
        if self.transport.is_closing():
            return
        self._exchanges.popleft()
        if not keeps_alive:
            self.transport.close()
            return
        self.resume_reading()
        if self._exchanges:
            self._answer(self._exchanges[0])
        else:
            self._idle_since = self.loop.time()
            if self._idle is None:
                self._idle = self.loop.call_later(IDLE_S, self._expect_another)
        if self._in_message or self._unfinished is not None:
            self._time_unfinished()

    def _expect_another(self) -> None:
        """One timer for many requests: they come and go far more often."""
        self._idle = None
        if self._exchanges or self._in_message or self.transport.is_closing():
            return
        left_s = self._idle_since + IDLE_S - self.loop.time()
        if left_s > 0:
            self._idle = self.loop.call_later(left_s, self._expect_another)
        else:
            self.transport.close()

    def write(self, data: bytes) -> None:
        self.transport.write(data)

    def _end(self, last_word: bytes) -> None:
        """What came cannot be answered, nor what comes after it."""
        # Nobody may take it for the answer to an earlier request, which perhaps was carried out.
        if not self._exchanges or (self._in_body and len(self._exchanges) == 1 and not self._exchanges[0].begun):
            self.transport.write(last_word)
        self._is_dropped = True
        self.transport.close()

    # What is begun has to end.

    @property
    def _in_body(self) -> bool:
        return self._in_message and not self._in_head

    def _time_unfinished(self) -> None:
        # What stands behind a request that is not answered yet has not begun.
        begun = self._in_body or (self._in_head and not self._exchanges)
        if self.transport.is_closing() or (begun and self._unfinished is not None and self._timed == self._messages):
            return
        if self._unfinished is not None:
            self._unfinished.cancel()
            self._unfinished = None
        if begun:
            self._timed = self._messages
            self._unfinished = self.loop.call_later(UNFINISHED_S, self._give_up)

    def _give_up(self) -> None:
        # Of a body that nobody has read nothing more is taken for now: it is not late.
        self._unfinished = None
        if not self._is_reading:
            self._time_unfinished()
        elif not self.transport.is_closing():
            self._is_dropped = True
            self.transport.close()

    # What is asked for has to be taken.

    def pause_writing(self) -> None:
        self.drained = self.loop.create_future()
        self._watch_over(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        drained, self.drained = self.drained, None
        if drained is not None:
            drained.set_result(None)
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None

    def _watch_over(self, unsent_bytes: int) -> None:
        self._stalled = self.loop.call_later(STALLED_S, self._expect_taken, unsent_bytes)

    def _expect_taken(self, before_bytes: int) -> None:
        unsent_bytes = self.transport.get_write_buffer_size()
        if unsent_bytes >= before_bytes:
            self._is_dropped = True
            self.transport.abort()
        else:
            self._watch_over(unsent_bytes)

    # The end of the router.

    @property
    def is_busy(self) -> bool:
        """Whether an answer is owed that has an end."""
        return bool(self._exchanges) and not self._exchanges[0].is_chunked

    def cancel(self) -> None:
        """What is being answered has taken too long: the application says so."""
        if self._task is not None:
            self._task.cancel()


def _parser(connection: HttpConnection) -> HttpRequestParser:
    parser = HttpRequestParser(connection)
    # Who asks for the end of the connection with one request may have sent others behind it: that one is answered.
    parser.set_dangerous_leniencies(lenient_data_after_close=True)
    return parser


def _last_word(phrase: str, details: ProblemDetails) -> bytes:
    body = msgspec.json.encode(details)
    fields = {"content-type": MEDIA_TYPE, "content-length": str(len(body)), "connection": "close", **details.headers}
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    return f"HTTP/1.1 {details.status} {phrase}\r\n{head}\r\n".encode() + body


FULL: Final = _last_word(
    "Service Unavailable", details_of(Overloaded("this router has too many connections", BUSY_RETRY_MS))
)
"""What one connection too many is told."""
UNREADABLE: Final = _last_word("Bad Request", details_of(BadMessage("this is not an HTTP/1.1 request")))
HEAD_TOO_LARGE: Final = plain_problem(
    431, "head-too-large", "The head of the request is too large", f"a head has at most {HEADER_BYTES_MAX} bytes"
)
LONG_HEAD: Final = _last_word("Request Header Fields Too Large", HEAD_TOO_LARGE)


EXCHANGE: Final = "exchange"
"""In the scope's ``state``: the :class:`Exchange`."""
TENANT: Final = "tenant"
"""There, too: the caller's tenant, once it is known."""
BODY_KEPT_BYTES: Final = 64 << 10
"""Of a body that nobody has read yet. While there is more, nothing is read from the connection."""
_STATUS: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus}
_BODILESS: Final = (204, 304)
_HUNG_UP: Final[int] = getattr(select, "POLLRDHUP", select.POLLHUP)
"""Linux tells of an end that was closed before it is read."""


class Exchange:
    """One request of HTTP/1.1 and its answer, as ASGI has them.

    ``request_id`` goes back with the answer, so that both ends can name it."""

    __slots__ = (
        "_body",
        "_connection",
        "_expects_continue",
        "_head",
        "_is_told_whole",
        "_keeps_alive",
        "_news",
        "_when_gone",
        "answered",
        "begun",
        "gone",
        "has_hung_up",
        "is_chunked",
        "request_id",
        "scope",
        "trace",
        "whole",
    )

    def __init__(
        self, connection: HttpConnection, scope: Scope, request_id: bytes, *, keeps_alive: bool, expects_continue: bool
    ) -> None:
        self._connection = connection
        self.scope = scope
        self.request_id = request_id
        self.trace: Trace | None = None
        self._keeps_alive = keeps_alive
        self._expects_continue = expects_continue
        self._body = bytearray()
        self._news: asyncio.Future[None] | None = None
        """Of the body or of the end, while the application waits for it."""
        self._is_told_whole = False
        self._head = b""
        """Of the answer, until it leaves in one piece with a body whose length it says."""
        self.is_chunked = False
        """Whether the answer comes piece by piece; most of those have no end."""
        self._when_gone: Callable[[], object] | None = None
        self.whole = False
        """Whether the request has come to its end, body and all."""
        self.begun = self.answered = False
        """Whether the answer was begun, and ended."""
        self.gone = self.has_hung_up = False
        """Whether the connection is no more, and whether the other end said so: it may live on, and not be heard."""

    def described(self, took_s: float) -> dict[str, object]:
        """For the log."""
        found = {
            "correlation_id": self.request_id.decode(),
            "latency_ms": round(took_s * 1000, 1),
            **log_fields(self.trace),
        }
        return {**found, "tenant_id": self.scope["state"][TENANT]} if TENANT in self.scope["state"] else found

    # What comes.

    def feed(self, body: bytes) -> None:
        if not self.answered:
            self._body += body
            if len(self._body) > BODY_KEPT_BYTES:
                self._connection.pause_reading()
            self._tell()

    def end(self) -> None:
        self.whole = True
        self._tell()

    def cut(self, *, hung_up: bool) -> None:
        """The connection is no more."""
        self.gone, self.has_hung_up = True, hung_up
        self._tell()
        if self._when_gone is not None:
            self._when_gone()

    def _tell(self) -> None:
        news, self._news = self._news, None
        if news is not None and not news.done():
            news.set_result(None)

    async def receive(self) -> Message:
        if self._expects_continue and not self.begun:
            self._expects_continue = False
            self._connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not (self.gone or self.answered or self._body or (self.whole and not self._is_told_whole)):
            self._connection.resume_reading()
            self._news = self._connection.loop.create_future()
            await self._news
        if self.gone or self.answered:
            return {"type": "http.disconnect"}
        body, self._body = bytes(self._body), bytearray()
        self._is_told_whole = self.whole
        return {"type": "http.request", "body": body, "more_body": not self.whole}

    # Whether anybody is there.

    @property
    def is_cut(self) -> bool:
        """Whether nobody is there to be answered, also when the loop has yet to hear that they hung up."""
        if self.gone or self._connection.transport.is_closing():
            return True
        ends = select.poll()
        ends.register(self._connection.transport.get_extra_info("socket").fileno(), _HUNG_UP)
        return bool(ends.poll(0))

    def when_gone(self, call: Callable[[], object] | None) -> None:
        """``call`` when the other end has hung up, at once if it has; None: no more."""
        self._when_gone = call
        if call is not None:
            # Who hangs up is heard of by reading, also when more stands behind this request than is read for now.
            self._connection.resume_reading()
            if self.gone:
                call()

    def expect_heard(self, within_ms: int) -> None:
        """The connection ends when what is sent arrives nowhere for so long."""
        notice_silence(self._connection.transport, within_ms)

    # What is answered.

    async def send(self, message: Message) -> None:
        if self._connection.drained is not None:
            # Not awaited itself: whoever is cancelled here would cancel it, and may have a last word to say.
            await asyncio.wait((self._connection.drained,))
        if self.gone:
            return
        if message["type"] == "http.response.start":
            self.begun = True
            self._head = self._head_of(message["status"], message.get("headers", ()))
            if self.is_chunked:
                self._connection.write(self._head)  # its first piece may take long
                self._head = b""
            return
        body: bytes = message.get("body", b"")
        ends = not message.get("more_body", False)
        if self.scope["method"] == "HEAD":
            body = b""
        elif self.is_chunked:
            body = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + (b"0\r\n\r\n" if ends else b"")
        self._connection.write(self._head + body)
        self._head = b""
        if ends:
            self.answered = True
            self._tell()
            self._connection.answered(keeps_alive=self._keeps_alive)

    def _head_of(self, status: int, fields: Iterable[tuple[bytes, bytes]]) -> bytes:
        lines = [_STATUS[status], _date(int(time.time())), b"x-request-id: %b\r\n" % self.request_id]
        has_length = False
        for name, value in fields:
            lines.append(b"%b: %b\r\n" % (name, value))
            if name == b"content-length":
                has_length = True
        if not has_length and status not in _BODILESS and self.scope["method"] != "HEAD":
            if self.scope["http_version"] == "1.0":
                self._keeps_alive = False  # whose clients take all until the end for the body
            else:
                self.is_chunked = True
                lines.append(b"transfer-encoding: chunked\r\n")
        if self._connection.stopping:
            self._keeps_alive = False
        if not self._keeps_alive:
            lines.append(b"connection: close\r\n")
        head = b"".join(lines)
        assert head.count(b"\n") == len(lines), "a header field is one line"
        return head + b"\r\n"


@lru_cache(1)
def _date(second: int) -> bytes:
    return f"date: {formatdate(second, usegmt=True)}\r\n".encode()
