"""An event loop's connection to the agent, which carries any number of requests at a time."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from math import inf
from typing import Final

from holdfast._transport.agent.steps import Suspension
from holdfast._util.clock import boottime_ms
from holdfast.core.agent.pool import extra_timeout_ms
from holdfast.core.agent.refusals import error_of
from holdfast.core.runtime import REQUEST_ID_MAX
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import AgentMsg, Lost, decode_lock_refusal, decode_lost
from holdfast_common.protocol.messages import Msg, Refusal
from holdfast_common.protocol.stream import Splitter, open_socket, pack

UNSENT_BYTES_MAX: Final = 16 << 20
"""The limit on unsent data. Above it, the agent counts as stopped and the connection is closed."""
PING_MS: Final = 4_000.0
"""How long requests wait before the client pings a silent agent, and then how long it waits for the pong."""
CHECK_MS: Final = 500.0
"""The longest interval between two checks for a silent agent."""

_RECEIVED_BYTES: Final = 65_536
_HANDSHAKE_KINDS: Final = (int(Msg.HELLO), int(AgentMsg.LISTEN))
_LOST: Final = int(AgentMsg.LOST)
_THROTTLED: Final = int(AgentMsg.THROTTLED)
_REFUSED: Final = int(Msg.REFUSED)


class AgentStream:
    """The socket and its pending requests. A request's step is resumed with the response, or with an ``OSError``."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        path: str,
        on_lost: Callable[[Lost], None],
        on_throttled: Callable[[Refusal], None] = lambda refusal: None,
    ) -> None:
        self._loop = loop
        self._on_lost = on_lost
        self._on_throttled = on_throttled
        self._socket = open_socket(path, 0, 0.0)  # The socket never blocks.
        self._splitter = Splitter()
        self._last_request_id = 0
        self._pending: dict[int, tuple[Suspension, float, int, bytes]] = {}
        """The step, the deadline, the kind and the body of each request."""
        self._unsent = bytearray()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = inf
        self._last_received_ms = 0.0
        """The time at which the agent last sent something, or at which the client began to wait for it."""
        self._pinged_ms = inf
        self.is_open = True
        self.handshake_responses: dict[int, bytes] = {}
        """The responses to HELLO and LISTEN, which are sent once for all multiplexed connections."""
        self.end = Suspension()
        """The suspension of the step that waits for the connection to end."""
        loop.add_reader(self._socket.fileno(), self._read)

    def request(self, kind: int, body: bytes, until_ms: float) -> Suspension:
        """Send a request, and return what to await. Raise ``OSError`` if the agent cannot have received the request."""
        if not self.is_open:
            raise BrokenPipeError(errno.EPIPE, "the connection is closed")
        request_id = self._last_request_id = self._last_request_id % REQUEST_ID_MAX + 1
        self._send(pack(kind, 0, request_id, body))
        suspension = Suspension()
        self._pending[request_id] = suspension, until_ms, kind, body
        if until_ms < self._timer_ms:
            now_ms = boottime_ms()
            if self._timer is None:
                self._last_received_ms = now_ms
            self._schedule_check(min(until_ms, now_ms + CHECK_MS), now_ms)
        return suspension

    # Writing.

    def _send(self, data: bytes) -> None:
        """Write a lone request at once. Write concurrent requests together, in the next turn of the loop."""
        if self._unsent:
            if len(self._unsent) > UNSENT_BYTES_MAX:
                raise self._fail_soon(OSError(errno.ENOBUFS, "the agent is not reading from its socket"))
            self._unsent += data
            return
        if not self._pending:
            try:
                data = data[self._socket.send(data) :]
            except BlockingIOError:
                pass
            except OSError as error:
                self._fail_soon(error)
                raise
        if data:
            self._unsent += data
            self._loop.call_soon(self._flush)

    def _fail_soon(self, error: OSError) -> OSError:
        """Refuse further requests, and fail the pending ones once the running step has given up control."""
        self.is_open = False
        self._loop.call_soon(self.fail, error)
        return error

    def _flush(self, *, was_full: bool = False) -> None:
        if not self.is_open:
            return
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError as error:
            self._read()  # The agent may have responded to earlier requests before it exited.
            self.fail(error)
            return
        if self._unsent and not was_full:
            self._loop.add_writer(self._socket.fileno(), lambda: self._flush(was_full=True))
        elif was_full and not self._unsent:
            self._loop.remove_writer(self._socket.fileno())

    # Reading.

    def _read(self) -> bool:
        """Read from the socket once, and return whether there was any data."""
        try:
            data = self._socket.recv(_RECEIVED_BYTES)
        except BlockingIOError:
            return False
        except OSError as error:
            self.fail(error)
            return False
        if not data:
            self.fail(ConnectionResetError(errno.ECONNRESET, "the agent closed the connection"))
            return False
        self._last_received_ms, self._pinged_ms = boottime_ms(), inf
        try:
            for kind, _, request_id, body in self._splitter.feed(data):
                if kind == _LOST:
                    self._on_lost(decode_lost(body or b""))
                elif kind == _THROTTLED:
                    self._on_throttled(decode_lock_refusal(body or b""))
                elif request_id in self._pending:
                    response = error_of(decode_lock_refusal(body or b"")) if kind == _REFUSED else body or b""
                    self._pending.pop(request_id)[0].resume(response)
        except BaseException as error:
            # The rest of the data is gone. On a new connection, the agent reports the lost locks again.
            self._fail_soon(OSError(errno.EPROTO, f"a message could not be handled: {error!r}"))
            raise
        return True

    # Deadlines.

    def _schedule_check(self, due_ms: float, now_ms: float) -> None:
        self._stop_timer()
        self._timer_ms = due_ms
        self._timer = self._loop.call_later(max(due_ms - now_ms, 0.0) / 1000, self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Fail the requests that are overdue, and ping an agent that has been silent for long."""
        now_ms = boottime_ms()
        while self.is_open and self._pending and self._read() and boottime_ms() < now_ms + CHECK_MS:
            pass  # If the loop was blocked, the responses may have arrived long ago.
        overdue = [request_id for request_id, (_, until_ms, _, _) in self._pending.items() if until_ms <= now_ms]
        for request_id in overdue:
            if request := self._pending.pop(request_id, None):
                request[0].resume(TimeoutError(errno.ETIMEDOUT, "timed out waiting for a response"))
        if not self.is_open or not self._pending:
            self._stop_timer()
        elif self._is_pong_overdue(now_ms - self._pinged_ms - PING_MS):
            self.fail(TimeoutError(errno.ETIMEDOUT, "timed out waiting for a response"))
        else:
            if now_ms >= self._last_received_ms + PING_MS and self._pinged_ms == inf:
                self._pinged_ms = now_ms
                if not self._unsent:  # Otherwise a response to the unsent requests does as well.
                    self._send(pack(Msg.PING, 0, 0, b""))
            deadlines = [until_ms for _, until_ms, _, _ in self._pending.values()]
            self._schedule_check(min(now_ms + CHECK_MS, *deadlines), now_ms)

    def _is_pong_overdue(self, late_ms: float) -> bool:
        """Return whether a pong that is ``late_ms`` overdue is too late for every pending request."""
        return all(late_ms >= extra_timeout_ms(kind, body) for _, _, kind, body in self._pending.values())

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_ms = None, inf

    # Closing.

    def fail(self, error: OSError) -> None:
        """Close the connection, and resume every step that waits for it with the error."""
        pending = [suspension for suspension, _, _, _ in self._pending.values()]
        self.close()
        for suspension in (*pending, self.end):
            suspension.resume(error)

    def close(self, *, in_child: bool = False) -> None:
        """Close the connection without resuming any step. A forked child must not change its parent's event loop."""
        descriptor = self._socket.fileno()
        if descriptor >= 0 and not in_child and not self._loop.is_closed():
            self._loop.remove_reader(descriptor)
            self._loop.remove_writer(descriptor)
            self._stop_timer()
        self.is_open = False
        self._pending.clear()
        self._socket.close()


class MultiplexedConnection:
    """A :class:`holdfast.core.agent.pool.Connection` that shares its socket with the other multiplexed connections."""

    __slots__ = ("_stream", "has_sent", "takeovers", "used_ms")

    calm = None  # A quiet release requires a connection with only one request at a time.

    def __init__(self, stream: AgentStream) -> None:
        self._stream = stream
        self.has_sent = False
        self.used_ms = 0.0
        self.takeovers = 0

    async def exchange(self, kind: int, body: bytes, until_ms: float, limit_ms: float = 0.0) -> bytes | HoldfastError:
        stream, self.has_sent = self._stream, False
        is_handshake = kind in _HANDSHAKE_KINDS
        if is_handshake and kind in stream.handshake_responses:
            return stream.handshake_responses[kind]
        try:
            suspension = stream.request(kind, body, until_ms)
            self.has_sent = True
            response: bytes | HoldfastError | OSError = await suspension
        except OSError as error:
            response = error
        if isinstance(response, bytes):
            if is_handshake:
                stream.handshake_responses[kind] = response
            return response
        if is_handshake:  # The next multiplexed connection needs a new socket: the agent accepts only one HELLO.
            stream.fail(ConnectionAbortedError(errno.ECONNABORTED, "the handshake failed"))
        if isinstance(response, HoldfastError):
            return response
        raise type(response)(*response.args)  # Several steps get the same error, and each needs its own traceback.

    def post(self, kind: int, body: bytes) -> bool:
        """Return False, because a shared socket does not support messages that get no response."""
        return False

    def read_losses(self) -> None:
        """Do nothing, because the event loop reads each message when it arrives."""

    async def listen(self) -> None:
        if self._stream.is_open:
            await self._stream.end

    def interrupt(self) -> None:
        """Do nothing. The transport closes the socket when the other multiplexed connections have finished."""

    def close(self) -> None:
        """Leave the socket open for the other multiplexed connections. A late response is ignored."""
