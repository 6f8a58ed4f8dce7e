"""Servers that reject every request in the router's format. A flood sent to one shows the cost of sending it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import msgspec

from holdfast_common.protocol.errors import Code, Throttled
from holdfast_common.protocol.frames import Answers, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION, SLOTS
from holdfast_common.protocol.messages import Msg, Refusal, SlotTable, Welcome
from holdfast_common.protocol.stream import Connection
from holdfast_router.grpc import statuses
from holdfast_router.http import problem_details

MESSAGE = "this is a sink"
RETRY_AFTER_MS = 100
WHY = Throttled(MESSAGE, RETRY_AFTER_MS, "rate", 1)


async def frames() -> None:
    """Serve the frame protocol. Accept every handshake and registration, and reject all other requests."""
    table = encode(SlotTable(1, (1).to_bytes(2, "little") * SLOTS))
    refusal = encode(Refusal(Code.THROTTLED, MESSAGE, RETRY_AFTER_MS, 0, "rate", 1))
    registered = encode(Answers(b"\x00", [1], [0], {}))
    seen: set[Connection] = set()

    def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        if kind == Msg.HELLO:
            connection.send(Msg.WELCOME, 0, 0, encode(Welcome(PROTOCOL_VERSION, "sink", 1)))
            connection.send(Msg.TABLE, 0, 0, table)
        elif connection not in seen:
            seen.add(connection)
            connection.send(Msg.ANSWERS, group, request, registered)
        else:
            connection.send(Msg.REFUSED, group, request, refusal)

    await _serve(lambda: Connection(on_message, lambda c, e: seen.discard(c)))


class _HttpRefusal(asyncio.Protocol):
    """An HTTP connection that rejects every request. It assumes that each request arrives in one piece."""

    def __init__(self) -> None:
        details = problem_details.details_of(WHY)
        body = msgspec.json.encode(details)
        head = f"HTTP/1.1 {details.status} Too Many Requests\r\ncontent-type: {problem_details.MEDIA_TYPE}\r\n"
        self._response = f"{head}retry-after: 1\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: Any = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._response)


async def http() -> None:
    await _serve(_HttpRefusal)


async def grpc_calls() -> None:
    details = ((statuses.DETAILS, dict(statuses.encode_error(WHY)[2])[statuses.DETAILS]),)

    async def refuse(message: bytes, context: Any) -> bytes:
        await context.abort(statuses.status_of(WHY), MESSAGE, details)
        raise AssertionError("context.abort() must raise")

    class Refuses(grpc.GenericRpcHandler):
        def service(self, handler_call_details: object) -> grpc.RpcMethodHandler[Any, Any]:
            return grpc.unary_unary_rpc_method_handler(refuse)

    server = grpc.aio.server()
    server.add_generic_rpc_handlers((Refuses(),))
    print(server.add_insecure_port("127.0.0.1:0"), flush=True)
    await server.start()
    await server.wait_for_termination()


async def _serve(protocol: Callable[[], asyncio.BaseProtocol]) -> None:
    server = await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


SINKS: dict[str, Callable[[], Awaitable[None]]] = {"frames": frames, "http": http, "grpc": grpc_calls}
"""The sink for each interface that a flood can use. Each sink prints its port when it starts."""
