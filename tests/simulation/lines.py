"""How callers without an SDK ask a router: HTTP/1.1 through the front that serves it, and gRPC's calls without HTTP/2.

One request is one connection: who hangs up, times out or is cut off does so with that request alone.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

import msgspec

from holdfast.servers.connections import Acceptor
from holdfast.v1 import locks_pb2 as pb
from holdfast_router.grpc.statuses import duration_of
from holdfast_router.grpc.translation import MODES_BACK
from holdfast_router.http.connection import Exchange
from tests.simulation.connection import Half
from tests.simulation.rpcs import GRPC_PORT, framed, take_frame

HTTP_PORT = 8421


class NoAnswer(Exception):
    """The connection ended without one."""


class Call(asyncio.Protocol):
    """One request on a connection of its own; ``answer`` has all that came back until the connection ended."""

    def __init__(self) -> None:
        self.half: Half | None = None
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.came = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.half = cast(Half, transport)

    def data_received(self, data: bytes) -> None:
        self.came += data

    def connection_lost(self, exc: Exception | None) -> None:
        if self.answer.done():
            return
        if exc is None and self.came:
            self.answer.set_result(bytes(self.came))
        else:
            self.answer.set_exception(NoAnswer())

    @property
    def told(self) -> bool:
        """Whether an answer was sent, or may have been, that its caller might not have seen."""
        if self.half is None:
            return False
        router = self.half.peer
        return router.wrote or not router.process.alive

    @property
    def left(self) -> bool:
        """Whether the router knows that nobody listens."""
        return self.half is None or self.half.peer.over


async def ask(call: Call, host: str, port: int, request: bytes) -> bytes:
    """Raises :class:`NoAnswer`. Whoever is cancelled hangs up."""
    loop = asyncio.get_running_loop()
    try:
        await loop.create_connection(lambda: call, host, port)
        assert call.half is not None
        call.half.write(request)
        return await call.answer
    except OSError:
        raise NoAnswer from None
    finally:
        if call.half is not None:
            call.half.close()


class Stream(Call):
    """A request whose response is read while it arrives."""

    def __init__(self) -> None:
        super().__init__()
        self._pieces: asyncio.Queue[tuple[bytes, float]] = asyncio.Queue()

    async def open(self, host: str, port: int, request: bytes) -> None:
        """Connect and send the request. Raises :class:`NoAnswer`."""
        try:
            await asyncio.get_running_loop().create_connection(lambda: self, host, port)
        except OSError:
            raise NoAnswer from None
        self.write(request)

    def write(self, data: bytes) -> None:
        assert self.half is not None
        self.half.write(data)

    def hang_up(self) -> None:
        if self.half is not None:
            self.half.close()

    def data_received(self, data: bytes) -> None:
        assert self.half is not None
        self._pieces.put_nowait((data, self.half.peer_wrote_at))

    def connection_lost(self, exc: Exception | None) -> None:
        self._pieces.put_nowait((b"", 0.0))

    async def read(self) -> float:
        """Add the next piece to ``came``, and return when the router wrote it. Raises :class:`NoAnswer` at the end."""
        data, written_at = await self._pieces.get()
        if not data:
            raise NoAnswer
        self.came += data
        return written_at


class Refused(Exception):
    """``definite``: nothing happened, for certain."""

    def __init__(self, code: str, definite: bool) -> None:
        super().__init__(code)
        self.code = code
        self.definite = definite


Fields = dict[str, Any]
"""Of a request or an answer, named as in HTTP's JSON."""


class Http:
    port = HTTP_PORT

    def __init__(self, key: str) -> None:
        self._key = key

    def request(self, what: str, fields: Fields, once: str, method: str = "POST") -> bytes:
        """``once``: the same for all copies of a request, if it may be sent again."""
        body = msgspec.json.encode(fields)
        known = f"Idempotency-Key: {once}\r\n" if once else ""
        return (
            f"{method} /v1/{what} HTTP/1.1\r\nHost: router\r\nAuthorization: Bearer {self._key}\r\n"
            f"Connection: close\r\n{known}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        ).encode() + body

    def answer(self, what: str, came: bytes) -> Fields:
        """Raises :class:`Refused`, and :class:`NoAnswer` for one that was cut off."""
        head, end, body = came.partition(b"\r\n\r\n")
        if not end:
            raise NoAnswer
        fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:])
        if len(body) < int(fields.get(b"content-length", 0)):
            raise NoAnswer
        told: Fields = msgspec.json.decode(body)
        if int(head.split()[1]) >= 400:
            raise Refused(told["code"], told.get("definite", False))
        return told


_RPCS: Final = {"acquire": "Acquire", "release": "Release", "renew": "Renew"}


class Grpc:
    """Translates the lock operations that callers use over either interface."""

    port = GRPC_PORT

    def __init__(self, key: str) -> None:
        self._key = key

    def request(self, what: str, fields: Fields, once: str, method: str = "POST") -> bytes:
        message: Any
        times: dict[str, Any] = {
            name[:-3]: duration_of(value) for name, value in fields.items() if name.endswith("_ms")
        }
        others = {name: value for name, value in fields.items() if not name.endswith("_ms")}
        if what == "acquire":
            mode = MODES_BACK[others.pop("mode", "exclusive")]
            message = pb.AcquireRequest(request_id=once, mode=mode, **times, **others)
        elif what == "renew":
            message = pb.RenewRequest(grant=others, **times)
        else:
            message = pb.ReleaseRequest(grant=others)
        return self.frame(_RPCS[what], message)

    def frame(self, rpc: str, message: Any) -> bytes:
        return framed((self._key, rpc, message.SerializeToString()))

    def answer(self, what: str, came: bytes) -> Fields:
        message = take_response(bytearray(came))
        if message is None:
            raise NoAnswer
        if what == "acquire":
            grant = pb.AcquireResponse.FromString(message).grant
            expires_in_ms = grant.expires_in.ToMilliseconds()
            return {"token": grant.token, "lock_id": grant.lock_id, "expires_in_ms": expires_in_ms}
        if what == "renew":
            return {"expires_in_ms": pb.RenewResponse.FromString(message).expires_in.ToMilliseconds()}
        return {}


Front = Http | Grpc


def take_response(came: bytearray) -> bytes | None:
    """Remove the next gRPC response from ``came`` if it is complete. Raises :class:`Refused` for an error status."""
    frame = take_frame(came)
    if frame is None:
        return None
    code, definite, message = frame
    if code:
        raise Refused(code, definite)
    return cast(bytes, message)


def is_cut(exchange: Exchange) -> bool:
    """In the place of a look at the socket: whether its process has heard that the caller hung up."""
    return exchange.gone or exchange._connection.transport.is_closing()


async def listen(acceptor: Acceptor, host: str, port: int) -> tuple[str, int]:
    """In the place of listening sockets."""
    server = await asyncio.get_running_loop().create_server(acceptor._connection, host, port)
    acceptor.close = server.close  # type: ignore[method-assign]
    return host, port
