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
from holdfast.servers._proxies import NO_PROXIES, TrustedProxies
from holdfast.servers.connections import AddressLimit

from .calls import MESSAGE_S, Context, client_address, deserializer, read_message, require_decoded
from .statuses import DETAILS, details_of, message_of, status_of

HEALTH: Final = "grpc.health.v1.Health"
REFLECTION: Final = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
"""The two service names of reflection. They use the same messages, and tools may call either one."""
STANDARD_MAX: Final = 1_000
STANDARD_PER_ADDRESS_MAX: Final = 100
"""The limits on concurrent calls to these services, in total and per address."""
HEALTH_POLL_S: Final = 0.5
"""The interval at which a health watch checks for a change."""
SILENT_S: Final = 30.0
"""The time after which an idle reflection stream is closed."""


class StandardServices:
    """The health and reflection services. ``names`` lists the services to report, and ``ready`` returns whether the
    router can serve requests."""

    def __init__(self, names: list[str], ready: Callable[[], bool], proxies: TrustedProxies = NO_PROXIES) -> None:
        self._proxies = proxies
        self._service_names = {"", HEALTH, *names}
        self._ready = ready
        self._address_limit = AddressLimit(STANDARD_MAX, STANDARD_PER_ADDRESS_MAX)
        self._reflection = reflection.aio.ReflectionServicer([HEALTH, *REFLECTION, *names])

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """Return the handlers. Like all other RPCs, they are registered as client-streaming."""
        read, write = deserializer(health_pb2.HealthCheckRequest), health_pb2.HealthCheckResponse.SerializeToString
        health = {
            "Check": grpc.stream_unary_rpc_method_handler(self._wrap_unary(self._check), read, write),
            "Watch": grpc.stream_stream_rpc_method_handler(self._wrap_stream(self._watch), read, write),
        }
        read = deserializer(reflection_pb2.ServerReflectionRequest)
        write = reflection_pb2.ServerReflectionResponse.SerializeToString
        info = {
            "ServerReflectionInfo": grpc.stream_stream_rpc_method_handler(self._wrap_stream(self._reflect), read, write)
        }
        return [
            grpc.method_handlers_generic_handler(HEALTH, health),
            *(grpc.method_handlers_generic_handler(name, info) for name in REFLECTION),
        ]

    # Health.

    def _status(self, service: str) -> int:
        response_type = health_pb2.HealthCheckResponse
        if service not in self._service_names:
            return int(response_type.SERVICE_UNKNOWN)
        return int(response_type.SERVING if self._ready() else response_type.NOT_SERVING)

    async def _check(self, requests: Any, context: Context) -> health_pb2.HealthCheckResponse:
        message = await read_message(context, MESSAGE_S)
        if message.service not in self._service_names:
            await context.abort(grpc.StatusCode.NOT_FOUND, "there is no such service")
        return health_pb2.HealthCheckResponse(status=self._status(message.service))

    async def _watch(self, requests: Any, context: Context) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        message = await read_message(context, MESSAGE_S)
        last_status: int | None = None
        while True:
            status = self._status(message.service)
            if status != last_status:
                last_status = status
                yield health_pb2.HealthCheckResponse(status=status)
            await asyncio.sleep(HEALTH_POLL_S)

    # Reflection.

    async def _reflect(self, requests: Any, context: Context) -> AsyncIterator[reflection_pb2.ServerReflectionResponse]:
        async for response in self._reflection.ServerReflectionInfo(_read_with_timeout(SILENT_S, requests), context):
            yield response

    # Shared helpers.

    @contextmanager
    def _count_call(self, context: Context) -> Iterator[None]:
        """Count a call for its duration. Raises :class:`Overloaded` if a limit is reached."""
        address = client_address(context, self._proxies)
        if not self._address_limit.enter(address):
            raise Overloaded("too many health and reflection calls are in flight", BUSY_RETRY_MS)
        try:
            yield
        finally:
            self._address_limit.leave(address)

    def _wrap_unary(self, run: Callable[[Any, Context], Awaitable[Any]]) -> Callable[[Any, Context], Awaitable[Any]]:
        async def handle(requests: Any, context: Context) -> Any:
            try:
                with self._count_call(context):
                    return await run(requests, context)
            except HoldfastError as error:
                await _refuse(context, error)

        return handle

    def _wrap_stream(
        self, run: Callable[[Any, Context], AsyncIterator[Any]]
    ) -> Callable[[Any, Context], AsyncIterator[Any]]:
        async def handle(requests: Any, context: Context) -> AsyncIterator[Any]:
            try:
                with self._count_call(context):
                    async for response in run(requests, context):
                        yield response
            except HoldfastError as error:
                await _refuse(context, error)

        return handle


async def _refuse(context: Context, error: HoldfastError) -> None:
    await context.abort(status_of(error), message_of(error), ((DETAILS, details_of(error)),))


async def _read_with_timeout(timeout_s: float, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    """Yield each message. Raises :class:`BadMessage` if a message is malformed or none arrives for ``timeout_s``."""
    while True:
        try:
            async with asyncio.timeout(timeout_s):
                message = await anext(requests, None)
        except TimeoutError:
            raise BadMessage(f"the stream was idle for {timeout_s:g} s: open a new stream") from None
        if message is None:
            return
        yield require_decoded(message)
