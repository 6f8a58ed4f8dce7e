"""An HTTP client that writes raw bytes, and helpers for the tests that use it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

from holdfast_router.operations.requests import Get
from holdfast_router.process import Router
from tests.router.routers import Node


async def listening(router: Router, **options: Any) -> str:
    await router.listen_http("127.0.0.1", 0, None, **options)
    assert router.http is not None
    return router.http.address


class Caller:
    """A raw HTTP client that can send malformed or incomplete requests."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: str) -> None:
        self.reader = reader
        self.writer = writer
        self._key = key

    def say(self, text: str | bytes) -> None:
        self.writer.write(text.encode() if isinstance(text, str) else text)

    def head(self, method: str, path: str, **fields: str) -> str:
        named = {"Host": "a", "Authorization": f"Bearer {self._key}", **fields}
        lines = [f"{name.replace('_', '-')}: {value}\r\n" for name, value in named.items()]
        return f"{method} {path} HTTP/1.1\r\n{''.join(lines)}\r\n"

    def post(self, path: str, body: bytes, **fields: str) -> bytes:
        given = {"Content_Type": "application/json", "Content_Length": str(len(body)), **fields}
        return self.head("POST", path, **given).encode() + body

    async def answer(self) -> tuple[int, dict[str, str], dict[str, Any]]:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        fields = {name.lower(): value for name, _, value in (line.partition(": ") for line in head[1:-2])}
        body = await self.reader.readexactly(int(fields["content-length"]))
        return int(head[0].split()[1]), fields, json.loads(body)

    async def until_closed(self) -> bytes:
        """Read and return everything until the router closes the connection."""
        try:
            return await self.reader.read()
        except ConnectionError:
            return b""

    async def trickle(self, text: str) -> None:
        """Send ``text`` repeatedly until the connection closes."""
        while not self.writer.is_closing():
            self.say(text)
            await asyncio.sleep(0.02)


Dial = Callable[[], Any]


async def waiters(router: Router, node: Node, name: str, count: int) -> None:
    async with asyncio.timeout(10):
        while (await router.operations.get(node.caller(router), Get(name=name))).waiters != count:
            await asyncio.sleep(0.001)
