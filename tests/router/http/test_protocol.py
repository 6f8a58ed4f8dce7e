"""HTTP/1.1 as the clients of different languages speak it."""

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
"""What Java's HttpClient sends along with its first request."""


@pytest.mark.parametrize("is_chunked", [False, True])
async def test_who_asks_for_http_2_is_served_whole_in_http_1(dial: Dial, is_chunked: bool) -> None:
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


async def test_a_request_names_its_host_once(dial: Dial) -> None:
    caller = await dial()
    head = caller.head("GET", "/healthz")
    caller.say(head.replace("Host: a\r\n", ""))
    assert (await caller.answer())[0] == 400
    caller.say(head.replace("Host: a\r\n", "Host: a\r\nHost: b\r\n"))
    assert "names its host once" in (await caller.answer())[2]["detail"]
    caller.say("GET /healthz HTTP/1.0\r\n\r\n")
    status, fields, _ = await caller.answer()
    assert (status, fields["connection"]) == (200, "close")
    assert await caller.until_closed() == b""


async def test_the_head_of_a_watch_ends(dial: Dial) -> None:
    caller = await dial()
    caller.say(caller.head("HEAD", "/v1/watch?name=a") + caller.head("GET", "/healthz"))
    head = await caller.reader.readuntil(b"\r\n\r\n")
    assert b"content-type: text/event-stream" in head
    assert (await caller.answer())[0] == 200


class Broken:
    """What a watch shows that cannot go on."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LockState:
        raise Unavailable("no more")

    def end(self) -> None:
        pass


async def test_the_last_event_of_a_watch_that_cannot_go_on_says_why(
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


async def test_a_request_is_named_in_its_answer(dial: Dial) -> None:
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


async def test_a_router_that_stops_finishes_what_it_has_and_refuses_what_is_new(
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
