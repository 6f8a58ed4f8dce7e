"""The stream: length-prefixed messages over one TCP or TLS connection.

Header, little endian: ``u32`` body length, ``u8`` kind, ``u16`` group, ``u32`` request id. The splitter is pure; the
:class:`Connection` is the one asyncio protocol that SDK, router and nodes share. What connections gathered in one turn
of the event loop leaves at its end (:class:`TurnEnd`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar, cast
from weakref import WeakKeyDictionary, ref

from holdfast.protocol.errors import BadMessage, TooLarge
from holdfast.protocol.frames import UNREADABLE, encode
from holdfast.protocol.limits import (
    CLOSING_S,
    KEEPALIVE_IDLE_S,
    KEEPALIVE_INTERVAL_S,
    KEEPALIVE_PROBES,
    LINK_LOOK_S,
    LINK_SILENT_LOOKS,
    MESSAGE_BYTES_MAX,
    STALLED_S,
    UNACKNOWLEDGED_MS_MAX,
    UNFINISHED_S,
)
from holdfast.protocol.messages import Msg, refusal_of
from holdfast.protocol.tls import ALPN

_HEADER: Final = struct.Struct("<IBHI")
HEADER_BYTES: Final = _HEADER.size
_KIND_MAX: Final = 63
_KEEPALIVE: Final = {
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_S,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_S,
    "TCP_KEEPINTVL": KEEPALIVE_INTERVAL_S,
    "TCP_KEEPCNT": KEEPALIVE_PROBES,
}
"""Options of TCP by name; no platform has them all."""
_EXPECTED: Final = (
    f"is the peer speaking another protocol? This is {ALPN} (docs/internals/protocol.md), which begins with HELLO"
)

AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.Protocol)

Message = tuple[int, int, int, bytes]
"""(kind, group, request id, body)."""


def pack(kind: int, group: int, request: int, body: bytes) -> bytes:
    """One message, ready for the wire."""
    return _HEADER.pack(len(body), kind, group, request) + body


def _out_of_step(size: int, kind: int, header: bytes) -> BadMessage | TooLarge:
    """Why this is no header. The other ports of a router are known by how they begin to speak."""
    # HTTP/2, and with it gRPC, begins with SETTINGS: a frame of type 4 without flags, on stream 0.
    other = "HTTP" if header.startswith(b"HTTP/") else "gRPC" if header[3:9] == b"\4\0\0\0\0\0" else ""
    if other:
        return BadMessage(
            f"this port is for {other}; the same router has another for SDKs, 8420 unless told otherwise: "
            "holdfast://host:8420"
        )
    if not 0 < kind <= _KIND_MAX:
        return BadMessage(f"no message has kind {kind}: {_EXPECTED}")
    return TooLarge(f"a message has at most {MESSAGE_BYTES_MAX} bytes; the header announces {size}: {_EXPECTED}")


def open_socket(host: str, port: int, limit_s: float) -> socket.socket:
    """Connected. A port of 0 says that ``host`` is the path of an agent's socket."""
    if port:
        return socket.create_connection((host, port), limit_s)
    opened = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        opened.settimeout(limit_s)
        opened.connect(host)
    except BaseException:
        opened.close()
        raise
    return opened


class Splitter:
    """Cuts a byte stream into messages. Holds at most one unfinished message.

    A body longer than ``body_bytes_max`` is skipped without being kept and handed out as ``None``, so that the
    receiver can refuse it and keep the connection. A header that cannot be (an unknown kind, a length over
    ``MESSAGE_BYTES_MAX``) raises :class:`BadMessage` or :class:`TooLarge`: the stream is out of step and must end.
    """

    __slots__ = ("_buffer", "_skip", "_wanted", "body_bytes_max", "unfinished")

    def __init__(self, body_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._wanted = HEADER_BYTES
        """What the buffer must hold before another look at it is worth while."""
        self._skip = 0
        self.body_bytes_max = body_bytes_max
        """May be changed between two messages."""
        self.unfinished = False
        """Whether a message has begun and not ended."""

    @property
    def rest(self) -> bytes | None:
        """What has come of an unfinished message; None when it was not kept."""
        return None if self._skip else bytes(self._buffer)

    def feed(self, data: bytes) -> Iterator[tuple[int, int, int, bytes | None]]:
        """Messages completed by ``data``."""
        if self._skip:
            taken = min(self._skip, len(data))
            self._skip -= taken
            data = data[taken:]
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self._wanted:
                # Whoever trickles a large body in costs an append each time, not a copy of all that is held.
                return
            data = bytes(buffer)
            buffer.clear()
        self._wanted = HEADER_BYTES
        at, end = 0, len(data)
        while end - at >= HEADER_BYTES:
            size, kind, group, request = _HEADER.unpack_from(data, at)
            if not 0 < kind <= _KIND_MAX or size > MESSAGE_BYTES_MAX:
                raise _out_of_step(size, kind, data[at : at + HEADER_BYTES])
            start = at + HEADER_BYTES
            if size > self.body_bytes_max:
                present = min(size, end - start)
                self._skip = size - present
                at = start + present
                yield kind, group, request, None
                continue
            if end - start < size:
                self._wanted = HEADER_BYTES + size
                break
            at = start + size
            yield kind, group, request, data[start:at]
        if at < end:
            buffer += data[at:]
        self.unfinished = at < end or self._skip > 0


def notice_silence(transport: asyncio.BaseTransport, unacknowledged_ms: int = UNACKNOWLEDGED_MS_MAX) -> None:
    """Have the kernel end this connection when the peer's machine vanishes without a word, or acknowledges nothing of
    what it was sent for so long."""
    stream = transport.get_extra_info("socket")
    if stream is None or stream.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # The peer may be gone by now, and some kernels refuse options then.
    with contextlib.suppress(OSError):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (_KEEPALIVE | {"TCP_USER_TIMEOUT": unacknowledged_ms}).items():
            option = getattr(socket, name, None)
            if option is not None:
                stream.setsockopt(socket.IPPROTO_TCP, option, value)


class TurnEnd:
    """What was put off to the end of a turn of the event loop is done, then connections send what they gathered.

    One callback does it all. Were each a callback of its own, in turn, the loop would ask the system for news between
    them: a system call each, and everybody's messages later. Get that of the running loop by :func:`turn_end`. What
    fails is told to the loop, and the rest is done."""

    __slots__ = ("__weakref__", "_loop", "_work", "flushes", "is_scheduled")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.is_scheduled = False
        self._work: list[Callable[[], None]] = []
        self.flushes: list[Callable[[], None]] = []
        """Called after all work of this turn, also of the work's own. Who adds one sees that it is scheduled."""

    def put_off(self, work: Callable[[], None]) -> None:
        """Call it when all that has come in this turn was heard. Put off during such work it belongs to the next."""
        self._work.append(work)
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._end)

    def schedule(self) -> None:
        """For who has added to ``flushes``."""
        self.is_scheduled = True
        self._loop.call_soon(self._end)

    def _end(self) -> None:
        calls, self._work = self._work[::-1], []
        flushing = False
        try:
            while True:
                while calls:
                    call = calls.pop()  # from the last on; what was begun is no longer in it
                    try:
                        call()
                    except Exception as error:  # noqa: BLE001 - it would keep back what others have to send
                        self._loop.call_exception_handler({"message": "the end of a turn failed", "exception": error})
                if flushing:
                    return
                calls, self.flushes, flushing = self.flushes[::-1], [], True
        finally:
            # Something is left when an interrupt came in between, or when work put off more.
            (self.flushes if flushing else self._work)[:0] = calls[::-1]
            self.is_scheduled = False
            if self._work or self.flushes:
                self.schedule()


_ENDS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ref[TurnEnd]]] = WeakKeyDictionary()
"""Those that anybody holds. Neither loop nor end is kept: connections that were left open refer to both."""


def turn_end() -> TurnEnd:
    """Of the running loop."""
    loop = asyncio.get_running_loop()
    known = _ENDS.get(loop)
    found = known() if known is not None else None
    if found is None:
        found = TurnEnd(loop)
        _ENDS[loop] = ref(found)
    return found


class Connection(asyncio.Protocol):
    """One connection. Messages written in one turn of the loop leave in one system call.

    ``on_message(connection, kind, group, request, body)`` gets ``None`` as body of a message over ``body_bytes_max``;
    ``on_closed(connection, error)`` is called exactly once. ``paused`` says that the peer reads slower than we write,
    and ``on_flow(connection)`` hears of each change of it. More than ``unsent_bytes_max`` waiting to be sent ends the
    connection, for memory is bounded; so does, with ``patient=False``, a peer that takes nothing of it for
    ``STALLED_S`` or does not end a message in ``UNFINISHED_S``. A stream that is out of step is answered with REFUSED
    and closed; what comes after :meth:`close` is not dispatched.
    """

    def __init__(
        self,
        on_message: Callable[[Connection, int, int, int, bytes | None], None],
        on_closed: Callable[[Connection, Exception | None], None],
        *,
        on_open: Callable[[Connection], None] | None = None,
        body_bytes_max: int = MESSAGE_BYTES_MAX,
        unsent_bytes_max: int = 4 * MESSAGE_BYTES_MAX,
        on_flow: Callable[[Connection], None] | None = None,
        patient: bool = True,
    ) -> None:
        self._on_message = on_message
        self._on_closed = on_closed
        self._on_open = on_open
        self._splitter = Splitter(body_bytes_max)
        self._unsent_bytes_max = unsent_bytes_max
        self._on_flow = on_flow
        self._patient = patient
        self._written = self._taken = 0
        """Bytes given to the transport; and how many of them had left it at the last look at a peer that takes none."""
        self._messages = 0
        self.receivers: dict[int, Callable[[int, int, bytes], None]] = {}
        """By kind of message, who gets it without ``on_message``: (group, request, body). What they cannot decode ends
        the connection."""
        self._unfinished_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        self._outbox: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self._turn_end = turn_end()
        self.transport: asyncio.Transport | None = None
        self._closing = False
        self._error: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._heard = False
        """Whether anything came since the last look; a mark costs less at each read than a clock."""
        self._silent_looks = 0
        self.paused = False
        self.closed = False
        self.peer = ""

    @property
    def received(self) -> int:
        """Messages, since it was opened."""
        return self._messages

    @property
    def has_unsent(self) -> bool:
        """Whether something has yet to leave for the peer."""
        return bool(self._outbox) or (self.transport is not None and self.transport.get_write_buffer_size() > 0)

    @property
    def unfinished(self) -> bytes | None:
        """As :attr:`Splitter.rest`."""
        return self._splitter.rest

    @property
    def body_bytes_max(self) -> int:
        return self._splitter.body_bytes_max

    @body_bytes_max.setter
    def body_bytes_max(self, limit: int) -> None:
        """From the next message on, also of the same read."""
        self._splitter.body_bytes_max = limit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.peer = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else str(peer)
        if self._on_open is not None:
            self._on_open(self)

    def keep_alive(self) -> None:
        """As :func:`notice_silence`."""
        assert self.transport is not None
        notice_silence(self.transport)

    def data_received(self, data: bytes) -> None:
        self._heard = True
        on_message, receivers, splitter = self._on_message, self.receivers, self._splitter
        messages: Iterable[tuple[int, int, int, bytes | None]] = ()
        if not splitter.unfinished and len(data) >= HEADER_BYTES:
            size, kind, group, request = _HEADER.unpack_from(data)
            if size == len(data) - HEADER_BYTES and size <= splitter.body_bytes_max and 0 < kind <= _KIND_MAX:
                messages = ((kind, group, request, data[HEADER_BYTES:]),)  # one whole message, as nearly always
        try:
            for kind, group, request, body in messages or splitter.feed(data):
                if self._closing:
                    return
                self._messages += 1
                if kind in receivers and body is not None:
                    receivers[kind](group, request, body)
                else:
                    on_message(self, kind, group, request, body)
        except (BadMessage, TooLarge) as error:
            self.send(Msg.REFUSED, 0, 0, encode(refusal_of(error)))
            self.close(error)
            return
        except UNREADABLE as error:
            self.abort(BadMessage(f"it sent an invalid message: {error}"))
            return
        if not self._patient and self._unfinished_timer is None and self._splitter.unfinished and not self._closing:
            self._expect_end_of_message()

    def watch(self) -> None:
        """From now on say PING at times, and abort with a ``TimeoutError`` when the peer is silent for too long.

        Both ends say it, whatever else they send: an answer to the PING of one that sends much and hears little would
        come late, behind all that it sent. Looks are counted, not seconds: a process that was stopped or busy for long
        reads what has come meanwhile before its next look, and does not take its own silence for the peer's.
        """
        self._heard = True
        self._timer = self._loop.call_later(LINK_LOOK_S, self._look)

    def _look(self) -> None:
        self._silent_looks = 0 if self._heard else self._silent_looks + 1
        self._heard = False
        if self._silent_looks >= LINK_SILENT_LOOKS:
            self.abort(TimeoutError(f"nothing was heard from it for {LINK_SILENT_LOOKS * LINK_LOOK_S:g} s"))
            return
        self.send(Msg.PING, 0, 0, b"")
        self._timer = self._loop.call_later(LINK_LOOK_S, self._look)

    def pause_writing(self) -> None:
        self.paused = True
        if not self._patient:
            self._taken = self._gone()
            self._stall_timer = self._loop.call_later(STALLED_S, self._look_for_progress)
        if self._on_flow is not None:
            self._on_flow(self)

    def resume_writing(self) -> None:
        self.paused = False
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        if self._on_flow is not None:
            self._on_flow(self)

    def _gone(self) -> int:
        assert self.transport is not None
        return self._written - self.transport.get_write_buffer_size()

    def _look_for_progress(self) -> None:
        before, self._taken = self._taken, self._gone()
        if self._taken <= before:
            self.abort(TooLarge(f"the peer read none of its answers in {STALLED_S:g} s"))
        else:
            self._stall_timer = self._loop.call_later(STALLED_S, self._look_for_progress)

    def _expect_end_of_message(self) -> None:
        """From now on: of the one that has begun. One timer for as many messages as come in its time."""
        self._unfinished_timer = self._loop.call_later(UNFINISHED_S, self._look_for_end_of_message, self._messages)

    def _look_for_end_of_message(self, messages: int) -> None:
        self._unfinished_timer = None
        if not self._splitter.unfinished:
            return
        if self._messages == messages:
            self.abort(TooLarge(f"the peer did not finish a message in {UNFINISHED_S:g} s"))
        else:
            self._expect_end_of_message()

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish(exc)

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """Queue one message for this turn of the loop. Nothing happens on a closed or closing connection."""
        if self._closing:
            return
        outbox = self._outbox
        if not outbox:
            end = self._turn_end
            end.flushes.append(self.flush)
            if not end.is_scheduled:
                end.schedule()
        outbox.append(_HEADER.pack(len(body), kind, group, request))
        outbox.append(body)

    def send_now(self, kind: int, group: int, request: int, body: bytes) -> None:
        """As :meth:`send`, with all that is queued, and not only at the end of this turn."""
        if not self._closing:
            self._outbox += (_HEADER.pack(len(body), kind, group, request), body)
            self.flush()

    def flush(self) -> None:
        """Hand what is queued to the transport now, not at the end of this turn."""
        outbox, self._outbox = self._outbox, []
        if self._closing or self.transport is None or not outbox:
            return
        data = b"".join(outbox)
        self._written += len(data)
        self.transport.write(data)
        if self.paused and self.transport.get_write_buffer_size() > self._unsent_bytes_max:
            self.abort(TooLarge("the peer does not read its answers"))

    def close(self, error: Exception | None = None) -> None:
        """Send what is queued and close; a peer that does not take it within ``CLOSING_S`` does not get it."""
        if self._closing or self.transport is None:
            return
        self.flush()
        if not self._closing:
            self._closing, self._error = True, error
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(CLOSING_S, self.abort)
            self.transport.close()

    def abort(self, error: Exception | None = None) -> None:
        """Close at once; what is unsent is lost."""
        if self.transport is not None:
            self.transport.abort()
        self._finish(error)

    def _finish(self, error: Exception | None) -> None:
        if self.closed:
            return
        self.closed = self._closing = True
        for timer in (self._timer, self._stall_timer, self._unfinished_timer):
            if timer is not None:
                timer.cancel()
        self._outbox.clear()
        self.receivers.clear()
        self._on_closed(self, self._error or error)


async def open_connection(
    make: Callable[[], AnyProtocol], host: str, port: int, tls: ssl.SSLContext | None, name: str
) -> AnyProtocol:
    """Connected. A port of 0 says that ``host`` is the path of an agent's socket, which needs no TLS; ``name``: whose
    certificate is expected."""
    loop = asyncio.get_running_loop()
    if port:
        _, connection = await loop.create_connection(make, host, port, ssl=tls, server_hostname=name if tls else None)
    else:
        _, connection = await loop.create_unix_connection(make, host)
    return connection
