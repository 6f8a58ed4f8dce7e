"""Replacement of two lost disks while a cluster that has grown is stopped, as described in ``recovery.md``."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE, load_directory
from holdfast_shard.raft.disk import RealDisk
from tests.support.polling import wait_until
from tests.system.integration.running import holdfast


async def grow_to_five(cluster: LocalCluster) -> None:
    async with cluster.admin() as admin:
        made = await admin.create_join_token()
        for _ in range(2):
            await asyncio.to_thread(cluster.add_node, made.token)
        await admin.set_cluster(replicas=5)
        assert (await admin.wait_until_settled(60)).settled


def post(cluster: LocalCluster, path: str, **body: object) -> httpx.Response:
    headers = {"Authorization": f"Bearer {cluster.api_key}"}
    return httpx.post(cluster.http_url + path, json=body, headers=headers, timeout=30)


@pytest.mark.guarantee
@pytest.mark.long
def test_first_node_and_joined_node_are_replaced_and_then_carry_the_cluster(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(nodes=3, groups=1)) as cluster:
        asyncio.run(grow_to_five(cluster))
        lock_id = post(cluster, "/v1/acquire", name="report", ttl_ms=600_000).json()["lock_id"]
    joined = {load_directory(RealDisk(path))[1].node: path for path in tmp_path.glob("joined-*")}
    lost = {1: tmp_path / "node-1", 5: joined[5]}
    survivors = [tmp_path / "node-2", tmp_path / "node-3", joined[4]]
    for path in lost.values():
        shutil.rmtree(path)

    for node, path in lost.items():
        done = holdfast("node", "replace", "--node", str(node), "--out", str(path), *map(str, survivors))
        assert (done.returncode, "warning: nodes [5]" in done.stderr) == (0, node == 1), done.stderr
        survivors.append(path)

    with LocalCluster(tmp_path) as cluster:
        wait_until(lambda: not list(tmp_path.glob(f"*/{CATCHING_UP_MARKER_FILE}")), "the new disks to have caught up")
        cluster.kill(2)
        cluster.kill(3)
        wait_until(lambda: post(cluster, "/v1/check", lock_id=lock_id).json().get("held"), "the lock to be held")
