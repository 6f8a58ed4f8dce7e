"""Usage, lock history and key usage across restarts and outages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.errors import Unavailable
from tests.support.polling import wait_until
from tests.support.ports import free_addresses


async def work(cluster: LocalCluster, names: str) -> None:
    async with holdfast.connect(cluster.url, cluster.api_key) as client:
        for name in names:
            async with client.lock(name):
                await client.get(name)


@pytest.mark.long
async def test_usage_and_history_survive_restart_of_all_servers(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(1, 2, 1)) as cluster:
        await work(cluster, "abc")
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            before = await anext(admin.usage())
        await work(cluster, "a")  # The router reports this as it stops.
    with LocalCluster(tmp_path) as cluster:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            after, (key,) = await anext(admin.usage()), await admin.key_usage("default")
            past = (await admin.history("a", "default")).past
    assert (before.grants, before.reads, after.grants, after.reads, key.reads) == (3, 3, 4, 4, 4)
    assert after.lock_ms >= before.lock_ms > 0
    assert [(each.key, each.reason) for each in past] == [(key.key, "released")] * 2


class Scraped(LocalCluster):
    def __init__(self, shape: Shape) -> None:
        super().__init__(shape=shape)
        self._metrics = dict(enumerate(free_addresses(shape.nodes), 1))

    def node_arguments(self, number: int) -> list[str]:
        return ["--metrics", self._metrics[number]]

    def grants(self, node: int) -> float:
        lines = httpx.get(f"http://{self._metrics[node]}/metrics").text.splitlines()
        return sum(
            float(line.split()[1])
            for line in lines
            if line.startswith('holdfast_tenant_grants_total{tenant="default"}')
        )


@pytest.mark.long
async def test_node_outside_the_meta_group_reports_tenant_metrics_and_is_needed_for_usage_queries() -> None:
    with Scraped(Shape(2, 2, 1)) as cluster:
        await work(cluster, "abcdefgh")
        wait_until(lambda: 0 < cluster.grants(2) == 8 - cluster.grants(1), "metrics of both nodes", 20)
        cluster.kill(2)
        async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
            (missing,) = (await admin.contended()).missing_groups
            with pytest.raises(Unavailable, match=f"incomplete without group {missing}"):
                await anext(admin.usage())


@pytest.mark.long
async def test_nothing_is_counted_twice_when_the_leader_is_killed() -> None:
    with Scraped(Shape(3, 1, 3)) as cluster:
        await work(cluster, "abc")
        assert sorted(map(cluster.grants, cluster.nodes)) == [0, 0, 3]
        leader = max(cluster.nodes, key=cluster.grants)
        cluster.kill(leader)
        await asyncio.to_thread(cluster.ready)
        await work(cluster, "ab")
        cluster.restart(leader)
        await asyncio.to_thread(cluster.ready, all_nodes=True)
        assert sum(map(cluster.grants, cluster.nodes)) == 2
        async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
            assert (await anext(admin.usage())).grants == 5
