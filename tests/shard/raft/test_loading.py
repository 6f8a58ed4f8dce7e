"""Tests of a follower that has fallen behind, and loads the leader's snapshot between turns."""

from __future__ import annotations

from holdfast_shard.raft import Role
from tests.shard.raft.cluster import Cluster
from tests.shard.raft.schedules import SMALL

LOAD_S = 10.0


def loading_follower():
    """Return a cluster, the follower that has begun to load a snapshot, and the follower that has the whole log."""
    cluster = Cluster(3, config=SMALL)
    cluster.load_s = LOAD_S
    cluster.put(b"first")
    behind, other = sorted(cluster.nodes.keys() - {cluster.elect().number})
    cluster.replica(other).compaction.begin = lambda: None
    cluster.crash(behind)
    for _ in range(40):
        cluster.put(bytes(1000))
    cluster.start(behind)
    cluster.run_until(lambda: bool(cluster.nodes[behind].jobs))
    return cluster, behind, other


def test_loading_follower_votes_but_takes_no_entries_from_the_next_leader() -> None:
    cluster, behind, other = loading_follower()
    replica, last_index = cluster.replica(behind), cluster.replica(behind).last_index
    cluster.crash(cluster.elect().number)
    cluster.run(LOAD_S / 2)
    assert (cluster.replica(other).role, replica.leader) == (Role.LEADER, other)
    assert (replica.last_index, replica.snapshot_transfer.installed) == (last_index, 0)
    cluster.put(b"last")
    cluster.settle()
    assert cluster.machine(behind).payloads() == [b"first", *[bytes(1000)] * 40, b"last"]
    assert replica.snapshot_transfer.installed == 1


def test_loading_follower_neither_campaigns_nor_exports_its_old_state() -> None:
    cluster, behind, _ = loading_follower()
    assert not cluster.replica(behind).elections.may_campaign()
    assert cluster.replica(behind).compaction.begin() is None


def test_follower_that_crashes_while_it_loads_starts_from_the_snapshot() -> None:
    cluster, behind, _ = loading_follower()
    cluster.crash(behind)
    cluster.start(behind)
    cluster.settle(limit_s=LOAD_S / 2)
    assert len(cluster.machine(behind).payloads()) == 41
