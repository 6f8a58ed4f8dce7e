"""Replacement of two disks that were lost while a grown cluster was stopped, as ``node-form.md`` describes."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast_shard.formation import load_directory
from holdfast_shard.raft.disk import RealDisk
from tests.support.polling import wait_until


async def grow_to_five(cluster: LocalCluster) -> None:
    async with cluster.admin() as admin:
        made = await admin.create_join_token()
        for _ in range(2):
            await asyncio.to_thread(cluster.add_node, made.token)
        await admin.set_cluster(replicas=5)
        assert (await admin.wait_until_settled(60)).settled


async def replace(cluster: LocalCluster, *lost: int) -> None:
    async with cluster.admin() as admin:
        made = await admin.create_join_token()
        for node in lost:
            await asyncio.to_thread(cluster.add_node, made.token, replaces=node)
        assert (await admin.wait_until_settled(60)).settled


def post(cluster: LocalCluster, path: str, **body: object) -> httpx.Response:
    headers = {"Authorization": f"Bearer {cluster.api_key}"}
    return httpx.post(cluster.http_url + path, json=body, headers=headers, timeout=30)


@pytest.mark.guarantee
@pytest.mark.long
@pytest.mark.timeout(180)
def test_first_node_and_joined_node_are_replaced_and_then_carry_the_cluster(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(nodes=3, groups=1)) as cluster:
        asyncio.run(grow_to_five(cluster))
        lock_id = post(cluster, "/v1/acquire", name="report", ttl_ms=600_000).json()["lock_id"]
        for node in cluster.nodes:
            cluster.kill(node)
        joined = {load_directory(RealDisk(path))[1].node: path for path in tmp_path.glob("joined-*")}
        for path in (tmp_path / "node-1", joined[5]):
            shutil.rmtree(path)
        for node in (2, 3, 4):
            cluster.restart(node)
        asyncio.run(replace(cluster, 1, 5))
        cluster.kill(2)
        cluster.kill(3)
        wait_until(lambda: post(cluster, "/v1/check", lock_id=lock_id).json().get("held"), "the lock to be held")
