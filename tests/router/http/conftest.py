from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from holdfast_router.process import Router
from tests.router.http.raw_client import Caller, Dial, listening
from tests.router.routers import Node


@pytest.fixture
async def dial(router: Router, node: Node) -> AsyncIterator[Dial]:
    """Yield a function that opens a connection to the router. The first call starts the HTTP listener."""
    opened: list[Caller] = []

    async def dial() -> Caller:
        address = router.http.address if router.http is not None else await listening(router)
        host, _, port = address.rpartition(":")
        opened.append(Caller(*await asyncio.open_connection(host, int(port)), node.key))
        return opened[-1]

    yield dial
    for caller in opened:
        caller.writer.transport.abort()
    await asyncio.sleep(0)
