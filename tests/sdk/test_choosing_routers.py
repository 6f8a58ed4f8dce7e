"""Tests that every kind of client passes over routers that are silent or cut off, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast._transport import dialer, dialing
from holdfast._transport.url import parse_url
from holdfast.core import _stalls
from holdfast.core.client_number import UNUSED_MS
from holdfast_agent.server import AgentServer
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import META_GROUP, NO_NEW_WORK, Msg, Refusal
from holdfast_common.protocol.stream import Connection
from tests.sdk.service import GROUPS, KEY, Service
from tests.sdk.world import World
from tests.support.polling import until


class Routers(Service):
    """Three routers, of which the first two share a fault."""

    fault = ""

    def router_of(self, connection: Connection) -> int:
        assert connection.transport is not None
        return self.ports.index(connection.transport.get_extra_info("sockname")[1])

    def _message(self, connection: Connection, kind: int, group: int, request: int, body: bytes | None) -> None:
        fault = self.fault if self.router_of(connection) < 2 else ""
        if fault == "silent" or (fault == "cut off" and kind in (Msg.OPS, Msg.READ)):
            return
        if kind == Msg.PING:
            connection.send(Msg.PONG, 0, request, encode({"cut off": GROUPS, "no meta": [META_GROUP]}.get(fault, [])))
        elif fault == "no meta" and kind == Msg.OPS:
            connection.send(Msg.REFUSED, group, request, encode(NO_NEW_WORK))
        else:
            super()._message(connection, kind, group, request, body)


@pytest.fixture
async def routers(monkeypatch: pytest.MonkeyPatch, steady_clock: None) -> AsyncIterator[Routers]:
    monkeypatch.setattr(_stalls, "RESULT_TIMEOUT_MS", 100.0)
    monkeypatch.setattr(_stalls, "PONG_TIMEOUT_MS", 50.0)
    monkeypatch.setattr(dialer, "FAILBACK_S", 0.1)
    service = Routers()
    await service.start(3)
    yield service
    await service.stop()


@contextlib.asynccontextmanager
async def agent_for(url: str, path: Path) -> AsyncIterator[str]:
    agent = AgentServer(parse_url(url), {})
    listening = socket.create_server(str(path), family=socket.AF_UNIX)
    listening.setblocking(False)
    agent.serve([listening])
    try:
        yield f"holdfast+unix://{path}"
    finally:
        await agent.close()


@pytest.mark.parametrize(
    ("kind", "fault"),
    [("asyncio", "no meta"), ("threads", "cut off"), ("tunnel", "cut off"), ("tunnel", "silent"), ("agent", "silent")],
)
async def test_client_moves_to_the_router_that_serves_and_returns(routers, kind, fault, tmp_path) -> None:
    def is_at(router: int) -> bool:
        return {routers.router_of(each) for each in routers.heard.values() if not each.closed} == {router}

    url = f"{routers.url}?order=fixed"
    async with contextlib.AsyncExitStack() as stack:
        if kind in ("tunnel", "agent"):
            url = await stack.enter_async_context(agent_for(url, tmp_path / "a"))
        if kind in ("threads", "agent"):
            client = await asyncio.to_thread(holdfast.sync.connect, url, KEY, timeout=30)
            stack.push_async_callback(asyncio.to_thread, client.close)
        else:
            client = await stack.enter_async_context(holdfast.connect(url, KEY, timeout=30))

        async def acquire(name: str):
            lock = client.lock(name, ttl=600)
            return await (lock.acquire() if isinstance(lock, holdfast.Lock) else asyncio.to_thread(lock.acquire))

        locks = [await acquire("{a}1")]
        await until(lambda: is_at(0), 30)
        routers.fault = fault
        locks.append(await acquire("{a}2"))
        assert is_at(2)
        routers.fault = ""
        await until(lambda: is_at(0) and len(routers.connections) == 1, 30)
        assert all(lock.held for lock in locks)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["asyncio", "threads", "tunnel", "agent"])
async def test_pausing_client_keeps_its_number_until_it_leaves_a_silent_router(routers, kind, tmp_path):
    skipped_s, read_clock = 0.0, time.clock_gettime
    url = f"{routers.url}?order=fixed"
    async with contextlib.AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())  # It must end before the steady clock does.
        patch.setattr(time, "clock_gettime", lambda key: read_clock(key) + skipped_s * (key == time.CLOCK_REALTIME))
        if kind in ("tunnel", "agent"):
            url = await stack.enter_async_context(agent_for(url, tmp_path / "a"))
        if kind in ("threads", "agent"):
            client = await asyncio.to_thread(holdfast.sync.connect, url, KEY, timeout=30)
            stack.push_async_callback(asyncio.to_thread, client.close)
        else:
            client = await stack.enter_async_context(holdfast.connect(url, KEY, timeout=30))

        records = []
        for index, routers.fault in enumerate(["", "", "", "silent"]):
            lock = client.lock(f"{{a}}{index}")
            if isinstance(lock, holdfast.Lock):
                await lock.acquire()
                await lock.release()
            else:
                await asyncio.to_thread(lambda lock=lock: (lock.acquire(), lock.release()))
            await until(lambda: routers.counts()["held"] == 0, 30)
            records.append(routers.counts()["clients"])
            skipped_s += UNUSED_MS / 1000 + 1
        assert records == [1, 1, 1, 2]


async def test_admin_client_does_not_wait_for_silent_routers(routers: Routers) -> None:
    routers.fault = "silent"
    async with asyncio.timeout(30), holdfast.admin.connect(routers.url, KEY, timeout=600):
        await until(lambda: list(map(routers.router_of, routers.connections)) == [2], 30)


@pytest.mark.parametrize(
    ("kind", "body", "is_stalled"),
    [
        (Msg.REFUSED, Refusal(Code.OVERLOADED, "busy", 3000), False),
        (Msg.REFUSED, Refusal(Code.THROTTLED, "too fast", 3000), False),
        (Msg.PONG, [], False),
        (Msg.REFUSED, Refusal(Code.UNAVAILABLE, "no leader", 3000), True),
        (Msg.PONG, GROUPS, True),
    ],
)
def test_group_stalls_unless_the_router_is_only_busy(kind: Msg, body: object, is_stalled: bool) -> None:
    world = World()
    peer = world.peer().register()
    stalls = peer.core.stalls = _stalls.Stalls(lambda: None)
    peer.lock("a").acquire()
    peer.core.advance()
    _, group, request, _ = peer.up.pop()
    world.now_ms += _stalls.RESULT_TIMEOUT_MS
    peer.core.advance()
    peer.core.message(kind, group, request, encode(body))
    assert bool(stalls.stalled_groups(world.now_ms + _stalls.PONG_TIMEOUT_MS)) == is_stalled


def test_dial_limit_doubles_after_each_timeout_up_to_its_maximum() -> None:
    plan, limits = dialing.DialPlan(parse_url("holdfast://a"), Random(0)), []
    for _ in range(4):
        attempt = plan.start_attempt(0.0)
        plan.on_failed(attempt, attempt.deadline_s, 0.0)
        limits.append(attempt.limit_s)
    assert limits == [5, 10, 20, 20]


def test_silent_host_is_dialed_again_although_another_host_fails_at_once() -> None:
    plan = dialing.DialPlan(parse_url("holdfast://balancer,dead?order=fixed"), Random(0))
    silent = plan.start_attempt(0.0)
    while (attempt := plan.start_attempt(plan.dial_due_s())).host != silent.host:
        plan.on_failed(attempt, attempt.started_s, 0.0)
        assert attempt.started_s < silent.deadline_s


def test_attempt_beyond_the_limit_replaces_the_oldest() -> None:
    plan = dialing.DialPlan(parse_url("holdfast://a"), Random(0))
    attempts = [plan.start_attempt(0.0) for _ in range(dialing.ATTEMPTS_MAX + 1)]
    assert plan.attempts == attempts[1:]


@pytest.mark.parametrize(("query", "first"), [("", "abc"), ("?order=random", "abc"), ("/?order=fixed", "a")])
def test_routers_are_shuffled_unless_the_order_is_fixed(query: str, first: str) -> None:
    address = parse_url(f"holdfast://a,b,c{query}")
    assert {dialing.DialPlan(address, Random(seed)).start_attempt(0.0).host[0] for seed in range(20)} == set(first)


@pytest.mark.parametrize("rest", ["a?order=fix", "a?order=fixed,b", "a?"])
def test_unknown_query_is_rejected(rest: str) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="must be order=fixed or order=random"):
        parse_url(f"holdfast://{rest}")
