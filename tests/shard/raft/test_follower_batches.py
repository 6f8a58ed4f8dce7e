"""Tests that followers apply entries in batches, and catch up whenever their state is needed."""

import pytest

from holdfast_shard.raft.replica import BATCH_BYTES, BATCH_ENTRIES
from tests.shard.raft.cluster import TEST_CONFIG, Cluster

ROUND_TRIP_S = 0.00101


@pytest.fixture
def cluster():
    """Return an idle cluster whose leader has just sent a heartbeat."""
    cluster = Cluster(3)
    cluster.elect()
    cluster.settle()
    return cluster


def follower(cluster):
    """Return the follower with the most committed entries."""
    replicas = [node.host.replicas[1] for node in cluster.alive()]
    return max((replica for replica in replicas if not replica.leading), key=lambda replica: replica.commit_index)


def behind(replica):
    return replica.commit_index - replica.applied_index


def lagging(cluster):
    """Commit less than a batch, and return a follower that has not applied it."""
    for _ in range(BATCH_ENTRIES // 2):
        cluster.put(b"x")
    assert behind(follower(cluster)) > 0
    return follower(cluster)


def test_follower_applies_small_entries_in_batches(cluster):
    lags = []
    for _ in range(3 * BATCH_ENTRIES):
        cluster.put(b"x")
        lags.append(behind(follower(cluster)))
    assert max(lags) == BATCH_ENTRIES - 1


def test_follower_applies_large_entries_as_they_are_committed(cluster):
    for _ in range(5):
        cluster.put(bytes(BATCH_BYTES))
        assert behind(follower(cluster)) == 0


def test_follower_applies_everything_at_the_next_heartbeat(cluster):
    replica = lagging(cluster)
    cluster.run(TEST_CONFIG.heartbeat_s + ROUND_TRIP_S)
    assert replica.applied_index == cluster.leader().host.replicas[1].last_index


def test_follower_applies_everything_when_its_leader_disconnects(cluster):
    replica = lagging(cluster)
    cluster.crash(cluster.leader().number)
    cluster.run(0)
    assert behind(replica) == 0


def test_follower_with_unapplied_entries_takes_over_without_delay(cluster):
    replica = lagging(cluster)
    cluster.leader().host.transfer(1, replica.node_id, cluster.now)
    cluster.run_until(lambda: replica.ready, 4 * ROUND_TRIP_S)
    assert cluster.machine(replica.node_id).payloads() == [b"x"] * (BATCH_ENTRIES // 2)
