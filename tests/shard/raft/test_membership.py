"""Tests of CONFIG entries: the conditions for a change of voters, and its effect on commits and elections."""

from __future__ import annotations

import pytest

from holdfast_shard.raft import Role, VoterList
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.log import CONFIG, REGULAR, Log, has_known_type
from holdfast_shard.raft.segments import segment_name
from tests.shard.raft.cluster import Cluster, finish
from tests.shard.raft.schedules import SMALL
from tests.simulation.disk import SimDisk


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


def others(cluster: Cluster, leader: int) -> list[int]:
    return [number for number in cluster.groups[1] if number != leader]


def test_new_voter_counts_as_soon_as_the_change_is_appended() -> None:
    cluster = Cluster(3, spare=1)
    cluster.teach(4)
    leader = cluster.elect().number
    assert cluster.configure([1, 2, 3, 4]) == ""
    cluster.isolate(4)
    cluster.isolate(others(cluster, leader)[0])
    cluster.run(0.3)
    assert cluster.replica(leader).voters == (1, 2, 3, 4)
    assert cluster.replica(leader).committed_config.voters == (1, 2, 3), "two of four voters are no majority"
    cluster.heal()
    cluster.run_until(lambda: cluster.replica(4).committed_config.voters == (1, 2, 3, 4))


def test_truncated_change_brings_back_the_previous_voters() -> None:
    cluster = Cluster(3)
    old = cluster.elect().number
    cluster.settle()
    cluster.isolate(old)
    assert cluster.configure([old, others(cluster, old)[0]]) == ""
    cluster.run_until(lambda: cluster.leader() not in (None, cluster.nodes[old]))
    cluster.heal()
    cluster.settle()
    assert (cluster.replica(old).voters, cluster.replica(old).config_index) == ((1, 2, 3), 0)


@pytest.mark.parametrize("compacted", [False, True])
def test_voters_survive_a_restart_of_all_nodes(compacted: bool) -> None:
    cluster = Cluster(3, spare=1, config=SMALL)
    cluster.change([1, 2, 3, 4], version=7)
    index = cluster.replica(cluster.elect().number).config_index
    for _ in range(30 * compacted):
        cluster.put(bytes(1000))
    cluster.settle()
    for number in cluster.nodes:
        cluster.crash(number)
        replica = cluster.start(number).host.replicas[1]
        assert (replica.voters, replica.config_index, replica.config_version) == ((1, 2, 3, 4), index, 7)
        assert (replica.log.first_index > index) == compacted


def config_entry(*voters: int) -> bytes:
    return CONFIG + VoterList(voters, 0, 0).encode()


@pytest.mark.parametrize("other_entries", [0, 200], ids=["in place", "copied forward"])
def test_start_finds_the_config_entries_without_reading_the_regular_ones(
    monkeypatch: pytest.MonkeyPatch, other_entries: int
) -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk, segment_bytes=1024)
    for index, command in enumerate([REGULAR, config_entry(1, 2), REGULAR, config_entry(1), config_entry(1, 4)], 2):
        journal.append_entry(1, index, 1, command)
    journal.append_truncate(1, 5)
    journal.append_entry(1, 5, 2, REGULAR)
    for index in range(2, 3 + other_entries):
        journal.append_entry(2, index, 1, bytes(200))
        journal.mark_compacted(2, index - 1)
        journal.flush()
        journal.sync()
    assert disk.exists(segment_name(1)) == (not other_entries)
    journal.close()
    journal, recovered = Journal.open(disk, segment_bytes=1024)
    read, read_entry = [], Journal.read_entry
    monkeypatch.setattr(Journal, "read_entry", lambda *where: read.append(where[2]) or read_entry(*where))
    log = Log(1, journal, recovered[1], None)
    log.reset_voters(VoterList((1,), 0, 0))
    assert (log.config_at(2).voters, log.config, log.last_index) == ((1,), VoterList((1, 2), 3, 0), 5)
    assert set(read) <= {3, 5}


@pytest.mark.parametrize(("term", "voters"), [(1, (1, 2, 3)), (2, (1, 2))])
def test_config_entry_after_an_installed_snapshot_counts_only_if_the_log_is_kept(
    term: int, voters: tuple[int, ...]
) -> None:
    log = Log(1, Journal.open(SimDisk())[0], None, None)
    for index, command in enumerate([config_entry(1, 2), REGULAR, config_entry(1, 2, 3)], 2):
        log.add(command, index, 1)
    log.restart_at(3, term)
    log.reset_voters(VoterList((1, 2), 2, 0))
    assert log.config.voters == voters


def test_snapshot_has_the_voters_as_of_its_index_and_not_those_of_a_later_entry() -> None:
    cluster = Cluster(3, spare=1)
    cluster.change([1, 2, 3, 4])
    leader = cluster.elect().number
    cluster.settle()
    assert cluster.configure([1, 2, 3]) == ""
    compaction = cluster.replica(leader).compaction
    finish(compaction.begin())
    assert compaction.snapshot.voters.voters == (1, 2, 3, 4)


def test_follower_that_missed_a_change_learns_it_from_a_snapshot() -> None:
    cluster = Cluster(3, spare=1, config=SMALL)
    late = others(cluster, cluster.elect().number)[0]
    cluster.crash(late)
    cluster.change([1, 2, 3, 4])
    for _ in range(30):
        cluster.put(bytes(1000))
    cluster.start(late)
    cluster.settle()
    assert cluster.replica(late).snapshot_transfer.installed == 1
    assert cluster.replica(late).voters == (1, 2, 3, 4)


def test_snapshot_of_a_group_that_never_changed_has_no_voters_so_that_old_releases_read_it() -> None:
    cluster = Cluster(1, config=SMALL)
    for _ in range(15):
        cluster.put(bytes(1000))
    assert cluster.replica(1).compaction.snapshot.voters is None


# The conditions for a change.


def test_change_is_refused_until_the_leader_has_committed_an_entry_of_its_term() -> None:
    cluster = Cluster(3)
    old = cluster.elect()
    cluster.settle()
    leader = cluster.nodes[others(cluster, old.number)[0]]
    old.host.transfer(1, leader.number, cluster.now)
    cluster.run_until(lambda: leader.host.replicas[1].role is Role.CANDIDATE)
    leader.sync_delay_s = 0.3
    cluster.run(0.1)
    assert all(leader.host.replicas[1].replication.caught_up(peer) for peer in others(cluster, leader.number))
    assert "its own term" in leader.host.configure(1, 0, [1, 2, 3], 0, cluster.now)


def test_change_is_refused_while_the_previous_one_is_uncommitted() -> None:
    cluster = Cluster(5)
    leader = cluster.elect().number
    cluster.settle()
    rest = others(cluster, leader)
    assert cluster.configure([leader, *rest[:3]]) == ""
    assert "is not committed yet" in cluster.configure([leader, *rest[:2]])


def test_repeated_change_is_refused() -> None:
    cluster = Cluster(3)
    cluster.change([1, 2, 3])
    assert "present voters must be 3, got 0" in cluster.elect().host.configure(1, 0, [1, 2, 3], 0, cluster.now)


def test_change_that_was_planned_on_an_older_record_is_refused() -> None:
    cluster = Cluster(3, spare=1)
    cluster.teach(4)
    cluster.change([1, 2, 3], version=8)
    assert cluster.configure([1, 2, 3, 4], version=7) == "the version must be at least 8, got 7"
    assert cluster.configure([1, 2, 3, 4], version=8) == ""


def test_change_of_two_voters_is_refused() -> None:
    cluster = Cluster(3, spare=2)
    cluster.teach(4)
    cluster.teach(5)
    leader = cluster.elect().number
    for voters in ([1, 2, 3, 4, 5], [leader], [leader, others(cluster, leader)[0], 4]):
        assert "by at most one node" in cluster.configure(voters)


def test_leader_does_not_remove_itself() -> None:
    cluster = Cluster(3)
    leader = cluster.elect().number
    cluster.settle()
    assert "must hand it over" in cluster.configure(others(cluster, leader))


def test_only_a_leader_that_is_not_handing_over_changes_voters() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    follower = others(cluster, leader.number)[0]
    assert "is not the leader" in cluster.nodes[follower].host.configure(1, 0, [1, 2, 3], 0, cluster.now)
    leader.host.transfer(1, follower, cluster.now)
    assert "handing the group over" in cluster.configure([1, 2, 3])


@pytest.mark.parametrize("loud", [False, True])
def test_change_is_refused_unless_a_majority_of_the_new_voters_responds(loud: bool) -> None:
    cluster = Cluster(3)
    leader = cluster.elect().number
    cluster.settle()
    dead, live = others(cluster, leader)
    cluster.crash(dead, loud=loud)
    cluster.run(0.0 if loud else 1.0)
    assert f"nodes [{dead}] have not" in cluster.configure([leader, dead])
    assert cluster.configure([leader, live]) == ""


def test_newcomer_is_refused_until_it_has_caught_up_as_a_learner() -> None:
    cluster = Cluster(3, spare=1)
    leader = cluster.elect()
    cluster.settle()
    assert cluster.configure([1, 2, 3, 4]) == "node 4 must first catch up as a learner"
    cluster.teach(4)
    cluster.nodes[4].sync_delay_s = 5.0
    cluster.put(b"x")
    cluster.run(1.0)
    assert leader.host.replicas[1].learners == {4: False}
    assert cluster.configure([1, 2, 3, 4]) == "node 4 must first catch up as a learner"


def test_malformed_list_of_voters_is_not_a_known_entry() -> None:
    command = CONFIG + VoterList((1, 2), 5, 0).encode()
    assert has_known_type(command)
    assert not any(map(has_known_type, (CONFIG, command[:-1], CONFIG + VoterList((2, 1), 5, 0).encode())))


# Replicas whose lists differ.


def test_removed_voter_is_not_sent_its_removal_even_if_it_is_named_as_a_learner() -> None:
    cluster = Cluster(2)
    leader = cluster.elect()
    cluster.settle()
    (removed,) = others(cluster, leader.number)
    leader.sync_delay_s = 0.3
    assert cluster.configure([leader.number]) == ""
    leader.host.set_learners(1, [removed], cluster.now)
    cluster.run(0.2)
    assert cluster.replica(removed).voters == (1, 2)
    cluster.crash(leader.number)
    cluster.start(leader.number).sync_delay_s = 0.0
    cluster.put(b"x")


def test_removed_voter_does_not_disturb_the_group() -> None:
    cluster = Cluster(3)
    leader = cluster.elect().number
    cluster.change([leader, others(cluster, leader)[0]])
    term = cluster.replica(leader).term
    cluster.run(5.0)
    assert (cluster.elect().number, cluster.replica(leader).term) == (leader, term)


def test_voter_that_does_not_know_of_its_promotion_still_votes() -> None:
    cluster = Cluster(3, spare=1)
    cluster.teach(4)
    leader = cluster.elect().number
    cluster.isolate(4)
    assert cluster.configure([1, 2, 3, 4]) == ""
    cluster.run_until(lambda: cluster.replica(leader).committed_config.index > 0)
    cluster.crash(leader)
    cluster.heal()
    assert not cluster.replica(4).is_voter
    cluster.put(b"three of four")


def test_replica_follows_and_elects_a_node_that_its_own_list_lacks() -> None:
    cluster = Cluster(3, spare=1)
    leader = cluster.elect().number
    late, gone = others(cluster, leader)
    cluster.crash(late)
    cluster.change([1, 2, 3, 4])
    cluster.change([leader, late, 4])
    cluster.crash(gone)
    cluster.crash(leader)
    assert cluster.start(late).host.replicas[1].voters == (1, 2, 3)
    cluster.put(b"x")
    assert cluster.elect().number == 4


def test_group_that_grew_from_one_voter_elects_again() -> None:
    cluster = Cluster(1, spare=1)
    cluster.change([1, 2])
    cluster.partition(2)
    cluster.run_until(lambda: not cluster.replica(1).leading)
    cluster.crash(2)
    cluster.start(2)
    cluster.nodes[2].host.replicas[1].elections.deadline = cluster.now + 60.0
    assert cluster.elect().number == 1


def test_sole_voter_reports_a_change_as_committed_only_after_its_sync() -> None:
    cluster = Cluster(2)
    leader = cluster.elect()
    cluster.settle()
    replica = leader.host.replicas[1]
    leader.sync_delay_s = 0.3
    assert cluster.configure([leader.number]) == ""
    cluster.run(0.2)
    assert replica.committed_config.voters == (1, 2)
    leader.host.take_changed()
    cluster.run(0.2)
    assert replica.committed_config.voters == (leader.number,)
    assert leader.host.take_changed() == {1}
