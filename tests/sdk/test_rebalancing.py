"""Tests that every kind of client moves between healthy routers, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from functools import partial
from random import Random

import pytest

import holdfast
import holdfast.sync
from holdfast._transport import dialing, handover
from holdfast._transport.url import parse_url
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
    monkeypatch.setattr(handover, "NEAR_MS", 60_000.0)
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


@pytest.mark.parametrize("is_slower", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_threaded_client_without_locks_times_both_routers(routers, is_slower, monkeypatch):
    def delay(connection, *message):
        seen.add(connection)
        if first and (connection in first) != is_slower and message[0] != Msg.HELLO:
            asyncio.get_running_loop().call_later(3 if is_slower else 0.3, handle, connection, *message)
        else:
            asyncio.get_running_loop().call_later(0.02, handle, connection, *message)

    seen, first, handle = set(), [], routers._message
    monkeypatch.setattr(routers, "_message", delay)
    monkeypatch.setattr(dialing, "REBALANCE_S", 0.02)
    monkeypatch.setattr("holdfast.core._stalls.RESULT_TIMEOUT_MS", 60_000.0)
    client = await asyncio.to_thread(holdfast.sync.connect, f"holdfast://127.0.0.1:{routers.ports[0]}", KEY, timeout=30)
    try:
        first += seen
        first[0].send(Msg.REBALANCE, 0, 0, b"")
        while len(seen) == len(first):  # Without a lock, the client runs its timers only during calls.
            await asyncio.to_thread(client.get, "a")
        await until(lambda: any(each.closed for each in (seen if is_slower else first)), 30)
        assert first[0].closed != is_slower
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.parametrize("kind", ["asyncio", "threads"])
async def test_client_that_awaits_a_response_before_its_move_pauses_between_pings(routers, kind, monkeypatch):
    def withhold_reads(connection, *message):
        if connection is first and message[0] == Msg.READ and not withheld:
            withheld.append(message)
            return
        if connection is not first and message[0] == Msg.PING:
            pinged_at.append(time.monotonic())
        handle(connection, *message)

    monkeypatch.setattr(dialing, "REBALANCE_S", 0.02)
    monkeypatch.setattr("holdfast.core._stalls.RESULT_TIMEOUT_MS", 60_000.0)
    monkeypatch.setattr(handover, "RESULT_TIMEOUT_MS", 60_000.0)
    monkeypatch.setattr(handover, "NEAR_MS", 60_000.0)
    url, withheld, pinged_at, handle = f"holdfast://127.0.0.1:{routers.ports[0]}", [], [], routers._message
    monkeypatch.setattr(routers, "_message", withhold_reads)
    first = None
    async with contextlib.AsyncExitStack() as stack:
        if kind == "threads":
            client = await asyncio.to_thread(holdfast.sync.connect, url, KEY, timeout=30)
            stack.push_async_callback(asyncio.to_thread, client.close)
            lock = await asyncio.to_thread(client.lock("a", ttl=600).acquire)
            get = partial(asyncio.to_thread, client.get)
        else:
            client = await stack.enter_async_context(holdfast.connect(url, KEY, timeout=30))
            lock, get = await client.lock("a", ttl=600).acquire(), client.get
        (first,) = set(routers.heard.values())
        reading = asyncio.ensure_future(get("a"))
        await until(lambda: withheld, 30)
        first.send(Msg.REBALANCE, 0, 0, b"")
        await until(lambda: len(pinged_at) > 20, 30)
        handle(first, *withheld[0])
        await reading
        await until(lambda: first.closed, 30)
        assert lock.held
    assert pinged_at[20] - pinged_at[0] > 0.2


@pytest.mark.parametrize("fault", ["stall", "reset"])
def test_each_return_to_a_failing_router_takes_longer_despite_notifications(fault):
    plan, now_s = dialing.DialPlan(parse_url("holdfast://balancer"), Random(0)), 0.0
    plan.on_connected(plan.start_attempt(now_s), now_s)
    for healthy_s, interval_s in [(1, 24), (1, 96), (1, 384), (1, 600), (dialing.FAILURES_KEPT_S + 1, 24)]:
        now_s += healthy_s
        if fault == "reset":
            plan.on_disconnected(now_s)
        plan.on_connected(plan.start_attempt(now_s), now_s)
        plan.end_search()
        plan.rebalance_soon(now_s)
        assert plan.rebalance_due_s() - now_s == pytest.approx(interval_s, rel=0.5)
        now_s = plan.rebalance_due_s()
        plan.on_connected(plan.start_rebalance(now_s), now_s)


def test_rolling_restart_of_different_addresses_causes_no_backoff():
    plan = dialing.DialPlan(parse_url("holdfast://routers"), Random(0))
    for address in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        plan.on_connected(plan.start_attempt(0.0), 0.0)
        plan.end_search()
        assert plan.rebalance_due_s() <= 36 or address == "10.0.0.1"
        plan.address_for(move := plan.start_rebalance(0.0), [address])
        plan.on_connected(move, 0.0)
        plan.on_disconnected(0.0)
