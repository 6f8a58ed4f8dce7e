"""A router's gRPC services without the library's server, which consists of C threads and real sockets.

Each call has a simulated connection of its own. A client's frames are (API key, rpc, message), and the router's are
(error code, definite, message).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, cast

import grpc
import msgspec
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from holdfast.servers.connections import Acceptor, AddressLimit
from holdfast_router.grpc.calls import CallRunner
from holdfast_router.grpc.locks import LockService
from holdfast_router.grpc.server import CALLS_MAX
from holdfast_router.grpc.sessions import SessionService
from holdfast_router.grpc.statuses import DETAILS
from holdfast_router.operations.request_limits import CallLimit

if TYPE_CHECKING:
    from holdfast_router.process import Router

GRPC_PORT = 8422
_LENGTH_BYTES = 4


def framed(fields: tuple[object, ...]) -> bytes:
    body = msgspec.msgpack.encode(fields)
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


def take_frame(came: bytearray) -> list[Any] | None:
    """Remove the first frame from ``came`` if it is complete, and return its fields."""
    end = _LENGTH_BYTES + int.from_bytes(came[:_LENGTH_BYTES], "big")
    if len(came) < end:
        return None
    fields: list[Any] = msgspec.msgpack.decode(came[_LENGTH_BYTES:end])
    del came[:end]
    return fields


class _Context:
    """The subset of ``grpc.aio.ServicerContext`` that the handlers use."""

    def __init__(self, key: str, messages: AsyncIterator[object]) -> None:
        self._key = key
        self._messages = messages
        self._trailing: object = ()
        self.refusal = b""

    async def read(self) -> object:
        return await anext(self._messages)

    def time_remaining(self) -> None:
        """Return None, because simulated callers disconnect instead of setting a deadline."""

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
    """The server's end of one call. A client that hangs up cancels the call."""

    def __init__(self, handlers: dict[str, Any]) -> None:
        self._handlers = handlers
        self._handler: Any
        self._came = bytearray()
        self._messages: asyncio.Queue[bytes] = asyncio.Queue()
        self._transport: asyncio.Transport
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._came += data
        while (frame := take_frame(self._came)) is not None:
            key, rpc, message = frame
            self._messages.put_nowait(message)
            if self._task is None:
                self._handler = self._handlers[rpc]
                self._task = asyncio.get_running_loop().create_task(self._serve(key), name=rpc)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()

    def __aiter__(self) -> _RpcConnection:
        return self

    async def __anext__(self) -> object:
        return self._handler.request_deserializer(await self._messages.get())

    async def _serve(self, key: str) -> None:
        context = _Context(key, self)
        try:
            if self._handler.response_streaming:
                async for response in self._handler.stream_stream(self, context):
                    self._respond(response)
            else:
                self._respond(await self._handler.stream_unary(self, context))
        except grpc.aio.AbortError:
            self._transport.write(framed((*_why(context.refusal), b"")))
        self._transport.close()

    def _respond(self, response: object) -> None:
        self._transport.write(framed(("", False, self._handler.response_serializer(response))))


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


async def serve_rpcs(router: Router, host: str) -> None:
    calls = CallRunner(router.operations, router.directory, AddressLimit(CALLS_MAX, CALLS_MAX), CallLimit(CALLS_MAX))
    handlers = {}
    for service in (LockService(router.operations), SessionService(router.operations)):
        table = calls.handlers(service.DESCRIPTOR, service.methods)
        handlers |= {rpc: table.service(_Details(f"/{service.DESCRIPTOR.full_name}/{rpc}")) for rpc in service.methods}
    acceptor = Acceptor(lambda: _RpcConnection(handlers), tls=None, on_failed=lambda *_: None)
    await acceptor.listen(host, GRPC_PORT)
