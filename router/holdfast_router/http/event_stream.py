"""Streams of server-sent events (WHATWG HTML, 9.2): ``GET /v1/watch`` and ``POST /v1/hold``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

import msgspec

from ..operations.holdings import Holding, Lost
from ..operations.requests import Grant, LockState

PATH: Final = "/v1/watch"
MEDIA_TYPE: Final = "text/event-stream"
RECONNECT_MS: Final = 1000
"""When a browser reconnects after it lost its connection. It then gets everything again."""
PULSE_S: Final = 15.0
"""A comment sent regularly, so that proxies keep the connection and a lost one is noticed."""

HELD: Final = 'event: granted\ndata: {"name":"orders/7","token":42}\n\nevent: lost\ndata: {"reason":"stolen"}\n\n'
"""An example."""
HELD_EVENTS: Final = (
    "Events `granted` with a Grant (not after a resume), `kept` at each renewal, `lost` with a reason, and `problem`. "
    "If the grant has a `secret`, `expires_in_ms` counts from when this request was sent, and the lock outlasts the "
    "connection: release it with the secret, and resume it when the stream ends or the reason is `left`. Otherwise "
    "`expires_in_ms` counts from the event, and hanging up releases the lock."
)


async def shown(states: AsyncIterator[LockState]) -> AsyncGenerator[bytes, None]:
    """Events ``lock``."""
    yield f"retry: {RECONNECT_MS}\n\n".encode()
    coming: asyncio.Future[LockState] = asyncio.ensure_future(anext(states))
    try:
        while True:
            await asyncio.wait((coming,), timeout=PULSE_S)
            if not coming.done():
                yield b":\n\n"
                continue
            yield event("lock", coming.result())
            coming = asyncio.ensure_future(anext(states))
    finally:
        coming.cancel()


async def held(holding: Holding) -> AsyncGenerator[bytes, None]:
    """Yield the events ``granted``, ``kept`` at each renewal, and ``lost``."""
    news = holding.tell()
    while not isinstance(news, Lost):
        yield event("granted" if isinstance(news, Grant) else "kept", news)
        coming = asyncio.ensure_future(holding.news())
        try:
            while not (await asyncio.wait((coming,), timeout=PULSE_S))[0]:
                yield b":\n\n"
        finally:
            coming.cancel()
        news = coming.result()
    yield event("lost", news)
    await holding.over()


def event(name: str, value: object) -> bytes:
    """JSON has no line breaks, so that each is one line of data."""
    return f"event: {name}\ndata: ".encode() + msgspec.json.encode(value) + b"\n\n"


def described(lock_state: dict[str, str], example: dict[str, object], refused: dict[str, Any]) -> dict[str, Any]:
    """The path's entry in the OpenAPI document."""
    text = {"type": "string", "maxLength": 512}
    return {
        "get": {
            "operationId": "watch",
            "summary": "Watch a lock, or all under a prefix: server-sent events",
            "description": "Events `lock` carry a LockState each: first how it looks now, then after every change; "
            "several changes in quick succession may be shown as one. Under a prefix, what is free again is shown once "
            "so. Each connection begins anew: forget what an earlier one showed. An event `problem` is the last one.",
            "tags": ["locks"],
            "parameters": [
                {
                    "name": "name",
                    "in": "query",
                    "required": False,
                    "schema": text,
                    "description": "One lock; or prefix, not both.",
                },
                {
                    "name": "prefix",
                    "in": "query",
                    "required": False,
                    "schema": text,
                    "description": "Every lock with this prefix.",
                },
            ],
            "responses": {
                "200": {
                    "description": "Events, without an end",
                    "content": {MEDIA_TYPE: {"schema": lock_state, "example": example}},
                },
                **refused,
            },
        }
    }
