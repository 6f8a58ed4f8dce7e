"""The history survives restarts, and no failure of a recorder costs a lock or a call."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path

import psutil
import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast_shard.recorder.channel import FILE, WAL_FILE
from tests.chaos.damage import small_disk
from tests.chaos.faults import Need
from tests.chaos.machine import needs
from tests.support.history import WITH_HISTORY, await_grants, await_stats, recorder_of, stats_of
from tests.support.polling import wait_until
from tests.system.integration import running

pytestmark = pytest.mark.long


def cycle(cluster: LocalCluster, count: int) -> None:
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        for number in range(count):
            with client.lock(f"orders/{number}"):
                pass


def await_recorder(cluster: LocalCluster, node: int) -> psutil.Process:
    return wait_until(lambda: recorder_of(cluster, node), "a recorder", 60)


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_command_shows_the_last_operations_before_the_cluster_was_stopped(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        cycle(cluster, 5)
        await_stats(cluster, lambda stats: stats["total"] and stats["total"]["hold"]["count"] == 5)
        recorder = await_recorder(cluster, 1)
    assert has_ended(recorder)
    with LocalCluster(tmp_path, **WITH_HISTORY) as cluster:
        total = await_grants(cluster, 5)["total"]
        assert (total["grants"], total["wait"]["count"], total["losses"]) == (5, 5, 0)
        assert total["operations"] >= total["request"]["count"] > 0
        environment = os.environ | cluster.environment
        shown = running.holdfast("stats", "--since", "10m", environment=environment).stdout.splitlines()
        assert shown[-1].split()[:2] == ["all", str(total["operations"])]
        earlier = running.holdfast("stats", "--since", "3h", "--until", "2h", "--json", environment=environment)
        assert json.loads(earlier.stdout)["points"] == []
        assert "before" in running.holdfast("stats", "--since", "1h", "--until", "2h", environment=environment).stderr


def test_cluster_without_history_has_no_recorder_and_says_so() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), history_size=0) as cluster:
        response = stats_of(cluster)
        assert (response.status_code, "history-size 0" in response.text) == (409, True)
        assert (recorder_of(cluster, 1), list(cluster.directory.glob("node-1/history*"))) == (None, [])


def test_hung_and_killed_recorders_and_a_corrupt_file_cost_no_lock_and_no_call() -> None:
    with (
        LocalCluster(shape=Shape(3, 1, 3), **WITH_HISTORY) as cluster,
        holdfast.sync.connect(cluster.url, cluster.api_key) as client,
        client.lock("kept", ttl=10),  # Leaving the block would report a loss.
    ):
        await_grants(cluster, 1)
        recorders = [await_recorder(cluster, node) for node in cluster.nodes]
        for recorder in recorders:
            recorder.suspend()
        cycle(cluster, 20)
        for name in (FILE, WAL_FILE):
            (cluster.directory / "node-1" / name).write_bytes(b"damage" * 2000)
        for recorder in recorders:
            recorder.kill()
        cycle(cluster, 20)
        wait_until(lambda: "is damaged" in cluster.nodes[1].log.read_text(), "the damage to be found", 60)
        before = await_stats(cluster, lambda stats: stats["total"])["total"]["grants"]
        cycle(cluster, 3)
        assert await_grants(cluster, before + 3)["total"]["grants"] <= 44
        if sys.platform == "linux":
            hung = await_recorder(cluster, 2)
            wait_until(lambda: os.sched_getscheduler(hung.pid) == os.SCHED_BATCH, "the recorder's start", 60)
            hung.suspend()
            cluster.kill(2)
            wait_until(lambda: has_ended(hung), "the recorder to die with its node")


@pytest.mark.guarantee
@needs(Need.MOUNT)
def test_recorder_leaves_a_nearly_full_disk_to_its_node(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        await_stats(cluster, lambda stats: stats["total"])
    with small_disk(tmp_path / "node-1"), LocalCluster(tmp_path, **WITH_HISTORY) as cluster:
        wait_until(lambda: "keeps no history" in cluster.nodes[1].log.read_text(), "the recorder's warning", 60)
        cycle(cluster, 20)
        wait_until(lambda: "less than 1 GiB free" in stats_of(cluster).text, "a query to name the cause", 60)
        assert (stats_of(cluster).status_code, list(tmp_path.glob("node-1/history*"))) == (503, [])


async def test_history_follows_the_meta_replica_to_another_node() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        await asyncio.to_thread(cycle, cluster, 5)
        await_grants(cluster, 5)
        async with cluster.admin() as admin:
            cluster.add_node((await admin.create_join_token()).token)
            await admin.set_cluster(replicas=1)
            await admin.remove_node(1)
        wait_until(lambda: not cluster.nodes[1].running(), "the node to leave", 60)
        assert await_grants(cluster, 5)["total"]["grants"] == 5
