"""Replica alerts fire during their faults and resolve afterwards, and ``holdfast status`` reports the same faults."""

from __future__ import annotations

import contextlib
import json
import shutil

import psutil
import pytest

from holdfast_shard.recorder.channel import FILE
from tests.support.history import recorder_of
from tests.support.optional import needs
from tests.support.replacement import replace_node

from .watched import NODES, PATIENCE_S, WatchedCluster, eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs("prometheus", "redis-server")]


def test_alerts_fire_for_partitioned_replica(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    with cluster.expecting("HoldfastReplicaStuck", "HoldfastRedundancyLost"), cluster.cut_off(node):
        cluster.fires("HoldfastReplicaStuck", group=1, instance=cluster.metrics[node])
        cluster.fires("HoldfastRedundancyLost", group=1)
        cluster.status_says(1, f"node {node} is stuck in group 1", f"is not connected to node {node}")
    cluster.status_says(0)


def test_alert_fires_for_lagging_replica(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    with cluster.expecting("HoldfastReplicaLagging"), cluster.fault(node, "slow apply"):
        cluster.status_says(1, f"node {node} lags in group 1")
        cluster.fires("HoldfastReplicaLagging", group=1, instance=cluster.metrics[node])
    cluster.status_says(0)


def test_alerts_fire_for_slow_disk_and_wrong_clock(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    alerts = ("HoldfastSlowDisk", "HoldfastSlowEventLoop", "HoldfastClockWrong")
    with (
        cluster.expecting(*alerts),
        cluster.fault(node, "slow disk"),
        cluster.fault(node, "slow event loop"),
        cluster.fault(node, "wrong clock"),
    ):
        cluster.fires(*alerts, instance=cluster.metrics[node])
        cluster.status_says(0, *(f"node {node} has a {what}" for what in ("slow disk", "slow event", "wrong clock")))


def test_alerts_fire_for_filling_disk(cluster: WatchedCluster) -> None:
    alerts = ("HoldfastDiskFilling", "HoldfastHistoryShortOfDisk")
    with cluster.expecting(*alerts), cluster.fault(1, "full disk"):
        cluster.fires(*alerts, instance=cluster.metrics[1])


def test_alerts_fire_for_recorder_that_hangs_and_for_one_that_gets_no_copy(cluster: WatchedCluster) -> None:
    hung, erased = sorted(set(NODES) - {cluster.leaders()[0]})
    eventually(lambda: len(cluster.query("holdfast_history_copied_ratio == 1")) < len(NODES))
    eventually(lambda: not json.loads(cluster.command("stats", "--json"))["total"])
    with cluster.expecting("HoldfastRecorderStopped", "HoldfastHistoryIncomplete"):
        cluster.router.kill()  # Routers copy the history.
        recorder = recorder_of(cluster, hung)
        recorder.suspend()
        with cluster.killed(erased):
            for file in (cluster.directory / f"node-{erased}").glob(f"{FILE}*"):
                file.unlink()
        cluster.fires("HoldfastRecorderStopped", instance=cluster.metrics[hung])
        cluster.fires("HoldfastHistoryIncomplete", instance=cluster.metrics[erased])
        with contextlib.suppress(psutil.NoSuchProcess):  # Its node replaces it after 30 s.
            recorder.resume()
        cluster.restart_router()


def test_alerts_fire_for_node_that_is_short_of_memory(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    with cluster.expecting("HoldfastMemoryLow", "HoldfastTenantsPaused"), cluster.fault(node, "full memory"):
        cluster.fires("HoldfastMemoryLow", tenant="shop")
        cluster.fires("HoldfastTenantsPaused", instance=cluster.metrics[node])
        cluster.status_says(0, f"node {node} is short of memory", "shop (about", "paused: ")


def test_alert_fires_for_second_leader_until_the_node_restarts(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    with cluster.expecting("HoldfastRaftViolation"), cluster.fault(node, "second leader"):
        cluster.fires("HoldfastRaftViolation")
        cluster.status_says(0, f"node {node} has dropped 1 message of group")
        assert "a message violates Raft's protocol" in (cluster.directory / "logs" / f"node-{node}.log").read_text()
        cluster.restart(node, PATIENCE_S)


def test_alert_fires_for_node_that_is_much_slower_than_the_others(cluster: WatchedCluster) -> None:
    node = cluster.follower()
    with cluster.expecting("HoldfastSlowNode"), cluster.fault(node, "slow node"):
        cluster.fires("HoldfastSlowNode", instance=cluster.metrics[node])
        cluster.status_says(0, f"node {node} is slow and should lead no group: its syncs take")


def test_alert_fires_for_leader_that_is_short_of_cpu(cluster: WatchedCluster) -> None:
    with cluster.expecting("HoldfastLeadersShortOfCpu"), contextlib.ExitStack() as faults:
        for node in NODES:  # An election may move the leader.
            faults.enter_context(cluster.fault(node, "busy core"))
        cluster.fires("HoldfastLeadersShortOfCpu")
        cluster.status_says(0, "leads groups of pool default and is short of CPU")


def test_alert_fires_while_a_change_waits_for_a_node(cluster: WatchedCluster) -> None:
    cluster.command("cluster", "set", "--replicas", "1", "--yes")
    with cluster.expecting("HoldfastChangeStuck"), cluster.killed(cluster.follower()):
        cluster.command("cluster", "set", "--replicas", "3", "--yes", "--no-wait")
        cluster.fires("HoldfastChangeStuck")
        assert cluster.query('holdfast_controller_groups_waiting{reason="node_down"} == 1')
        assert cluster.query("holdfast_controller_wanted_replicas == 3")
    cluster.command("cluster", "wait")


def test_alerts_fire_for_diverged_replica_and_restore_from_backup(cluster: WatchedCluster) -> None:
    assert not cluster.query("max_over_time(group:holdfast_digests_differ:bool[1h]) > 0"), "no other fault looks so"
    node = cluster.follower()
    data, backup = cluster.directory / f"node-{node}", cluster.root / "backup"
    with cluster.killed(node):
        shutil.copytree(data, backup)
    with cluster.expecting("HoldfastReplicasDisagree", "HoldfastReplicaLostEntries"), contextlib.ExitStack() as faults:
        for each in NODES:
            faults.enter_context(cluster.fault(each, "overlook old copies"))
        with cluster.fault(node, "skip an entry"):
            cluster.fires("HoldfastReplicasDisagree", group=1)
            cluster.status_says(1, "differ at index")
        with cluster.killed(node):
            shutil.rmtree(data)
            backup.rename(data)
        cluster.fires("HoldfastReplicaLostEntries", group=1)
        cluster.status_says(1, f"node {node} has lost entries of group 1")
        with cluster.killed(*NODES):  # A node that joined would have a new number, for which there is no relay.
            shutil.rmtree(data)
            replace_node(node, [cluster.directory / f"node-{other}" for other in NODES if other != node], data)
        cluster.status_says(0)
