"""Tests for watches over server-sent events, the HTTP counterpart of the gRPC Watch stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import httpx
import msgspec
import pytest

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.core.watch import Watch
from holdfast_common.protocol.frames import LockView
from holdfast_router.http import event_stream
from holdfast_router.operations.requests import LockState
from holdfast_router.operations.streams import WatchStream
from tests.support.seeds import unique_text

FREE = LockState(name="a", held=False, holder_count=0, waiters=0, capacity=0, closed_ms=0, holders=[])


@asynccontextmanager
async def watching(service: LocalCluster, key: str = "", **query: str) -> AsyncIterator[httpx.Response]:
    headers = {"authorization": f"Bearer {key or service.api_key}"}
    async with (
        httpx.AsyncClient(base_url=service.http_url, headers=headers, timeout=10) as client,
        client.stream("GET", "/v1/watch", params=query) as response,
    ):
        yield response


async def states(response: httpx.Response) -> AsyncIterator[LockState]:
    kind = ""
    async for line in response.aiter_lines():
        name, _, value = line.partition(": ")
        if name == "event":
            kind = value
        elif name == "data" and kind == "lock":
            yield msgspec.json.decode(value, type=LockState)


async def test_watch_sends_current_state_and_every_change(service: LocalCluster, sdk: holdfast.Client) -> None:
    name = f"sse/{unique_text()}/ü?&"
    async with watching(service, name=name) as response:
        assert (response.status_code, response.headers["content-type"]) == (200, "text/event-stream; charset=utf-8")
        shown = states(response)
        assert not (await anext(shown)).held
        async with sdk.lock(name) as lock:
            assert (await anext(shown)).holders[0].token == lock.token
        assert not (await anext(shown)).held


async def test_prefix_watch_works_and_invalid_watch_gets_error_response(
    service: LocalCluster, sdk: holdfast.Client
) -> None:
    stem = f"sse/{unique_text()}/"
    async with sdk.lock(f"{stem}1"), watching(service, prefix=stem) as response:
        assert (await anext(states(response))).name == f"{stem}1"
    for query, status in (({}, 400), ({"name": "a", "prefix": "b"}, 400), ({"name": ""}, 400), ({"other": "a"}, 400)):
        async with watching(service, **query) as response:
            assert response.status_code == status
            assert response.headers["content-type"] == "application/problem+json"
    async with watching(service, key="hf_nobody", name="a") as response:
        assert response.status_code == 401


@pytest.mark.long
async def test_watches_can_be_opened_and_dropped_repeatedly(service: LocalCluster, sdk: holdfast.Client) -> None:
    """The router must close each watch when its client disconnects, or the tenant would reach its watch limit."""
    for _ in range(20):
        async with watching(service, name="sse/gone") as response:
            await anext(states(response))


async def test_idle_stream_sends_heartbeat_comments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "PULSE_S", 0.01)

    async def silent() -> AsyncIterator[LockState]:
        while await asyncio.Event().wait():
            yield FREE

    pieces = event_stream.watch_events(silent())
    assert [await anext(pieces) for _ in range(3)] == [b"retry: 1000\n\n", b":\n\n", b":\n\n"]


class Silent:
    """A fake watch that never reports a change."""

    prefix = False

    def __init__(self) -> None:
        self.changed: dict[str, LockView] = {}
        self._waiter: asyncio.Future[None] | None = None
        self.lives = True

    def wait(self, waiter: asyncio.Future[None]) -> None:
        self._waiter = waiter
        if not self.lives:
            waiter.set_result(None)

    def end(self) -> None:
        self.lives = False
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


async def test_closing_a_watch_ends_a_pending_read() -> None:
    """The pending read must not spin, which would block the event loop."""
    shown = WatchStream(cast(Watch, Silent()), lambda: None)
    waiting = asyncio.ensure_future(anext(shown))
    await asyncio.sleep(0)
    await shown.aclose()
    with pytest.raises(StopAsyncIteration):
        await waiting


async def test_stream_closed_during_heartbeat_leaves_no_task_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when a client stops reading and then disconnects."""
    monkeypatch.setattr(event_stream, "PULSE_S", 0.0)
    shown = WatchStream(cast(Watch, Silent()), lambda: None)
    pieces = event_stream.watch_events(shown)
    assert [await anext(pieces) for _ in range(2)] == [b"retry: 1000\n\n", b":\n\n"]
    before = asyncio.all_tasks()
    await pieces.aclose()
    await shown.aclose()
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks()) == len(before) - 1
