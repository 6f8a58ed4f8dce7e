"""Tests an HTTP connection without a router. They patch nothing, so they also run on a compiled build."""

from __future__ import annotations

import asyncio
import socket

import pytest

from holdfast_common.servers.connections import ConnectionLimit
from holdfast_router.http.connection import HttpConnection
from holdfast_router.http.responses import json_of


async def response_to(target, make_application):
    """Return the whole response to a request. ``make_application`` gets the client's socket."""
    server, client = socket.socketpair()
    connection = HttpConnection(make_application(client), ConnectionLimit(1, 1), set())
    await asyncio.get_running_loop().create_connection(lambda: connection, sock=server)
    reader, writer = await asyncio.open_connection(sock=client)
    writer.write(f"GET {target} HTTP/1.1\r\nX-Request-Id: mine\r\nConnection: close\r\n\r\n".encode())
    try:
        return (await asyncio.wait_for(reader.read(), 30)).decode()
    finally:
        writer.close()


@pytest.mark.parametrize(("rest", "expected"), [("", "/?"), ("/a", "/a?"), ("/a?b", "/a?b")])
async def test_absolute_url_needs_no_path_or_query(rest, expected):
    async def echo(scope, receive, send):
        await json_of(f"{scope['path']}?{scope['query_string'].decode()}")(scope, receive, send)

    assert (await response_to(f"http://router{rest}", lambda _: echo)).endswith(f'"{expected}"')
