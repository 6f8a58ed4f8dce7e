"""Tests for leader election, failover, leadership transfer and the leader's lease stopwatch."""

from __future__ import annotations

import pytest

from holdfast_shard.raft import NotLeader, Role
from holdfast_shard.raft.elections import LAGGING_ENTRIES
from holdfast_shard.raft.member import DELAYED_MESSAGES_MAX
from holdfast_shard.raft.messages import PreVote, RequestVote, decode
from tests.shard.raft.cluster import Cluster, Node


def replica_of(node: Node, group: int = 1):  # type: ignore[no-untyped-def]
    return node.host.replicas[group]


def others(cluster: Cluster, node: Node) -> list[Node]:
    return [other for other in cluster.nodes.values() if other is not node]


@pytest.mark.parametrize("size", [1, 3, 5])
def test_one_leader_is_elected_soon_after_start(size: int) -> None:
    cluster = Cluster(size)
    leader = cluster.elect(limit_s=1.0)
    cluster.run(3.0)
    assert cluster.leader() is leader
    assert all(replica_of(node).leader == leader.number for node in cluster.alive())


@pytest.mark.parametrize("seed", range(20))
def test_crashed_leader_is_replaced_before_election_timeout(seed: int) -> None:
    cluster = Cluster(3, seed=seed)
    leader = cluster.elect()
    cluster.put(b"x")
    cluster.crash(leader.number)
    # Two simultaneous candidates occasionally split the vote. That must be rare and resolved quickly.
    cluster.elect(limit_s=0.6)
    cluster.put(b"y")


def test_median_failover_takes_under_100_ms() -> None:
    gaps = []
    for seed in range(30):
        cluster = Cluster(3, seed=seed)
        leader = cluster.elect()
        cluster.put(b"x")
        began = cluster.now
        cluster.crash(leader.number)
        cluster.elect()
        gaps.append(cluster.now - began)
    assert sorted(gaps)[15] < 0.1
    assert max(gaps) < 0.6


@pytest.mark.parametrize(
    ("inbound", "outbound", "limit_s"), [(True, True, 1.5), (True, False, 2.2), (False, True, 1.5)]
)
def test_isolated_leader_is_replaced_in_time(inbound: bool, outbound: bool, limit_s: float) -> None:
    """A leader that can still send must first rule out that its followers are blocked by a slow sync."""
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.put(b"x")
    began = cluster.now
    cluster.isolate(old.number, inbound=inbound, outbound=outbound)
    cluster.run_until(lambda: cluster.leader() not in (None, old), 2.5)
    assert cluster.now - began < limit_s
    cluster.put(b"y")
    cluster.heal()
    cluster.settle()
    assert cluster.machine(old.number).payloads() == [b"x", b"y"]


def test_paused_leader_is_replaced_and_returns_as_follower() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.put(b"x")
    old.paused = True
    cluster.run_until(lambda: cluster.leader() not in (None, old), 1.5)
    cluster.put(b"y")
    old.paused = False
    cluster.run(1.0)
    assert replica_of(old).role is Role.FOLLOWER
    cluster.settle()


def test_leader_without_quorum_steps_down_and_term_stays_constant() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    for node in others(cluster, leader):
        cluster.crash(node.number)
    cluster.run(2.0)
    assert replica_of(leader).role is not Role.LEADER
    term = replica_of(leader).term
    cluster.run(30.0)
    assert replica_of(leader).term == term
    with pytest.raises(NotLeader):
        leader.host.propose(1, b"x", cluster.now)


def test_replica_with_shorter_log_is_not_elected() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    behind, ahead = others(cluster, leader)
    cluster.crash(behind.number)
    cluster.put(b"x")
    cluster.crash(leader.number)
    cluster.start(behind.number)
    assert cluster.elect() is ahead


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_replica_with_apply_backlog_lets_another_win_election(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(3, seed=seed)
    leader = cluster.elect()
    behind, abreast = others(cluster, leader)
    monkeypatch.setattr(replica_of(behind).durability, "apply_limit", lambda commit: 1)
    behind.sync_delay_s = cluster.config.apply_budget_s  # models the time spent applying entries in each turn
    for n in range(LAGGING_ENTRIES + 10):
        cluster.put(b"%d" % n)
    cluster.run_until(lambda: replica_of(behind).last_index == replica_of(leader).last_index)
    cluster.crash(leader.number)
    assert cluster.elect(limit_s=0.6) is abreast


def with_replaying_follower(seed: int, monkeypatch: pytest.MonkeyPatch) -> tuple[Cluster, Node, Node, Node]:
    """Return a cluster, its leader, a follower that applies nothing, and the other follower. All have the whole log."""
    cluster = Cluster(3, seed=seed)
    leader = cluster.elect()
    behind, abreast = others(cluster, leader)
    monkeypatch.setattr(replica_of(behind).applier, "run", lambda out: False)
    for n in range(LAGGING_ENTRIES + 10):
        cluster.put(b"%d" % n)
    cluster.run(0.3)
    return cluster, leader, behind, abreast


def next_leader(cluster: Cluster, *candidates: Node) -> Node:
    cluster.run_until(lambda: any(replica_of(node).leading for node in candidates), limit_s=4.0)
    return next(node for node in candidates if replica_of(node).leading)


@pytest.mark.parametrize("seed", range(6))
def test_replaying_replica_lets_another_replace_a_silent_leader(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, behind, abreast = with_replaying_follower(seed, monkeypatch)
    cluster.isolate(leader.number)
    assert next_leader(cluster, behind, abreast) is abreast


@pytest.mark.parametrize("seed", range(6))
def test_restarted_replica_with_backlog_lets_a_running_one_lead(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, behind, abreast = with_replaying_follower(seed, monkeypatch)
    cluster.crash(behind.number)
    cluster.crash(leader.number, loud=False)
    cluster.run(2.0)
    cluster.start(behind.number)
    assert next_leader(cluster, behind, abreast) is abreast


def test_replaying_replica_leads_if_only_it_has_the_newest_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, behind, abreast = with_replaying_follower(0, monkeypatch)
    cluster.cut.add((leader.number, abreast.number))
    cluster.put(b"newest")
    cluster.isolate(leader.number)
    assert next_leader(cluster, behind, abreast) is behind


def test_unsolicited_pre_vote_starts_no_election() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    follower, other = others(cluster, leader)
    replica = replica_of(follower)
    for peer in (leader, other):
        replica.receive(peer.number, PreVote(1, replica.term, replica.term), cluster.now)
    cluster.run(0.1)
    assert cluster.leader() is leader
    assert replica.role is Role.FOLLOWER


@pytest.mark.parametrize("restarts", [False, True])
def test_replica_votes_for_one_candidate_in_a_term(restarts: bool) -> None:
    cluster = Cluster(3)
    first = cluster.elect()
    cluster.settle()
    voter, second = others(cluster, first)
    replica = replica_of(voter)
    request = RequestVote(1, replica.term + 1, replica.log.last_index, replica.log.last_term)
    cluster.filter = lambda *_: False
    replica.receive(first.number, request, cluster.now)
    cluster.run(0.1)
    if restarts:
        cluster.crash(voter.number)
        replica = replica_of(cluster.start(voter.number))
    replica.receive(second.number, request, cluster.now)
    assert (replica.term, replica.log.voted_for) == (request.term, first.number)


def test_leadership_transfer_keeps_in_flight_entries() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.put(b"before")
    target = others(cluster, old)[1]
    old.host.propose(1, b"under way", cluster.now)
    old.host.transfer(1, target.number, cluster.now)
    with pytest.raises(NotLeader):
        old.host.propose(1, b"refused", cluster.now)
    cluster.run_until(lambda: cluster.leader() is target, 0.2)
    cluster.put(b"after")
    cluster.settle()
    assert cluster.machine(1).payloads() == [b"before", b"under way", b"after"]


def test_handing_over_all_groups_transfers_leadership_to_a_follower() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    behind, abreast = others(cluster, old)
    cluster.disconnect(old.number, behind.number)
    cluster.put(b"x")
    cluster.connect(old.number, behind.number)
    cluster.run(0.01)
    assert old.host.hand_over_all(cluster.now)
    cluster.run_until(lambda: not old.host.hand_over_all(cluster.now), 0.5)
    assert cluster.elect(limit_s=0.5) in (behind, abreast)


def test_handing_over_all_groups_does_nothing_without_connected_peers() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    for other in others(cluster, old):
        cluster.crash(other.number)
    cluster.run(0.01)
    assert not old.host.hand_over_all(cluster.now)


def test_transfer_to_crashed_node_is_abandoned() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    target = others(cluster, leader)[0]
    cluster.crash(target.number)
    leader.host.transfer(1, target.number, cluster.now)
    cluster.run(2.0)
    assert cluster.leader() is leader
    cluster.put(b"goes on")


def test_transfer_to_non_member_or_from_follower_is_rejected() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    with pytest.raises(ValueError, match="not another member"):
        leader.host.transfer(1, 9, cluster.now)
    with pytest.raises(NotLeader):
        others(cluster, leader)[0].host.transfer(1, leader.number, cluster.now)


def test_leader_is_ready_only_after_applying_first_entry_of_its_term() -> None:
    cluster = Cluster(3)
    seen_unready = False

    def ready() -> bool:
        nonlocal seen_unready
        for node in cluster.alive():
            replica = replica_of(node)
            if replica.role is Role.LEADER:
                first = next((i for i, t, _ in cluster.machine(node.number).rows if t == replica.term), None)
                assert replica.ready == (first is not None)
                seen_unready |= not replica.ready
                return bool(replica.ready)
        return False

    cluster.run_until(ready)
    assert seen_unready


def test_leader_stopwatch_follows_real_time_and_never_runs_ahead() -> None:
    cluster = Cluster(3)
    won: dict[int, float] = {}
    cluster.elect()
    for _ in range(400):
        cluster.run(0.01)
        for node in cluster.alive():
            replica = replica_of(node)
            if replica.role is Role.LEADER:
                won.setdefault(replica.term, cluster.now)
                assert replica.elapsed_ms(cluster.now) <= (cluster.now - won[replica.term]) * 1000 + 1000
            else:
                assert replica.elapsed_ms(cluster.now) == 0
    leader = cluster.elect()
    began, before = cluster.now, replica_of(leader).elapsed_ms(cluster.now)
    cluster.run(10.0)
    measured = replica_of(leader).elapsed_ms(cluster.now) - before
    assert (cluster.now - began) * 1000 - 2 <= measured <= (cluster.now - began) * 1000 + 1


@pytest.mark.parametrize("seed", range(5))
def test_leader_stopwatch_excludes_time_before_election_win(seed: int) -> None:
    cluster = Cluster(3, seed=seed, delay_s=0.02)
    cluster.run_until(lambda: any(replica_of(node).role is Role.LEADER for node in cluster.alive()))
    won = cluster.now
    leader = next(node for node in cluster.alive() if replica_of(node).role is Role.LEADER)
    for _ in range(20):
        cluster.run(0.01)
        assert replica_of(leader).elapsed_ms(cluster.now) <= (cluster.now - won) * 1000


def test_single_member_group_commits_and_restarts_without_peers() -> None:
    cluster = Cluster(1)
    cluster.elect(limit_s=0.01)
    cluster.put(b"x", limit_s=0.01)
    cluster.crash(1)
    cluster.start(1)
    cluster.put(b"y", limit_s=0.1)
    assert cluster.machine(1).payloads() == [b"x", b"y"]


def test_follower_tries_its_disk_before_the_silence_of_its_leader_can_start_an_election() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    written = follower.journal.appended
    cluster.isolate(leader.number)
    cluster.run(0.55)
    assert follower.journal.appended > written
    assert cluster.replica(follower.number).term == cluster.replica(leader.number).term


def test_messages_that_wait_for_a_hung_disk_are_bounded() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    hung = others(cluster, leader)[0]
    hung.sync_delay_s = 2 * DELAYED_MESSAGES_MAX * 0.1
    leader.host.transfer(1, hung.number, cluster.now)
    cluster.run(hung.sync_delay_s - 0.1)  # Each heartbeat of the old term calls for a notice of the new one.
    hung.host.take_messages()
    hung.host.synced(hung.journal.sync(), cluster.now)
    released = [message for bundle in hung.host.take_messages()[leader.number] for message in decode(bundle).messages]
    assert len(released) == DELAYED_MESSAGES_MAX
