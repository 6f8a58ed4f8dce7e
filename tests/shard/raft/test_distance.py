"""Tests for elections, snapshots and catching up over links that are long, narrow or cut."""

from __future__ import annotations

from itertools import combinations

import pytest

from holdfast_shard.raft import ReplicaConfig
from holdfast_shard.raft.compaction import SnapshotTransfer
from holdfast_shard.raft.messages import AskPreVote, PreVote, decode
from tests.shard.raft.cluster import Cluster

MEGABIT = 125_000
ENTRY_BYTES = 10_000


def lead_from(cluster: Cluster, number: int) -> None:
    """Make one node the leader of all groups."""
    for group in cluster.groups:
        leader = cluster.elect(group)
        if leader.number != number:
            leader.host.transfer(group, number, cluster.now)
    cluster.run_until(lambda: all(cluster.replica(number, group).ready for group in cluster.groups))
    cluster.run(0.3)


def fill(cluster: Cluster, size: float, group: int = 1) -> None:
    cluster.elect(group)
    for _ in range(int(size / ENTRY_BYTES)):
        cluster.propose(bytes(ENTRY_BYTES), group)
    cluster.put(b"last", group)


def terms(cluster: Cluster) -> list[int]:
    return [cluster.replica(1, group).term for group in cluster.groups]


# Elections.


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("nearest_s", [0.001, 0.1], ids=["uneven", "even"])
@pytest.mark.parametrize(("loud", "limit_s"), [(True, 1.2), (False, 2.4)], ids=["kill", "hang"])
def test_distant_survivors_elect_a_leader_in_one_term(size: int, nearest_s: float, loud: bool, limit_s: float) -> None:
    for seed in range(8):
        cluster = Cluster(size, seed=seed)
        lead_from(cluster, 1)
        cluster.jitter_s = 0.005
        for one, two in combinations(cluster.nodes, 2):
            cluster.delays_s[one, two] = cluster.delays_s[two, one] = cluster.rng.uniform(nearest_s, 0.1)
        term = cluster.put(b"x").term
        cluster.propose(b"reaches only some followers")
        cluster.run(cluster.rng.uniform(0, 0.15))
        cluster.crash(1, loud=loud)
        cluster.elect(limit_s=limit_s)
        assert cluster.put(b"y").term == term + 1


def test_voter_grants_no_pre_vote_while_its_candidate_may_still_win() -> None:
    cluster = Cluster(5, delay_s=0.1)
    lead_from(cluster, 1)
    voter, term = cluster.replica(3), cluster.replica(3).term
    cluster.nodes[1].host.transfer(1, 2, cluster.now)
    cluster.run_until(lambda: voter.term > term)
    voter.receive(4, AskPreVote(1, voter.term, voter.last_index, term), cluster.now)
    bundles = cluster.nodes[3].host.take_messages().get(4, [])
    assert not [part for bundle in bundles for part in decode(bundle).messages if isinstance(part, PreVote)]


@pytest.mark.parametrize("seed", range(3))
def test_best_contender_that_receives_nothing_does_not_block_the_election(seed: int) -> None:
    cluster = Cluster(5, seed=seed, delay_s=0.1)
    lead_from(cluster, 1)
    cluster.isolate(5, outbound=False)
    cluster.crash(1)
    cluster.elect(limit_s=3.5)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("cut", [{(1, 3)}, {(3, 1)}, {(1, 3), (3, 1)}, {(2, 3), (3, 2)}], ids=str)
def test_cut_of_one_link_and_its_repair_change_no_leader(size: int, cut: set[tuple[int, int]]) -> None:
    cluster = Cluster(size, delay_s=0.1)
    lead_from(cluster, 1)
    term = cluster.put(b"before").term
    cluster.cut |= cut
    cluster.run(2.0)
    cluster.disconnect(*min(cut))
    cluster.run(2.0)
    cluster.put(b"during", limit_s=0.25)
    cluster.heal()
    cluster.settle()
    assert cluster.put(b"after").term == term


@pytest.mark.parametrize("silent", [2, 3])
def test_stopping_leader_hands_over_to_the_follower_that_responds(silent: int) -> None:
    cluster = Cluster(3, delay_s=0.1)
    lead_from(cluster, 1)
    cluster.isolate(silent)
    cluster.run(1.2)
    cluster.run_until(lambda: not cluster.nodes[1].host.hand_over_all(cluster.now), 0.5)


def test_longer_election_timeout_tolerates_a_longer_pause_and_round_trip() -> None:
    cluster = Cluster(3, config=ReplicaConfig().with_election_timeout(3.0), delay_s=0.45)
    lead_from(cluster, 1)
    term = cluster.put(b"x").term
    cluster.isolate(1, inbound=False)
    cluster.run(2.0)
    cluster.heal()
    assert cluster.put(b"y").term == term
    cluster.crash(1)
    assert cluster.put(b"z").term == term + 1


# Snapshots and catching up.


def sending_snapshot(round_trip_s: float, megabits: int, size: float) -> Cluster:
    """Return a cluster in which node 1 is about to send a snapshot of `size` bytes to node 2."""
    cluster = Cluster(groups={1: [1], 2: [1]}, spare=1)
    fill(cluster, size)
    cluster.teach(2, group=2)  # The leader first gets to know the link while it is fast.
    cluster.delay_s, cluster.bytes_per_s = round_trip_s / 2, megabits * MEGABIT
    cluster.add_replica(2)
    cluster.nodes[1].host.set_learners(1, [2], cluster.now)
    return cluster


@pytest.mark.parametrize(("round_trip_s", "megabits"), [(0.002, 20), (0.15, 20), (0.2, 2), (0.23, 1000), (0.5, 20)])
def test_snapshot_crosses_once_at_the_speed_of_the_link(round_trip_s: float, megabits: int) -> None:
    cluster = sending_snapshot(round_trip_s, megabits, 3e6)
    cluster.run_until(lambda: cluster.replica(2).has_state, 1.1 * 3e6 / cluster.bytes_per_s + 12 * round_trip_s + 0.2)
    assert 3e6 < cluster.carried[1, 2] < 1.02 * 3e6


def test_snapshot_resumes_on_a_new_connection() -> None:
    cluster = sending_snapshot(0.03, 20, 4e6)
    cluster.run_until(lambda: cluster.carried[1, 2] > 2e6)
    cluster.disconnect(1, 2)
    cluster.heal()
    cluster.run_until(lambda: cluster.replica(2).has_state)
    assert cluster.carried[1, 2] < 1.2 * 4e6


def test_follower_responds_to_heartbeats_with_its_snapshot_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = sending_snapshot(0.15, 20, 3e6)
    cluster.run_until(lambda: cluster.replica(1).snapshot_transfer.confirmed_bytes(2) > 0)
    monkeypatch.setattr(SnapshotTransfer, "on_beat_reply", lambda *_: pytest.fail("the follower sent no progress"))
    cluster.run_until(lambda: cluster.replica(2).has_state)


def test_replica_deleted_during_its_snapshot_does_not_block_other_groups() -> None:
    cluster = sending_snapshot(0.15, 20, 3e6)
    cluster.run_until(lambda: cluster.carried[1, 2] > 1e6)
    cluster.remove_replica(2)
    cluster.run(0.5)
    fill(cluster, 2e5, group=2)
    cluster.settle(group=2, limit_s=5.0)


@pytest.mark.parametrize(("round_trip_s", "megabits"), [(0.002, 20), (0.15, 20), (0.2, 4)])
@pytest.mark.parametrize("log_bytes", [1 << 16, 1 << 24], ids=["snapshots", "logs"])
def test_catching_up_in_many_groups_leaves_the_link_usable(round_trip_s: float, megabits: int, log_bytes: int) -> None:
    behind, size = range(2, 10), megabits * MEGABIT / 2
    config = ReplicaConfig(kept_tail_bytes=log_bytes, snapshot_log_bytes=log_bytes)
    cluster = Cluster(groups={1: [1, 3]} | {group: [1, 2, 3] for group in behind}, config=config)
    lead_from(cluster, 1)
    before = terms(cluster)
    cluster.disconnect(1, 3)
    for group in behind:
        fill(cluster, size, group)
    cluster.delay_s, cluster.bytes_per_s = round_trip_s / 2, megabits * MEGABIT
    cluster.heal()
    cluster.put(b"waits for the handshake")
    deadline = cluster.now + 7.0
    while any(cluster.replica(3, group).last_index < cluster.replica(1, group).last_index for group in behind):
        assert cluster.now < deadline
        cluster.put(b"needs the narrow link", limit_s=round_trip_s + 0.35)
    assert terms(cluster) == before
    assert cluster.carried[1, 3] < 1.05 * size * len(behind)


def test_entry_that_occupies_the_link_beyond_the_election_timeout_changes_no_leader() -> None:
    cluster = Cluster(groups={group: [1, 2] for group in (1, 2, 3)}, delay_s=0.075)
    lead_from(cluster, 1)
    cluster.nodes[1].host.transfer(3, 2, cluster.now)
    cluster.run(1.0)
    before, cluster.bytes_per_s = terms(cluster), 20 * MEGABIT
    cluster.put(bytes(4 << 20), limit_s=2.0)
    cluster.run(2.0)
    assert terms(cluster) == before


def test_leader_whose_data_only_trickles_in_is_replaced() -> None:
    cluster = Cluster(3)
    lead_from(cluster, 1)
    cluster.bytes_per_s = MEGABIT / 10
    cluster.propose(bytes(1 << 20))
    cluster.run_until(lambda: cluster.replica(2).ready or cluster.replica(3).ready, 4.5)


def test_burst_of_writes_that_fills_the_link_for_seconds_changes_no_leader() -> None:
    cluster = Cluster(groups={group: [1, 2, 3] for group in (1, 2, 3)}, delay_s=0.075)
    lead_from(cluster, 1)
    before, cluster.bytes_per_s = terms(cluster), 8 * MEGABIT
    for group in (1, 2) * 30:
        cluster.propose(bytes(100_000), group)
    cluster.run(0.01)
    for _ in range(8):
        cluster.put(b"another group", group=3, limit_s=1.5)
    for group in (1, 2):
        cluster.settle(group, limit_s=4.0)
    assert terms(cluster) == before
