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
from collections.abc import Callable, Iterator
from typing import Final, TypeVar, cast
from weakref import WeakKeyDictionary, ref

from holdfast_common.protocol.compiling import mypyc_attr
from holdfast_common.protocol.errors import BadMessage, TooLarge
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.limits import (
    CLOSING_S,
    KEEPALIVE_IDLE_S,
    KEEPALIVE_INTERVAL_S,
    KEEPALIVE_PROBES,
    LINK_CHECK_S,
    LINK_SILENT_CHECKS,
    MESSAGE_BYTES_MAX,
    STALLED_S,
    UNACKNOWLEDGED_MS_MAX,
    UNFINISHED_S,
)
from holdfast_common.protocol.messages import Msg, refusal_of
from holdfast_common.protocol.security.tls import ALPN
from holdfast_common.protocol.text.addresses import join_address

# Every release reads this header, so it never changes.
_HEADER: Final = struct.Struct("<IBHI")
HEADER_BYTES: Final = _HEADER.size
_pack_header: Final = _HEADER.pack
_unpack_header: Final = _HEADER.unpack_from
_KIND_MAX: Final = 63
_KEEPALIVE: Final = {
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_S,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_S,
    "TCP_KEEPINTVL": KEEPALIVE_INTERVAL_S,
    "TCP_KEEPCNT": KEEPALIVE_PROBES,
}
"""The TCP keepalive options by name. No platform supports all of them."""
SDK_PORT_ADVICE: Final = "SDKs use another port of the same router, by default 8420: holdfast://host:8420"
_PROTOCOL_HINT: Final = (
    f"is the peer speaking another protocol? This is {ALPN} (docs/internals/protocol.md), which begins with HELLO"
)

AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.Protocol)


def pack(kind: int, group: int, request_id: int, body: bytes) -> bytes:
    """Return one message, encoded with its header."""
    return _pack_header(len(body), kind, group, request_id) + body


def _header_error(size: int, kind: int, header: bytes) -> BadMessage | TooLarge:
    """Return the error for an invalid header. It recognizes a peer that speaks HTTP, gRPC or Redis."""
    # HTTP/2, and with it gRPC, begins with SETTINGS: a frame of type 4 without flags, on stream 0.
    protocol = "HTTP" if header.startswith(b"HTTP/") else "gRPC" if header[3:9] == b"\4\0\0\0\0\0" else ""
    if header.startswith((b"-ERR ", b"-NOAUTH ")):
        protocol = "Redis"
    if protocol:
        return BadMessage(f"this port is for {protocol}; {SDK_PORT_ADVICE}")
    if not 0 < kind <= _KIND_MAX:
        return BadMessage(f"unknown message kind {kind}: {_PROTOCOL_HINT}")
    return TooLarge(f"a message must be at most {MESSAGE_BYTES_MAX} bytes, got a header for {size}: {_PROTOCOL_HINT}")


def open_socket(host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a connected socket. If ``port`` is 0, ``host`` is the path of an agent's Unix socket."""
    if port:
        return socket.create_connection((host, port), timeout_s)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.connect(host)
    except BaseException:
        sock.close()
        raise
    return sock


class Splitter:
    """Splits a byte stream into messages. It buffers at most one incomplete message.

    A body longer than ``body_bytes_max`` is discarded and yielded as ``None``, so that the receiver can reject it and
    keep the connection. An impossible header (an unknown kind, or a length over ``MESSAGE_BYTES_MAX``) raises
    :class:`BadMessage` or :class:`TooLarge`. The stream is then out of sync and must be closed.
    """

    __slots__ = ("_buffer", "_needed_bytes", "_skip_bytes", "body_bytes_max", "has_partial")

    def __init__(self, body_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._needed_bytes = HEADER_BYTES
        """The number of bytes that the buffer needs before parsing is attempted again."""
        self._skip_bytes = 0
        self.body_bytes_max = body_bytes_max
        """The largest body that is kept. It may be changed between two messages."""
        self.has_partial = False
        """Whether a message has been received only in part."""

    @property
    def partial_message(self) -> bytes | None:
        """The bytes received so far of an incomplete message, or None if they are being discarded."""
        return None if self._skip_bytes else bytes(self._buffer)

    def bytes_to_boundary(self, data: bytes, offset: int) -> int:
        """Return how many bytes from ``offset`` would complete the current message, or else its header."""
        if self.has_partial or len(data) - offset < HEADER_BYTES:
            return self._skip_bytes or self._needed_bytes - len(self._buffer)
        size: int = _unpack_header(data, offset)[0]
        return HEADER_BYTES + size

    def feed(self, data: bytes) -> Iterator[tuple[int, int, int, bytes | None]]:
        """Add received data, and yield the messages that it completes."""
        if self._skip_bytes:
            skipped = min(self._skip_bytes, len(data))
            self._skip_bytes -= skipped
            data = data[skipped:]
        buffer = self._buffer
        if buffer:
            buffer += data
            if len(buffer) < self._needed_bytes:
                # A large body that arrives in small pieces then costs one append per piece, not a full copy.
                return
            data = bytes(buffer)
            buffer.clear()
        self._needed_bytes = HEADER_BYTES
        offset, end = 0, len(data)
        while end - offset >= HEADER_BYTES:
            size, kind, group, request_id = _unpack_header(data, offset)
            if not 0 < kind <= _KIND_MAX or size > MESSAGE_BYTES_MAX:
                raise _header_error(size, kind, data[offset : offset + HEADER_BYTES])
            start = offset + HEADER_BYTES
            if size > self.body_bytes_max:
                available = min(size, end - start)
                self._skip_bytes = size - available
                offset = start + available
                yield kind, group, request_id, None
                continue
            if end - start < size:
                self._needed_bytes = HEADER_BYTES + size
                break
            offset = start + size
            yield kind, group, request_id, data[start:offset]
        if offset < end:
            buffer += data[offset:]
        self.has_partial = offset < end or self._skip_bytes > 0


def enable_keepalive(transport: asyncio.BaseTransport, unacknowledged_ms: int = UNACKNOWLEDGED_MS_MAX) -> None:
    """Make the kernel close the connection if the peer's machine disappears or stops acknowledging data."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # The peer may have disconnected already, in which case some kernels reject socket options. uvloop raises
    # ValueError if it has closed the socket.
    with contextlib.suppress(OSError, ValueError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (_KEEPALIVE | {"TCP_USER_TIMEOUT": unacknowledged_ms}).items():
            option = getattr(socket, name, None)
            if option is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


class _TurnWork:
    """The state and the methods of a :class:`TurnEnd`. They have their own class, which compiles to faster code."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.is_scheduled = False
        self._deferred: list[Callable[[], None]] = []
        self.flushes: list[Callable[[], None]] = []

    def defer(self, callback: Callable[[], None]) -> None:
        self._deferred.append(callback)
        self.schedule()

    def schedule(self) -> None:
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        try:
            self._call_all(self._deferred)
            self._call_all(self.flushes)
        finally:
            # Calls remain if an interrupt occurred, or if the work deferred more work.
            self.is_scheduled = False
            if self._deferred or self.flushes:
                self.schedule()

    def _call_all(self, queue: list[Callable[[], None]]) -> None:
        """Remove and make the calls that the queue has now. After an interrupt, it keeps the unstarted ones."""
        if not queue:
            return
        calls = queue.copy()
        queue.clear()
        started = 0
        try:
            for call in calls:
                started += 1
                try:
                    call()
                except Exception as error:  # noqa: BLE001 - must not block other connections
                    self._loop.call_exception_handler({"message": "the end of a turn failed", "exception": error})
        finally:
            if started < len(calls):
                queue[:0] = calls[started:]


# Instances are referenced weakly. When mypyc frees an instance of a native class, it corrupts such references.
@mypyc_attr(native_class=False)
class TurnEnd:
    """Runs deferred work at the end of an event loop turn, and then flushes the connections.

    A single callback does all of it. With separate callbacks, the loop would poll for I/O between them, which costs a
    system call each and delays all messages. An exception is reported to the loop and does not stop the remaining work.
    :func:`turn_end` returns the instance for the running loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.work = work = _TurnWork(loop)
        self.defer: Callable[[Callable[[], None]], None] = work.defer
        """Runs a callback after the input of this turn has been handled. Work that it defers runs in the next turn."""
        self.flushes = work.flushes
        """The callbacks that run after all other work of this turn. After adding one, call ``schedule``."""
        self.schedule: Callable[[], None] = work.schedule
        """Schedules the end of the turn, unless it is scheduled already."""

    @property
    def is_scheduled(self) -> bool:
        return self.work.is_scheduled


_TURN_ENDS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ref[TurnEnd]]] = WeakKeyDictionary()
"""The :class:`TurnEnd` of each event loop.

Both the loop and the instance are referenced weakly, because connections that were left open refer to both.
"""


def turn_end() -> TurnEnd:
    """Return the :class:`TurnEnd` of the running event loop."""
    loop = asyncio.get_running_loop()
    reference = _TURN_ENDS.get(loop)
    instance = reference() if reference is not None else None
    if instance is None:
        instance = TurnEnd(loop)
        _TURN_ENDS[loop] = ref(instance)
    return instance


@mypyc_attr(allow_interpreted_subclasses=True)
class Connection(asyncio.Protocol):
    """One connection. Messages that are sent in one turn of the event loop are written with one system call.

    A peer whose stream is out of sync gets REFUSED and is disconnected. Messages that arrive after :meth:`close` are
    not dispatched.

    Args:
        on_message: Called with ``(connection, kind, group, request_id, body)``. The body is ``None`` if it exceeds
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
        self._allows_slow_peer = patient
        self._flush_after_read = prompt
        self._is_flush_pending = False
        """Whether a read is being handled that ends with a flush."""
        self._written_bytes = self._sent_at_last_check = 0
        """The number of bytes passed to the transport, and the number that it had sent at the last check for a stalled
        peer."""
        self._message_count = 0
        self.receivers: dict[int, Callable[[int, int, bytes], None]] = {}
        """Handlers for specific message kinds, which are called with ``(group, request_id, body)`` instead of
        ``on_message``.

        A decoding error in a handler closes the connection.
        """
        self._partial_message_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        self._outbox: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self._turn_end = turn_end()
        self._turn_work = self._turn_end.work
        self.transport: asyncio.Transport | None = None
        self._closing = False
        self._error: Exception | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.received_bytes = 0
        self._received_at_last_check = -1
        """The value of ``received_bytes`` at the last check for silence. Counting is cheaper than reading a clock."""
        self._silent_checks = 0
        self.silence_s_min = 0.0
        """The silence that :meth:`start_pinging` must tolerate, if that is longer than usual."""
        self.on_partial_message: Callable[[], None] | None = None
        """The callback for each read that ends inside a message."""
        self.on_data: Callable[[bytes], None] | None = None
        """A callback that gets each read instead, and passes it to :meth:`feed` when it chooses. EOF is empty."""
        self.paused = False
        self.closed = False
        self.peer = ""

    @property
    def received(self) -> int:
        """The number of messages received since the connection was opened."""
        return self._message_count

    @property
    def has_unsent(self) -> bool:
        """Whether any data is still waiting to be sent to the peer."""
        return bool(self._outbox) or (self.transport is not None and self.transport.get_write_buffer_size() > 0)

    @property
    def partial_message(self) -> bytes | None:
        """The bytes received so far of an incomplete message (see :attr:`Splitter.partial_message`)."""
        return self._splitter.partial_message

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
        self.peer = join_address(peer[0], peer[1]) if isinstance(peer, tuple) else str(peer)
        if self._on_open is not None:
            self._on_open(self)

    def keep_alive(self) -> None:
        """Enable TCP keepalive and the timeout for unacknowledged data (see :func:`enable_keepalive`)."""
        assert self.transport is not None
        enable_keepalive(self.transport)

    def data_received(self, data: bytes) -> None:
        if self.on_data is None:
            self.feed(data)
        else:
            self.on_data(data)

    def eof_received(self) -> None:
        if self.on_data is not None:
            self.on_data(b"")

    def bytes_to_boundary(self, data: bytes, offset: int) -> int:
        """Return the size of the next part of the data that completes at most one message."""
        return self._splitter.bytes_to_boundary(data, offset)

    def feed(self, data: bytes) -> None:
        """Dispatch the messages that the data completes."""
        self._is_flush_pending = self._flush_after_read
        try:
            self._dispatch(data)
        finally:
            if self._is_flush_pending:
                self._is_flush_pending = False
                self.flush()

    def _dispatch(self, data: bytes) -> None:
        self.received_bytes += len(data)
        splitter = self._splitter
        try:
            if not self._dispatch_if_single(data):
                for kind, group, request_id, body in splitter.feed(data):
                    if self._closing:
                        return
                    self._dispatch_message(kind, group, request_id, body)
        except (BadMessage, TooLarge) as error:
            self.send(Msg.REFUSED, 0, 0, encode(refusal_of(error)))
            self.close(error)
            return
        except DECODE_ERRORS as error:
            self.abort(BadMessage(f"the peer sent an invalid message: {error}"))
            return
        if splitter.has_partial and not self._closing:
            if self.on_partial_message is not None:
                self.on_partial_message()
            if not self._allows_slow_peer and self._partial_message_timer is None:
                self._expect_end_of_message()

    def _dispatch_if_single(self, data: bytes) -> bool:
        """Dispatch the data if it is exactly one whole message, as it usually is. Return whether it was."""
        if self._closing or self._splitter.has_partial or len(data) < HEADER_BYTES:
            return False
        header: tuple[int, int, int, int] = _unpack_header(data)
        size, kind, group, request_id = header
        if size != len(data) - HEADER_BYTES or size > self._splitter.body_bytes_max or not 0 < kind <= _KIND_MAX:
            return False
        self._dispatch_message(kind, group, request_id, data[HEADER_BYTES:])
        return True

    def _dispatch_message(self, kind: int, group: int, request_id: int, body: bytes | None) -> None:
        self._message_count += 1
        receiver = self.receivers.get(kind)
        if receiver is None or body is None:
            self._on_message(self, kind, group, request_id, body)
        else:
            receiver(group, request_id, body)

    def start_pinging(self) -> None:
        """Start sending PING periodically, and abort with a ``TimeoutError`` if the peer is silent for too long.

        Both ends send PING regardless of other traffic, because the PONG for a busy sender would be delayed behind all
        of its data. Silence is counted in checks, not in seconds. A process that was suspended or busy therefore reads
        the pending data before its next check, and does not mistake its own pause for the peer's.
        """
        self._timer = self._loop.call_later(LINK_CHECK_S, self._check_liveness)

    def _check_liveness(self) -> None:
        self._silent_checks = self._silent_checks + 1 if self.received_bytes == self._received_at_last_check else 0
        self._received_at_last_check = self.received_bytes
        silent_s = self._silent_checks * LINK_CHECK_S
        if self._silent_checks >= LINK_SILENT_CHECKS and silent_s >= self.silence_s_min:
            self.abort(TimeoutError(f"nothing was received from the peer for {silent_s:g} s"))
            return
        self.send(Msg.PING, 0, 0, b"")
        self._timer = self._loop.call_later(LINK_CHECK_S, self._check_liveness)

    def pause_writing(self) -> None:
        self.paused = True
        if not self._allows_slow_peer:
            self._sent_at_last_check = self._sent_bytes()
            self._stall_timer = self._loop.call_later(STALLED_S, self._check_send_progress)
        if self._on_flow is not None:
            self._on_flow(self)

    def resume_writing(self) -> None:
        self.paused = False
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        if self._on_flow is not None:
            self._on_flow(self)

    def _sent_bytes(self) -> int:
        assert self.transport is not None
        return self._written_bytes - self.transport.get_write_buffer_size()

    def _check_send_progress(self) -> None:
        before, self._sent_at_last_check = self._sent_at_last_check, self._sent_bytes()
        if self._sent_at_last_check <= before:
            self.abort(TooLarge(f"the peer read none of its responses in {STALLED_S:g} s"))
        else:
            self._stall_timer = self._loop.call_later(STALLED_S, self._check_send_progress)

    def _expect_end_of_message(self) -> None:
        """Start the deadline for receiving the rest of the current message. Later incomplete messages reuse the same
        timer."""
        self._partial_message_timer = self._loop.call_later(
            UNFINISHED_S, self._check_message_finished, self._message_count
        )

    def _check_message_finished(self, previous_count: int) -> None:
        """Abort the connection if the peer has completed no message since the timer for a partial one started."""
        self._partial_message_timer = None
        if not self._splitter.has_partial:
            return
        if self._message_count == previous_count:
            self.abort(TooLarge(f"the peer did not finish a message in {UNFINISHED_S:g} s"))
        else:
            self._expect_end_of_message()

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish(exc)

    def send(self, kind: int, group: int, request_id: int, body: bytes) -> None:
        """Queue a message to be sent at the end of this turn. Does nothing if the connection is closing or closed."""
        if self._closing:
            return
        outbox = self._outbox
        if not outbox and not self._is_flush_pending:
            self._turn_work.flushes.append(self.flush)
            self._turn_work.schedule()
        outbox.append(_pack_header(len(body), kind, group, request_id))
        outbox.append(body)

    def send_now(self, kind: int, group: int, request_id: int, body: bytes) -> None:
        """Send a message, and everything queued before it, immediately."""
        if not self._outbox:
            self._write(_pack_header(len(body), kind, group, request_id) + body)
        elif not self._closing:
            self._outbox += (_pack_header(len(body), kind, group, request_id), body)
            self.flush()

    def flush(self) -> None:
        """Write the queued messages to the transport immediately."""
        outbox, self._outbox = self._outbox, []
        if outbox:
            self._write(b"".join(outbox))

    def _write(self, data: bytes) -> None:
        if self._closing or self.transport is None:
            return
        self._written_bytes += len(data)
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
            if not self.transport.is_closing():  # In Python 3.11.2, a second close of a TLS transport breaks its abort.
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
        for timer in (self._timer, self._stall_timer, self._partial_message_timer):
            if timer is not None:
                timer.cancel()
        self._outbox.clear()
        self.receivers.clear()
        # The callbacks and the error's traceback refer to this connection, and a server rarely frees old cycles.
        self.on_data = None
        self.on_partial_message = None
        self._on_open = self._on_flow = None
        on_closed = self._on_closed
        self._on_message = _ignore
        self._on_closed = _ignore
        error, self._error = self._error or error, None
        on_closed(self, error)


def _ignore(*_: object) -> None:
    pass


async def open_connection(
    factory: Callable[[], AnyProtocol], host: str, port: int, tls: ssl.SSLContext | None, name: str
) -> AnyProtocol:
    """Connect and return the protocol instance. ``name`` is the host name that the server's certificate must have.

    If ``port`` is 0, ``host`` is the path of an agent's Unix socket, which does not use TLS.
    """
    loop = asyncio.get_running_loop()
    if port:
        _, connection = await loop.create_connection(
            factory, host, port, ssl=tls, server_hostname=name if tls else None
        )
    else:
        _, connection = await loop.create_unix_connection(factory, host)
    return connection
