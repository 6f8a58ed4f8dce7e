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

from ._messages import HEAD, Request, Result, framed

RECEIVED_MAX: Final = 1 << 16
EXIT_TIMEOUT_S: Final = 30.0
decode = msgspec.msgpack.Decoder(Result).decode


class HostEnded(Exception):
    """The host process has exited. Its earlier output shows the reason."""


class HostLink:
    """The connection to a ``_host`` process, which exits together with this process."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair()
        command = [sys.executable, "-P", "-m", "holdfast.locust._host", str(theirs.fileno())]
        # Start it in its own session, so that Ctrl-C reaches only Locust, which then shuts it down cleanly.
        self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()], start_new_session=True)
        theirs.close()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, AsyncResult[Result]] = {}
        self._outgoing: Queue[bytes] = Queue()
        self._ended = False
        gevent.spawn(self._write)
        gevent.spawn(self._read)

    def request(self, caller: int, verb: str, arguments: dict[str, Any]) -> Result:
        """Send a request and wait for its result. Raises :class:`HostEnded` if the host process has exited."""
        number = next(self._numbers)
        response: AsyncResult[Result] = AsyncResult()
        self._waiting[number] = response
        try:
            self._send(Request(number, caller, verb, arguments))
            result: Result = response.get()
            return result
        finally:
            self._waiting.pop(number, None)

    def notify(self, caller: int, verb: str) -> None:
        """Send a request without waiting for its result."""
        with contextlib.suppress(HostEnded):
            self._send(Request(0, caller, verb, {}))

    def close(self) -> None:
        """Wait while the host process releases the remaining locks and exits."""
        self._ended = True
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self._socket.shutdown(socket.SHUT_WR)
            self._process.wait(EXIT_TIMEOUT_S)

    def _send(self, request: Request) -> None:
        if self._ended:
            raise HostEnded("the process that runs the clients has exited")
        self._outgoing.put(framed(request))

    def _write(self) -> None:
        # A separate greenlet writes, because a user can be killed at any time and must not leave half a message.
        with contextlib.suppress(OSError):
            while True:
                self._socket.sendall(self._outgoing.get())

    def _read(self) -> None:
        with contextlib.suppress(OSError):
            self._receive()
        self._ended = True
        for waiting in list(self._waiting.values()):
            waiting.set_exception(HostEnded(f"the process that runs the clients exited with {self._process.wait()}"))

    def _receive(self) -> None:
        received = b""
        while data := self._socket.recv(RECEIVED_MAX):
            received += data
            at = 0
            while len(received) - at >= HEAD.size:
                (length,) = HEAD.unpack_from(received, at)
                if len(received) - at < HEAD.size + length:
                    break
                result = decode(received[at + HEAD.size : at + HEAD.size + length])
                at += HEAD.size + length
                if waiting := self._waiting.get(result.number):
                    waiting.set(result)
            received = received[at:]


_links: Final[list[HostLink]] = []
_linking: Final = BoundedSemaphore()


def shared_link() -> HostLink:
    """Return this process's link. The first call starts the host process, because Locust forks after the imports."""
    with _linking:
        if not _links:
            _links.append(HostLink())
    return _links[0]


def close_shared_link(**_: object) -> None:
    """Close this process's link, if it has one. In a container, the host process would be killed when Locust exits."""
    for link in _links:
        link.close()
