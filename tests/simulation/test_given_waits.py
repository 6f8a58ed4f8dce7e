"""Tests that a given wait covers outages, with real transports, routers and nodes."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
from holdfast._client.connecting import LazyClient
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.url import parse_url
from tests.simulation.outages import FAILING_NODES
from tests.simulation.plan import Outage
from tests.simulation.processes import known_by_name
from tests.simulation.run import KEY
from tests.simulation.test_moving_clients import NODES, ORDERED, ROUTERS, distant

pytestmark = pytest.mark.long


def mend(scene) -> None:
    for ends in scene.network.cuts:
        scene.network.mend(*ends)


@pytest.mark.parametrize("is_held", [False, True])
def test_client_that_has_never_connected_waits_for_its_first_router(is_held) -> None:
    async def acquire() -> tuple[object, float]:
        clocks = {"clock_ms": scene.process.boottime_ms, "wall": scene.process.wall_ms}
        rng = scene.world.stream("lazy")
        link = AsyncTransport(parse_url("holdfast://router2"), KEY, 5.0, None, rng=rng, lookup=known_by_name, **clocks)
        link.releases_at_exit = False
        started = scene.world.now
        asyncio.get_running_loop().call_later(12, mend, scene)
        async with LazyClient(link) as client:
            return await client.lock("a", ttl=3).acquire(timeout=30), scene.world.now - started

    with distant() as scene:
        if is_held:
            scene.hold(scene.connect("router1"))
        scene.cut(["client1"], ["router2"])
        is_acquired, took_s = scene.call(acquire(), 40)
        assert is_acquired is not is_held
        assert 29.5 < took_s < 31 if is_held else 12 < took_s < 25


def test_acquire_outlasts_a_lost_majority() -> None:
    with distant() as scene:
        client = scene.connect(ORDERED)
        for index, node in enumerate(NODES):
            scene.cut([node], NODES[index + 1 :])
        lock = client.lock("a", ttl=5, wait=60)
        scene.process.spawn(lock.acquire(), "acquire")
        scene.wait(20)
        mend(scene)
        scene.wait(15)
        assert lock.held
        assert len(scene.call(client.get("a")).holders) == 1


@pytest.mark.parametrize("outage_s", [8, 21])
def test_holder_whose_router_freezes_keeps_its_lock_while_it_waits_out_another_group(outage_s) -> None:
    with distant(groups=2, nodes=4, replicas=3, outage=Outage(2)) as scene:
        client = scene.connect(",".join(ROUTERS))
        core = client._transport.core
        kept, awaited = (next(name for name in "abcdefghij" if core.group_of(name).number == group) for group in (1, 2))
        lock = scene.hold(client, kept, ttl=10)
        for number in FAILING_NODES:
            scene.run.nodes[number - 1].kill()
        waiting = client.lock(awaited, wait=120)
        errors = []

        async def acquire() -> None:
            try:
                await waiting.acquire()
            except holdfast.HoldfastError as error:
                errors.append(error)

        scene.process.spawn(acquire(), "acquire")
        scene.wait(outage_s)
        assert core.is_unreachable(2)
        router = client._transport._connection.peer.split(":")[0]
        scene.cut([router], ["client1", *NODES])
        scene.wait(15)
        assert (lock.held, waiting.held, errors) == (True, False, [])
