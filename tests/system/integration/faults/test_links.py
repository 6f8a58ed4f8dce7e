"""Network partitions in one or both directions: guarantees hold, and leaders and routers recover quickly."""

from __future__ import annotations

import contextlib

import pytest

import holdfast
from holdfast.errors import HoldfastError
from tests.chaos.cluster import ChaosCluster
from tests.chaos.events import now
from tests.chaos.failover import CUTS, run
from tests.chaos.faults import Need
from tests.chaos.machine import needs
from tests.chaos.network import HUB, Network

GAP_MAX_S = 3.0
"""The longest allowed gap in service: twice the target, because other tests may keep the machine busy."""
ROUTER_CUT_S = 14.0
"""The duration of the router's partition. After this long, TCP waits 12 s before it retransmits."""
MENDED_MAX_S = 6.0


@needs(Need.NETWORK)
@pytest.mark.parametrize("fault", sorted(CUTS))
async def test_partitioned_leader_is_replaced(fault: str) -> None:
    with ChaosCluster(links=Network(3)) as cluster:
        report = await run(cluster, CUTS[fault], rounds=1, clients=8, names=25, pause_s=0.1)
        assert report.violations() == []
        assert report.errors() == {}
        assert max(report.gaps()) < GAP_MAX_S
        assert cluster.status().diverged() == []


@needs(Need.NETWORK)
async def test_router_recovers_quickly_after_partition_heals() -> None:
    network = Network(3)
    with ChaosCluster(links=network) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key, timeout=1.0) as client:
            names = [f"name/{number}" for number in range(8)]
            for name in names:
                await client.get(name)
            for node in cluster.nodes:
                network.cut(HUB, node)
                network.cut(node, HUB)
            ends = now() + ROUTER_CUT_S
            while now() < ends:
                # Something must be under way, or TCP would have nothing to wait for.
                for name in names:
                    with contextlib.suppress(HoldfastError):
                        await client.get(name)
            for node in cluster.nodes:
                network.mend(HUB, node)
                network.mend(node, HUB)
            mended = now()
            for name in names:
                await _until_answered(client, name, mended + MENDED_MAX_S)


async def _until_answered(client: holdfast.Client, name: str, deadline: float) -> None:
    while True:
        try:
            await client.get(name)
        except HoldfastError:
            assert now() < deadline
        else:
            return
