"""Tests that followers outside the fastest majority get entries in batches, and take over when they are needed."""

from collections import Counter
from dataclasses import replace

import pytest

from holdfast_shard.raft.elections import LAGGING_ENTRIES
from holdfast_shard.raft.messages import Append, decode
from holdfast_shard.raft.replication import READS_PER_STEP
from tests.shard.raft.cluster import TEST_CONFIG, Cluster

LAG_S = TEST_CONFIG.spare_lag_s
ROUND_TRIP_S = 0.00101


def busy(size=3):
    """Return a cluster that is committing a stream of entries, its leader, and its followers from fastest to
    slowest."""
    cluster = Cluster(size)
    leader = cluster.elect()
    followers = [node for node in cluster.nodes.values() if node is not leader]
    for node in followers[size // 2 :]:
        node.sync_delay_s = 0.000001
    cluster.settle()
    cluster.run(LAG_S)
    commit_times(cluster, 23)
    assert followers[-1].host.replicas[1].last_index < leader.host.replicas[1].commit_index
    return cluster, leader, followers


def commit_times(cluster, count):
    times = []
    for _ in range(count):
        began = cluster.now
        cluster.put(b"x")
        times.append(cluster.now - began)
    return times


@pytest.mark.parametrize("size", [3, 4, 5])
def test_spare_followers_get_batches_without_delaying_commits(size):
    cluster, _, followers = busy(size)
    appends = Counter()

    def count(source, target, message):
        appends[target] += sum(isinstance(part, Append) for part in decode(message).messages)
        return True

    cluster.filter = count
    assert max(commit_times(cluster, 100)) <= ROUND_TRIP_S
    assert [appends[node.number] for node in followers[: size // 2]] == [100] * (size // 2)
    assert all(abs(appends[node.number] - 0.1 / LAG_S) <= 1 for node in followers[size // 2 :])


def test_batches_of_all_groups_reach_a_spare_follower_in_one_message():
    groups = range(1, 5)
    cluster = Cluster(groups={group: [1, 2, 3] for group in groups})
    for group in groups:
        if (leader := cluster.elect(group)).number != 1:
            leader.host.transfer(group, 1, cluster.now)
            cluster.run(2 * LAG_S)
    cluster.nodes[3].sync_delay_s = 0.000001
    batches = []

    def record(source, target, message):
        appended = {part.group for part in decode(message).messages if isinstance(part, Append)}
        if target == 3 and appended:
            batches.append(appended)
        return True

    cluster.filter = record
    for at in range(250):
        cluster.put(b"x", groups[at % len(groups)])
    assert batches[-5:] == [set(groups)] * 5


def test_groups_of_one_leader_come_to_have_the_same_spare_follower():
    cluster = Cluster(groups={1: [1, 2, 3], 2: [1, 2, 3]})
    for group, slow in ((1, 2), (2, 3)):
        if (leader := cluster.elect(group)).number != 1:
            leader.host.transfer(group, 1, cluster.now)
            cluster.run(0.2)
        cluster.nodes[slow].sync_delay_s, cluster.nodes[5 - slow].sync_delay_s = 0.000001, 0.0
        for _ in range(60):
            cluster.put(b"x", group)

    def spares():
        return [
            [peer for peer in (2, 3) if cluster.replica(1, group).replication.progress[peer].spare] for group in (1, 2)
        ]

    assert spares() == [[2], [3]]
    for _ in range(60):
        for group in (1, 2):
            cluster.nodes[1].host.propose(group, b"x", cluster.now)
        cluster.run(2 * ROUND_TRIP_S)
    assert spares() in ([[2], [2]], [[3], [3]])


def test_follower_that_is_far_behind_catches_up_without_pauses():
    cluster = Cluster(3, config=replace(TEST_CONFIG, log_memory_bytes=1000))
    away = cluster.elect().number % 3 + 1
    cluster.partition(away)
    for _ in range(10 * READS_PER_STEP):
        cluster.put(b"x")
    cluster.run(0.2)
    cluster.heal()
    cluster.run_until(lambda: cluster.replica(away).last_index > 10 * READS_PER_STEP, limit_s=3 * LAG_S)


def test_spare_follower_gets_last_entries_within_lag_limit():
    cluster, leader, (_, spare) = busy()
    cluster.run(LAG_S)
    assert spare.host.replicas[1].last_index == leader.host.replicas[1].last_index


def test_first_entry_after_idle_period_reaches_spare_follower_immediately():
    cluster, _, (_, spare) = busy()
    cluster.run(2 * LAG_S)
    assert cluster.put(b"y").index == spare.host.replicas[1].last_index


@pytest.mark.parametrize("size", [3, 5])
def test_silent_follower_delays_only_one_commit(size):
    cluster, _, followers = busy(size)
    cluster.isolate(followers[0].number)
    first, *later = commit_times(cluster, 30)
    assert first <= LAG_S + ROUND_TRIP_S
    assert max(later) <= ROUND_TRIP_S


def test_disconnected_follower_delays_no_commit():
    cluster, _, (fast, _) = busy()
    cluster.crash(fast.number)
    assert max(commit_times(cluster, 30)) <= ROUND_TRIP_S


def test_follower_that_slows_down_becomes_spare():
    cluster, _, (fast, _) = busy()
    fast.sync_delay_s = 0.002
    assert max(commit_times(cluster, 60)[25:]) <= ROUND_TRIP_S


def test_leadership_transfer_to_spare_follower_is_not_delayed():
    cluster, leader, (_, spare) = busy()
    leader.host.transfer(1, spare.number, cluster.now)
    cluster.run_until(lambda: cluster.leader() is spare, 4 * ROUND_TRIP_S)


def test_lagging_follower_campaigns_at_once_if_the_spare_follower_cannot_win(monkeypatch):
    cluster, leader, (fast, spare) = busy()
    monkeypatch.setattr(fast.host.replicas[1].durability, "apply_limit", lambda commit: 1)
    commit_times(cluster, LAGGING_ENTRIES + 4)
    assert spare.host.replicas[1].last_index < fast.host.replicas[1].last_index
    cluster.crash(leader.number)
    cluster.run_until(lambda: fast.host.replicas[1].engine.leading, TEST_CONFIG.broken_link_s + 3 * ROUND_TRIP_S)


def test_entries_missing_on_spare_follower_survive_leader_crash():
    cluster, leader, (_, spare) = busy()
    cluster.crash(leader.number)
    cluster.elect(limit_s=2 * TEST_CONFIG.broken_link_s)
    cluster.settle()
    assert cluster.machine(spare.number).payloads() == [b"x"] * 23
