"""Locust users for the SDK and gRPC. They forward their calls to the ``host`` process, whose docstring explains why."""

from __future__ import annotations

import contextlib
import itertools
import sys
from pathlib import Path
from typing import Any, ClassVar, Final

import gevent
import msgspec
from gevent import socket, subprocess
from gevent.event import AsyncResult
from gevent.lock import BoundedSemaphore
from gevent.queue import Queue
from locust import User

from loadtests.harness.clients.base import RequestFailed

from .host_messages import CLOSE, HEAD, OPEN, Request, Result, framed
from .user import TenantUser

ROOT: Final = Path(__file__).parents[2]
RECEIVED_MAX: Final = 1 << 16
decode = msgspec.msgpack.Decoder(Result).decode


class HostEnded(Exception):
    """The host process has exited. Its earlier output shows the reason."""


class HostLink:
    """The connection to a ``host`` process, which exits together with this process."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair()
        command = [sys.executable, "-m", "loadtests.locust.host", str(theirs.fileno())]
        # Start it in its own session, so that Ctrl-C reaches only Locust, which then shuts it down cleanly.
        self._process = subprocess.Popen(command, pass_fds=[theirs.fileno()], cwd=ROOT, start_new_session=True)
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
        self._send(Request(0, caller, verb, {}))

    def _send(self, request: Request) -> None:
        if self._ended:
            raise HostEnded("the process that runs the SDK has exited")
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
        for waiting in self._waiting.values():
            waiting.set_exception(HostEnded(f"the process that runs the SDK exited with code {self._process.wait()}"))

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


class HostedUser(TenantUser, User):
    """A user whose client and connection are in the host process."""

    abstract = True
    tasks = [TenantUser.perform]  # noqa: RUF012 - Locust declares it as a list
    through: ClassVar[str]

    _link: ClassVar[HostLink | None] = None
    _linking: ClassVar = BoundedSemaphore()
    _callers: ClassVar = itertools.count(1)

    def address(self) -> str:
        """Return the address of the service for this interface."""
        raise NotImplementedError

    def connect(self) -> None:
        # The first user starts the host process. Import time would be too early, because Locust forks workers later.
        with HostedUser._linking:
            if HostedUser._link is None:
                HostedUser._link = HostLink()
        self._host = HostedUser._link
        self._caller = next(HostedUser._callers)
        self.request(OPEN, through=self.through, address=self.address(), api_key=self.api_key)

    def disconnect(self) -> None:
        self._host.notify(self._caller, CLOSE)

    def request(self, verb: str, **arguments: Any) -> Any:
        result = self._host.request(self._caller, verb, arguments)
        error = RequestFailed(result.code, result.text, result.retry_after_ms) if result.code else None
        self.count_one(self.through.upper(), verb, result.took_ms, error)
        if error is not None:
            raise error
        return result.value


class SdkUser(HostedUser):
    abstract = True
    through = "sdk"

    def address(self) -> str:
        return str(self.options.url)


class GrpcUser(HostedUser):
    abstract = True
    through = "grpc"

    def address(self) -> str:
        return str(self.options.grpc)
