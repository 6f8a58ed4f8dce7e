"""The stream protocol: length-prefixed messages over one TCP or TLS connection.

The header is little endian: ``u32`` body length, ``u8`` kind, ``u16`` group and ``u32`` request id. :class:`Splitter`
parses it without doing I/O. :class:`Connection` is the asyncio protocol that the SDK, routers and nodes share. Messages
queued during one turn (iteration) of the event loop are sent together at its end (:class:`TurnEnd`).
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

from holdfast.protocol._compiling import mypyc_attr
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
from holdfast.protocol.security.tls import ALPN

_HEADER: Final = struct.Struct("<IBHI")
HEADER_BYTES: Final = _HEADER.size
_KIND_MAX: Final = 63
_KEEPALIVE: Final = {
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_S,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_S,
    "TCP_KEEPINTVL": KEEPALIVE_INTERVAL_S,
    "TCP_KEEPCNT": KEEPALIVE_PROBES,
}
"""The TCP keepalive options by name. No platform supports all of them."""
_EXPECTED: Final = (
    f"is the peer speaking another protocol? This is {ALPN} (docs/internals/protocol.md), which begins with HELLO"
)

AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.Protocol)

Message = tuple[int, int, int, bytes]
"""(kind, group, request id, body)."""


def pack(kind: int, group: int, request: int, body: bytes) -> bytes:
    """Return one message, encoded with its header."""
    return _HEADER.pack(len(body), kind, group, request) + body


def _out_of_step(size: int, kind: int, header: bytes) -> BadMessage | TooLarge:
    """Return the error for an invalid header. It recognizes a peer that speaks HTTP or gRPC by its first bytes."""
    # HTTP/2, and with it gRPC, begins with SETTINGS: a frame of type 4 without flags, on stream 0.
    other = "HTTP" if header.startswith(b"HTTP/") else "gRPC" if header[3:9] == b"\4\0\0\0\0\0" else ""
    if other:
        return BadMessage(
            f"this port is for {other}; SDKs use another port of the same router, by default 8420: holdfast://host:8420"
        )
    if not 0 < kind <= _KIND_MAX:
        return BadMessage(f"unknown message kind {kind}: {_EXPECTED}")
    return TooLarge(f"a message must be at most {MESSAGE_BYTES_MAX} bytes, got a header for {size}: {_EXPECTED}")


def open_socket(host: str, port: int, limit_s: float) -> socket.socket:
    """Return a connected socket. If ``port`` is 0, ``host`` is the path of an agent's Unix socket."""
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
    """Splits a byte stream into messages. It buffers at most one incomplete message.

    A body longer than ``body_bytes_max`` is discarded and yielded as ``None``, so that the receiver can reject it and
    keep the connection. An impossible header (an unknown kind, or a length over ``MESSAGE_BYTES_MAX``) raises
    :class:`BadMessage` or :class:`TooLarge`. The stream is then out of sync and must be closed.
    """

    __slots__ = ("_buffer", "_skip", "_wanted", "body_bytes_max", "unfinished")

    def __init__(self, body_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._wanted = HEADER_BYTES
        """The number of bytes that the buffer needs before parsing is attempted again."""
        self._skip = 0
        self.body_bytes_max = body_bytes_max
        """The largest body that is kept. It may be changed between two messages."""
        self.unfinished = False
        """Whether a message has been received only in part."""

    @property
    def rest(self) -> bytes | None:
        """The bytes received so far of an incomplete message, or None if they are being discarded."""
        return None if self._skip else bytes(self._buffer)

    def feed(self, data: bytes) -> Iterator[tuple[int, int, int, bytes | None]]:
        """Add received data, and yield the messages that it completes."""
        if self._skip:
            taken = min(self._skip, len(data))
            self._skip -= taken
            data = data[taken:]
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self._wanted:
                # A large body that arrives in small pieces then costs one append per piece, not a full copy.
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
    """Make the kernel close the connection if the peer's machine disappears or stops acknowledging data."""
    stream = transport.get_extra_info("socket")
    if stream is None or stream.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # The peer may have disconnected already, in which case some kernels reject socket options. uvloop raises
    # ValueError if it has closed the socket.
    with contextlib.suppress(OSError, ValueError):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (_KEEPALIVE | {"TCP_USER_TIMEOUT": unacknowledged_ms}).items():
            option = getattr(socket, name, None)
            if option is not None:
                stream.setsockopt(socket.IPPROTO_TCP, option, value)


# Instances are referenced weakly. When mypyc frees an instance of a native class, it corrupts such references.
@mypyc_attr(native_class=False)
class TurnEnd:
    """Runs deferred work at the end of an event loop turn, and then flushes the connections.

    A single callback does all of it. With separate callbacks, the loop would poll for I/O between them, which costs a
    system call each and delays all messages. An exception is reported to the loop and does not stop the remaining work.
    :func:`turn_end` returns the instance for the running loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.is_scheduled = False
        self._work: list[Callable[[], None]] = []
        self.flushes: list[Callable[[], None]] = []
        """The callbacks that run after all other work of this event loop turn. After adding one, call
        :meth:`schedule`."""

    def put_off(self, work: Callable[[], None]) -> None:
        """Run ``work`` after the input of this event loop turn has been handled.

        If ``work`` itself defers more work, that runs in the next turn.
        """
        self._work.append(work)
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._end)

    def schedule(self) -> None:
        """Schedule the end of the turn. Call this after adding to ``flushes``."""
        self.is_scheduled = True
        self._loop.call_soon(self._end)

    def _end(self) -> None:
        calls, self._work = self._work[::-1], []
        flushing = False
        try:
            while True:
                while calls:
                    call = calls.pop()  # The list is reversed, so it keeps only unstarted calls.
                    try:
                        call()
                    except Exception as error:  # noqa: BLE001 - must not block other connections
                        self._loop.call_exception_handler({"message": "the end of a turn failed", "exception": error})
                if flushing:
                    return
                calls, self.flushes, flushing = self.flushes[::-1], [], True
        finally:
            # Calls remain if an interrupt occurred, or if the work deferred more work.
            (self.flushes if flushing else self._work)[:0] = calls[::-1]
            self.is_scheduled = False
            if self._work or self.flushes:
                self.schedule()


_ENDS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ref[TurnEnd]]] = WeakKeyDictionary()
"""The :class:`TurnEnd` of each event loop.

Both the loop and the instance are referenced weakly, because connections that were left open refer to both.
"""


def turn_end() -> TurnEnd:
    """Return the :class:`TurnEnd` of the running event loop."""
    loop = asyncio.get_running_loop()
    known = _ENDS.get(loop)
    found = known() if known is not None else None
    if found is None:
        found = TurnEnd(loop)
        _ENDS[loop] = ref(found)
    return found


@mypyc_attr(allow_interpreted_subclasses=True)
class Connection(asyncio.Protocol):
    """One connection. Messages that are sent in one turn of the event loop are written with one system call.

    A peer whose stream is out of sync gets REFUSED and is disconnected. Messages that arrive after :meth:`close` are
    not dispatched.

    Args:
        on_message: Called with ``(connection, kind, group, request, body)``. The body is ``None`` if it exceeds
            ``body_bytes_max``.
        on_closed: Called exactly once, with ``(connection, error)``.
        unsent_bytes_max: The most data that may be buffered for the peer before the connection is aborted.
        on_flow: Called whenever ``paused`` changes. ``paused`` is true while the peer is reading too slowly.
        patient: If false, abort when the peer reads nothing for ``STALLED_S`` or does not finish a message within
            ``UNFINISHED_S``.
        prompt: If true, write the messages that are sent while a read is being handled right after that read. This
            saves a turn of the event loop if most requests get their response at once.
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
        prompt: bool = False,
    ) -> None:
        self._on_message = on_message
        self._on_closed = on_closed
        self._on_open = on_open
        self._splitter = Splitter(body_bytes_max)
        self._unsent_bytes_max = unsent_bytes_max
        self._on_flow = on_flow
        self._patient = patient
        self._prompt = prompt
        self._is_flush_coming = False
        """Whether a read is being handled that ends with a flush."""
        self._written = self._taken = 0
        """The number of bytes passed to the transport, and the number that it had sent at the last check for a stalled
        peer."""
        self._messages = 0
        self.receivers: dict[int, Callable[[int, int, bytes], None]] = {}
        """Handlers for specific message kinds, which are called with ``(group, request, body)`` instead of
        ``on_message``.

        A decoding error in a handler closes the connection.
        """
        self._unfinished_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        self._outbox: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self._turn_end = turn_end()
        self.transport: asyncio.Transport | None = None
        self._closing = False
        self._error: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.received_bytes = 0
        self._checked_bytes = -1
        """The value of ``received_bytes`` at the last check for silence. Counting is cheaper than reading a clock."""
        self._silent_looks = 0
        self.silence_s_min = 0.0
        """The silence that :meth:`watch` must tolerate, if that is longer than usual."""
        self.on_unfinished: Callable[[], None] | None = None
        """The callback for each read that ends inside a message."""
        self.paused = False
        self.closed = False
        self.peer = ""

    @property
    def received(self) -> int:
        """The number of messages received since the connection was opened."""
        return self._messages

    @property
    def has_unsent(self) -> bool:
        """Whether any data is still waiting to be sent to the peer."""
        return bool(self._outbox) or (self.transport is not None and self.transport.get_write_buffer_size() > 0)

    @property
    def unfinished(self) -> bytes | None:
        """The bytes received so far of an incomplete message (see :attr:`Splitter.rest`)."""
        return self._splitter.rest

    @property
    def body_bytes_max(self) -> int:
        return self._splitter.body_bytes_max

    @body_bytes_max.setter
    def body_bytes_max(self, limit: int) -> None:
        """Set the limit for all following messages, including those from the current read."""
        self._splitter.body_bytes_max = limit

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.peer = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else str(peer)
        if self._on_open is not None:
            self._on_open(self)

    def keep_alive(self) -> None:
        """Enable TCP keepalive and the timeout for unacknowledged data (see :func:`notice_silence`)."""
        assert self.transport is not None
        notice_silence(self.transport)

    def data_received(self, data: bytes) -> None:
        self._is_flush_coming = self._prompt
        try:
            self._dispatch(data)
        finally:
            if self._is_flush_coming:
                self._is_flush_coming = False
                self.flush()

    def _dispatch(self, data: bytes) -> None:
        self.received_bytes += len(data)
        on_message, receivers, splitter = self._on_message, self.receivers, self._splitter
        messages: Iterable[tuple[int, int, int, bytes | None]] = ()
        if not splitter.unfinished and len(data) >= HEADER_BYTES:
            size, kind, group, request = _HEADER.unpack_from(data)
            if size == len(data) - HEADER_BYTES and size <= splitter.body_bytes_max and 0 < kind <= _KIND_MAX:
                messages = ((kind, group, request, data[HEADER_BYTES:]),)  # The usual case: exactly one whole message.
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
            self.abort(BadMessage(f"the peer sent an invalid message: {error}"))
            return
        if splitter.unfinished and not self._closing:
            if self.on_unfinished is not None:
                self.on_unfinished()
            if not self._patient and self._unfinished_timer is None:
                self._expect_end_of_message()

    def watch(self) -> None:
        """Start sending PING periodically, and abort with a ``TimeoutError`` if the peer is silent for too long.

        Both ends send PING regardless of other traffic, because the PONG for a busy sender would be delayed behind all
        of its data. Silence is counted in checks, not in seconds. A process that was suspended or busy therefore reads
        the pending data before its next check, and does not mistake its own pause for the peer's.
        """
        self._timer = self._loop.call_later(LINK_LOOK_S, self._look)

    def _look(self) -> None:
        self._silent_looks = self._silent_looks + 1 if self.received_bytes == self._checked_bytes else 0
        self._checked_bytes = self.received_bytes
        silent_s = self._silent_looks * LINK_LOOK_S
        if self._silent_looks >= LINK_SILENT_LOOKS and silent_s >= self.silence_s_min:
            self.abort(TimeoutError(f"nothing was received from the peer for {silent_s:g} s"))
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
            self.abort(TooLarge(f"the peer read none of its responses in {STALLED_S:g} s"))
        else:
            self._stall_timer = self._loop.call_later(STALLED_S, self._look_for_progress)

    def _expect_end_of_message(self) -> None:
        """Start the deadline for receiving the rest of the current message. Later incomplete messages reuse the same
        timer."""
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
        """Queue a message to be sent at the end of this turn. Does nothing if the connection is closing or closed."""
        if self._closing:
            return
        outbox = self._outbox
        if not outbox and not self._is_flush_coming:
            end = self._turn_end
            end.flushes.append(self.flush)
            if not end.is_scheduled:
                end.schedule()
        outbox.append(_HEADER.pack(len(body), kind, group, request))
        outbox.append(body)

    def send_now(self, kind: int, group: int, request: int, body: bytes) -> None:
        """Send a message, and everything queued before it, immediately."""
        if not self._closing:
            self._outbox += (_HEADER.pack(len(body), kind, group, request), body)
            self.flush()

    def flush(self) -> None:
        """Write the queued messages to the transport immediately."""
        outbox, self._outbox = self._outbox, []
        if self._closing or self.transport is None or not outbox:
            return
        data = b"".join(outbox)
        self._written += len(data)
        self.transport.write(data)
        if self.paused and self.transport.get_write_buffer_size() > self._unsent_bytes_max:
            self.abort(TooLarge("the peer is not reading its responses"))

    def close(self, error: Exception | None = None) -> None:
        """Send the queued messages and close. Data that the peer does not read within ``CLOSING_S`` is dropped."""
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
        """Close immediately and discard unsent data."""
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
    """Connect and return the protocol instance. ``name`` is the host name that the server's certificate must have.

    If ``port`` is 0, ``host`` is the path of an agent's Unix socket, which does not use TLS.
    """
    loop = asyncio.get_running_loop()
    if port:
        _, connection = await loop.create_connection(make, host, port, ssl=tls, server_hostname=name if tls else None)
    else:
        _, connection = await loop.create_unix_connection(make, host)
    return connection
