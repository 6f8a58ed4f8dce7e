"""Transports for callers without an SDK: HTTP/1.1 through the real front, and gRPC calls without HTTP/2.

Each request has its own connection, so a disconnect or timeout affects only that request.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

import msgspec

from holdfast.v1 import locks_pb2 as pb
from holdfast_common.servers.connections import Acceptor
from holdfast_router.grpc.statuses import duration_of
from holdfast_router.grpc.translation import MODES_TO_PROTO
from tests.simulation.connection import Half
from tests.simulation.rpcs import GRPC_PORT, framed, take_frame

HTTP_PORT = 8421
RESP_PORT = 8423


class NoAnswer(Exception):
    """The connection ended without a response."""


class Call(asyncio.Protocol):
    """One request on its own connection. ``answer`` resolves to all data received before the connection ended."""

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
        """Whether the router may have sent a response, even if the caller did not receive it."""
        if self.half is None:
            return False
        router = self.half.peer
        return router.wrote or not router.process.alive

    @property
    def left(self) -> bool:
        """Whether the router knows that the caller has disconnected."""
        return self.half is None or self.half.peer.over


async def ask(call: Call, host: str, port: int, request: bytes) -> bytes:
    """Send a request and return the response, or raise :class:`NoAnswer`. Cancellation closes the connection."""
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
    """An error response. If ``definite`` is true, the request had no effect."""

    def __init__(self, code: str, definite: bool) -> None:
        super().__init__(code)
        self.code = code
        self.definite = definite


Fields = dict[str, Any]
"""The fields of a request or response, named as in the HTTP API."""


class Http:
    port = HTTP_PORT

    def __init__(self, key: str) -> None:
        self._key = key

    def request(self, what: str, fields: Fields, once: str, method: str = "POST", accept: str = "") -> bytes:
        """Encode a request. ``once`` is the idempotency key that all copies of a retryable request share."""
        body = msgspec.json.encode(fields)
        known = f"Idempotency-Key: {once}\r\n" if once else ""
        known += f"Accept: {accept}\r\n" if accept else ""
        return (
            f"{method} /v1/{what} HTTP/1.1\r\nHost: router\r\nAuthorization: Bearer {self._key}\r\n"
            f"Connection: close\r\n{known}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        ).encode() + body

    def answer(self, what: str, came: bytes) -> Fields:
        """Decode a response. Raise :class:`Refused` for an error, and :class:`NoAnswer` if it is truncated."""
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
            mode = MODES_TO_PROTO[others.pop("mode", "exclusive")]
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


async def listen(acceptor: Acceptor, host: str, port: int) -> tuple[str, int]:
    """Listen on the simulated network instead of a real socket."""
    server = await asyncio.get_running_loop().create_server(acceptor._protocol_factory, host, port)
    acceptor.close = server.close  # type: ignore[method-assign]
    return host, port
