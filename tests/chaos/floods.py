"""Floods by other tenants, which send many times their rate to both routers and ignore all retry delays."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.text.addresses import split_address
from loadtests.floods.catalogue import Flood
from loadtests.floods.flooders import Flooders, Sender

from .cluster import ChaosCluster
from .scene import Scene
from .steady import OUTAGE_S

PORTS: Final = {"SDK": "sdk", "HTTP": "http", "gRPC": "grpc", "Redis": "resp"}
PAUSE_S: Final = 2.0
"""The pause that limits the flood's 4,000 requests to 2,000 per second, so that the nodes have CPU time to spare."""


async def create_flooders(cluster: ChaosCluster) -> list[str]:
    """Create a tenant with the free plan in each pool, and return their keys."""
    async with cluster.admin() as admin:
        pools = [pool.name for pool in await admin.pools()]
        return [(await admin.create_tenant(f"flooder-{pool}", plan="free", pool=pool)).api_key for pool in pools]


async def flood(scene: Scene) -> None:
    """Flood one interface for longer than a lease. The flood runs in this process, and reconnects after faults."""
    interface = scene.chance.choice([each for each in PORTS if each not in scene.flooded] or list(PORTS))
    routers = [split_address(router[PORTS[interface]]) for router in scene.cluster.router_addresses]
    senders = [Sender(key, router) for key in scene.cluster.flooder_keys for router in routers]
    flooders = Flooders(scene.cluster, Flood("retries", interface, len(senders)), PAUSE_S)
    scene.say(interface)
    async with flooders.flooding(senders):
        await scene.pause(OUTAGE_S, 2 * OUTAGE_S)
    scene.say(f"{flooders.tally.refused} refused")
    scene.flooded.setdefault(interface, []).append(flooders.tally)
