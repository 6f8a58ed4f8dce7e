"""The connection from Locust's greenlets to the ``_host`` process, whose docstring explains why it exists."""

from __future__ import annotations

import contextlib
import itertools
import sys
from typing import Any, Final

import gevent
import msgspec
from gevent import socket, subprocess
from gevent.event import AsyncResult
from gevent.lock import BoundedSemaphore
from gevent.queue import Queue

from ._messages import LENGTH_PREFIX, Request, Result, encode_frame

RECV_BYTES: Final = 1 << 16
EXIT_TIMEOUT_S: Final = 30.0
decode = msgspec.msgpack.Decoder(Result).decode


class HostEnded(Exception):
    """The host process has exited. Its earlier output shows the reason."""


class HostConnection:
    """The connection to a ``_host`` process, which exits together with this process."""

    def __init__(self) -> None:
        self._socket, child_end = socket.socketpair()
        command = [sys.executable, "-P", "-m", "holdfast.locust._host", str(child_end.fileno())]
        # Start it in its own session, so that Ctrl-C reaches only Locust, which then shuts it down cleanly.
        self._process = subprocess.Popen(command, pass_fds=[child_end.fileno()], start_new_session=True)
        child_end.close()
        self._request_ids = itertools.count(1)
        self._pending: dict[int, AsyncResult[Result]] = {}
        self._outgoing: Queue[bytes] = Queue()
        self._host_has_exited = False
        gevent.spawn(self._write_loop)
        gevent.spawn(self._read_loop)

    def request(self, caller_id: int, verb: str, arguments: dict[str, Any]) -> Result:
        """Send a request and wait for its result. Raises :class:`HostEnded` if the host process has exited."""
        request_id = next(self._request_ids)
        response: AsyncResult[Result] = AsyncResult()
        self._pending[request_id] = response
        try:
            self._send(Request(request_id, caller_id, verb, arguments))
            result: Result = response.get()
            return result
        finally:
            self._pending.pop(request_id, None)

    def notify(self, caller_id: int, verb: str) -> None:
        """Send a request without waiting for its result."""
        with contextlib.suppress(HostEnded):
            self._send(Request(0, caller_id, verb, {}))

    def close(self) -> None:
        """Wait while the host process releases the remaining locks and exits."""
        self._host_has_exited = True
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self._socket.shutdown(socket.SHUT_WR)
            self._process.wait(EXIT_TIMEOUT_S)

    def _send(self, request: Request) -> None:
        if self._host_has_exited:
            raise HostEnded("the process that runs the clients has exited")
        self._outgoing.put(encode_frame(request))

    def _write_loop(self) -> None:
        # A separate greenlet writes, because a user can be killed at any time and must not leave half a message.
        with contextlib.suppress(OSError):
            while True:
                self._socket.sendall(self._outgoing.get())

    def _read_loop(self) -> None:
        with contextlib.suppress(OSError):
            self._receive()
        self._host_has_exited = True
        for response in list(self._pending.values()):
            response.set_exception(HostEnded(f"the process that runs the clients exited with {self._process.wait()}"))

    def _receive(self) -> None:
        """Read length-prefixed results until the socket closes, and pass each to the request with the same id."""
        received = b""
        while data := self._socket.recv(RECV_BYTES):
            received += data
            offset = 0
            while len(received) - offset >= LENGTH_PREFIX.size:
                (length,) = LENGTH_PREFIX.unpack_from(received, offset)
                if len(received) - offset < LENGTH_PREFIX.size + length:
                    break
                result = decode(received[offset + LENGTH_PREFIX.size : offset + LENGTH_PREFIX.size + length])
                offset += LENGTH_PREFIX.size + length
                if response := self._pending.get(result.number):
                    response.set(result)
            received = received[offset:]


_connections: Final[list[HostConnection]] = []
_connection_lock: Final = BoundedSemaphore()


def host_connection() -> HostConnection:
    """Return this process's connection.

    The first call starts the host process, because Locust forks after the imports.
    """
    with _connection_lock:
        if not _connections:
            _connections.append(HostConnection())
    return _connections[0]


def close_host_connection(**_: object) -> None:
    """Close this process's connection, if it has one.

    In a container, the host process would be killed when Locust exits.
    """
    for connection in _connections:
        connection.close()
