"""Tests of CONFIG entries: the conditions for a change of voters, and its effect on commits and elections."""

from __future__ import annotations

from tests.shard.raft.cluster import Cluster


def test_group_grows_from_one_voter_to_five_and_shrinks_to_another_one() -> None:
    cluster = Cluster(1, spare=4)
    for size in range(2, 6):
        cluster.put(b"grow")
        cluster.change(range(1, size + 1))
    cluster.nodes[1].host.transfer(1, 5, cluster.now)
    cluster.run_until(lambda: cluster.replica(5).ready)
    for first in range(2, 6):
        cluster.put(b"shrink")
        cluster.change(range(first, 6))
        cluster.remove_replica(first - 1)
    cluster.crash(5)
    cluster.start(5)
    cluster.put(b"alone")
    assert cluster.machine(5).payloads() == [b"grow"] * 4 + [b"shrink"] * 4 + [b"alone"]
