"""How the Locust users choose their address and TLS, and how their HTTP client reads a proxy's responses."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack

import pytest

from holdfast._transport.api_keys import follow_file
from holdfast.errors import InvalidArgument
from holdfast.locust import RequestFailed
from holdfast.locust._http import HttpClient, Router
from holdfast.locust._target import ADDRESS_VARIABLES, address_of, urls_of, without_credentials
from tests.support.tenants import key_text

KEY = key_text("abcdefghijkl")


@pytest.fixture(autouse=True)
def no_settings(monkeypatch):
    for name in (*ADDRESS_VARIABLES.values(), "HOLDFAST_CA", "HOLDFAST_LOCUST_CERT"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("address", "left"),
    [
        (f"https://me:{KEY}@router:1/a", "https://router:1/a"),
        (f"holdfasts://{KEY}@router:1", "holdfasts://router:1"),
        (f"{KEY}@router:1", "router:1"),
        (f"http://router:1/?key={KEY}", "http://router:1/"),
        (f"http://router:1/{KEY}", "http://router:1/hf_abcdefghijkl_<hidden>"),
        (f"http://a:1?key={KEY}, https://me:pass,word@b:2", "http://a:1, https://b:2"),
        ("holdfast+unix:///run/me@host/agent.sock", "holdfast+unix:///run/me@host/agent.sock"),
    ],
)
def test_credentials_are_removed_from_an_address(address, left):
    assert without_credentials(address) == left


@pytest.mark.parametrize(
    ("host", "variables", "url"),
    [
        ("https://r:1", {"HOLDFAST_GRPC": "127.0.0.1:2"}, "grpcs://127.0.0.1:2"),
        ("http://r:1", {"HOLDFAST_GRPC": "r:2", "HOLDFAST_CA": "ca.pem"}, "grpc://r:2"),
        ("", {"HOLDFAST_GRPC": "127.0.0.1:2", "HOLDFAST_URL": "holdfasts://r"}, "grpcs://127.0.0.1:2"),
        ("", {"HOLDFAST_GRPC": "127.0.0.1:2", "HOLDFAST_CA": "ca.pem"}, "grpcs://127.0.0.1:2"),
        ("", {"HOLDFAST_GRPC": "127.0.0.1:2"}, "grpc://127.0.0.1:2"),
        ("", {"HOLDFAST_GRPC": "192.0.2.1:2"}, "grpcs://192.0.2.1:2"),
        ("grpcs://r:3", {"HOLDFAST_GRPC": "r:2", "HOLDFAST_URL": "holdfast://r"}, "grpcs://r:3"),
    ],
)
def test_grpc_uses_tls_if_the_other_settings_do(monkeypatch, host, variables, url):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert address_of("grpc", host) == url


@pytest.mark.parametrize(
    ("through", "host", "message"),
    [("rest", "", "through must be"), ("sdk", "router:1", "host must be"), ("http", "", "set HOLDFAST_HTTP_URL")],
)
def test_unusable_settings_are_named_in_the_error(through, host, message):
    with pytest.raises(InvalidArgument, match=message):
        address_of(through, host)


async def test_http_client_reads_chunks_reconnects_after_a_close_and_fails_on_a_proxys_error_page():
    responses = [
        b'200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{"a"\r\n3\r\n:1}\r\n0\r\n\r\n',
        b"503 Unavailable\r\nContent-Length: 6\r\n\r\n<html>",
    ]

    async def respond(reader, writer):
        await reader.readuntil(b"{}")
        writer.write(b"HTTP/1.1 " + responses.pop(0))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        client = HttpClient(server.sockets[0].getsockname(), KEY)
        assert await client.post("/", {}) == {"a": 1}
        with pytest.raises(RequestFailed, match="bad-response"):
            await client.post("/", {})
        await client.close()


@pytest.mark.parametrize("form", ["{},{}", ' "{}", "{}" ', "'{}, {},'", '"{}","{}",'])
def test_list_of_urls_may_have_quotes_whitespace_and_a_final_comma(form):
    assert urls_of(address_of("http", form.format("http://me@a:1", "https://b:2"))) == ["http://a:1", "https://b:2"]


GRANT = b"200 OK", b'{"token": 7, "lock_id": "id", "expires_in_ms": 1000}'
PROXY_ERROR = b"521 Down", b"<html>"


@pytest.fixture
async def serve():
    """Provide a function that starts a server with a list of responses, and returns its address and its requests."""

    async def start(*responses):
        requests = []

        async def respond(reader, writer):
            requests.append((await reader.readuntil(b"}")).decode())
            if response := responses[len(requests) - 1]:
                status, body = response
                writer.write(
                    b"HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)
                )
            else:
                await reader.read()
            writer.close()

        server = await stack.enter_async_context(await asyncio.start_server(respond, "127.0.0.1", 0))
        return server.sockets[0].getsockname(), requests

    async with AsyncExitStack() as stack:
        yield start


@pytest.mark.parametrize("failure", [PROXY_ERROR, pytest.param(None, id="silent", marks=pytest.mark.long)])
async def test_http_client_repeats_a_failed_acquire_at_the_next_router_and_stays_there(serve, failure):
    (first, failed), (second, served) = await serve(failure), await serve(GRANT, GRANT)
    client = HttpClient(first, KEY, others=[Router(second, None, "")])
    assert [(await client.acquire("a")).token for _ in range(2)] == [7, 7]
    keys = [re.search("Idempotency-Key: (.+)", request)[1] for request in failed + served]
    assert keys[0] == keys[1] != keys[2]


async def test_http_client_repeats_a_wait_with_the_same_key_and_body(serve):
    (first, requests), (second, _) = await serve(PROXY_ERROR, GRANT), await serve(PROXY_ERROR)
    await HttpClient(first, KEY, others=[Router(second, None, "")]).acquire("a", wait_s=60)
    assert requests[0] == requests[1]


async def test_http_clients_wait_outlasts_a_proxys_error_but_not_the_routers_own(serve):
    internal = b"500 Error", b'{"type": "urn:holdfast:error:internal", "code": "internal"}'
    client = HttpClient((await serve(PROXY_ERROR, GRANT, internal))[0], KEY)
    assert (await client.acquire("a", wait_s=60)).token == 7
    with pytest.raises(RequestFailed, match="internal"):
        await client.acquire("a", wait_s=60)


async def test_http_client_follows_its_key_file(tmp_path):
    file, new_key, requests = tmp_path / "key", key_text("rotated"), []
    file.write_text(KEY)

    async def respond(reader, writer):
        requests.append((await reader.readuntil(b"{}")).decode())
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server, asyncio.timeout(30):
        client = HttpClient(server.sockets[0].getsockname(), follow_file(str(file), "the test"))
        await client.post("/", {})
        assert KEY in requests[0]
        file.write_text(new_key)
        while new_key not in requests[-1]:
            await asyncio.sleep(0.1)
            await client.post("/", {})
        await client.close()
