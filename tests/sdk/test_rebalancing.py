"""Tests that every kind of client moves between healthy routers, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import logging

import pytest

import holdfast
import holdfast.sync
from holdfast._transport import dialing
from holdfast_common.protocol.messages import Msg
from tests.sdk.service import KEY
from tests.sdk.test_choosing_routers import agent_for, routers
from tests.support.polling import until

__all__ = ["routers"]


@pytest.mark.parametrize("kind", ["asyncio", "threads", "tunnel", "agent"])
@pytest.mark.parametrize("query", ["", "?order=fixed"])
async def test_client_moves_when_notified_unless_its_order_is_fixed(
    routers, kind, query, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(dialing, "REBALANCE_S", 0.02)
    monkeypatch.setattr("holdfast.core._stalls.RESULT_TIMEOUT_MS", 60_000.0)
    url = f"holdfast://127.0.0.1:{routers.ports[0]}{query}"
    async with contextlib.AsyncExitStack() as stack:
        if kind in ("tunnel", "agent"):
            url = await stack.enter_async_context(agent_for(url, tmp_path / "a"))
        if kind in ("threads", "agent"):
            client = await asyncio.to_thread(holdfast.sync.connect, url, KEY, timeout=30)
            stack.push_async_callback(asyncio.to_thread, client.close)
            lock = await asyncio.to_thread(client.lock("a", ttl=600).acquire)
        else:
            client = await stack.enter_async_context(holdfast.connect(url, KEY, timeout=30))
            lock = await client.lock("a", ttl=600).acquire()
        (first,) = set(routers.heard.values())
        first.send(Msg.REBALANCE, 0, 0, b"")
        if query:
            await asyncio.sleep(0.1)
            assert not first.closed
        else:
            await until(lambda: first.closed and first not in routers.heard.values(), 30)
        assert lock.held
        assert not [record for record in caplog.records if record.levelno > logging.INFO and record.name == "holdfast"]
