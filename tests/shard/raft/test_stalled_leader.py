"""Tests of when a leader whose disk stalls leaves its group to the followers."""

from __future__ import annotations

from math import inf

import pytest

from holdfast_shard.raft.settings import SYNC_S_MAX
from tests.shard.raft.cluster import Cluster, Node

REPAIR_S = 10.0
"""The time after a repair at which guarantee 8 allows the next fault."""


def write(cluster: Cluster, leader: Node, count: int, every_s: float) -> None:
    for _ in range(count):
        leader.host.propose(1, b"entry", cluster.now)
        cluster.run(every_s)


def set_follower_syncs(cluster: Cluster, leader: Node, sync_s: float) -> None:
    for node in cluster.alive():
        if node is not leader:
            node.sync_delay_s = sync_s


@pytest.mark.parametrize("fast_syncs", [1, 10])
def test_slow_leader_stays_when_its_slow_followers_are_briefly_fast(fast_syncs: int) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    term = leader.host.replicas[1].term
    leader.sync_delay_s = SYNC_S_MAX
    set_follower_syncs(cluster, leader, SYNC_S_MAX)
    write(cluster, leader, 1, SYNC_S_MAX + 0.1)
    set_follower_syncs(cluster, leader, 0.0)
    write(cluster, leader, fast_syncs, 0.02)
    cluster.run(SYNC_S_MAX)
    assert cluster.leader() is leader
    assert leader.host.replicas[1].term == term


@pytest.mark.parametrize("start_s", range(5))
def test_slow_leader_stays_when_its_slow_followers_are_faster_for_seconds(start_s: int) -> None:
    """The leader's second write waits for two syncs, which is over three times as long as the followers then take."""
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.run(start_s)
    set_follower_syncs(cluster, leader, 1.3)
    write(cluster, leader, 1, 1.4)
    set_follower_syncs(cluster, leader, 0.3)
    write(cluster, leader, 1, 0.6)
    leader.sync_delay_s = SYNC_S_MAX
    write(cluster, leader, 2, 0.1)
    write(cluster, leader, 3, 1.0)
    assert leader.host.replicas[1].leading


@pytest.mark.parametrize("round_trip_s", [0.001, 0.2])
@pytest.mark.parametrize("writes", [1, 50], ids=["idle", "busy"])
@pytest.mark.parametrize("earlier_fault", ["slow disks", "outage"])
def test_hung_leader_steps_down_promptly_after_its_followers_have_recovered(
    earlier_fault: str, writes: int, round_trip_s: float
) -> None:
    cluster = Cluster(3, delay_s=round_trip_s / 2)
    leader = cluster.elect()
    cluster.settle()
    if earlier_fault == "outage":
        cluster.isolate(next(node.number for node in cluster.alive() if node is not leader))
        write(cluster, leader, 1, 30.0)
        cluster.heal()
    else:
        set_follower_syncs(cluster, leader, SYNC_S_MAX)
        write(cluster, leader, 4, 1.0)
        set_follower_syncs(cluster, leader, 0.0)
    cluster.settle()
    write(cluster, leader, writes, REPAIR_S / writes)
    assert cluster.leader() is leader
    leader.sync_delay_s = inf
    write(cluster, leader, 1, cluster.config.election_min_s + cluster.config.heartbeat_s)
    assert not leader.host.replicas[1].leading
    assert cluster.elect(limit_s=2.0) is not leader
