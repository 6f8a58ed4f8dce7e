"""Tests an HTTP connection without a router. They patch nothing, so they also run on a compiled build."""

from __future__ import annotations

import asyncio
import socket
from functools import partial

import pytest

from holdfast_common.servers.connections import ConnectionLimit
from holdfast_router.http import heartbeat
from holdfast_router.http.connection import HEADER_BYTES_MAX, HttpConnection
from holdfast_router.http.exchange import EXCHANGE
from holdfast_router.http.responses import json_of
from tests.support.polling import until


async def response_to(target, make_application, rest="\r\n"):
    """Return the whole response to a request. ``make_application`` gets the client's socket."""
    server, client = socket.socketpair()
    connection = HttpConnection(make_application(client), ConnectionLimit(1, 1), set())
    await asyncio.get_running_loop().create_connection(lambda: connection, sock=server)
    reader, writer = await asyncio.open_connection(sock=client)
    writer.write(f"GET {target} HTTP/1.1\r\nX-Request-Id: mine\r\nConnection: close\r\n{rest}".encode())
    try:
        return (await asyncio.wait_for(reader.read(), 30)).decode()
    finally:
        writer.close()


@pytest.mark.parametrize(("rest", "expected"), [("", "/?"), ("/a", "/a?"), ("/a?b", "/a?b")])
async def test_absolute_url_needs_no_path_or_query(rest, expected):
    async def echo(scope, receive, send):
        await json_of(f"{scope['path']}?{scope['query_string'].decode()}")(scope, receive, send)

    assert (await response_to(f"http://router{rest}", lambda _: echo)).endswith(f'"{expected}"')


@pytest.mark.parametrize(("waits", "expected"), [(False, "HTTP/1.1 503"), (True, "event: problem")])
async def test_half_closed_client_gets_a_complete_error_instead_of_its_grant(waits, expected):
    deliveries = []

    async def grant(client, scope, receive, send):
        if waits:
            await until(lambda: scope["state"][EXCHANGE].response_started, 30)
        client.shutdown(socket.SHUT_WR)
        await json_of("lock_id").with_delivery_callback(deliveries.append)(scope, receive, send)

    response = await response_to("/v1/hold", lambda client: partial(heartbeat.respond, partial(grant, client)))
    assert deliveries == [False]
    assert "lock_id" not in response
    for part in (expected, "x-request-id: mine", '"definite":false'):
        assert part in response


CHUNKED = "Transfer-Encoding: chunked\r\n\r\n"
TRAILER_ROOM = HEADER_BYTES_MAX - len("X-Request-Id: mine\r\nConnection: close\r\nA: " + CHUNKED)


@pytest.mark.parametrize(
    ("body", "status"),
    [
        pytest.param("0\r\nAuthorization: Bearer key\r\nIdempotency-Key: a\r\n\r\n", 200, id="small trailers"),
        pytest.param(f"0\r\nA: {'a' * TRAILER_ROOM}\r\n\r\n", 200, id="at the limit"),
        pytest.param(f"0\r\nA: {'a' * TRAILER_ROOM}a\r\n\r\n", 431, id="beyond the limit"),
        pytest.param("0\r\n" + "A: a\r\n" * 4000, 431, id="many trailers"),
        pytest.param("0\r\nA: " + "a" * 24_000, 431, id="endless value"),
        pytest.param("0\r\n" + "a" * 24_000, 431, id="endless name"),
        pytest.param("1;a=" + "a" * 24_000, 431, id="endless extension"),
        pytest.param("0" * 24_000, 431, id="endless size"),
        pytest.param("1;a=b\r\na\r\n" * 5000 + "0\r\n\r\n", 200, id="many chunks"),
    ],
)
async def test_trailers_and_chunk_lines_are_limited_and_never_become_headers(body, status):
    async def list_headers(scope, receive, send):
        while (await receive()).get("more_body"):
            pass
        await json_of([name.decode() for name, _ in scope["headers"]])(scope, receive, send)

    response = await response_to("/", lambda _: list_headers, CHUNKED + body)
    assert response.startswith(f"HTTP/1.1 {status}")
    assert response.count("HTTP/1.1") == 1
    assert response.endswith('["x-request-id","connection","transfer-encoding"]') == (status == 200)


async def test_connection_trailer_does_not_hide_the_next_request():
    first = f"/ HTTP/1.1\r\n{CHUNKED}0\r\nConnection: close\r\n\r\n"
    response = await response_to(f"{first}GET /", lambda _: json_of([]), "\r\nignored after the last request")
    assert response.count("HTTP/1.1 200") == 2
