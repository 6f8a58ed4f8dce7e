"""Applications behave behind the middleware as without it, and an older request never runs beside a newer one."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import io
import itertools
import json
import sys
import tracemalloc
from contextlib import asynccontextmanager, contextmanager, nullcontext
from pathlib import Path
from wsgiref.util import FileWrapper, setup_testing_defaults

import flask
import pytest
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

import holdfast
from holdfast.fencing import TokenTooOld, _asgi, _wsgi, files
from holdfast.fencing.web import FencedASGI, FencedWSGI
from tests.sdk.fencing.web_apps import path_of

pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def guards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(_asgi, "_CHECK_EVERY_S", 0.01)
    monkeypatch.setattr(_asgi, "_GRACE_S", 0.01)
    monkeypatch.setattr(_wsgi, "_IDLE_S", 0.02)
    return files.guards_in(tmp_path, wait=20)


@pytest.fixture
def impatient(tmp_path: Path):
    """Return the same guards with a wait of zero."""
    return files.guards_in(tmp_path, wait=0)


def is_admitted(guards, token: int) -> bool:
    try:
        with guards("/", token):
            return True
    except files.GuardTimeout:
        return False


class Call:
    """One ASGI request, with the test in the role of the server."""

    def __init__(self, app, token: int, *, method="PUT", headers=(), ends=True, reads=True, spec="2.3") -> None:
        self.incoming = asyncio.Queue()
        self.incoming.put_nowait({"type": "http.request", "body": b"half", "more_body": not ends})
        self.status, self.body = None, b""
        self.has_body, self.is_complete, self.reads = asyncio.Event(), asyncio.Event(), asyncio.Event()
        if reads:
            self.reads.set()
        scope = {"type": "http", "asgi": {"spec_version": spec}, "method": method, "path": "/", "query_string": b""}
        scope["headers"] = [(b"holdfast-token", b"%d" % token), *headers]
        self.task = asyncio.create_task(app(scope, self.incoming.get, self.send))

    async def send(self, message) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            return
        self.has_body.set()
        await self.reads.wait()
        self.body += message.get("body", b"")
        if not message.get("more_body"):
            self.is_complete.set()

    async def result(self) -> tuple[int, bytes]:
        await self.task
        return self.status, self.body


async def pass_on(request, call_next):
    return await call_next(request)


def starlette_with(endpoint, **options) -> Starlette:
    return Starlette(routes=[Route("/", endpoint, methods=["GET", "PUT"])], **options)


@pytest.fixture(params=["outer", "inner", "around BaseHTTPMiddleware"])
def fence(request: pytest.FixtureRequest, guards):
    def fence(endpoint, guards=guards, **options):
        if request.param == "inner":
            return starlette_with(endpoint, middleware=[Middleware(FencedASGI, guards, path_of)], **options)
        middleware = [] if request.param == "outer" else [Middleware(BaseHTTPMiddleware, pass_on)]
        return FencedASGI(starlette_with(endpoint, middleware=middleware, **options), guards, path_of)

    return fence


async def echo(request):
    return Response(await request.body())


async def test_stalled_asgi_upload_does_not_hold_the_guard_and_is_refused_later(fence) -> None:
    app = fence(echo)
    old = Call(app, 1, ends=False)
    assert await Call(app, 2).result() == (200, b"half")
    old.incoming.put_nowait({"type": "http.request", "body": b"rest"})
    assert (await old.result())[0] == 409


async def test_asgi_incomplete_or_oversized_body_never_reaches_the_application(guards) -> None:
    app = FencedASGI(None, guards, path_of, max_body_bytes=6, client_timeout=0.01)
    assert (await Call(app, 1, ends=False).result())[0] == 408
    assert (await Call(app, 1, headers=[(b"content-length", b"7")]).result())[0] == 413
    for message, status in (({"type": "http.request", "body": b"abc"}, 413), ({"type": "http.disconnect"}, None)):
        call = Call(app, 1, ends=False)
        call.incoming.put_nowait(message)
        assert (await call.result())[0] == status


async def test_stale_asgi_request_that_expects_100_continue_is_refused_before_its_upload(guards) -> None:
    assert is_admitted(guards, 2)
    call = Call(FencedASGI(None, guards, path_of), 1, headers=[(b"expect", b"100-continue")])
    assert (await call.result())[0] == 409
    assert not call.incoming.empty()


async def test_asgi_large_body_arrives_whole_in_bounded_memory(guards) -> None:
    sent, received = hashlib.sha1(), hashlib.sha1()

    async def digest(request):
        async for chunk in request.stream():
            received.update(chunk)
        return Response()

    async def app(scope, receive, send):
        chunks = iter(range(100))

        async def upload():
            number = next(chunks)
            sent.update(chunk := bytes([number]) * 200_000)
            return {"type": "http.request", "body": chunk, "more_body": number < 99}

        await FencedASGI(starlette_with(digest), guards, path_of)(scope, upload, send)

    tracemalloc.start()
    try:
        assert (await Call(app, 1).result())[0] == 200
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()
    assert received.digest() == sent.digest()


async def test_asgi_background_task_delays_only_requests_with_newer_tokens(fence, impatient) -> None:
    may_end = asyncio.Event()

    async def mail():
        await may_end.wait()
        raise OSError("no mail server")

    async def order(request):
        return Response(status_code=201, background=BackgroundTask(mail))

    first = Call(fence(order), 1)
    await first.is_complete.wait()
    assert first.status == 201
    assert await Call(fence(echo), 1).result() == (200, b"half")
    assert not is_admitted(impatient, 2)
    may_end.set()
    with pytest.raises(OSError, match="no mail server"):
        await first.task
    assert is_admitted(impatient, 2)


async def test_asgi_error_page_is_sent_and_the_error_reaches_the_server(fence) -> None:
    async def broken(request):
        raise KeyError

    call = Call(fence(broken, exception_handlers={500: lambda request, error: Response("sorry", 500)}), 1)
    with pytest.raises(KeyError):
        await call.task
    assert (call.status, call.body) == (500, b"sorry")


async def test_asgi_response_is_409_when_the_applications_own_store_refuses_the_token(fence) -> None:
    async def late(request):
        raise TokenTooOld("store", 1, 2)

    assert (await Call(fence(late), 1).result())[0] == 409


@pytest.mark.parametrize("spec", ["2.3", "2.4"])
@pytest.mark.parametrize("reads", [True, False], ids=["endless", "unread"])
async def test_asgi_response_is_streamed_and_ends_before_a_request_with_a_newer_token_is_served(
    fence, spec: str, reads: bool
) -> None:
    events = []

    async def ticks():
        while True:
            events.append("old")
            yield b"tick"
            await asyncio.sleep(0.005)

    async def endpoint(request):
        if request.method == "GET":
            return StreamingResponse(ticks())
        events.append("new")
        return Response()

    app = fence(endpoint)
    old = Call(app, 1, method="GET", reads=reads, spec=spec)
    await old.has_body.wait()
    assert (await Call(app, 2).result())[0] == 200
    await asyncio.gather(old.task, return_exceptions=True)
    assert events[-1] == "new"
    assert not old.is_complete.is_set()


async def test_complete_asgi_response_can_still_be_read_after_its_guard_is_released(fence) -> None:
    app = fence(echo)
    old = Call(app, 1, reads=False)
    await old.has_body.wait()
    assert (await Call(app, 2).result())[0] == 200
    old.reads.set()
    assert await old.result() == (200, b"half")


async def test_asgi_requests_get_503_until_the_request_that_holds_the_guard_is_cancelled(fence, impatient) -> None:
    entered = asyncio.Event()

    async def stuck(request):
        entered.set()
        await asyncio.Event().wait()

    old = Call(fence(stuck), 1)
    await entered.wait()
    status, body = await Call(fence(echo, impatient), 2).result()
    assert (status, json.loads(body)["code"]) == (503, "guard-timeout")
    old.task.cancel()
    await asyncio.gather(old.task, return_exceptions=True)
    assert (await Call(fence(echo), 2).result())[0] == 200


async def test_asgi_application_sees_a_disconnect(guards) -> None:
    async def poll(request):
        await request.body()
        return Response(str(await request.is_disconnected()))

    call = Call(FencedASGI(starlette_with(poll), guards, path_of), 1)
    call.incoming.put_nowait({"type": "http.disconnect"})
    assert await call.result() == (200, b"True")


async def test_asgi_transaction_ends_before_the_response_and_sees_errors(fence) -> None:
    ends = []

    @asynccontextmanager
    async def transaction(resource, token):
        try:
            yield
        except KeyError:
            ends.append("rollback")
            raise
        ends.append(("commit", call.status))
        if token == 1:
            raise TokenTooOld(resource, 1, 2)

    async def broken(request):
        raise KeyError

    async def stream(request):
        return StreamingResponse(iter([b"a", b"b"]))

    for endpoint, token, status in ((echo, 1, 409), (stream, 1, 409), (echo, 2, 200), (stream, 2, 200)):
        call = Call(fence(endpoint, transaction), token)
        assert (await call.result())[0] == status
    call = Call(fence(broken, transaction), 2)
    with pytest.raises(KeyError):
        await call.task
    assert (call.status, ends) == (500, [("commit", None)] * 4 + ["rollback"])


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_asgi_transaction_commits_after_background_tasks_without_waiting_for_the_client(
    guards, method: str
) -> None:
    events = []

    @asynccontextmanager
    async def transaction(resource, token):
        yield
        events.append("commit")

    response = StreamingResponse([b"x" * 1_000_000] * 3, background=BackgroundTask(events.append, "mail"))
    call = Call(FencedASGI(response, transaction, path_of), 1, method=method, reads=False)
    await call.has_body.wait()
    assert events == ["mail", "commit"]
    call.reads.set()
    assert await call.result() == (200, b"x" * 3_000_000)
    call = Call(FencedASGI(Response(background=BackgroundTask(lambda: 1 / 0)), transaction, path_of), 1, method=method)
    with pytest.raises(ZeroDivisionError):
        await call.task
    assert (call.status, events) == (None, ["mail", "commit"])


async def test_asgi_events_are_streamed_inside_a_transaction_until_the_client_stalls() -> None:
    response = StreamingResponse(itertools.repeat(b"tick"), media_type="text/event-stream")
    call = Call(
        FencedASGI(response, lambda resource, token: nullcontext(), path_of, client_timeout=0.01), 1, reads=False
    )
    with pytest.raises(TimeoutError):
        await call.task
    assert call.has_body.is_set()


async def test_asgi_application_that_awaits_the_disconnect_does_not_wait_for_a_paused_client(guards) -> None:
    async def app(scope, receive, send):
        await Response("done")(scope, receive, send)
        while (await receive())["type"] != "http.disconnect":
            pass

    old = Call(FencedASGI(app, guards, path_of), 1, reads=False)
    await old.has_body.wait()
    assert await Call(FencedASGI(app, guards, path_of), 2).result() == (200, b"done")
    old.reads.set()
    assert await old.result() == (200, b"done")


async def test_asgi_websocket_is_passed_on_untouched(guards) -> None:
    seen = []

    async def app(*arguments):
        seen.extend(arguments)

    scope = {"type": "websocket", "path": "/", "headers": [(b"holdfast-token", b"x")]}
    await FencedASGI(app, guards, path_of)(scope, input, print)
    assert seen == [scope, input, print]


class Request:
    """One WSGI request, with the test in the role of the server."""

    def __init__(self, app, token: int, on_write=lambda chunk: None, **environ) -> None:
        self.status = self.error = None
        self.on_write = on_write
        environ = {"REQUEST_METHOD": "PUT", "HTTP_HOLDFAST_TOKEN": str(token), **environ}
        setup_testing_defaults(environ)
        self.response = app(environ, self.start_response)

    def start_response(self, status, headers, exc_info=None):
        if self.status is not None:
            raise exc_info[1]
        self.status, self.error = int(status[:3]), exc_info and exc_info[0]
        return self.on_write

    def result(self) -> tuple[int, bytes]:
        try:
            return self.status, b"".join(self.response)
        finally:
            getattr(self.response, "close", lambda: None)()


def wsgi_echo(environ, start_response):
    start_response("200 OK", [])
    return [environ["wsgi.input"].read()]


def test_stalled_wsgi_upload_does_not_hold_the_guard_and_is_refused_later(guards, impatient) -> None:
    class Stalled(io.BytesIO):
        def read(self, size):
            assert is_admitted(impatient, 2)
            return super().read(size)

    body = {"CONTENT_LENGTH": "4", "wsgi.input": Stalled(b"half")}
    assert Request(FencedWSGI(wsgi_echo, guards, path_of), 1, **body).status == 409


@pytest.mark.parametrize(
    ("environ", "status", "body"),
    [
        ({"CONTENT_LENGTH": "3"}, 200, b"123"),
        ({"CONTENT_LENGTH": "5"}, 400, b"1234"),
        ({"CONTENT_LENGTH": "7"}, 413, b""),
        ({"wsgi.input_terminated": True}, 200, b"1234"),
        ({"wsgi.input_terminated": True}, 413, b"1234567"),
    ],
)
def test_wsgi_application_gets_only_whole_bodies(guards, environ, status: int, body: bytes) -> None:
    request = Request(
        FencedWSGI(wsgi_echo, guards, path_of, max_body_bytes=6), 1, **environ, **{"wsgi.input": io.BytesIO(body)}
    )
    assert request.status == status
    assert status != 200 or request.response == [body]


def test_stale_wsgi_request_that_expects_100_continue_is_refused_before_its_upload(guards) -> None:
    assert is_admitted(guards, 2)
    environ = {"HTTP_EXPECT": "100-continue", "CONTENT_LENGTH": "4", "wsgi.input": None}
    assert Request(FencedWSGI(wsgi_echo, guards, path_of), 1, **environ).status == 409


def test_wsgi_stream_runs_only_inside_the_guard_and_ends_once_a_newer_token_arrives(guards, impatient) -> None:
    steps = []

    def app(environ, start_response):
        start_response("200 OK", [])
        try:
            while True:
                steps.append(is_admitted(impatient, 1) if steps else "first")
                yield b"tick"
        finally:
            steps.append("closed")

    old = Request(FencedWSGI(app, guards, path_of), 1)
    assert [next(old.response), next(old.response)] == [b"tick", b"tick"]
    assert is_admitted(guards, 2)
    with pytest.raises(TokenTooOld):
        old.result()
    assert steps == ["first", True, "closed"]


def test_wsgi_request_with_a_newer_token_waits_for_the_chunk_in_progress(guards, impatient) -> None:
    def app(environ, start_response):
        start_response("200 OK", [])
        yield b"first"
        yield str(is_admitted(impatient, 2)).encode()
        raise AssertionError

    old = Request(FencedWSGI(app, guards, path_of), 1)
    assert [next(old.response), next(old.response)] == [b"first", b"False"]
    with pytest.raises(TokenTooOld):
        old.result()


def test_wsgi_interrupted_stream_is_closed_inside_its_guard(guards, impatient, monkeypatch) -> None:
    monkeypatch.setattr(_wsgi, "_IDLE_S", 60)
    admitted = []

    def app(environ, start_response):
        start_response("200 OK", [])
        try:
            yield from (b"first", b"second")
        finally:
            admitted.append(is_admitted(impatient, 2))

    old = Request(FencedWSGI(app, guards, path_of), 1)
    assert not is_admitted(impatient, 2)
    with pytest.raises(TokenTooOld):
        old.result()
    assert (admitted, is_admitted(impatient, 2)) == ([False], True)


def test_wsgi_write_callable_sends_its_data_and_fails_once_a_newer_token_arrives(guards) -> None:
    written = []

    def app(environ, start_response):
        start_response("200 OK", [])(b"first")
        raise AssertionError

    with pytest.raises(TokenTooOld):
        Request(FencedWSGI(app, guards, path_of), 1, lambda chunk: written.append((chunk, is_admitted(guards, 2))))
    assert written == [(b"first", True)]


@pytest.mark.parametrize("size", [5, 100_000])
def test_wsgi_close_callback_runs_inside_the_guard_and_its_error_is_raised_after_the_response(
    guards, impatient, size, monkeypatch
):
    monkeypatch.setattr(_wsgi, "_IDLE_S", 60)
    app, calls = flask.Flask(__name__), []

    def mail():
        calls.append(is_admitted(impatient, 2) if size == 5 else "early")
        raise OSError("no mail server")

    @app.put("/")
    def order():
        response = flask.Response(b"x" * size, 201)
        response.call_on_close(mail)
        return response

    request = Request(FencedWSGI(app, guards, path_of), 1)
    assert (request.status, b"".join(request.response)) == (201, b"x" * size)
    assert (calls, is_admitted(impatient, 2)) == (([], False) if size == 5 else (["early"], True))
    with pytest.raises(OSError, match="no mail server"):
        request.response.close()
    assert calls == [False if size == 5 else "early"]


def test_wsgi_response_that_is_never_closed_releases_the_guard(guards) -> None:
    app = flask.Flask(__name__)
    app.put("/")(lambda: "done")
    app.wsgi_app = FencedWSGI(app.wsgi_app, guards, path_of)
    responses = [app.test_client().put("/", headers={"Holdfast-Token": token}) for token in "121"]
    assert [response.status_code for response in responses] == [200, 200, 409]
    del responses
    gc.collect()  # raises a ResourceWarning if a request body was left open


def test_wsgi_exc_info_replaces_only_a_response_that_has_not_begun(guards, impatient) -> None:
    def app(environ, start_response):
        start_response("200 OK", [])
        if environ.get("late"):
            yield b"begun"
        try:
            raise KeyError
        except KeyError:
            start_response("500 Oops", [], sys.exc_info())
        yield b"sorry"

    request = Request(FencedWSGI(app, guards, path_of), 1)
    assert (request.result(), request.error) == ((500, b"sorry"), KeyError)
    with pytest.raises(KeyError):
        Request(FencedWSGI(app, guards, path_of), 1, late=True).result()
    assert is_admitted(impatient, 2)


def test_wsgi_file_wrapper_reaches_the_server_and_is_closed_inside_the_guard(guards, impatient) -> None:
    admitted = []

    def app(environ, start_response):
        start_response("200 OK", [])
        wrapper = FileWrapper(io.BytesIO(b"file"))
        wrapper.close = lambda: admitted.append(is_admitted(impatient, 2))
        return wrapper

    request = Request(FencedWSGI(app, guards, path_of), 1, **{"wsgi.file_wrapper": FileWrapper})
    assert isinstance(request.response, FileWrapper)
    assert request.result() == (200, b"file")
    assert (admitted, is_admitted(impatient, 2)) == ([False], True)


def test_wsgi_response_of_a_stalled_server_is_closed_before_a_newer_token_is_admitted(guards, impatient) -> None:
    admitted = []
    response = flask.Response("done")
    response.call_on_close(lambda: admitted.append(is_admitted(impatient, 2)))
    request = Request(FencedWSGI(response, guards, path_of), 1)
    assert is_admitted(guards, 2)
    assert admitted == [False]
    assert (request.result(), admitted) == ((200, b"done"), [False])


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_wsgi_transaction_commits_after_close_callbacks_without_waiting_for_the_client(method: str) -> None:
    events = []

    @contextmanager
    def transaction(resource, token):
        yield
        events.append("commit")

    response = flask.Response(b"x" * 100_000 for _ in range(30))
    response.call_on_close(lambda: events.append("mail"))
    request = Request(FencedWSGI(response, transaction, path_of), 1, REQUEST_METHOD=method)
    assert events == ["mail", "commit"]
    assert request.result() == (200, b"x" * 3_000_000)
    response = flask.Response("done")
    response.call_on_close(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        Request(FencedWSGI(response, transaction, path_of), 1, REQUEST_METHOD=method)
    assert events == ["mail", "commit"]


def test_wsgi_events_are_streamed_inside_a_transaction() -> None:
    response = flask.Response(itertools.repeat(b"tick"), content_type="text/event-stream")
    request = Request(FencedWSGI(response, lambda resource, token: nullcontext(), path_of), 1)
    assert next(request.response) == b"tick"
    request.response.close()


def test_streamed_wsgi_response_to_a_write_becomes_409_if_the_commit_is_refused() -> None:
    @contextmanager
    def transaction(resource, token):
        yield
        raise TokenTooOld(resource, 1, 2)

    def app(environ, start_response):
        start_response("200 OK", [])(b"a")
        yield from (b"b", b"c")

    assert Request(FencedWSGI(app, transaction, path_of), 1).status == 409


def test_invalid_limits_are_refused(guards) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="max_body_bytes must be a non-negative integer, got None"):
        FencedWSGI(wsgi_echo, guards, path_of, max_body_bytes=None)
    with pytest.raises(holdfast.InvalidArgument, match="client_timeout must be"):
        FencedASGI(None, guards, path_of, client_timeout=-1)
