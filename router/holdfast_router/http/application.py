"""The ASGI application. It authenticates each request, runs its operation, and responds with a result or an error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import cache, partial
from typing import Any, Final, Protocol, TypeVar

import msgspec
from msgspec import Struct
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import HTMLResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from holdfast.errors import BadMessage, HoldfastError, Overloaded, Unavailable, after_a_change
from holdfast.protocol.tenants import OPERATOR, Principal
from holdfast.servers.telemetry.metrics import MEDIA_TYPE, Instruments

from .._turns import Turns
from ..meta.directory import Gone
from ..operations import Caller, Operations
from ..operations.callers import uncancel
from ..operations.error_statuses import IdempotencyConflict
from ..operations.holdings import Holding
from ..operations.recipe_requests import Claim, Observe, Offer, Withdraw
from ..operations.request_limits import CallLimit
from ..operations.requests import Batch, HoldLock, Resume, Watch, takes_from_holder
from ..operations.streams import Observing, Shown
from ..traces.recent import Trace
from ..traces.tracer import Tracer, log_answer
from . import docs_page, event_stream, openapi, responses
from .arriving import ArrivingBodies
from .connection import HEAD_TOO_LARGE, HEADER_BYTES_MAX
from .endpoints import ADMINISTER, ENDPOINTS, Endpoint
from .idempotency import FirstAnswers, request_id, told_again
from .problem_details import details_of
from .request import Request, key_of, read_query, read_request
from .responses import Answer
from .routing import Routes, RouteSpec

T = TypeVar("T")
TenantPage = Callable[[Principal, str], Awaitable[bytes]]
"""Returns the metrics of a caller's tenant, given the caller and its address."""

REQUESTS_MAX: Final = 16_384
"""The maximum number of requests in flight, including those that wait for a lock."""

_WITH_SEVERAL_NAMES: Final = (Batch, Offer, Withdraw, Claim)
_SHOWN: Final = [
    "ETag", "Idempotent-Replayed", "RateLimit", "RateLimit-Policy", "Retry-After", "WWW-Authenticate", "X-Request-Id",
]  # fmt: skip
"""The response headers that browser scripts from other origins may read."""

_PAGE_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"

log = logging.getLogger("holdfast.router")


@cache
def _descriptions() -> tuple[bytes, str]:
    """Return the OpenAPI document and its HTML page. They are cached because building them takes 30 ms."""
    document = openapi.document()
    return openapi.encoded(document), docs_page.page(document)


class ConsoleRoutes(Protocol):
    """The routes that the web console adds to the HTTP server."""

    @property
    def admin_path(self) -> str:
        """The path that serves the same requests as ``/v1/admin``, but authenticates them with :meth:`caller`."""

    def caller(self, request: Request) -> Caller:
        """Return the caller that the request's sign-in cookie identifies."""

    def handlers(self) -> Iterable[RouteSpec]:
        """Return the console's other routes."""


class Application:
    """The HTTP API of a router. :attr:`asgi` is the ASGI application that connections call."""

    def __init__(
        self,
        operations: Operations,
        *,
        ready: Callable[[], bool],
        whole: Callable[[], bool],
        metrics: Instruments,
        tenant_metrics: TenantPage,
        tracer: Tracer,
        console: ConsoleRoutes,
        cors_origins: Iterable[str] = (),
    ) -> None:
        self._operations = operations
        self._ready = ready
        self._whole = whole
        self._metrics = metrics
        self._tenant_metrics = tenant_metrics
        self._tracer = tracer
        self.stopping = False
        """True once the router is shutting down and rejects new requests."""
        self._is_closed = False
        self._arriving = ArrivingBodies(operations.count_overloaded)
        self._first_answers = FirstAnswers(on_refused=operations.count_overloaded)
        self._holdings: dict[Holding, None] = {}
        self._call_limit = CallLimit(REQUESTS_MAX, operations.count_overloaded)
        self._turns = Turns()
        self._under_way: dict[asyncio.Task[Any], str] = {}
        """The task of each request in flight, mapped to the id of its API key."""
        self._ended: dict[asyncio.Task[Any], HoldfastError] = {}
        """The error to report for each request that was cancelled because its API key became invalid or its client
        disconnected."""
        self._openapi, self._page = _descriptions()
        self._routes = Routes(
            [
                *((each.method, each.path, partial(self._serve, each, self._caller)) for each in ENDPOINTS),
                ("GET", event_stream.PATH, self._watch),
                ("GET", event_stream.OBSERVE_PATH, self._observe),
                ("GET", "/healthz", self._healthz),
                ("GET", "/readyz", self._readyz),
                ("GET", "/metrics", self._exposition),
                ("GET", "/openapi.json", self._document),
                ("GET", "/docs", self._docs),
                ("POST", console.admin_path, partial(self._serve, ADMINISTER, console.caller)),
                *console.handlers(),
            ]
        )
        origins = list(cors_origins)
        self.asgi: ASGIApp = self._respond
        if origins:
            self.asgi = CORSMiddleware(
                self._respond,
                allow_origins=origins,
                allow_methods=["DELETE", "GET", "HEAD", "POST"],
                allow_headers=[
                    "Authorization",
                    "Content-Type",
                    "Holdfast-Process",
                    "Idempotency-Key",
                    "If-None-Match",
                    "X-Request-Id",
                    "traceparent",
                    "tracestate",
                ],
                expose_headers=_SHOWN,
            )

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        await (self._rejection(scope) or self._routes.asgi)(scope, receive, send)

    def _rejection(self, scope: Scope) -> Answer | None:
        """Return an error response if the request must be rejected before it is routed."""
        # The connection limits the size of headers that arrive in several reads. Headers that arrived in a single read
        # are checked here.
        path: bytes = scope["raw_path"]
        size = len(path) + len(scope["query_string"])
        hosts = 0
        for name, value in scope["headers"]:
            size += len(name) + len(value)
            hosts += name == b"host"
        if size > HEADER_BYTES_MAX:
            return responses.problem(HEAD_TOO_LARGE)
        if hosts != 1 and scope["http_version"] != "1.0":
            error: HoldfastError = BadMessage("a request must have exactly one Host header, such as Host: router:8421")
        elif self.stopping:
            error = Unavailable("this router is stopping: try another one, or try again in a moment")
        else:
            return None
        return responses.refused_unread(error, scope)

    def key_gone(self, gone: Gone) -> None:
        """Cancel the requests in flight that use these invalidated API keys, and report the reason to their clients."""
        self._first_answers.key_gone(gone)
        for task, key in list(self._under_way.items()):
            if key in gone:
                self._end(task, gone[key])

    def close(self) -> None:
        self._is_closed = True
        self._first_answers.close()
        for holding in list(self._holdings):
            holding.end(hung_up=False)

    @property
    def has_holdings(self) -> bool:
        """True while at least one ``/v1/hold`` stream is open."""
        return bool(self._holdings)

    # Health checks, metrics and documentation.

    def _caller(self, request: Request) -> Caller:
        return self._operations.caller(key_of(request), request.address)

    def _counted(self, request: Request, caller: Caller, *, priority: bool = False) -> Caller:
        """Count the connection for the caller's tenant. Beyond the tenant's limit, it serves one priority request."""
        try:
            request.exchange.authenticated(caller.tenant)
        except Overloaded as error:
            if priority:
                return msgspec.structs.replace(caller, is_in_reserve=True)
            self._operations.count_refused(caller, error)
            raise
        return caller

    async def _healthz(self, request: Request) -> ASGIApp:
        return responses.json_of({"ok": True})

    async def _readyz(self, request: Request) -> ASGIApp:
        if request.query.get("whole", "0") != "0":
            if not self._whole():
                raise Unavailable("this router cannot reach all groups of its cluster")
        elif not self._ready():
            raise Unavailable("this router cannot reach its cluster")
        return responses.json_of({"ok": True})

    async def _exposition(self, request: Request) -> ASGIApp:
        """Serve Prometheus metrics: this router's to the operator, and to a tenant its own for the whole cluster."""
        caller = self._counted(request, self._caller(request))
        if caller.tenant == OPERATOR:
            media_type, body = await self._metrics.page(request.field(b"accept"))
        else:
            media_type, body = MEDIA_TYPE, await self._tenant_metrics(caller.principal, caller.address)
        return Response(body, media_type=media_type, headers=responses.HEADERS)

    async def _document(self, request: Request) -> ASGIApp:
        return Answer(200, self._openapi)

    async def _docs(self, request: Request) -> ASGIApp:
        return HTMLResponse(
            docs_page.addressed(self._page, request),
            headers={**responses.HEADERS, "content-security-policy": _PAGE_POLICY},
        )

    # Event streams.

    async def _watch(self, request: Request) -> ASGIApp:
        caller = self._counted(request, self._caller(request))
        asked = read_query(request, Watch)
        with self._operations.recent_callers.note("HTTP", caller), self._call_limit.of(caller.tenant, priority=False):
            return self._shown(request, caller, await self._operations.watch(caller, asked))

    async def _observe(self, request: Request) -> ASGIApp:
        caller = self._counted(request, self._caller(request))
        asked = read_query(request, Observe)
        with self._operations.recent_callers.note("HTTP", caller), self._call_limit.of(caller.tenant, priority=False):
            return self._shown(request, caller, await self._operations.observe(caller, asked))

    def _shown(self, request: Request, caller: Caller, states: Shown | Observing) -> ASGIApp:
        events = _Events(self._streamed(request, caller, event_stream.shown(states)), states.end)
        events.add(responses.rate_limit(self._operations.rate_limit_status(caller)))
        if request.scope["method"] == "HEAD":
            states.end()
            return Response(media_type=event_stream.MEDIA_TYPE, headers=events.headers)
        return events

    def _held(self, request: Request, caller: Caller, holding: Holding) -> _Events:
        if self._is_closed:
            holding.end(hung_up=False)
            with after_a_change():
                raise Unavailable("this router is stopping and cancelled the request: try another router")
        self._holdings[holding] = None
        request.exchange.expect_heard(holding.ttl_ms)

        def end() -> None:
            self._holdings.pop(holding, None)
            holding.end(hung_up=request.exchange.has_hung_up)

        return _Events(self._streamed(request, caller, event_stream.held(holding), priority=True), end)

    async def _streamed(
        self, request: Request, caller: Caller, events: AsyncGenerator[bytes, None], *, priority: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Yield the events of a stream while counting it as in flight. If the stream fails, end it with a ``problem``
        event."""
        task = asyncio.current_task()
        assert task is not None, "a response is written in a task"
        self._under_way[task] = caller.principal.key
        try:
            self._operations.caller(key_of(request))  # The API key may have been revoked in the meantime.
            recent = self._operations.recent_callers.note("HTTP", caller, is_new_request=False)
            with recent, self._call_limit.of(caller.tenant, priority=priority, is_stream=True):
                async with aclosing(events) as pieces:
                    async for piece in pieces:
                        yield piece
        except HoldfastError as error:
            yield event_stream.event("problem", details_of(error))
        except asyncio.CancelledError:
            gone = self._ended.get(task)
            if gone is None:
                raise
            uncancel()
            yield event_stream.event("problem", details_of(gone))
        finally:
            self._ended.pop(task, None)
            del self._under_way[task]

    # Operations.

    async def _serve(self, endpoint: Endpoint, caller_of: Callable[[Request], Caller], request: Request) -> ASGIApp:
        task = asyncio.current_task()
        assert task is not None, "a request is served in a task"
        caller = caller_of(request)
        caller = self._counted(request, caller, priority=endpoint.priority and endpoint.asked is not Resume)
        self._under_way[task] = caller.principal.key
        # Do not trace administration requests. The console's own requests would evict the traces that it displays.
        wanted = (self._tracer.ratio or request.has(b"traceparent")) and endpoint is not ADMINISTER
        trace, status = self._begin_trace(endpoint, request, caller) if wanted else None, 500
        try:
            recent = self._operations.recent_callers.note("HTTP", caller)
            with recent, self._call_limit.of(caller.tenant, priority=endpoint.priority) as slot:
                answer = await self._answered(endpoint, request, slot.restrict(caller), task)
            answer.add(responses.rate_limit(self._operations.rate_limit_status(caller)))
            status = answer.status_code
            return answer
        except HoldfastError as error:
            status = details_of(error).status
            raise
        finally:
            self._ended.pop(task, None)
            del self._under_way[task]
            if trace is not None:
                trace.root.attributes["http.response.status_code"] = status
                self._tracer.end_request(trace, str(status), failed=status >= 500)
            if trace is not None or log.isEnabledFor(logging.DEBUG):
                fields = request.exchange.described(caller.elapsed_ms() / 1000)
                log_answer(trace, f"{endpoint.method} {endpoint.path}", status, fields)

    def _begin_trace(self, endpoint: Endpoint, request: Request, caller: Caller) -> Trace | None:
        state = b",".join(value for name, value in request.scope["headers"] if name == b"tracestate").decode("latin-1")
        trace = self._tracer.begin_request(caller.tenant, "http", request.field(b"traceparent"), state)
        if trace is not None:
            request.exchange.trace = trace
            trace.request_id = request.exchange.request_id.decode()
            trace.root.name = f"{request.scope['method']} {endpoint.path}"
            # Omit url.path: some paths contain a session handle, which is enough to end that session.
            trace.root.attributes |= {
                "http.request.method": request.scope["method"],
                "http.route": endpoint.path,
                "url.scheme": request.scheme,
                "client.address": caller.address,
            }
        return trace

    async def _answered(
        self, endpoint: Endpoint, request: Request, caller: Caller, task: asyncio.Task[Any]
    ) -> Answer | _Events:
        asked: Struct | None = None
        is_copy = False
        take_turn = partial(self._turns.take, caller.tenant) if endpoint.asked in _WITH_SEVERAL_NAMES else None
        try:
            if request.exchange.whole:
                asked = await read_request(endpoint, request, take_turn)
            else:
                with self._arriving.counted(caller.tenant, request):
                    asked = await read_request(endpoint, request, take_turn)
                caller = caller.heard()
            if request.has(b"holdfast-process"):
                caller = caller.described(request.field(b"holdfast-process").encode("latin-1").decode(errors="replace"))
                self._operations.recent_callers.note("HTTP", caller, is_new_request=False)
            is_resumable = isinstance(asked, HoldLock) and asked.resumable
            if (endpoint.replays or is_resumable) and request.has(b"idempotency-key"):
                number = request_id(caller.principal, request.field(b"idempotency-key"))
                caller = msgspec.structs.replace(caller, request=number)
                if endpoint.replays:  # Streams are not cached. Their shard group recognizes a retry.
                    is_copy = self._first_answers.knows(caller)
                    return await self._while_connected(request, task, self._once(endpoint, request, caller, asked))
            work = endpoint.carry_out(self._operations, caller, asked)
            told = await (self._while_connected(request, task, work) if endpoint.waits else work)
            if isinstance(told, Holding):
                return self._held(request, caller, told)
            answer = responses.answer(endpoint, request, told)
            return answer.when_written(caller.told) if caller.untold else answer
        except asyncio.CancelledError:
            uncancel()
            ended = self._ended.get(task) or Unavailable(
                "this router is stopping and cancelled the request: try another router"
            )
            return responses.refused(ended, definite=endpoint.is_taken_back(asked))
        except HoldfastError as error:
            was_cut_off = error is self._ended.get(task)  # Also true if another copy of the request ran the operation.
            definite = not was_cut_off or endpoint.is_taken_back(asked)
            definite &= not (caller.request and takes_from_holder(asked))
            replayed = is_copy and not isinstance(error, IdempotencyConflict | Overloaded)
            return responses.refused(error, definite=definite, replayed=replayed)
        except HTTPException as error:
            return responses.of_http(error)

    async def _once(self, endpoint: Endpoint, request: Request, caller: Caller, asked: Struct) -> Answer:
        """Run a request that has an Idempotency-Key. If its client disconnects, the operation continues so that a retry
        can get the result."""
        first = await self._first_answers.once(
            caller, endpoint.id, asked, lambda: endpoint.carry_out(self._operations, caller, asked)
        )
        told = first.answer
        try:
            if first.age_ms:
                with after_a_change():
                    told = await told_again(self._operations, caller, told, first.age_ms)
            answer = responses.answer(endpoint, request, told, replayed=first.age_ms > 0)
        except BaseException:
            first.told(False)
            raise
        return answer.when_written(first.told)

    async def _while_connected(self, request: Request, task: asyncio.Task[Any], work: Awaitable[T]) -> T:
        """Await ``work``, and cancel the request if its client disconnects."""
        exchange = request.exchange
        exchange.when_gone(partial(self._end, task, Unavailable("the client has disconnected")))
        try:
            return await work
        finally:
            exchange.when_gone(None)

    def _end(self, task: asyncio.Task[Any], why: HoldfastError) -> None:
        self._ended[task] = why
        task.cancel()


class _Events(StreamingResponse):
    """A server-sent event response that always calls ``end``, even if the client disconnects before the first event."""

    def __init__(self, pieces: AsyncGenerator[bytes, None], end: Callable[[], object]) -> None:
        super().__init__(pieces, 200, responses.HEADERS, event_stream.MEDIA_TYPE)
        self._pieces = pieces
        self._end = end

    def add(self, fields: Iterable[tuple[bytes, bytes]]) -> None:
        self.raw_headers += fields

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with aclosing(self._pieces):
                await super().__call__(scope, receive, send)
        finally:
            self._end()
