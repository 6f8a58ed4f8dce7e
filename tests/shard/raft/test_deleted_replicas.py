"""Tests of replicas that are deleted and added again, even if the group still counts them as voters."""

from __future__ import annotations

import zlib

import pytest

from holdfast_shard.raft import Role
from holdfast_shard.raft.messages import SnapshotChunk
from tests.shard.raft.cluster import Cluster
from tests.shard.raft.schedules import SMALL


def snapshot_files(cluster: Cluster, number: int) -> list[str]:
    return [name for name in cluster.nodes[number].disk.names() if name.startswith("snapshot")]


def with_snapshots() -> tuple[Cluster, int, int, int]:
    """Return a cluster in which each replica has a snapshot and later entries, its leader and its two followers."""
    cluster = Cluster(3, config=SMALL)
    for _ in range(14):
        cluster.put(bytes(1000))
    cluster.settle()
    leader = cluster.elect().number
    return cluster, leader, *cluster.replica(leader).peers


def recreate(cluster: Cluster, number: int) -> None:
    cluster.remove_replica(number)
    cluster.add_replica(number)


def restart(cluster: Cluster, number: int) -> None:
    cluster.turn(cluster.nodes[number])
    cluster.crash(number)
    cluster.start(number)


def test_snapshots_are_deleted_only_when_the_tombstone_is_durable() -> None:
    cluster, _, follower, _ = with_snapshots()
    cluster.nodes[follower].sync_delay_s = 0.3
    cluster.remove_replica(follower)
    cluster.run(0.25)
    assert snapshot_files(cluster, follower)
    cluster.run(0.25)
    assert not snapshot_files(cluster, follower)


def test_replica_that_is_added_before_the_old_files_are_gone_keeps_its_new_snapshot() -> None:
    cluster, _, follower, _ = with_snapshots()
    cluster.nodes[follower].sync_delay_s = 0.3
    recreate(cluster, follower)
    cluster.run(1.0)
    assert cluster.replica(follower).has_state
    restart(cluster, follower)
    assert cluster.replica(follower).has_state


@pytest.mark.parametrize("restarted", [False, True])
def test_term_and_vote_outlive_the_replica(restarted: bool) -> None:
    cluster = Cluster(2)
    leader = cluster.elect().host.replicas[1]
    (follower,) = leader.peers
    cluster.isolate(follower)
    recreate(cluster, follower)
    if restarted:
        restart(cluster, follower)
    assert (cluster.replica(follower).term, cluster.replica(follower).log.voted_for) == (leader.term, leader.node_id)


def test_new_replica_waits_for_the_sync_of_the_vote_that_the_deleted_one_has_written() -> None:
    cluster = Cluster(2)
    (follower,) = cluster.elect().host.replicas[1].peers
    cluster.isolate(follower)
    cluster.nodes[follower].sync_delay_s = 3.0
    old = cluster.replica(follower)
    old.log.setCurrentTerm(old.term + 1, follower)
    recreate(cluster, follower)
    cluster.run(1.0)
    assert not cluster.replica(follower).durability.term_is_durable()
    cluster.run(6.0)
    assert cluster.replica(follower).durability.term_is_durable()


@pytest.mark.parametrize("restarted", [False, True])
def test_replica_without_state_does_not_help_to_elect_a_node_that_lacks_a_committed_entry(restarted: bool) -> None:
    cluster, leader, deleted, late = with_snapshots()
    cluster.isolate(late)
    cluster.put(b"on two of three")
    cluster.crash(leader)
    recreate(cluster, deleted)
    if restarted:
        restart(cluster, deleted)
    cluster.heal()
    cluster.run(4.0)
    assert cluster.leader() is None
    cluster.start(leader)
    cluster.settle()
    assert all(cluster.machine(number).payloads()[-1] == b"on two of three" for number in cluster.nodes)


def test_first_voter_does_not_return_to_an_empty_log_after_its_deletion() -> None:
    cluster = Cluster(1, spare=1)
    cluster.change([1, 2])
    cluster.nodes[1].host.transfer(1, 2, cluster.now)
    cluster.run_until(lambda: cluster.replica(2).ready)
    cluster.change([2])
    recreate(cluster, 1)
    restart(cluster, 1)
    cluster.run(2.0)
    assert (cluster.replica(1).has_state, cluster.replica(1).role) == (False, Role.FOLLOWER)


def test_snapshot_that_is_older_than_the_deleted_log_is_refused() -> None:
    cluster, leader, follower, _ = with_snapshots()
    old, term = cluster.replica(leader).compaction.snapshot, cluster.replica(leader).term
    last = cluster.replica(follower).last_index
    assert old.index < last
    recreate(cluster, follower)
    cluster.turn(cluster.nodes[follower])
    data = old.read(0, old.size)
    chunk = SnapshotChunk(1, term, old.index, old.term, old.size, old.crc, 0, zlib.crc32(data), data)
    cluster.replica(follower).receive(leader, chunk, cluster.now)
    assert not cluster.replica(follower).has_state
    cluster.settle()
    assert cluster.replica(follower).compaction.snapshot.index == last


def test_deleted_log_with_uncommitted_entries_is_replaced_by_a_snapshot_of_a_later_term() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.isolate(old.number)
    for _ in range(5):
        old.host.propose(1, b"lost", cluster.now)
    cluster.run(0.1)
    recreate(cluster, old.number)
    cluster.heal()
    cluster.put(b"kept")
    cluster.settle()
    restart(cluster, old.number)
    cluster.settle()
    assert cluster.machine(old.number).payloads() == [b"kept"]


def test_leader_that_is_deleted_resigns() -> None:
    cluster, leader, _, _ = with_snapshots()
    cluster.remove_replica(leader)
    cluster.elect(limit_s=0.5)


def test_deletion_aborts_a_snapshot_that_is_being_written() -> None:
    cluster, _, follower, _ = with_snapshots()
    job = cluster.replica(follower).compaction.begin()
    cluster.remove_replica(follower)
    assert job.step(1.0)
    cluster.run(0.2)
    assert not snapshot_files(cluster, follower)


def test_deletion_discards_a_snapshot_that_is_being_received() -> None:
    cluster, leader, follower, _ = with_snapshots()
    recreate(cluster, follower)
    cluster.run_until(lambda: cluster.replica(leader).snapshot_transfer.confirmed_bytes(follower) > 0)
    assert snapshot_files(cluster, follower)
    cluster.remove_replica(follower)
    cluster.run(0.2)
    assert not snapshot_files(cluster, follower)
