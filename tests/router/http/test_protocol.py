"""Tests for HTTP/1.1 compatibility with the clients of different languages."""

from __future__ import annotations

import asyncio
from typing import Self

import pytest

from holdfast.errors import Unavailable
from holdfast_router.operations.requests import LockState, Release
from holdfast_router.process import Router
from tests.router.http.raw_client import Dial, waiters
from tests.router.routers import Node

H2C = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2_Settings": "AAMAAABkAAQAAP__"}
"""The headers that Java's HttpClient sends with its first request."""


@pytest.mark.parametrize("is_chunked", [False, True])
async def test_h2c_upgrade_request_is_served_with_its_body_over_http_1(dial: Dial, is_chunked: bool) -> None:
    caller = await dial()
    body = b'{"name": "upgraded", "mode": "shared"}'
    for _ in range(2):
        if is_chunked:
            fields = {"Content_Type": "application/json", "Transfer_Encoding": "chunked", **H2C}
            caller.say(caller.head("POST", "/v1/acquire", **fields))
            await asyncio.sleep(0.01)
            caller.say(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
        else:
            caller.say(caller.post("/v1/acquire", b"", Content_Length=str(len(body)), **H2C))
            await asyncio.sleep(0.01)
            caller.say(body[:10])
            caller.say(body[10:] + caller.head("GET", "/healthz", **H2C).encode())
        assert (await caller.answer())[0] == 200
        if not is_chunked:
            assert (await caller.answer())[2] == {"ok": True}
    caller.say(caller.head("GET", "/v1/locks/upgraded"))
    assert {each["mode"] for each in (await caller.answer())[2]["holders"]} == {"shared"}


async def test_http_1_1_request_needs_exactly_one_host_header(dial: Dial) -> None:
    caller = await dial()
    head = caller.head("GET", "/healthz")
    caller.say(head.replace("Host: a\r\n", ""))
    assert (await caller.answer())[0] == 400
    caller.say(head.replace("Host: a\r\n", "Host: a\r\nHost: b\r\n"))
    assert "exactly one Host header" in (await caller.answer())[2]["detail"]
    caller.say("GET /healthz HTTP/1.0\r\n\r\n")
    status, fields, _ = await caller.answer()
    assert (status, fields["connection"]) == (200, "close")
    assert await caller.until_closed() == b""


async def test_head_request_for_watch_does_not_start_a_stream(dial: Dial) -> None:
    caller = await dial()
    caller.say(caller.head("HEAD", "/v1/watch?name=a") + caller.head("GET", "/healthz"))
    head = await caller.reader.readuntil(b"\r\n\r\n")
    assert b"content-type: text/event-stream" in head
    assert (await caller.answer())[0] == 200


class Broken:
    """A fake watch that fails on its first read."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LockState:
        raise Unavailable("no more")

    def end(self) -> None:
        pass


async def test_failed_watch_ends_with_problem_event(
    router: Router, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def watch(*_: object) -> Broken:
        return Broken()

    monkeypatch.setattr(router.operations, "watch", watch)
    caller = await dial()
    caller.say(caller.head("GET", "/v1/watch?name=a"))
    said = await caller.reader.readuntil(b"\r\n0\r\n\r\n")
    assert said.partition(b"event: problem\ndata: ")[2].startswith(b"{")
    assert b"no more" in said


async def test_response_echoes_valid_request_id_or_generates_one(dial: Dial) -> None:
    caller = await dial()
    for said in ("7f3a", "x" * 128):
        caller.say(caller.head("GET", "/missing", X_Request_Id=said))
        assert (await caller.answer())[1]["x-request-id"] == said
    ids = set()
    for said in ("", "two words", "x" * 129):
        caller.say(caller.head("GET", "/healthz", X_Request_Id=said))
        ids.add((await caller.answer())[1]["x-request-id"])
    assert len(ids) == 3
    assert all(len(each) == 16 for each in ids)


async def test_stopping_router_finishes_requests_in_flight_and_rejects_new_ones(
    router: Router, dial: Dial, node: Node
) -> None:
    holder, waiting, idle = [await dial() for _ in range(3)]
    holder.say(holder.post("/v1/acquire", b'{"name": "last"}'))
    grant = (await holder.answer())[2]
    idle.say(idle.head("GET", "/healthz"))
    assert (await idle.answer())[0] == 200
    waiting.say(waiting.post("/v1/acquire", b'{"name": "last", "wait_ms": 60000}'))
    await waiters(router, node, "last", 1)
    assert router.http is not None
    stopping = asyncio.create_task(router.http.finish())
    await asyncio.sleep(0)
    idle.say(idle.head("GET", "/healthz"))
    status, fields, problem = await idle.answer()
    assert (status, fields["connection"], problem["code"]) == (503, "close", "unavailable")
    await router.operations.release(node.caller(router), Release(name="last", token=grant["token"]))
    status, fields, _ = await waiting.answer()
    assert (status, fields["connection"]) == (200, "close")
    await stopping
