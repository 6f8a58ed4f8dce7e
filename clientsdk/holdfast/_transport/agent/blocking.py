"""A blocking connection to the agent."""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import struct
from collections.abc import Callable
from typing import Final

from holdfast._util.clock import boottime_ms
from holdfast._util.interruptible import STEP_S, wait_in_steps
from holdfast.core.agent.pool import extra_timeout_ms
from holdfast.core.agent.refusals import error_of
from holdfast.core.runtime import REQUEST_ID_MAX
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import AgentMsg, Lost, decode_lock_refusal, decode_lost
from holdfast_common.protocol.messages import Msg, Refusal
from holdfast_common.protocol.stream import HEADER_BYTES, Splitter, open_socket, pack

SILENCE_S: Final = 4.0
"""How long the client waits for a response before it pings a silent agent, and then how long it waits for the pong."""

_RECEIVED_BYTES: Final = 65_536
_RESPONSE_BYTES: Final = 256
"""The size of the first read. It fits a HELD, and is small enough for Python's fast allocator."""
_FIRST_WAIT_MS: Final = 200
# The header of protocol.stream, which never changes.
_HEADER: Final = struct.Struct("<IBHI")
_SUCCESS_KINDS: Final = (int(AgentMsg.HELD), int(AgentMsg.DONE))
_DONTWAIT: Final = int(socket.MSG_DONTWAIT)
_LOST: Final = int(AgentMsg.LOST)
_THROTTLED: Final = int(AgentMsg.THROTTLED)
_REFUSED: Final = int(Msg.REFUSED)


class AgentConnection:
    """A :class:`holdfast.core.agent.pool.Connection` whose coroutines block the calling thread and never suspend."""

    def __init__(
        self,
        path: str,
        limit_s: float,
        on_lost: Callable[[Lost], None],
        on_throttled: Callable[[Refusal], None] = lambda refusal: None,
        on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        """Connect. ``on_wait`` is called in the waiting thread once a second until a response arrives."""
        self._on_wait = on_wait
        self._stream = open_socket(path, 0, limit_s)
        self._stream.setblocking(True)
        self._readable = select.poll()
        self._readable.register(self._stream, select.POLLIN)
        self._splitter = Splitter()
        self._on_lost = on_lost
        self._on_throttled = on_throttled
        self._last_request_id = 0
        self.has_sent = False
        self.used_ms = 0.0
        self.takeovers = 0
        self.calm = 0

    async def exchange(self, kind: int, body: bytes, until_ms: float, limit_ms: float = 0.0) -> bytes | HoldfastError:
        request_id = self._last_request_id = self._last_request_id % REQUEST_ID_MAX + 1
        self.has_sent = False
        self._send(_HEADER.pack(len(body), kind, 0, request_id) + body, until_ms)
        self.has_sent = True
        response, is_pinged = None, False
        # Wait in poll, because Linux also wakes a thread that waits in recv when the agent reads the request.
        if limit_ms > _FIRST_WAIT_MS and self._readable.poll(_FIRST_WAIT_MS):
            data = self._stream.recv(_RESPONSE_BYTES, _DONTWAIT)
            if len(data) >= HEADER_BYTES and not self._splitter.has_partial:
                size, response_kind, _, response_id = _HEADER.unpack_from(data)
                if response_id == request_id and size == len(data) - HEADER_BYTES and response_kind in _SUCCESS_KINDS:
                    return data[HEADER_BYTES:]  # The usual case: the response and nothing else.
            response = self._handle_data(request_id, data)
        while response is None:
            left_ms = until_ms - boottime_ms()
            silence_ms = SILENCE_S * 1000 + (extra_timeout_ms(kind, body) if is_pinged else 0)
            if self._wait(min(left_ms, silence_ms)):
                is_pinged = False
                response = self._receive(request_id)
            elif left_ms <= 0 or is_pinged:
                raise TimeoutError(errno.ETIMEDOUT, "timed out waiting for a response")
            elif left_ms > SILENCE_S * 1000:
                is_pinged = True
                self._send(pack(Msg.PING, 0, 0, b""), until_ms)
        return error_of(decode_lock_refusal(response[1])) if response[0] == _REFUSED else response[1]

    def _wait(self, limit_ms: float) -> bool:
        """Wait for data, and return whether any has arrived."""

        def poll(seconds: float) -> bool:
            if self._readable.poll(seconds * 1000):
                return True
            if seconds == STEP_S:
                self._on_wait()
            return False

        return wait_in_steps(poll, limit_ms / 1000)

    def post(self, kind: int, body: bytes) -> bool:
        """Send a message without awaiting a response, and return whether the connection has nothing to read."""
        self._send(_HEADER.pack(len(body), kind, 0, 0) + body, 0.0)
        return not self._readable.poll(0)

    def _send(self, data: bytes, until_ms: float) -> None:
        while True:
            try:
                if (sent := self._stream.send(data, _DONTWAIT)) == len(data):
                    return
                data = data[sent:]
            except BlockingIOError:
                self._wait_until_writable(until_ms)

    def _wait_until_writable(self, until_ms: float) -> None:
        writable = select.poll()
        writable.register(self._stream, select.POLLOUT)
        if not wait_in_steps(lambda seconds: writable.poll(seconds * 1000), (until_ms - boottime_ms()) / 1000):
            raise TimeoutError(errno.ETIMEDOUT, "the agent is not reading from its socket") from None

    def _receive(self, request_id: int) -> tuple[int, bytes] | None:
        """Read from the socket once, and return the response to request ``request_id`` if it has arrived."""
        return self._handle_data(request_id, self._stream.recv(_RECEIVED_BYTES, _DONTWAIT))

    def _handle_data(self, request_id: int, data: bytes) -> tuple[int, bytes] | None:
        """Handle the received messages, and return the kind and body of the response if it is among them.

        ``calm`` counts everything but a successful response, because any such message rules out a quiet release.
        """
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")
        response = None
        for kind, _, response_id, body in self._splitter.feed(data):
            if response_id != request_id or kind not in _SUCCESS_KINDS:
                self.calm += 1
            if kind == _LOST:
                self._on_lost(decode_lost(body or b""))
            elif kind == _THROTTLED:
                self._on_throttled(decode_lock_refusal(body or b""))
            elif response_id == request_id:
                response = kind, body or b""
        self.calm += self._splitter.has_partial
        return response

    def read_losses(self) -> None:
        if self._readable.poll(0):
            self._receive(0)

    async def listen(self) -> None:
        while True:
            self._readable.poll()
            self._receive(0)

    def interrupt(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._stream.close()
