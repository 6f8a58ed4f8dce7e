"""The handling that all gRPC calls share: authentication, reading the request, error reporting and cancellation."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from random import getrandbits
from typing import Any, Final
from urllib.parse import unquote

import grpc
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from holdfast.errors import BadMessage, HoldfastError, InvalidArgument, Unauthenticated
from holdfast.servers.connections import AddressLimit
from holdfast.v1.admin_pb2 import BreakTenantLockRequest
from holdfast.v1.locks_pb2 import AcquireRequest, BatchRequest, ForceReleaseRequest
from holdfast.v1.recipes_pb2 import CampaignRequest, ClaimRequest, OnceRequest

from .._turns import Turns
from ..meta.directory import Directory, Gone
from ..operations import Caller, Operations
from ..operations.callers import uncancel
from ..operations.request_limits import CallLimit, CallSlot
from ..operations.requests import BATCH_OPERATIONS_MAX
from ..traces.recent import Trace
from ..traces.tracer import Tracer, log_answer, log_fields
from .statuses import CODE, DETAILS, REQUEST_ID, code_of, details_of, message_of, status_of

LOOKS: Final = ("Get", "List", "Check", "Watch", "Observe")
"""The name prefixes of read-only RPCs."""
PRIORITY_RPCS: Final = ("Release", "Renew", "KeepAlive", "End", "Done")
"""The RPCs that holders need in order to keep or release their locks."""
_RESERVE_RPCS: Final = (*PRIORITY_RPCS, "Attach", "Batch")
"""The RPCs that may use reserved call slots. Whether the last two have priority depends on their messages."""
TAKING_RPCS: Final = ("Acquire", "ForceRelease", "Batch", "BreakTenantLock")
"""The RPCs that can take a lock away from its holder."""
BEARER: Final = "bearer "
REQUEST_ID_CHARS_MAX: Final = 255
MESSAGE_S: Final = 30.0
"""The time within which an authenticated caller must send its request message. Until then, the call still counts
against the limit on concurrent calls."""
FIRST_MESSAGE_S: Final = 1.0
"""The time that a rejected call waits for its first message before the error is sent."""
UNREAD_S: Final = 10.0
"""The time that a caller with a revoked API key gets to read the responses that were already written."""
STRANGERS_MAX: Final = 1_000
STRANGERS_PER_ADDRESS_MAX: Final = 100
"""The limits on rejected calls that wait for their first message, in total and per address. Further calls fail
immediately."""
_SERVER_ERRORS: Final = ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
"""The status codes that mark a server span as failed."""

Context = Any
"""An alias for ``grpc.aio.ServicerContext``, whose type parameters are not needed here."""
Unary = Callable[[Caller, Any], Awaitable[Message]]
Streamed = Callable[[Caller, Any], AsyncIterator[Message]]

log = logging.getLogger("holdfast.router")


class _Unreadable:
    """A placeholder for a message that failed to decode. If the decoder raised, grpcio would report an internal
    error."""


class _CutOff(Exception):
    """The router cancelled a call while it was in flight."""

    def __init__(self, why: HoldfastError) -> None:
        super().__init__(why)
        self.why = why


class Calls:
    """Runs the calls of all services, and cancels a call as soon as its API key becomes invalid."""

    def __init__(
        self,
        operations: Operations,
        directory: Directory,
        address_limit: AddressLimit,
        call_limit: CallLimit,
        tracer: Tracer | None = None,
    ) -> None:
        """Create the runner. ``address_limit`` limits the rejected calls that wait for their first message, and
        ``call_limit`` the authenticated calls."""
        self._operations = operations
        self._tracer = tracer or Tracer()
        self._turns = Turns()
        self._call_limit = call_limit
        self._rejected_calls = address_limit
        self._under_way: dict[str, dict[asyncio.Task[Any], None]] = {}
        self._ended: dict[asyncio.Task[Any], HoldfastError] = {}
        self._writing: set[asyncio.Task[Any]] = set()
        directory.on_gone(self._on_gone)

    def _on_gone(self, gone: Gone) -> None:
        for key, error in gone.items():
            for task in self._under_way.get(key, ()):
                self._ended[task] = error
                # If a call is cancelled during a write, grpcio ends it without sending the error. So delay the
                # cancellation, which then only affects callers that have stopped reading.
                if task in self._writing:
                    asyncio.get_running_loop().call_later(UNREAD_S, task.cancel)
                else:
                    task.cancel()

    # Handlers.

    def handlers(self, service: ServiceDescriptor, methods: dict[str, Callable[..., Any]]) -> grpc.GenericRpcHandler:
        """Return the gRPC handler for a service. ``methods`` maps RPC names to coroutine functions, or to async
        generators for streaming responses."""
        table = {name: self._handler(service.methods_by_name[name], method) for name, method in methods.items()}
        return grpc.method_handlers_generic_handler(service.full_name, table)

    def _handler(self, method: MethodDescriptor, run: Callable[..., Any]) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler for one RPC.

        Every RPC is registered as client-streaming, even if it takes a single message. grpcio then invokes the handler
        immediately, so a call that never sends a message is still counted from the start.
        """
        read = reader(GetMessageClass(method.input_type))
        write = GetMessageClass(method.output_type).SerializeToString
        if method.server_streaming:
            return grpc.stream_stream_rpc_method_handler(self._stream(method, run), read, write)
        return grpc.stream_unary_rpc_method_handler(self._unary(method, run), read, write)

    def _unary(self, method: MethodDescriptor, run: Unary) -> Callable[[Any, Context], Awaitable[Message]]:
        names_field = next((name for name in ("operations", "names") if name in method.input_type.fields_by_name), "")

        async def handle(given: Any, context: Context) -> Message:
            message = None
            caller = trace = None
            status = "OK"
            is_admitted = False
            _set_request_id(context)
            try:
                caller = self._caller(context)
                trace = self._begin_trace(method, context, caller)
                with self._noted(caller, method) as (_, slot):
                    is_admitted = True
                    message = await first_of(context, MESSAGE_S)
                    if names_field:
                        names = len(getattr(message, names_field))
                        await self._turns.take(caller.tenant, min(names, BATCH_OPERATIONS_MAX))
                    answer = await run(slot.restrict(caller).heard(), message)
                    # A caller whose deadline has passed gets no response, even if grpcio has not noticed yet.
                    caller.told(context.time_remaining() != 0)
                    return answer
            except BaseException as error:
                status, taken_back = _status_name(error), message is None or is_taken_back(method, message)
                if not is_admitted and isinstance(error, HoldfastError):
                    message = await self._message_of_refused(context)
                definite = (taken_back or not isinstance(error, _CutOff)) and not _may_have_robbed(method, message)
                await self._abort(context, caller, trace, error, definite=definite)
                raise
            finally:
                self._report(method, context, caller, trace, status)

        return handle

    def _stream(self, method: MethodDescriptor, run: Streamed) -> Callable[[Any, Context], AsyncIterator[Message]]:
        async def handle(given: Any, context: Context) -> AsyncIterator[Message]:
            caller = trace = None
            status = "OK"
            _set_request_id(context)
            try:
                caller = self._caller(context)
                trace = self._begin_trace(method, context, caller)
                with self._noted(caller, method) as (task, slot):
                    asked = each_readable(given) if method.client_streaming else await first_of(context, MESSAGE_S)
                    async for message in run(slot.restrict(caller).heard(), asked):
                        self._writing.add(task)
                        try:
                            yield message
                        finally:
                            self._writing.discard(task)
                        if task in self._ended:
                            raise _CutOff(self._ended[task])
            except GeneratorExit:
                status = "CANCELLED"
                raise
            except BaseException as error:
                status = _status_name(error)
                if caller is None and isinstance(error, HoldfastError):
                    await self._message_of_refused(context)
                definite = is_taken_back(method, given) or not isinstance(error, _CutOff)
                await self._abort(context, caller, trace, error, definite=definite)
                raise
            finally:
                self._report(method, context, caller, trace, status)

        return handle

    @contextmanager
    def _noted(self, caller: Caller, method: MethodDescriptor) -> Iterator[tuple[asyncio.Task[Any], CallSlot]]:
        task = asyncio.current_task()
        assert task is not None
        key = caller.principal.key
        priority, is_stream = method.name in _RESERVE_RPCS, method.server_streaming
        self._under_way.setdefault(key, {})[task] = None
        try:
            recent = self._operations.recent_callers.note("gRPC", caller)
            with recent, self._call_limit.of(caller.tenant, priority=priority, is_stream=is_stream) as slot:
                yield task, slot
        except asyncio.CancelledError:
            error = self._ended.get(task)
            if error is None:
                raise
            uncancel()
            raise _CutOff(error) from None
        finally:
            self._ended.pop(task, None)
            del self._under_way[key][task]
            if not self._under_way[key]:
                del self._under_way[key]

    # Traces.

    def _begin_trace(self, method: MethodDescriptor, context: Context, caller: Caller) -> Trace | None:
        metadata = dict(context.invocation_metadata() or ())
        trace = self._tracer.begin_request(
            caller.tenant, "grpc", metadata.get("traceparent", ""), metadata.get("tracestate", "")
        )
        if trace is not None:
            trace.request_id = _request_id(context)
            name = trace.root.name = _name_of(method)
            trace.root.attributes |= {"rpc.system.name": "grpc", "rpc.method": name, "client.address": caller.address}
        return trace

    def _report(
        self, method: MethodDescriptor, context: Context, caller: Caller | None, trace: Trace | None, status: str
    ) -> None:
        if trace is not None:
            trace.root.attributes["rpc.response.status_code"] = status
            self._tracer.end_request(trace, status, failed=status in _SERVER_ERRORS)
        if trace is not None or log.isEnabledFor(logging.DEBUG):
            log_answer(trace, _name_of(method), status, _described(context, caller))

    # Authentication.

    def _caller(self, context: Context) -> Caller:
        """Authenticate the call. Raises ``Unauthenticated``, ``Forbidden`` or ``InvalidArgument``."""
        peer = context.peer()
        caller = replace(self._operations.caller(_key_of(context), address_of(peer)), connection=peer)
        for name, value in context.invocation_metadata() or ():
            if name == "holdfast-process":
                return caller.described(str(value))
        return caller

    async def _message_of_refused(self, context: Context) -> Any:
        """Wait briefly for the first message of a rejected call, and return it or None.

        If the call were aborted while the client is still writing, the client's library could report a write failure
        instead of the real error.
        """
        address = address_of(context.peer())
        if not self._rejected_calls.enter(address):
            return None
        try:
            async with asyncio.timeout(FIRST_MESSAGE_S):
                return await context.read()
        except TimeoutError:
            return None
        finally:
            self._rejected_calls.leave(address)

    # Errors.

    async def _abort(
        self, context: Context, caller: Caller | None, trace: Trace | None, error: BaseException, *, definite: bool
    ) -> None:
        """Abort the call with the status for ``error``. This raises, unless the call has already ended."""
        if isinstance(error, asyncio.CancelledError | grpc.aio.AbortError):
            return
        if isinstance(error, _CutOff):
            error = error.why
        if not isinstance(error, HoldfastError):
            log.exception("a gRPC call failed", exc_info=error, extra=_described(context, caller) | log_fields(trace))
            await context.abort(grpc.StatusCode.INTERNAL, "this call failed: see the router's log")
            return
        told = ((DETAILS, details_of(error, definite=definite)), (CODE, code_of(error)), *context.trailing_metadata())
        await context.abort(status_of(error), message_of(error), told)


def _name_of(method: MethodDescriptor) -> str:
    return f"{method.containing_service.full_name}/{method.name}"


def _status_name(error: BaseException) -> str:
    cause = error.why if isinstance(error, _CutOff) else error
    if isinstance(cause, HoldfastError):
        return str(status_of(cause).name)
    return "CANCELLED" if isinstance(cause, asyncio.CancelledError) else "INTERNAL"


def _described(context: Context, caller: Caller | None) -> dict[str, object]:
    """Return the log fields that describe this call."""
    found: dict[str, object] = {"correlation_id": _request_id(context)}
    if caller is not None:
        found |= {"tenant_id": caller.tenant, "latency_ms": round(caller.elapsed_ms(), 1)}
    return found


def _key_of(context: Context) -> str:
    """Return the API key from the call's metadata, or raise :class:`Unauthenticated`."""
    given = [value for name, value in context.invocation_metadata() or () if name == "authorization"]
    if len(given) != 1 or not isinstance(given[0], str) or not given[0].lower().startswith(BEARER):
        raise Unauthenticated("a call must send its API key exactly once, as authorization: Bearer hf_...")
    return given[0][len(BEARER) :].strip()


def _set_request_id(context: Context) -> None:
    """Add the caller's request id, or a newly generated one, to the trailing metadata."""
    given = tuple((name, value) for name, value in context.invocation_metadata() or () if name == REQUEST_ID)
    context.set_trailing_metadata(given or ((REQUEST_ID, f"{getrandbits(64):016x}"),))


def _request_id(context: Context) -> str:
    return str(dict(context.trailing_metadata())[REQUEST_ID])[:REQUEST_ID_CHARS_MAX]


def is_taken_back(method: MethodDescriptor, message: Any) -> bool:
    """Return whether cancelling this call certainly leaves no effect.

    Cancelling a call that steals a lock can leave an effect: the previous holder may lose the lock even if the caller
    never gets it. A job without ``retry`` may have used up its window.
    """
    if isinstance(message, AcquireRequest):
        return not message.steal
    if isinstance(message, OnceRequest):
        return message.retry
    return method.name.startswith(LOOKS) or isinstance(message, ClaimRequest | CampaignRequest)


def _may_have_robbed(method: MethodDescriptor, message: Any) -> bool:
    """Return whether an earlier attempt of this call may have taken a lock from its holder. ``message`` is None if the
    request was not read."""
    if isinstance(message, BatchRequest):
        parts = (part for one in message.operations for part in (one.acquire, one.force_release))
        return any(_may_have_robbed(method, part) for part in parts)
    if isinstance(message, AcquireRequest):
        return message.steal and bool(message.request_id)
    if isinstance(message, ForceReleaseRequest | BreakTenantLockRequest):
        return bool(message.request_id)
    return message is None and method.name in TAKING_RPCS


def reader(kind: type[Message]) -> Callable[[bytes], Message | _Unreadable]:
    def read(data: bytes) -> Message | _Unreadable:
        try:
            return kind.FromString(data)
        except DecodeError:
            return _Unreadable()

    return read


def readable(message: Any) -> Any:
    """Return the message, or raise :class:`BadMessage` if it failed to decode."""
    if isinstance(message, _Unreadable):
        raise BadMessage("cannot read the message as the method's request type")
    return message


async def first_of(context: Context, within_s: float) -> Any:
    """Read the single request message of a call. Raises :class:`BadMessage` if it is missing, malformed or late."""
    # Avoid the request iterator. It is an async generator, which the event loop would have to close after every call.
    try:
        async with asyncio.timeout(within_s):
            message = await context.read()
    except TimeoutError:
        raise BadMessage(f"the message must arrive within {within_s:g} s") from None
    if message is grpc.aio.EOF:
        raise BadMessage("this method requires one request message, got none")
    return readable(message)


async def each_readable(messages: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for message in messages:
        yield readable(message)


def address_of(peer: str) -> str:
    """Extract the IP address from a gRPC peer string such as ``ipv4:10.0.0.1:5000`` or ``ipv6:%5B::1%5D:5000``."""
    kind, _, rest = peer.partition(":")
    return unquote(rest).rpartition(":")[0].strip("[]") if kind in ("ipv4", "ipv6") else rest


def request_of(caller: Caller, request_id: str) -> bytes:
    """Derive the 16-byte request id by which a retry finds its earlier result. Different API keys get different ids."""
    if not request_id:
        return b""
    if len(request_id) > REQUEST_ID_CHARS_MAX:
        raise InvalidArgument(f"request_id must be at most {REQUEST_ID_CHARS_MAX} characters, got {len(request_id)}")
    digest = blake2b(digest_size=16, person=b"holdfast grpc id")
    digest.update(f"{caller.tenant} {caller.principal.request_scope} ".encode() + request_id.encode())
    return digest.digest()
