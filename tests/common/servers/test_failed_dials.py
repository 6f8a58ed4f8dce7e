"""A dial that fails leaves no reference cycle, which a large node would never free."""

from __future__ import annotations

import asyncio
import gc
import socket
from contextlib import suppress

import pytest

from holdfast_common.protocol.stream import Connection
from holdfast_common.servers.links import open_link, resolve_all
from holdfast_common.servers.process import collector_paused


@pytest.mark.parametrize("addresses", [[], ["127.0.0.1", "127.0.0.2"]], ids=["no such name", "all refuse"])
async def test_failed_dial_leaves_no_garbage(monkeypatch, addresses):
    async def look_up(host, port, **_):
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in addresses]

    def count_errors():
        return sum(type(each) in (socket.gaierror, ConnectionRefusedError) for each in gc.get_objects())

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    with socket.socket() as unused, collector_paused():
        unused.bind(("127.0.0.1", 0))
        address, before = f"node.invalid:{unused.getsockname()[1]}", count_errors()
        for _ in range(10):
            await resolve_all([address])
            with suppress(OSError):
                await open_link(lambda: Connection(print, print), address, None)
        assert count_errors() - before < 5
