"""Tests that SDK clients spread over the routers again, and that their moves go unnoticed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from itertools import pairwise, product

import pytest

from holdfast._transport import dialing
from tests.simulation.geography import Geography
from tests.simulation.test_moving_clients import NODES, ORDERED, ROUTERS, Scene, distant

pytestmark = pytest.mark.long

CLIENTS = 60


@pytest.fixture
def scene() -> Iterator[Scene]:
    with distant() as scene:
        scene.network.place(Geography((0.01, 0.01, 0.01), within_s=0.01))
        yield scene


@pytest.fixture
def restless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialing, "REBALANCE_S", 0.5)
    monkeypatch.setattr(dialing, "REBALANCE_S_MAX", 0.5)


@pytest.mark.parametrize("hosts", [",".join(ROUTERS), "routers", "balancer"])
def test_router_that_was_long_absent_gets_its_share_within_a_minute(scene: Scene, hosts: str) -> None:
    scene.run.routers[2].kill()
    for _ in range(CLIENTS):
        scene.connect(hosts)
    scene.wait(120.0)
    scene.run.routers[2].start()
    scene.wait(60.0)
    shares = [len(scene.network.halves("client1", router)) for router in ROUTERS]
    assert min(shares) >= sum(shares) / len(ROUTERS) / 2
    assert not scene.states


@pytest.mark.usefixtures("restless")
def test_moves_repeat_no_request_and_skip_no_change(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    changes: list[tuple[str, bool]] = []
    trouble: list[object] = []
    moves: list[int] = []
    names = [f"job/{number}" for number in range(150)]

    async def watch() -> None:
        async for state in client.watch(prefix="job/"):
            changes.append((state.name, state.held))

    async def keep_busy() -> None:
        while True:
            async with client.lock("busy", ttl=10, wait=0):
                pass

    async def change() -> None:
        for name in names:
            await asyncio.sleep(0.1)
            async with other.lock(name):
                pass

    other, client = scene.connect(ORDERED), scene.connect("routers")
    client._core.on_retry = lambda *retry: trouble.append(retry)
    monkeypatch.setattr(client._transport, "log", lambda level, *_: moves.append(level))
    for work in (watch(), keep_busy()):
        scene.process.spawn(work, "work")
    scene.wait(1.0)
    scene.call(change(), 60.0)
    scene.wait(1.0)
    assert changes == [(name, held) for name in names for held in (True, False)]
    assert (trouble, scene.states, set(moves)) == ([], [], {logging.INFO})
    assert len(moves) > 20


@pytest.mark.usefixtures("restless")
def test_moving_waiters_are_granted_in_order(scene: Scene) -> None:
    granted: list[tuple[int, float]] = []

    async def take_turn(number: int) -> None:
        async with clients[number].lock("a", ttl=10):
            granted.append((number, scene.world.now))
            await asyncio.sleep(1.0)

    clients = [scene.connect("routers") for _ in range(12)]
    for number in range(len(clients)):
        scene.process.spawn(take_turn(number), "waiter")
        scene.wait(0.2)
    scene.wait(15.0)
    assert [number for number, _ in granted] == list(range(len(clients)))
    assert max(later - earlier for (_, earlier), (_, later) in pairwise(granted)) < 1.5


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize(
    ("hosts", "cut_off"), [("routers", ROUTERS[1:]), ("router1", ()), ("balancer?order=fixed", ())]
)
def test_client_stays_if_no_other_router_serves_or_its_order_is_fixed(scene: Scene, hosts, cut_off) -> None:
    scene.connect(hosts)
    (connection,) = scene.network.halves("client1", "router1")
    scene.cut(cut_off, NODES)
    scene.wait(15.0)
    assert connection in scene.network.halves("client1", "router1")


@pytest.mark.usefixtures("restless")
def test_distant_holder_and_waiter_move() -> None:
    with distant() as scene:
        holder, waiter = scene.connect("routers"), scene.connect("routers")
        lock = scene.hold(holder, ttl=10)
        scene.process.spawn(waiter.lock("a", ttl=10).acquire(), "waiter")
        scene.wait(15.0)
        before = [half for router in ROUTERS for half in scene.network.halves("client1", router)]
        scene.wait(20.0)
        assert all(half.over for half in before)
        assert lock.held


def connections(scene: Scene) -> list[object]:
    return [half for router in ROUTERS for half in scene.network.halves("client1", router)]


@pytest.mark.parametrize(
    ("locks", "watches", "prefixes", "moves"),
    [(64, 0, 0, True), (65, 0, 0, False), (0, 31, 0, True), (0, 32, 0, False), (0, 0, 10, True), (0, 0, 11, False)],
)
def test_client_moves_only_if_that_is_cheap(scene: Scene, monkeypatch, locks, watches, prefixes, moves) -> None:
    async def watch(name: str) -> None:
        async for _ in client.watch(prefix=name) if prefixes else client.watch(name):
            pass

    monkeypatch.setattr(dialing, "REBALANCE_S", 7.0)
    scene.network.place(Geography())
    client = scene.connect("balancer")
    for number in range(locks):
        scene.hold(client, f"held/{number}", ttl=3600)
    for number in range(watches + prefixes):
        scene.process.spawn(watch(f"watched/{number}"), "watch")
    scene.run.routers[0].kill()
    scene.wait(3.0)
    (before,), dials = connections(scene), len(scene.dials)
    scene.wait(9.0)
    assert (before not in connections(scene), len(scene.dials) > dials) == (moves, moves)


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize("far_from", [("client1",), NODES])
def test_client_stays_if_the_other_routers_are_slower(scene: Scene, far_from) -> None:
    for router, host in product(ROUTERS[1:], far_from):
        scene.network.path(router, host).distance_s = 0.1
    scene.connect("routers")
    (connection,) = connections(scene)
    scene.wait(10.0)
    assert connection in connections(scene)


def test_failed_attempts_back_off(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr(dialing, "REBALANCE_S", 0.5)
    for router in scene.run.routers[1:]:
        router.kill()
    scene.connect("routers")
    scene.wait(20.0)
    assert 3 <= len(scene.dials) <= 6
