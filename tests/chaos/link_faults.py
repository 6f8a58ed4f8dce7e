"""Faults that cut or slow down links or drop packets. Each link is restored afterwards, even if the run is
cancelled."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from .cluster import SECOND_ROUTER
from .network import HUB
from .scene import Scene

CUT_S: Final = (0.5, 6.0)
ALL_CUT_S: Final = (0.5, 3.0)
LOSS_PERCENT: Final = (2, 30)
RATE_KBIT: Final = (150, 800)

Links = list[tuple[int, int]]


def both_ways(node: int, peer: int) -> Links:
    """Return the links to cut so that the node can neither send to nor receive from the peer."""
    return [(node, peer), (peer, node)]


def unheard(node: int, peer: int) -> Links:
    """Return the links to cut so that the node can receive from the peer but not send to it."""
    return [(node, peer)]


def deaf(node: int, peer: int) -> Links:
    """Return the links to cut so that the node can send to the peer but not receive from it."""
    return [(peer, node)]


@asynccontextmanager
async def cut(scene: Scene, links: Links) -> AsyncIterator[None]:
    done: Links = []
    try:
        for source, target in links:
            await asyncio.to_thread(scene.links.cut, source, target)
            done.append((source, target))
        yield
    finally:
        for source, target in done:
            scene.links.mend(source, target)


async def _cut_from_peers(scene: Scene, links: Callable[[int, int], Links]) -> None:
    node = await scene.node_host()
    async with cut(scene, list(itertools.chain.from_iterable(links(node, peer) for peer in scene.peer_hosts(node)))):
        await scene.pause(*CUT_S)
    await scene.ready()


async def cut_node(scene: Scene) -> None:
    await _cut_from_peers(scene, both_ways)


async def mute_node(scene: Scene) -> None:
    await _cut_from_peers(scene, unheard)


async def deafen_node(scene: Scene) -> None:
    await _cut_from_peers(scene, deaf)


async def cut_pair(scene: Scene) -> None:
    """Disconnect two nodes from each other while both can still reach the third."""
    node = await scene.node_host()
    peer = scene.chance.choice(scene.peer_hosts(node))
    scene.say(f"from host {peer}")
    async with cut(scene, both_ways(node, peer)):
        await scene.pause(*CUT_S)
    await scene.ready()


async def cut_every_node(scene: Scene) -> None:
    links = list(itertools.permutations(scene.cluster.node_hosts, 2))
    async with cut(scene, links):
        await scene.pause(*ALL_CUT_S)
    await scene.ready()


async def slow_node(scene: Scene) -> None:
    node = await scene.node_host()
    rate_kbit = scene.chance.randint(*RATE_KBIT)
    scene.say(f"{rate_kbit} kbit/s")
    await asyncio.to_thread(scene.links.slow, node, rate_kbit)
    try:
        await scene.pause(*CUT_S)
    finally:
        scene.links.quicken(node)
    await scene.ready()


async def lossy_node(scene: Scene) -> None:
    node = await scene.node_host()
    percent = scene.chance.randint(*LOSS_PERCENT)
    scene.say(f"{percent} %")
    await asyncio.to_thread(scene.links.lose, node, percent)
    try:
        await scene.pause(*CUT_S)
    finally:
        scene.links.keep(node)
    await scene.ready()


async def cut_router_from_node(scene: Scene) -> None:
    """Cut the single link between a router and a node, which is usually a leader."""
    router = scene.cluster.host_of(scene.router())
    async with cut(scene, both_ways(router, await scene.node_host())):
        with scene.silent_router():
            await scene.pause(*CUT_S)


async def cut_router_from_nodes(scene: Scene) -> None:
    """Cut the links between a router and some nodes, in one or both directions, while the nodes stay connected."""
    router = scene.cluster.host_of(scene.router())
    hosts = scene.cluster.node_hosts
    nodes = scene.chance.sample(hosts, scene.chance.randint(1, len(hosts)))
    way = scene.chance.choice((both_ways, unheard, deaf))
    scene.say(f"from hosts {sorted(nodes)}, {way.__name__}")
    async with cut(scene, list(itertools.chain.from_iterable(way(router, node) for node in nodes))):
        with scene.silent_router():
            await scene.pause(*CUT_S)


async def cut_clients_from_router(scene: Scene) -> None:
    """Disconnect the clients from the second router, which runs on its own host."""
    way = scene.chance.choice((both_ways, unheard, deaf))
    scene.say(way.__name__)
    async with cut(scene, way(SECOND_ROUTER, HUB)):
        with scene.silent_router():
            await scene.pause(*CUT_S)
