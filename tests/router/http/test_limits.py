"""Tests for the HTTP limits on slow clients, request sizes and concurrency, and for CORS."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import httpx
import pytest
import uvloop

from holdfast_common.servers.connections import ConnectionLimit
from holdfast_router.http import application, connection, request, server
from holdfast_router.http.connection import HttpConnection
from holdfast_router.http.exchange import EXCHANGE
from holdfast_router.http.responses import json_of
from holdfast_router.operations.request_limits import RESERVE_DIVISOR
from holdfast_router.process import Router
from tests.router.http.raw_client import Dial, listening, waiters
from tests.router.routers import OTHER, Node

# Slow clients.


@pytest.mark.usefixtures("steady_clock")
async def test_connection_without_complete_first_request_is_closed(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FIRST_REQUEST_S", 0.2)
    silent, slow = await dial(), await dial()
    slow.say("GET /healthz HTTP/1.1\r\n")
    trickling = asyncio.create_task(slow.trickle("X-Slow: 1\r\n"))
    assert await silent.until_closed() == b""
    assert await slow.until_closed() == b""
    trickling.cancel()


@pytest.mark.usefixtures("steady_clock")
async def test_incomplete_headers_of_later_request_time_out(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "UNFINISHED_S", 0.2)
    caller = await dial()
    caller.say(caller.head("GET", "/healthz"))
    assert (await caller.answer())[0] == 200
    caller.say("GET /healthz HTTP/1.1\r\n")
    trickling = asyncio.create_task(caller.trickle("X-Slow: 1\r\n"))
    assert await caller.until_closed() == b""
    trickling.cancel()


@pytest.mark.usefixtures("steady_clock")
async def test_slow_body_gets_408_and_connection_is_closed(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request, "BODY_S", 0.2)
    monkeypatch.setattr(connection, "UNFINISHED_S", 0.5)
    caller = await dial()
    caller.say(caller.post("/v1/acquire", b"", Content_Length="1000"))
    trickling = asyncio.create_task(caller.trickle(" "))
    status, _, problem = await caller.answer()
    assert (status, problem["code"]) == (408, "request-timeout")
    assert await caller.until_closed() == b""
    trickling.cancel()


@pytest.mark.usefixtures("steady_clock")
async def test_unread_body_does_not_keep_connection_open(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "UNFINISHED_S", 0.3)
    caller = await dial()
    caller.say(caller.head("GET", "/healthz", Content_Length="1000000000"))
    trickling = asyncio.create_task(caller.trickle("x"))
    assert (await caller.answer())[0] == 200
    assert await caller.until_closed() == b""
    trickling.cancel()


@pytest.mark.usefixtures("steady_clock")
async def test_idle_connection_is_closed(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "IDLE_S", 0.2)
    caller = await dial()
    for _ in range(2):
        caller.say(caller.head("GET", "/healthz"))
        assert (await caller.answer())[0] == 200
    assert await caller.until_closed() == b""


async def test_client_that_stops_reading_is_disconnected(dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "STALLED_S", 0.2)
    caller = await dial()
    caller.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    caller.writer.transport.pause_reading()
    for _ in range(300):  # Each response has tens of kilobytes.
        caller.say(caller.head("GET", "/openapi.json"))
    while not caller.writer.is_closing():
        caller.say(" " * 1000)
        await asyncio.sleep(0.02)


@pytest.mark.usefixtures("steady_clock")
async def test_pipelined_request_does_not_time_out_behind_waiting_acquire(
    dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "UNFINISHED_S", 0.1)
    caller = await dial()
    caller.say(caller.post("/v1/acquire", b'{"name": "behind"}'))
    assert (await caller.answer())[0] == 200
    caller.say(
        caller.post("/v1/acquire", b'{"name": "behind", "wait_ms": 500}') + caller.head("GET", "/healthz").encode()
    )
    assert (await caller.answer())[2]["code"] == "lock-timeout"
    assert (await caller.answer())[0] == 200


async def test_pipelined_requests_get_responses_in_order_or_not_at_all(dial: Dial) -> None:
    """The client would mistake an early error for the response to a request that may have taken effect."""
    holder = await dial()
    holder.say(holder.post("/v1/acquire", b'{"name": "in turn"}'))
    assert (await holder.answer())[0] == 200
    waits = holder.post("/v1/acquire", b'{"name": "in turn", "wait_ms": 300}')
    behind = holder.head("GET", "/healthz").encode()
    holder.say(waits + behind * connection.PIPELINED_MAX)
    assert (await holder.answer())[2]["code"] == "lock-timeout"
    for _ in range(connection.PIPELINED_MAX):
        assert (await holder.answer())[0] == 200
    for too_much in (behind * (connection.PIPELINED_MAX + 1), behind + b"\x16\x03\x01 nonsense\r\n\r\n", b"\0\0"):
        caller = await dial()
        caller.say(waits + too_much)
        assert await caller.until_closed() == b""


async def test_waiter_that_hangs_up_is_removed_even_if_it_has_pipelined_another_request(
    router: Router, dial: Dial, node: Node
) -> None:
    holder, waiting = await dial(), await dial()
    holder.say(holder.post("/v1/acquire", b'{"name": "missed"}'))
    assert (await holder.answer())[0] == 200
    waits = waiting.post("/v1/acquire", b'{"name": "missed", "wait_ms": 60000}')
    waiting.say(waits + waiting.head("GET", "/healthz").encode())
    await waiters(router, node, "missed", 1)
    waiting.writer.transport.abort()
    await waiters(router, node, "missed", 0)


async def test_disconnect_callback_runs_immediately_if_client_has_already_hung_up() -> None:
    loop = asyncio.get_running_loop()
    called: list[str] = []
    over = loop.create_future()

    async def application(scope: Any, receive: Any, send: Any) -> None:
        exchange = scope["state"][EXCHANGE]
        exchange.set_disconnect_callback(lambda: called.append("before"))
        exchange.set_disconnect_callback(None)
        theirs.close()
        assert (await receive())["type"] == "http.request"
        assert (await receive())["type"] == "http.disconnect"
        exchange.set_disconnect_callback(lambda: called.append("after"))
        over.set_result(None)

    mine, theirs = socket.socketpair()
    transport, _ = await loop.create_connection(
        lambda: HttpConnection(application, ConnectionLimit(1, 1), set()), sock=mine
    )
    theirs.send(b"GET / HTTP/1.1\r\n\r\n")
    await over
    assert called == ["after"]
    transport.abort()


def test_client_that_disconnects_while_it_waits_for_100_continue_causes_no_error():
    async def main():
        async def application(scope, receive, send):
            gone = asyncio.Event()
            scope["state"][EXCHANGE].set_disconnect_callback(gone.set)
            theirs.close()
            await gone.wait()
            received.set_result(await receive())

        loop = asyncio.get_running_loop()
        received = loop.create_future()
        mine, theirs = socket.socketpair()
        await loop.create_connection(lambda: HttpConnection(application, ConnectionLimit(1, 1), set()), sock=mine)
        theirs.send(b"POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        return await asyncio.wait_for(received, 10)

    assert uvloop.run(main()) == {"type": "http.disconnect"}


@pytest.mark.parametrize("rest", [b"", b"not HTTP"])
def test_ready_response_is_sent_before_further_input_closes_the_connection(rest):
    async def application(scope, receive, send):
        theirs.send(rest)
        theirs.shutdown(socket.SHUT_WR)
        await json_of("ready")(scope, receive, send)

    async def main():
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: HttpConnection(application, ConnectionLimit(1, 1), set()), sock=mine)
        theirs.send(b"GET / HTTP/1.1\r\n\r\n")
        return await asyncio.wait_for(loop.sock_recv(theirs, 4096), 10)

    mine, theirs = socket.socketpair()
    with theirs:
        theirs.setblocking(False)
        assert uvloop.run(main()).startswith(b"HTTP/1.1 200")


async def test_cancelled_handler_can_send_final_chunk_while_write_buffer_is_full() -> None:
    loop = asyncio.get_running_loop()

    async def application(scope: Any, receive: Any, send: Any) -> None:
        task = asyncio.current_task()
        assert task is not None
        await send({"type": "http.response.start", "status": 200})
        try:
            while True:
                await send({"type": "http.response.body", "body": b"x" * 100_000, "more_body": True})
        except asyncio.CancelledError:
            task.uncancel()
        await send({"type": "http.response.body", "body": b"the end"})

    mine, theirs = socket.socketpair()
    connection = HttpConnection(application, ConnectionLimit(1, 1), set())
    await loop.create_connection(lambda: connection, sock=mine)
    theirs.send(b"GET / HTTP/1.1\r\n\r\n")
    async with asyncio.timeout(10):
        while connection.drain_waiter is None:
            await asyncio.sleep(0)
        connection.cancel()
        theirs.setblocking(False)
        said = b""
        while not said.endswith(b"the end\r\n0\r\n\r\n"):
            said = said[-100:] + await loop.sock_recv(theirs, 1 << 20)
    connection.transport.abort()
    theirs.close()


# Large requests.


async def test_oversized_headers_get_431(dial: Dial) -> None:
    caller = await dial()
    caller.say(caller.head("GET", "/healthz", X_Much="x" * (connection.HEADER_BYTES_MAX - 1000)))
    assert (await caller.answer())[0] == 200
    for method, path in (("GET", "/healthz"), ("GET", f"/v1/locks/{'x' * connection.HEADER_BYTES_MAX}")):
        long = caller.head(method, path, X_Much="x" * connection.HEADER_BYTES_MAX)
        caller.say(long)
        status, _, problem = await caller.answer()
        assert (status, problem["code"]) == (431, "head-too-large")
    caller.say(long[:-2] + "X-More: x" + "x" * connection.HEADER_BYTES_MAX)  # The headers never end.
    status, fields, problem = await caller.answer()
    assert (status, fields["connection"], problem["code"]) == (431, "close", "head-too-large")
    assert await caller.until_closed() == b""


@pytest.mark.parametrize("nonsense", [b"\x16\x03\x01\x02\x00\x01", b"\0" * 20_000, b"GET\r\n\r\n"])
async def test_non_http_input_is_rejected_and_connection_is_closed(dial: Dial, nonsense: bytes) -> None:
    caller = await dial()
    caller.say(nonsense)
    said = await caller.until_closed()
    assert said.startswith((b"HTTP/1.1 400 ", b"HTTP/1.1 431 "))
    assert b'{"type":"urn:holdfast:error:' in said


async def test_body_size_limit_applies_to_fixed_length_and_chunked_bodies(dial: Dial) -> None:
    most = b'{"name": "a"}'.ljust(request.BODY_BYTES_MAX)
    caller = await dial()
    caller.say(caller.post("/v1/get", most))
    assert (await caller.answer())[0] == 200
    caller.say(caller.post("/v1/get", most + b" "))
    assert (await caller.answer())[2]["code"] == "too-large"
    caller.say(caller.head("POST", "/v1/get", Content_Type="application/json", Transfer_Encoding="chunked"))
    for at in range(0, len(most) + 1, 1 << 16):
        piece = (most + b" ")[at : at + (1 << 16)]
        caller.say(f"{len(piece):x}\r\n".encode() + piece + b"\r\n")
    caller.say("0\r\n\r\n")
    assert (await caller.answer())[2]["code"] == "too-large"


@pytest.mark.parametrize("coding", ["gzip", "deflate", "br", "zstd", "x-gzip", "gzip, identity"])
async def test_compressed_body_is_rejected(dial: Dial, coding: str) -> None:
    caller = await dial()
    caller.say(caller.post("/v1/get", b'{"name": "a"}', Content_Encoding=coding))
    status, _, problem = await caller.answer()
    assert (status, problem["code"]) == (415, "unsupported-media-type")
    caller.say(caller.post("/v1/get", b'{"name": "a"}', Content_Encoding="identity"))
    assert (await caller.answer())[0] == 200
    caller.say(caller.post("/v1/get", b"", Transfer_Encoding=coding))
    status, _, problem = await caller.answer()
    assert (status, problem["code"]) == (400, "bad-request")


# Concurrency limits.


async def test_connections_above_the_limit_for_one_address_are_rejected_until_one_closes(
    dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_PER_ADDRESS_MAX", 2)
    await full_at_two(dial)


async def test_connections_above_the_total_limit_are_rejected_until_one_closes(
    dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    await full_at_two(dial)


async def full_at_two(dial: Dial) -> None:
    first, second, third = [await dial() for _ in range(3)]
    status, fields, problem = await third.answer()
    assert (status, fields["retry-after"], problem["code"]) == (503, "1", "overloaded")
    assert await third.until_closed() == b""
    for caller in (first, second):
        caller.say(caller.head("GET", "/healthz"))
        assert (await caller.answer())[0] == 200
    first.say(first.head("GET", "/healthz", Connection="close"))
    await first.until_closed()
    while True:
        again = await dial()
        again.say(again.head("GET", "/healthz"))
        if (await again.answer())[0] == 200:
            return


async def test_in_flight_limit_rejects_requests_but_not_health_checks(
    router: Router, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(application, "REQUESTS_MAX", 1)
    holder, waiting, third = [await dial() for _ in range(3)]
    holder.say(holder.post("/v1/acquire", b'{"name": "many"}'))
    assert (await holder.answer())[0] == 200
    waiting.say(waiting.post("/v1/acquire", b'{"name": "many", "wait_ms": 60000}'))
    while True:
        third.say(third.head("GET", "/v1/locks/many"))
        status, fields, problem = await third.answer()
        if status == 503:
            break
    assert (problem["code"], fields["retry-after"]) == ("overloaded", "1")
    third.say(third.head("GET", "/v1/watch?name=many"))
    assert (await third.answer())[2]["code"] == "overloaded"
    third.say(third.head("GET", "/healthz"))
    assert (await third.answer())[0] == 200, "health checks still work"


async def test_tenant_at_in_flight_limit_does_not_block_other_tenants(
    router: Router, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(application, "REQUESTS_MAX", 2)
    address = await listening(router)

    def client_of(key: str) -> httpx.AsyncClient:
        return httpx.AsyncClient(base_url=f"http://{address}", headers={"Authorization": f"Bearer {key}"})

    async with client_of(node.key) as mine, client_of(OTHER) as theirs:
        assert (await mine.post("/v1/acquire", json={"name": "crowded"})).status_code == 200
        waiting = asyncio.create_task(mine.post("/v1/acquire", json={"name": "crowded", "wait_ms": 60_000}))
        await waiters(router, node, "crowded", 1)
        answer = await mine.get("/v1/locks/crowded")
        assert (answer.status_code, answer.json()["code"]) == (503, "overloaded")
        assert (await theirs.get("/v1/locks/crowded")).status_code == 200
        waiting.cancel()


async def test_holders_can_renew_and_release_at_in_flight_limit(
    router: Router, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(application, "REQUESTS_MAX", RESERVE_DIVISOR)
    address = await listening(router)
    headers = {"Authorization": f"Bearer {node.key}"}
    async with httpx.AsyncClient(base_url=f"http://{address}", headers=headers) as http:
        session = (await http.post("/v1/sessions", json={})).json()["session"]
        grant = (await http.post("/v1/acquire", json={"name": "kept"})).json()
        waits = {"name": "kept", "wait_ms": 60_000}
        # Half of the seven unreserved slots, rounded up.
        waiting = [asyncio.create_task(http.post("/v1/acquire", json=waits)) for _ in range(4)]
        await waiters(router, node, "kept", len(waiting))
        assert (await http.post("/v1/acquire", json={"name": "more"})).status_code == 503
        held = {"name": "kept", "token": grant["token"]}
        assert (await http.post("/v1/renew", json=held)).status_code == 200
        assert (await http.post(f"/v1/sessions/{session}/keepalive", json={})).status_code == 200
        assert (await http.delete(f"/v1/sessions/{session}")).status_code == 200
        assert (await http.post("/v1/batch", json={"operations": [{"op": "renew", **held}]})).status_code == 200
        assert (await http.post("/v1/batch", json={"operations": [{"op": "check", **held}]})).status_code == 503
        assert (await http.post("/v1/release", json=held)).status_code == 200
        for each in waiting:
            each.cancel()


# CORS.


async def test_cors_allows_only_configured_origins(router: Router, node: Node) -> None:
    address = await listening(router, cors_origins=["https://console.example"])
    asked = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization,content-type"}
    async with httpx.AsyncClient(base_url=f"http://{address}") as http:
        allowed = await http.options("/v1/acquire", headers={"Origin": "https://console.example", **asked})
        assert (allowed.status_code, allowed.headers["access-control-allow-origin"]) == (200, "https://console.example")
        assert "access-control-allow-credentials" not in allowed.headers
        given = {"Origin": "https://console.example", "Authorization": f"Bearer {node.key}"}
        shown = await http.get("/v1/locks/a", headers=given)
        assert shown.headers["access-control-allow-origin"] == "https://console.example"
        assert shown.headers["vary"] == "Origin"
        readable = {name.strip().lower() for name in shown.headers["access-control-expose-headers"].split(",")}
        assert {"etag", "ratelimit", "retry-after", "idempotent-replayed"} <= readable
        refused = await http.get("/v1/locks/a", headers={"Origin": "https://console.example"})
        assert (refused.status_code, refused.headers["access-control-allow-origin"]) == (401, "https://console.example")
        for origin in ("https://other.example", "null", "https://console.example.evil"):
            other = await http.options("/v1/acquire", headers={"Origin": origin, **asked})
            assert (other.status_code, "access-control-allow-origin" in other.headers) == (400, False)
            got = await http.get("/v1/locks/a", headers={**given, "Origin": origin})
            assert "access-control-allow-origin" not in got.headers


async def test_unexpected_exception_is_logged_with_request_id_and_tenant(
    router: Router, node: Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError

    address = await listening(router)
    monkeypatch.setattr(router.operations, "rate_limit_status", fail)
    headers = {"Authorization": f"Bearer {node.key}", "X-Request-Id": "7f3a"}
    async with httpx.AsyncClient(base_url=f"http://{address}", headers=headers) as http:
        assert (await http.post("/v1/get", json={"name": "a"})).status_code == 500
    (record,) = [record for record in caplog.records if record.message == "a request failed"]
    told = record.__dict__
    assert (told["correlation_id"], told["tenant_id"], told["latency_ms"] > 0) == ("7f3a", 1, True)
