"""Tests of learners: how they catch up, and that they never count."""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

import pytest

from holdfast_shard.raft import ReplicaConfig, Role
from holdfast_shard.raft.compaction import LOG_OVERRUN_FACTOR
from holdfast_shard.raft.messages import SnapshotChunk, decode
from holdfast_shard.raft.reconfiguration import LEARNER_STALL_S
from holdfast_shard.raft.snapshot_turn import IDLE_TURN_S
from tests.shard.raft.cluster import Cluster, finish
from tests.shard.raft.schedules import SMALL

SLOW = ReplicaConfig(heartbeat_s=1.0, election_min_s=3.0, election_max_s=4.0)


def chunks(message: bytes) -> list[SnapshotChunk]:
    return [part for part in decode(message).messages if isinstance(part, SnapshotChunk)]


def begin_teaching(cluster: Cluster, number: int, group: int = 1) -> None:
    cluster.add_replica(number, group)
    leader = cluster.elect(group)
    leader.host.set_learners(group, [*leader.host.replicas[group].learners, number], cluster.now)


def test_learner_starts_from_a_new_snapshot_and_then_follows_the_log() -> None:
    cluster = Cluster(3, spare=1)
    before = cluster.put(b"before")
    cluster.teach(4)
    cluster.put(b"after")
    cluster.settle()
    assert cluster.replica(4).compaction.snapshot.index == before.index
    assert cluster.machine(4).payloads() == [b"before", b"after"]
    assert cluster.replica(4).voters == (1, 2, 3)


def test_learner_does_not_count_for_a_commit_or_for_the_quorum_check() -> None:
    cluster = Cluster(3, spare=1)
    cluster.teach(4)
    leader = cluster.elect()
    for peer in leader.host.replicas[1].peers:
        cluster.isolate(peer)
    proposal = leader.host.propose(1, b"x", cluster.now)
    cluster.run_until(lambda: not leader.host.replicas[1].leading, limit_s=2.0)
    assert cluster.replica(4).last_index == proposal.index
    assert leader.host.replicas[1].commit_index < proposal.index
    assert leader.host.replicas[1].learners == {}


def test_fast_learner_does_not_make_a_needed_follower_spare() -> None:
    cluster = Cluster(2, spare=1)
    cluster.teach(3)
    leader = cluster.elect().host.replicas[1]
    (follower,) = leader.peers
    cluster.nodes[follower].sync_delay_s = 0.03
    for _ in range(3):
        cluster.put(b"x")
        assert not leader.replication.progress[follower].spare


def test_learner_never_campaigns() -> None:
    cluster = Cluster(1, spare=1)
    cluster.teach(2)
    cluster.crash(1)
    cluster.run(5.0)
    assert (cluster.replica(2).role, cluster.replica(2).term) == (Role.FOLLOWER, 1)


def test_leadership_is_never_handed_to_a_learner() -> None:
    cluster = Cluster(1, spare=1)
    cluster.teach(2)
    assert not cluster.nodes[1].host.hand_over_all(cluster.now)
    with pytest.raises(ValueError, match="node 2"):
        cluster.nodes[1].host.transfer(1, 2, cluster.now)


def test_learner_of_a_sole_voter_applies_nothing_that_the_voter_has_not_synced() -> None:
    cluster = Cluster(1, spare=1)
    cluster.teach(2)
    cluster.nodes[1].sync_delay_s = 0.6
    first = cluster.nodes[1].host.propose(1, b"first", cluster.now)
    cluster.run(0.3)
    cluster.nodes[1].host.propose(1, b"second", cluster.now)
    cluster.run(0.25)
    assert cluster.replica(1).commit_index > first.index, "a sole voter commits before it syncs"
    assert cluster.machine(2).payloads() == []


def test_sole_voter_with_a_learner_commits_as_soon_as_it_has_synced() -> None:
    cluster = Cluster(1, spare=1)
    cluster.teach(2)
    cluster.isolate(2)
    for _ in range(3):
        cluster.put(b"x", limit_s=0.001)


def test_learner_with_state_needs_no_second_snapshot_from_the_next_leader() -> None:
    cluster = Cluster(3, spare=1)
    cluster.teach(4)
    cluster.crash(cluster.elect().number)
    cluster.put(b"x")
    cluster.teach(4)
    assert cluster.replica(4).snapshot_transfer.installed == 1


def test_first_snapshot_is_resumed_after_a_reconnect() -> None:
    cluster = Cluster(1, spare=1, config=SMALL)
    cluster.put(bytes(9000))
    begin_teaching(cluster, 2)
    cluster.run_until(lambda: cluster.replica(1).snapshot_transfer.confirmed_bytes(2) > 0)
    cluster.partition(2)
    cluster.put(b"x")
    cluster.heal()
    cluster.settle()
    assert cluster.replica(1).compaction.snapshots_taken == 1


@pytest.mark.parametrize(("written", "snapshots"), [(LOG_OVERRUN_FACTOR - 2, 1), (3 * LOG_OVERRUN_FACTOR, 2)])
def test_leader_keeps_the_entries_that_a_learner_needs_within_a_bound(written: int, snapshots: int) -> None:
    cluster = Cluster(1, spare=1, config=replace(SMALL, kept_tail_bytes=1))
    cluster.machine(1).export = lambda: iter(())  # The bound would grow with the snapshot.
    cluster.teach(2)
    cluster.isolate(2)
    for _ in range(written * SMALL.snapshot_log_bytes // 2000):
        cluster.put(bytes(2000))
    assert cluster.replica(1).compaction.snapshots_taken > 1
    assert cluster.replica(1).log.size_bytes <= (LOG_OVERRUN_FACTOR + 2) * SMALL.snapshot_log_bytes
    cluster.heal()
    cluster.settle()
    assert cluster.replica(2).snapshot_transfer.installed == snapshots


def test_snapshot_for_a_second_learner_does_not_restart_the_transfer_to_the_first() -> None:
    cluster = Cluster(1, spare=2, config=replace(SMALL, kept_tail_bytes=1))
    first = cluster.put(bytes(9000))
    begin_teaching(cluster, 2)
    cluster.run_until(lambda: cluster.replica(1).snapshot_transfer.confirmed_bytes(2) > 0)
    cluster.isolate(2)
    cluster.put(b"x")
    cluster.teach(3)
    cluster.heal()
    cluster.settle()
    assert cluster.replica(2).compaction.snapshot.index == first.index


def test_learner_without_progress_is_dropped_and_an_idle_one_that_has_caught_up_is_not() -> None:
    cluster = Cluster(1, spare=2, config=SLOW)
    cluster.teach(2)
    cluster.nodes[1].host.set_learners(1, [2, 3], cluster.now)
    cluster.run(LEARNER_STALL_S - 1.0)
    assert cluster.replica(1).learners == {2: True, 3: False}
    cluster.nodes[1].host.take_changed()
    cluster.run(4.0)
    assert cluster.replica(1).learners == {2: True}
    assert cluster.nodes[1].host.take_changed() == {1}


def two_groups_for_one_newcomer() -> Cluster:
    cluster = Cluster(groups={1: [1], 2: [2]}, spare=1, config=SMALL)
    for group in (1, 2):
        cluster.put(bytes(9000), group)
    return cluster


def test_node_receives_one_first_snapshot_at_a_time() -> None:
    cluster = two_groups_for_one_newcomer()
    cluster.delay_s = 0.03  # Each transfer now takes several heartbeats.
    order: list[int] = []
    cluster.filter = lambda source, target, message: order.extend(chunk.group for chunk in chunks(message)) or True
    for group in (1, 2):
        begin_teaching(cluster, 3, group)
    cluster.run_until(lambda: cluster.replica(3, 1).has_state and cluster.replica(3, 2).has_state, limit_s=IDLE_TURN_S)
    assert len(list(groupby(order))) == 2


def test_stalled_snapshot_gives_up_its_turn() -> None:
    cluster = two_groups_for_one_newcomer()
    cluster.filter = lambda source, target, message: source != 1 or not chunks(message)
    for group in (1, 2):
        begin_teaching(cluster, 3, group)
    cluster.run_until(lambda: cluster.replica(3, 2).has_state, limit_s=IDLE_TURN_S + 0.5)
    cluster.filter = None
    cluster.run_until(lambda: cluster.replica(3, 1).has_state)


def test_learner_is_kept_while_the_leader_writes_a_snapshot_that_takes_long() -> None:
    cluster = Cluster(1, spare=1, config=SLOW)
    cluster.snapshot_jobs = False
    begin_teaching(cluster, 2)
    cluster.run(2 * LEARNER_STALL_S)
    assert cluster.replica(1).learners == {2: False}
    cluster.put(b"x")
    cluster.snapshot_jobs = True
    cluster.run_until(lambda: cluster.replica(1).learners[2])
    assert cluster.replica(1).compaction.snapshots_taken == 1


def loading_newcomer(voters: int = 1, config: ReplicaConfig = SMALL):
    """Return a cluster whose last node has received its first snapshot, and the job that is to load it."""
    cluster = Cluster(voters, spare=1, config=config)
    cluster.put(b"before")
    newcomer = cluster.nodes[voters + 1]
    cluster.snapshot_jobs = False
    begin_teaching(cluster, newcomer.number)
    leader = cluster.elect().host
    cluster.run_until(lambda: bool(leader.jobs))
    finish(leader.take_snapshot_jobs()[0])
    cluster.run_until(lambda: bool(newcomer.host.jobs))
    (job,) = newcomer.host.take_snapshot_jobs()
    cluster.snapshot_jobs = True
    return cluster, job


def test_learner_is_kept_while_it_loads_its_first_snapshot_between_turns() -> None:
    cluster, job = loading_newcomer(config=SLOW)
    cluster.put(b"after")
    cluster.run(2 * LEARNER_STALL_S)
    assert (cluster.replica(1).learners, cluster.replica(2).has_state) == ({2: False}, False)
    assert job.step(1.0)
    cluster.settle()
    assert cluster.machine(2).payloads() == [b"before", b"after"]
    assert cluster.replica(2).snapshot_transfer.installed == 1


def test_loading_continues_under_the_next_leader() -> None:
    cluster, job = loading_newcomer(3)
    cluster.crash(cluster.elect().number)
    cluster.put(b"after")
    cluster.elect().host.set_learners(1, [4], cluster.now)
    cluster.run(1.0)
    assert job.step(1.0)
    cluster.settle()
    assert cluster.machine(4).payloads() == [b"before", b"after"]


def test_replica_that_is_deleted_while_it_loads_receives_the_snapshot_again() -> None:
    cluster, job = loading_newcomer()
    cluster.run(1.0)
    deleted = cluster.machine(2)
    cluster.remove_replica(2)
    cluster.add_replica(2)
    assert job.step(1.0)
    cluster.settle()
    assert (deleted.payloads(), cluster.machine(2).payloads()) == ([], [b"before"])
