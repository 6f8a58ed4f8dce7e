"""How callers without an SDK ask a router: HTTP/1.1 through the front that serves it, and gRPC's calls without HTTP/2.

One request is one connection: who hangs up, times out or is cut off does so with that request alone.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

import grpc
import msgspec
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from holdfast.servers.connections import Acceptor, AddressLimit
from holdfast.v1 import locks_pb2 as pb
from holdfast_router.grpc.calls import Calls
from holdfast_router.grpc.locks import LockService
from holdfast_router.grpc.server import CALLS_MAX
from holdfast_router.grpc.statuses import DETAILS, duration_of
from holdfast_router.grpc.translation import MODES_BACK
from holdfast_router.http.connection import Exchange
from holdfast_router.operations.request_limits import CallLimit
from tests.simulation.connection import Half

if TYPE_CHECKING:
    from holdfast_router.process import Router

HTTP_PORT = 8421
GRPC_PORT = 8422


class NoAnswer(Exception):
    """The connection ended without one."""


class Call(asyncio.Protocol):
    """One request on a connection of its own; ``answer`` has all that came back until the connection ended."""

    def __init__(self) -> None:
        self.half: Half | None = None
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._came = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.half = cast(Half, transport)

    def data_received(self, data: bytes) -> None:
        self._came += data

    def connection_lost(self, exc: Exception | None) -> None:
        if self.answer.done():
            return
        if exc is None and self._came:
            self.answer.set_result(bytes(self._came))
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
        fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:])
        if not end or len(body) < int(fields.get(b"content-length", 0)):
            raise NoAnswer
        told: Fields = msgspec.json.decode(body)
        if int(head.split()[1]) >= 400:
            raise Refused(told["code"], told.get("definite", False))
        return told


_RPCS: Final = {"acquire": "Acquire", "release": "Release", "renew": "Renew"}


class Grpc:
    """Locks only; what is of use here to callers of any front."""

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
        body = msgspec.msgpack.encode((self._key, _RPCS[what], message.SerializeToString()))
        return len(body).to_bytes(4, "big") + body

    def answer(self, what: str, came: bytes) -> Fields:
        try:
            code, definite, message = msgspec.msgpack.decode(came, type=tuple[str, bool, bytes])
        except msgspec.DecodeError:
            raise NoAnswer from None
        if code:
            raise Refused(code, definite)
        if what == "acquire":
            grant = pb.AcquireResponse.FromString(message).grant
            expires_in_ms = grant.expires_in.ToMilliseconds()
            return {"token": grant.token, "lock_id": grant.lock_id, "expires_in_ms": expires_in_ms}
        if what == "renew":
            return {"expires_in_ms": pb.RenewResponse.FromString(message).expires_in.ToMilliseconds()}
        return {}


Front = Http | Grpc


class _Context:
    """What handlers use of ``grpc.aio.ServicerContext``."""

    def __init__(self, key: str, message: object) -> None:
        self._key = key
        self._message = message
        self._trailing: object = ()
        self.refusal = b""

    async def read(self) -> object:
        return self._message

    def time_remaining(self) -> None:
        """Callers set no deadline; they hang up."""

    def peer(self) -> str:
        return "ipv4:10.0.0.1:5000"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self._key}"),)

    def set_trailing_metadata(self, trailing: object) -> None:
        self._trailing = trailing

    def trailing_metadata(self) -> object:
        return self._trailing

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing: Any = ()) -> None:
        self.refusal = dict(trailing).get(DETAILS, b"")
        raise grpc.aio.AbortError(details)


class _RpcConnection(asyncio.Protocol):
    """The server's end of one call. Who hangs up ends it."""

    def __init__(self, handlers: grpc.GenericRpcHandler) -> None:
        self._handlers = handlers
        self._came = bytearray()
        self._transport: asyncio.Transport
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._came += data
        if self._task is None and len(self._came) >= 4 + int.from_bytes(self._came[:4] or b"\xff", "big"):
            key, rpc, message = msgspec.msgpack.decode(self._came[4:], type=tuple[str, str, bytes])
            self._task = asyncio.get_running_loop().create_task(self._serve(key, rpc, message), name=rpc)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _serve(self, key: str, rpc: str, message: bytes) -> None:
        found = cast(Any, self._handlers.service(_Details(f"/{LockService.DESCRIPTOR.full_name}/{rpc}")))
        context = _Context(key, found.request_deserializer(message))
        try:
            told = found.response_serializer(await found.stream_unary(None, context))
            answer = ("", False, told)
        except grpc.aio.AbortError:
            code, definite = _why(context.refusal)
            answer = (code, definite, b"")
        self._transport.write(msgspec.msgpack.encode(answer))
        self._transport.close()


class _Details(grpc.HandlerCallDetails):
    def __init__(self, method: str) -> None:
        self.method = method
        self.invocation_metadata = ()


def _why(refusal: bytes) -> tuple[str, bool]:
    if not refusal:
        return "internal", False
    info = ErrorInfo()
    Status.FromString(refusal).details[0].Unpack(info)
    return info.reason.lower().replace("_", "-"), info.metadata["definite"] == "true"


def is_cut(exchange: Exchange) -> bool:
    """In the place of a look at the socket: whether its process has heard that the caller hung up."""
    return exchange.gone or exchange._connection.transport.is_closing()


async def listen(acceptor: Acceptor, host: str, port: int) -> tuple[str, int]:
    """In the place of listening sockets."""
    server = await asyncio.get_running_loop().create_server(acceptor._connection, host, port)
    acceptor.close = server.close  # type: ignore[method-assign]
    return host, port


async def serve_rpcs(router: Router, host: str) -> None:
    """gRPC's own server is threads and sockets of C; its calls are carried out here as it would."""
    calls = Calls(router.operations, router.directory, AddressLimit(CALLS_MAX, CALLS_MAX), CallLimit(CALLS_MAX))
    handlers = calls.handlers(LockService.DESCRIPTOR, LockService(router.operations).methods)
    acceptor = Acceptor(lambda: _RpcConnection(handlers), tls=None, on_failed=lambda *_: None)
    await acceptor.listen(host, GRPC_PORT)
