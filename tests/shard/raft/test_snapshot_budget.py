"""Tests that the work of a restart follows the size of a node's state, and not its age or its number of groups."""

import itertools
from dataclasses import replace

import pytest

from holdfast_shard.raft import ReplicaConfig, journal
from holdfast_shard.raft.compaction import TAIL_PER_SNAPSHOT
from holdfast_shard.raft.log import ENTRY_OVERHEAD_BYTES
from holdfast_shard.raft.snapshot_budget import LOG_PER_SNAPSHOT
from tests.shard.raft.cluster import Cluster, Recorder

BUDGET_BYTES = 100_000
CONFIG = ReplicaConfig(snapshot_log_bytes=BUDGET_BYTES)
PAYLOAD = bytes(839)
ENTRY_BYTES = 1 + len(PAYLOAD) + ENTRY_OVERHEAD_BYTES
SEGMENT_BYTES = 40_000


@pytest.fixture(autouse=True)
def constant_state(monkeypatch):
    """Give each machine a snapshot of ``state_bytes``, however many entries it has applied."""
    monkeypatch.setattr(journal, "SMALL_SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(Recorder, "state_bytes", 0, raising=False)
    monkeypatch.setattr(Recorder, "export", lambda self: iter([bytes(self.state_bytes)]))
    monkeypatch.setattr(Recorder, "restore", lambda self, chunks: self.rows.clear())


def single_node(groups, config=CONFIG):
    cluster = Cluster(groups={group: [1] for group in range(1, groups + 1)}, config=config)
    for group in cluster.groups:
        cluster.elect(group)
    return cluster


def replay_bytes(node):
    """Return the size of the entries after the snapshots."""
    replicas = node.host.replicas.values()
    return sum(each.log.bytes_after((each.compaction.snapshot_position() or (0,))[0]) for each in replicas)


def journal_bytes(node):
    return sum(len(node.disk.read(name)) for name in node.disk.names() if name.startswith("journal"))


def snapshots_taken(node):
    return sum(replica.compaction.snapshots_taken for replica in node.host.replicas.values())


@pytest.mark.parametrize(("groups", "busy"), [(1, 1), (15, 15), (40, 40), (15, 1)])
def test_replay_and_journal_stay_within_one_budget_for_all_groups(groups, busy):
    cluster = single_node(groups)
    node = cluster.nodes[1]
    for count, group in zip(range(1200), itertools.cycle(range(1, busy + 1))):
        cluster.put(PAYLOAD, group)
        if count % 10 == 0:
            assert replay_bytes(node) < 1.15 * BUDGET_BYTES
            assert journal_bytes(node) < 6 * BUDGET_BYTES


def test_groups_take_turns_so_that_each_snapshot_covers_about_twice_its_share():
    cluster = single_node(10)
    for _, group in zip(range(1200), itertools.cycle(cluster.groups)):
        cluster.put(PAYLOAD, group)
    assert 1200 * ENTRY_BYTES / snapshots_taken(cluster.nodes[1]) > 1.7 * BUDGET_BYTES / 10


def test_large_state_is_not_written_for_the_entries_of_other_groups():
    cluster = single_node(2)
    cluster.machine(1, 1).state_bytes = state_bytes = int(5 * BUDGET_BYTES / LOG_PER_SNAPSHOT)
    for _ in range(500):
        cluster.put(PAYLOAD, 1)
        cluster.put(PAYLOAD, 2)
        assert replay_bytes(cluster.nodes[1]) < 1.1 * BUDGET_BYTES + LOG_PER_SNAPSHOT * state_bytes
    assert cluster.replica(1, 1).compaction.snapshots_taken == 1


def test_group_that_borrows_from_idle_ones_leaves_room_for_a_slow_disk(monkeypatch):
    monkeypatch.setattr(Recorder, "state_bytes", BUDGET_BYTES)
    cluster = single_node(5, replace(CONFIG, kept_tail_bytes=BUDGET_BYTES))
    host = cluster.nodes[1].host
    for group in cluster.groups:
        host.begin_snapshot(group)
    cluster.run(0.2)
    cluster.snapshot_jobs = False
    while not host.jobs:
        cluster.put(PAYLOAD)
    for _ in range(BUDGET_BYTES // ENTRY_BYTES):
        cluster.put(PAYLOAD)
    assert host.jobs[0].may_wait


def test_long_logs_of_an_older_release_are_replayed_once_and_then_the_disk_rests(monkeypatch):
    with monkeypatch.context() as older:
        older.setattr(journal, "SMALL_SEGMENT_BYTES", 10 * SEGMENT_BYTES)
        cluster = single_node(5, replace(CONFIG, snapshot_log_bytes=1 << 30))
        for group in cluster.groups:
            for _ in range(400):
                cluster.put(PAYLOAD, group)
    cluster.crash(1)
    cluster.config = CONFIG
    node = cluster.start(1)
    cluster.run(3.0)
    node.journal.flush()  # A node's sync record does this, which deletes the emptied segments.
    assert replay_bytes(node) < 1.1 * BUDGET_BYTES
    assert journal_bytes(node) < 5 * BUDGET_BYTES
    work = node.journal.appended, snapshots_taken(node)
    cluster.run(60.0)
    assert (node.journal.appended, snapshots_taken(node)) == work


@pytest.mark.parametrize(("state_bytes", "installed"), [(0, 1), (2 * 400 * ENTRY_BYTES // TAIL_PER_SNAPSHOT, 0)])
def test_follower_that_was_away_is_sent_a_snapshot_only_if_that_is_small(monkeypatch, state_bytes, installed):
    monkeypatch.setattr(Recorder, "state_bytes", state_bytes)
    cluster = Cluster(3, config=CONFIG)
    away = cluster.elect().number % 3 + 1
    cluster.partition(away)
    for _ in range(400):
        cluster.put(PAYLOAD)
    cluster.heal()
    cluster.settle()
    assert cluster.replica(away).snapshot_transfer.installed == installed


def test_follower_that_its_disk_has_blocked_needs_no_snapshot():
    cluster = Cluster(3, config=CONFIG)
    cluster.put(PAYLOAD)
    cluster.settle()
    blocked = cluster.nodes[cluster.elect().number % 3 + 1]
    blocked.paused = True
    cluster.run(1.5)
    for _ in range(400):
        cluster.put(PAYLOAD)
    blocked.paused = False
    cluster.settle()
    assert cluster.replica(blocked.number).snapshot_transfer.installed == 0
