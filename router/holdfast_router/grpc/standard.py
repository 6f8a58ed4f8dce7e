"""The standard health and reflection services. They need no API key and reveal nothing about tenants.

Their calls are unauthenticated, so they have separate limits. They cannot crowd out authenticated calls, and one
address cannot crowd out the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from holdfast.errors import BadMessage, HoldfastError, Overloaded
from holdfast.protocol.limits import BUSY_RETRY_MS
from holdfast.servers.connections import AddressLimit

from .calls import MESSAGE_S, Context, address_of, first_of, readable, reader
from .statuses import DETAILS, details_of, message_of, status_of

HEALTH: Final = "grpc.health.v1.Health"
REFLECTION: Final = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
"""The two service names of reflection. They use the same messages, and tools may call either one."""
STANDARD_MAX: Final = 1_000
STANDARD_PER_ADDRESS_MAX: Final = 100
"""The limits on concurrent calls to these services, in total and per address."""
LOOK_S: Final = 0.5
"""The interval at which a health watch checks for a change."""
SILENT_S: Final = 30.0
"""The time after which an idle reflection stream is closed."""


class StandardServices:
    """The health and reflection services. ``names`` lists the services to report, and ``ready`` returns whether the
    router can serve requests."""

    def __init__(self, names: list[str], ready: Callable[[], bool]) -> None:
        self._known = {"", HEALTH, *names}
        self._ready = ready
        self._address_limit = AddressLimit(STANDARD_MAX, STANDARD_PER_ADDRESS_MAX)
        self._reflection = reflection.aio.ReflectionServicer([HEALTH, *REFLECTION, *names])

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """Return the handlers. Like all other RPCs, they are registered as client-streaming."""
        read, write = reader(health_pb2.HealthCheckRequest), health_pb2.HealthCheckResponse.SerializeToString
        health = {
            "Check": grpc.stream_unary_rpc_method_handler(self._answered(self._check), read, write),
            "Watch": grpc.stream_stream_rpc_method_handler(self._streamed(self._watch), read, write),
        }
        read = reader(reflection_pb2.ServerReflectionRequest)
        write = reflection_pb2.ServerReflectionResponse.SerializeToString
        info = {
            "ServerReflectionInfo": grpc.stream_stream_rpc_method_handler(self._streamed(self._reflect), read, write)
        }
        return [
            grpc.method_handlers_generic_handler(HEALTH, health),
            *(grpc.method_handlers_generic_handler(name, info) for name in REFLECTION),
        ]

    # Health.

    def _status(self, service: str) -> int:
        answer = health_pb2.HealthCheckResponse
        if service not in self._known:
            return int(answer.SERVICE_UNKNOWN)
        return int(answer.SERVING if self._ready() else answer.NOT_SERVING)

    async def _check(self, given: Any, context: Context) -> health_pb2.HealthCheckResponse:
        message = await first_of(context, MESSAGE_S)
        if message.service not in self._known:
            await context.abort(grpc.StatusCode.NOT_FOUND, "there is no such service")
        return health_pb2.HealthCheckResponse(status=self._status(message.service))

    async def _watch(self, given: Any, context: Context) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        message = await first_of(context, MESSAGE_S)
        told: int | None = None
        while True:
            now = self._status(message.service)
            if now != told:
                told = now
                yield health_pb2.HealthCheckResponse(status=now)
            await asyncio.sleep(LOOK_S)

    # Reflection.

    async def _reflect(self, given: Any, context: Context) -> AsyncIterator[reflection_pb2.ServerReflectionResponse]:
        async for response in self._reflection.ServerReflectionInfo(_each_within(SILENT_S, given), context):
            yield response

    # Shared helpers.

    @contextmanager
    def _counted(self, context: Context) -> Iterator[None]:
        """Count a call for its duration. Raises :class:`Overloaded` if a limit is reached."""
        address = address_of(context.peer())
        if not self._address_limit.enter(address):
            raise Overloaded("too many health and reflection calls are in flight", BUSY_RETRY_MS)
        try:
            yield
        finally:
            self._address_limit.leave(address)

    def _answered(self, run: Callable[[Any, Context], Awaitable[Any]]) -> Callable[[Any, Context], Awaitable[Any]]:
        async def handle(given: Any, context: Context) -> Any:
            try:
                with self._counted(context):
                    return await run(given, context)
            except HoldfastError as error:
                await _refuse(context, error)

        return handle

    def _streamed(
        self, run: Callable[[Any, Context], AsyncIterator[Any]]
    ) -> Callable[[Any, Context], AsyncIterator[Any]]:
        async def handle(given: Any, context: Context) -> AsyncIterator[Any]:
            try:
                with self._counted(context):
                    async for response in run(given, context):
                        yield response
            except HoldfastError as error:
                await _refuse(context, error)

        return handle


async def _refuse(context: Context, error: HoldfastError) -> None:
    await context.abort(status_of(error), message_of(error), ((DETAILS, details_of(error)),))


async def _each_within(silent_s: float, given: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yield each message. Raises :class:`BadMessage` if a message is malformed or none arrives for ``silent_s``."""
    while True:
        try:
            async with asyncio.timeout(silent_s):
                message = await anext(given, None)
        except TimeoutError:
            raise BadMessage(f"the stream was idle for {silent_s:g} s: open a new stream") from None
        if message is None:
            return
        yield readable(message)
