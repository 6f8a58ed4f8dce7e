"""The agent's end of a process's connection."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from holdfast.errors import BadMessage, TooLarge
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection, Splitter, pack

from .callers import PeerCredentials
from .core import Process
from .saved import SavedConnection
from .upstream import KeyTransport

REQUEST_BYTES_MAX: Final = 1 << 20
"""The size limit for a message from a process. It is large enough for a CLAIM of ``CLAIMS_MAX`` locks."""
UNSENT_BYTES_MAX: Final = 4 << 20
"""The limit on unsent data for a process that is not reading. Above it, the connection is closed."""
WRITE_LOOP_ITERATIONS: Final = 3
"""The number of event loop turns within which a transport writes its data, unless the socket is full."""
DEFERRED_BYTES_MAX: Final = 64 << 10
"""The size of the deferred requests above which the agent stops reading a connection until a reload is over."""
_QUIET_RELEASE: Final = int(AgentMsg.QUIET_RELEASE)
_LEASE_QUERIES: Final = frozenset({int(AgentMsg.LOOK), int(AgentMsg.CLAIM)})
"""The requests by which a process keeps its locks. They can be repeated, so a reload need not wait for them."""
_SERVED_IN_PAUSE: Final = _LEASE_QUERIES | {int(AgentMsg.LISTEN), int(Msg.PING)}
_LOSS_KINDS: Final = frozenset({int(AgentMsg.LOST), int(AgentMsg.CLAIMED), int(Msg.REFUSED)})
"""The messages that can report a loss."""


class Server(Protocol):
    """The members of :class:`holdfast_agent.server.AgentServer` that a connection uses."""

    is_paused: bool
    is_closing: bool

    def check_exec(self, process: Process) -> None: ...
    def disconnected(self, connection: ProcessConnection) -> None: ...


class ProcessConnection:
    """An authenticated connection of a process."""

    def __init__(
        self,
        server: Server,
        caller: PeerCredentials,
        process: Process | None,
        key_transport: KeyTransport,
        is_replaced: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the connection. If ``process`` is None, set it later; messages are buffered until
        :meth:`replay_buffered`. ``is_replaced`` returns whether another agent has taken over the socket path."""
        self._server = server
        self._is_replaced = is_replaced
        self._buffered: list[tuple[int, int, bytes | None]] | None = None if process is not None else []
        self._deferred = b""
        """The packed requests that wait for the end of a reload."""
        self._open_queries: dict[int, tuple[int, bytes]] = {}
        """The kind and the body of each lease query that has no response yet, by request number."""
        self.process = process
        self.key_transport = key_transport
        self.caller = caller
        self._is_reset = False
        """Whether a read outside the transport has consumed the error that shows that the process left data unread."""
        self.stream = Connection(
            self._on_message, self._on_closed, body_bytes_max=REQUEST_BYTES_MAX, unsent_bytes_max=UNSENT_BYTES_MAX,
            on_flow=lambda stream: self.update_flow_control(), patient=False, prompt=True,
        )  # fmt: skip

    def send(self, kind: int, group: int, request_id: int, body: bytes) -> None:
        if kind in _LOSS_KINDS and self._is_replaced():
            return  # The process may have reclaimed the lock from the other agent.
        if self._open_queries:
            self._open_queries.pop(request_id, None)
        self.key_transport.flush_delay.on_response(self)
        self.stream.send(kind, group, request_id, body)

    def update_flow_control(self) -> None:
        """Stop reading while the process is not reading its responses, or has many deferred requests."""
        transport = self.stream.transport
        if transport is not None and not self.stream.closed:
            is_full = self.stream.paused or len(self._deferred) > DEFERRED_BYTES_MAX
            (transport.pause_reading if is_full else transport.resume_reading)()

    def _on_message(self, stream: Connection, kind: int, group: int, request_id: int, body: bytes | None) -> None:
        if self._buffered is not None:
            self._buffered.append((kind, request_id, body))
        elif kind == _QUIET_RELEASE:  # The process's next request is still to come, so batches keep waiting for it.
            assert self.process is not None
            self.process.message(self, kind, request_id, body)
        elif self._server.is_paused and kind not in _SERVED_IN_PAUSE and body is not None:
            self._deferred += pack(kind, group, request_id, body)
            self.update_flow_control()
        elif not self._server.is_closing:
            assert self.process is not None
            if kind in _LEASE_QUERIES and body is not None:
                self._open_queries[request_id] = kind, body
            self.key_transport.flush_delay.on_request(self)
            self.process.message(self, kind, request_id, body)

    async def send_attend(self, callback: Callable[[], None]) -> None:
        """Send ATTEND, which ends the process's quiet grants, handle what has arrived, and call ``callback``."""
        try:
            self.stream.send_now(AgentMsg.ATTEND, 0, 0, b"")
            # uvloop writes later in the turn. If the socket is full, its contents warn the process as ATTEND would.
            for _ in range(WRITE_LOOP_ITERATIONS):
                if self.stream.has_unsent:
                    await asyncio.sleep(0)
            if not self.stream.closed:
                self.stream.data_received(self._read())
        finally:
            callback()

    def _read(self, *, is_last: bool = False) -> bytes:
        """Return the data that has arrived, even if the transport has stopped reading.

        With ``is_last``, further writes of the process fail, so that it cannot take an unread message for delivered.
        """
        assert self.stream.transport is not None
        try:
            with _borrow_socket(self.stream.transport) as stream:
                if is_last:
                    stream.shutdown(socket.SHUT_RD)
                return stream.recv(REQUEST_BYTES_MAX, socket.MSG_DONTWAIT)
        except OSError as error:
            self._is_reset |= isinstance(error, ConnectionError)
            return b""

    def _read_last_releases(self, process: Process) -> None:
        """Handle the releases that a closed connection still holds, after a failed write or during a reload."""
        for kind, _, request_id, body in Splitter(REQUEST_BYTES_MAX).feed(self._deferred):
            if kind in (AgentMsg.RELEASE, AgentMsg.CANCEL, AgentMsg.HAND_OVER):
                process.message(self, kind, request_id, body)
        unfinished = self.stream.partial_message
        if unfinished is not None:
            with contextlib.suppress(BadMessage, TooLarge):
                for kind, _, request_id, body in Splitter(REQUEST_BYTES_MAX).feed(
                    unfinished + self._read(is_last=True)
                ):
                    if kind == _QUIET_RELEASE:
                        process.message(self, kind, request_id, body)

    def replay_buffered(self) -> None:
        buffered, self._buffered = self._buffered or (), None
        for kind, request_id, body in buffered:
            self._on_message(self.stream, kind, 0, request_id, body)

    def replay_deferred(self) -> None:
        """Handle the requests that have waited for a reload which did not happen."""
        deferred, self._deferred = self._deferred, b""
        self.update_flow_control()
        for kind, group, request_id, body in Splitter(REQUEST_BYTES_MAX).feed(deferred):
            self._on_message(self.stream, kind, group, request_id, body)

    def save(self) -> SavedConnection:
        assert self.stream.transport is not None
        descriptor = self.stream.transport.get_extra_info("socket").fileno()
        queries = b"".join(pack(kind, 0, request_id, body) for request_id, (kind, body) in self._open_queries.items())
        return SavedConnection(descriptor, queries + self._deferred + (self.stream.partial_message or b""))

    def _on_closed(self, stream: Connection, error: Exception | None) -> None:
        if self.process is not None:
            self._read_last_releases(self.process)
            self.key_transport.flush_delay.on_request(self)
            # Linux reports a ConnectionError if the peer closed its socket with data unread.
            self.process.disconnected(self, unread=self._is_reset or isinstance(error, ConnectionError))
            self._server.check_exec(self.process)
        self._server.disconnected(self)


@contextlib.contextmanager
def _borrow_socket(transport: asyncio.Transport) -> Iterator[socket.socket]:
    """Provide a socket object for the transport's descriptor. Unlike a duplicate, it needs no new one."""
    descriptor = transport.get_extra_info("socket").fileno()
    if descriptor < 0:
        raise OSError(errno.EBADF, "the transport has closed its socket")
    stream = socket.socket(fileno=descriptor)
    try:
        stream.setblocking(False)
        yield stream
    finally:
        stream.detach()
