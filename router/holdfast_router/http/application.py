"""The ASGI application: finds the endpoint of a request, carries it out, and answers with a result or a problem."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import cache, partial
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import HTMLResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from holdfast.errors import BadMessage, HoldfastError, Unavailable, after_a_change
from holdfast.protocol.errors import Forbidden
from holdfast.protocol.tenants import OPERATOR
from holdfast.servers.telemetry.metrics import Instruments

from ..console.service import ADMINISTER, Console
from ..console.sign_in import PATH as CONSOLE
from ..meta.directory import Gone
from ..operations import Caller, Operations
from ..operations.callers import uncancel
from ..operations.error_statuses import IdempotencyConflict
from ..operations.holdings import Holding
from ..operations.request_limits import CallLimit
from ..operations.requests import HoldLock, Watch, takes_from_holder
from ..traces.recent import Trace
from ..traces.tracer import Tracer, log_answer
from . import docs_page, event_stream, openapi, responses
from .arriving import ArrivingBodies
from .connection import HEAD_TOO_LARGE, HEADER_BYTES_MAX, TENANT
from .endpoints import ENDPOINTS, Endpoint
from .idempotency import FirstAnswers, request_id, told_again
from .problem_details import details_of
from .request import Request, key_of, read_query, read_request
from .responses import Answer

T = TypeVar("T")

REQUESTS_MAX: Final = 16_384
"""Requests in flight, those that wait for a lock included."""

_SHOWN: Final = [
    "ETag", "Idempotent-Replayed", "RateLimit", "RateLimit-Policy", "Retry-After", "WWW-Authenticate", "X-Request-Id",
]  # fmt: skip
"""Header fields that pages of other origins may read."""

_PAGE_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"

log = logging.getLogger("holdfast.router")


@cache
def _descriptions() -> tuple[bytes, str]:
    """The OpenAPI document and the page about it. They take 30 ms to make, and are the same for every listener."""
    document = openapi.document()
    return openapi.encoded(document), docs_page.page(document)


class Application:
    def __init__(
        self,
        operations: Operations,
        *,
        ready: Callable[[], bool],
        whole: Callable[[], bool],
        metrics: Instruments,
        tracer: Tracer,
        console: Console,
        cors_origins: Iterable[str] = (),
    ) -> None:
        self._operations = operations
        self._ready = ready
        self._whole = whole
        self._metrics = metrics
        self._tracer = tracer
        self.stopping = False
        """Whether new requests are refused."""
        self._is_closed = False
        self._arriving = ArrivingBodies()
        self._first_answers = FirstAnswers()
        self._holdings: dict[Holding, None] = {}
        self._call_limit = CallLimit(REQUESTS_MAX)
        self._under_way: dict[asyncio.Task[Any], str] = {}
        """Requests in flight, with the ids of their API keys."""
        self._ended: dict[asyncio.Task[Any], HoldfastError] = {}
        """Requests that end because their API key is no longer valid, with the reason."""
        self._openapi, self._page = _descriptions()
        self._paths = Paths()
        for one in ENDPOINTS:
            self._paths.add(one.method, one.path, partial(self._serve, one, self._caller))
        self._paths.add("POST", f"{CONSOLE}/admin", partial(self._serve, ADMINISTER, console.caller))
        for method, path, handler in console.handlers():
            self._paths.add(method, path, handler)
        self._paths.add("GET", event_stream.PATH, self._watch)
        self._paths.add("GET", "/healthz", self._healthz)
        self._paths.add("GET", "/readyz", self._readyz)
        self._paths.add("GET", "/metrics", self._exposition)
        self._paths.add("GET", "/openapi.json", self._document)
        self._paths.add("GET", "/docs", self._docs)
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
                    "Idempotency-Key",
                    "If-None-Match",
                    "X-Request-Id",
                    "traceparent",
                    "tracestate",
                ],
                expose_headers=_SHOWN,
            )

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._response(scope, receive)
        except Exception:
            await responses.unforeseen()(scope, receive, send)
            raise
        await response(scope, receive, send)

    async def _response(self, scope: Scope, receive: Receive) -> ASGIApp:
        # A head that came at once is looked at here: while one comes, the connection does.
        path: bytes = scope["raw_path"]
        size = len(path) + len(scope["query_string"])
        hosts = 0
        for name, value in scope["headers"]:
            size += len(name) + len(value)
            hosts += name == b"host"
        if size > HEADER_BYTES_MAX:
            return responses.problem(HEAD_TOO_LARGE)
        try:
            if hosts != 1 and scope["http_version"] != "1.0":
                raise BadMessage("a request names its host once: Host: router.example:8421")
            if self.stopping:
                raise Unavailable("this router is stopping: try another one, or try again in a moment")
            handler, params = self._paths.find(scope["method"], path.decode("ascii", "replace"))
            return await handler(Request(scope, receive, params))
        except HoldfastError as error:
            # The body is unread, so a request with a key may be the copy of a steal.
            return responses.refused(error, definite=all(name != b"idempotency-key" for name, _ in scope["headers"]))
        except HTTPException as error:
            return responses.of_http(error)

    def key_gone(self, gone: Gone) -> None:
        """These API keys are no longer valid. Requests in flight with them end, and their callers are told why."""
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
        """Whether a stream of ``/v1/hold`` has not ended yet."""
        return bool(self._holdings)

    # Probes and pages.

    def _caller(self, request: Request) -> Caller:
        return self._operations.caller(key_of(request), request.address)

    async def _healthz(self, request: Request) -> ASGIApp:
        return responses.json_of({"ok": True})

    async def _readyz(self, request: Request) -> ASGIApp:
        if request.query.get("whole", "0") != "0":
            if not self._whole():
                raise Unavailable("this router does not reach its whole cluster")
        elif not self._ready():
            raise Unavailable("this router does not reach its cluster")
        return responses.json_of({"ok": True})

    async def _exposition(self, request: Request) -> ASGIApp:
        """Metrics are about all tenants, so only the operator may read them."""
        if self._caller(request).tenant != OPERATOR:
            raise Forbidden("metrics cover all tenants: use a key of the operator")
        media_type, body = await self._metrics.page(request.field(b"accept"))
        return Response(body, media_type=media_type, headers=responses.HEADERS)

    async def _document(self, request: Request) -> ASGIApp:
        return Answer(200, self._openapi)

    async def _docs(self, request: Request) -> ASGIApp:
        return HTMLResponse(
            docs_page.addressed(self._page, request),
            headers={**responses.HEADERS, "content-security-policy": _PAGE_POLICY},
        )

    # Answers without an end.

    async def _watch(self, request: Request) -> ASGIApp:
        caller = self._caller(request)
        asked = read_query(request, Watch)
        with self._call_limit.of(caller.tenant, priority=False):
            states = await self._operations.watch(caller, asked)
        events = _Events(self._streamed(request, caller, event_stream.shown(states)), states.end)
        events.add(responses.rate_limit(self._operations.rate_limit_status(caller)))
        if request.scope["method"] == "HEAD":
            states.end()
            return Response(media_type=event_stream.MEDIA_TYPE, headers=events.headers)
        return events

    def _held(self, request: Request, caller: Caller, holding: Holding, *, priority: bool) -> _Events:
        if self._is_closed:
            holding.end(hung_up=False)
            with after_a_change():
                raise Unavailable("this router is stopping and has ended the request: try another one")
        self._holdings[holding] = None
        request.exchange.expect_heard(holding.ttl_ms)

        def end() -> None:
            self._holdings.pop(holding, None)
            holding.end(hung_up=request.exchange.has_hung_up)

        return _Events(self._streamed(request, caller, event_stream.held(holding), priority=priority), end)

    async def _streamed(
        self, request: Request, caller: Caller, events: AsyncGenerator[bytes, None], *, priority: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """A stream that fails ends with an event ``problem``."""
        task = asyncio.current_task()
        assert task is not None, "a response is written in a task"
        self._under_way[task] = caller.principal.key
        try:
            self._operations.caller(key_of(request))  # It may have ended in the meantime.
            with self._call_limit.of(caller.tenant, priority=priority):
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
        request.scope["state"][TENANT] = caller.tenant
        self._under_way[task] = caller.principal.key
        # What the console asks would push out the traces that it is to show.
        wanted = (self._tracer.ratio or request.has(b"traceparent")) and endpoint is not ADMINISTER
        trace, status = self._begin_trace(endpoint, request, caller) if wanted else None, 500
        try:
            with self._call_limit.of(caller.tenant, priority=endpoint.priority):
                answer = await self._answered(endpoint, request, caller, task)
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
            # No url.path: the text of a session is in some, and whoever has that can end it.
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
        try:
            if request.exchange.whole:
                asked = await read_request(endpoint, request)
            else:
                with self._arriving.counted(caller.tenant, request):
                    asked = await read_request(endpoint, request)
                caller = caller.heard()
            is_resumable = isinstance(asked, HoldLock) and asked.resumable
            if (endpoint.changes or is_resumable) and request.has(b"idempotency-key"):
                number = request_id(caller.principal, request.field(b"idempotency-key"))
                caller = msgspec.structs.replace(caller, request=number)
                if endpoint.changes:  # A stream is not kept as a first answer: its shard group recognizes a copy.
                    is_copy = self._first_answers.knows(caller)
                    return await self._while_there(request, task, self._once(endpoint, request, caller, asked))
            work = endpoint.carry_out(self._operations, caller, asked)
            told = await (self._while_there(request, task, work) if endpoint.waits else work)
            if isinstance(told, Holding):
                return self._held(request, caller, told, priority=endpoint.priority)
            answer = responses.answer(endpoint, request, told)
            return answer.when_written(caller.told) if caller.untold else answer
        except asyncio.CancelledError:
            uncancel()
            ended = self._ended.get(task) or Unavailable(
                "this router is stopping and has ended the request: try another one"
            )
            return responses.refused(ended, definite=endpoint.is_taken_back(asked))
        except HoldfastError as error:
            was_cut_off = error is self._ended.get(task)  # Also when another copy of the request carried it out.
            definite = not was_cut_off or endpoint.is_taken_back(asked)
            definite &= not (caller.request and takes_from_holder(asked))
            replayed = is_copy and not isinstance(error, IdempotencyConflict)
            return responses.refused(error, definite=definite, replayed=replayed)
        except HTTPException as error:
            return responses.of_http(error)

    async def _once(self, endpoint: Endpoint, request: Request, caller: Caller, asked: Struct) -> Answer:
        """A request with an Idempotency-Key goes on for its other copies when its caller has gone."""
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

    async def _while_there(self, request: Request, task: asyncio.Task[Any], work: Awaitable[T]) -> T:
        """End a request when its caller has gone."""
        exchange = request.exchange
        exchange.when_gone(partial(self._end, task, Unavailable("nobody waits for this any more")))
        try:
            return await work
        finally:
            exchange.when_gone(None)

    def _end(self, task: asyncio.Task[Any], why: HoldfastError) -> None:
        self._ended[task] = why
        task.cancel()


class _Events(StreamingResponse):
    """``end`` is called in any case, also when the caller has gone before the first event."""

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


Handler = Callable[[Request], Awaitable[ASGIApp]]
_Methods = dict[str, Handler]

_AT: Final = 3
"""Position of the caller's segment in a path."""


class Paths:
    """Finds the handler of a path, which may have one segment with a name: ``/v1/locks/{name}/acquire``.

    Paths are looked up percent-encoded, so that any name is one segment.
    """

    def __init__(self) -> None:
        self._fixed: dict[str, _Methods] = {}
        self._open: dict[str, tuple[str, _Methods]] = {}
        """Name of the caller's segment, by the path with that segment left empty."""
        self._served: list[tuple[str, str]] = []
        """All methods and paths, in order."""

    def add(self, method: str, path: str, handler: Handler) -> None:
        self._served.append((method, path))
        segments = path.split("/")
        if len(segments) > _AT and segments[_AT].startswith("{"):
            param, segments[_AT] = segments[_AT].strip("{}"), ""
            _, methods = self._open.setdefault("/".join(segments), (param, {}))
        else:
            methods = self._fixed.setdefault(path, {})
        assert not any("{" in each for each in segments), f"{path}: the caller's segment is the third"
        methods[method] = handler
        if method == "GET":
            methods["HEAD"] = handler

    def find(self, method: str, path: str) -> tuple[Handler, dict[str, str]]:
        """The handler, and the caller's segment by its name. Raises :class:`HTTPException`."""
        methods, params = self._at(path)
        if not methods:
            raise HTTPException(404, self._instead_of(method, path))
        handler = methods.get(method)
        if handler is None:
            allowed = sorted(methods)
            detail = f"this path takes {' or '.join(allowed)}, not {method}{self._below(method, path)}"
            raise HTTPException(405, detail, {"allow": ", ".join(allowed)})
        return handler, params

    def _at(self, path: str) -> tuple[_Methods, dict[str, str]]:
        """Without methods if there is no such path."""
        methods = self._fixed.get(path)
        if methods is not None:
            return methods, {}
        segments = path.split("/")
        given = segments[_AT] if len(segments) > _AT else ""
        if given:
            segments[_AT] = ""
        found = self._open.get("/".join(segments))
        if found is None or not given:
            return {}, {}
        return found[1], {found[0]: given}

    def _instead_of(self, method: str, path: str) -> str:
        """What to use instead of a path that does not exist."""
        if path in self._open:
            return f"the {self._open[path][0]} in this path is empty"
        for meant in ("/" + path.strip("/"), "/v1" + path):
            if self._at(meant)[0]:
                return f"there is no such path: did you mean {meant}?"
        segments = path.split("/")
        above, given = "/".join(segments[:_AT]), segments[_AT:]
        # The last segment may say what to do, or belong to the name.
        meant = "/".join([above, "%2F".join(given[:-1]), *given[-1:]])
        if not self._at(meant)[0]:
            meant = f"{above}/{'%2F'.join(given)}"
            if method not in self._at(meant)[0]:
                return f"there is no such path{self._below(method, above) or ': see /docs'}"
        return f"a name is one segment of the path, with / written as %2F: did you mean {meant}?"

    def _below(self, method: str, path: str) -> str:
        """Endpoints below a path, those with this method if there are any."""
        segments = path.split("/")
        below = [
            (each, served)
            for each, served in self._served
            if served.startswith("/".join(segments[:_AT]) + "/") and served.count("/") >= len(segments)
        ]
        shown = [one for one in below if one[0] == method] or below
        return f"; there is {', '.join(map(' '.join, shown))}" if shown else ""
