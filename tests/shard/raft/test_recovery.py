"""Tests for restarting from disk, taking snapshots, and catching up with the leader."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from holdfast_shard.raft import LogDamaged, MultiRaftHost, ReplicaConfig
from holdfast_shard.raft.compaction import CHUNKS_PER_STEP, LOG_OVERRUN_FACTOR
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.log import Log
from holdfast_shard.raft.messages import Append, decode
from holdfast_shard.raft.recovery import RecoveredGroup
from holdfast_shard.raft.snapshot_budget import LOG_PER_SNAPSHOT
from holdfast_shard.raft.snapshots import SnapshotStore
from tests.shard.raft.cluster import Cluster, Node, Recorder
from tests.shard.raft.schedules import SMALL
from tests.simulation.disk import SimDisk


def others(cluster: Cluster, node: Node) -> list[Node]:
    return [other for other in cluster.nodes.values() if other is not node]


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("power", [True, False])
def test_killing_all_nodes_at_once_loses_no_entry(seed: int, power: bool) -> None:
    cluster = Cluster(3, seed=seed)
    for n in range(20):
        cluster.put(b"%d" % n)
    for _ in range(3):
        for number in cluster.nodes:
            cluster.crash(number, power=power)
        for number in cluster.nodes:
            cluster.start(number)
        cluster.elect()
        cluster.settle()
    assert cluster.machine(2).payloads() == [b"%d" % n for n in range(20)]


def test_node_restarted_under_load_catches_up() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    other = others(cluster, leader)[0]
    cluster.put(b"0")
    cluster.crash(other.number)
    for n in range(1, 50):
        cluster.put(b"%d" % n)
    cluster.start(other.number)
    for n in range(50, 60):
        cluster.put(b"%d" % n)
    cluster.settle()
    assert cluster.machine(other.number).payloads() == [b"%d" % n for n in range(60)]


def test_compaction_bounds_log_memory_under_load() -> None:
    cluster = Cluster(3, config=SMALL)
    largest = 0
    for n in range(300):
        cluster.put(b"%d:" % n + bytes(400))
        largest = max(largest, *(node.host.replicas[1].log.size_bytes for node in cluster.alive()))
    assert all(node.host.replicas[1].compaction.snapshots_taken >= 3 for node in cluster.alive())
    snapshot = cluster.nodes[1].host.replicas[1].compaction.snapshot
    assert snapshot is not None
    assert largest < SMALL.kept_tail_bytes + SMALL.snapshot_log_bytes + 2 * snapshot.size
    cluster.crash(1)
    node = cluster.start(1)
    assert node.host.replicas[1].applied_index == snapshot.index
    cluster.settle()
    assert len(cluster.machine(1).payloads()) == 300


def test_next_snapshot_is_due_and_overdue_at_multiples_of_the_last_one() -> None:
    config = ReplicaConfig(snapshot_log_bytes=10_000, kept_tail_bytes=1_000)
    cluster = Cluster(1, config=config)
    host = cluster.elect().host
    log, compaction = host.replicas[1].log, host.replicas[1].compaction
    while compaction.snapshot is None or compaction.snapshot.size < 20_000:
        cluster.put(bytes(1000))
    snapshot, cluster.snapshot_jobs = compaction.snapshot, False
    while not host.take_snapshot_jobs():
        cluster.put(bytes(1000))
    assert 0 < log.bytes_after(snapshot.index) - config.snapshot_log_bytes - LOG_PER_SNAPSHOT * snapshot.size < 2000
    while not compaction.is_overrun:
        cluster.put(bytes(1000))
    assert 0 < log.bytes_after(snapshot.index) - LOG_OVERRUN_FACTOR * snapshot.size < 2000


def test_lagging_follower_catches_up_by_snapshot_under_load() -> None:
    cluster = Cluster(3, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.put(b"0")
    cluster.crash(late.number)
    for n in range(80):
        cluster.put(b"%d:" % n + bytes(400))
    assert leader.host.replicas[1].log.first_index > late.host.replicas[1].last_index
    cluster.start(late.number)
    for n in range(80, 160):
        leader.host.propose(1, b"%d:" % n + bytes(400), cluster.now)
        cluster.run(0.002)
    cluster.settle()
    assert late.host.replicas[1].snapshot_transfer.installed >= 1
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows
    # The follower must now be able to restart from its own disk.
    cluster.crash(late.number)
    cluster.start(late.number)
    cluster.settle()
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows


def test_installing_snapshot_discards_conflicting_entries() -> None:
    cluster = Cluster(3, config=SMALL)
    deposed = cluster.elect()
    cluster.put(b"0")
    cluster.partition(deposed.number)
    for n in range(200):
        deposed.host.propose(1, b"lost %d" % n, cluster.now)
    cluster.run_until(lambda: any(node.host.replicas[1].ready for node in others(cluster, deposed)))
    for n in range(80):
        cluster.put(b"%d:" % n + bytes(400))
    cluster.heal()
    cluster.settle()
    assert deposed.host.replicas[1].snapshot_transfer.installed >= 1
    cluster.crash(deposed.number)
    cluster.start(deposed.number)
    cluster.settle()
    assert not [payload for payload in cluster.machine(deposed.number).payloads() if payload.startswith(b"lost")]


def test_snapshot_transfer_survives_lost_chunks_and_reconnects() -> None:
    cluster = Cluster(3, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.crash(late.number)
    for n in range(150):
        cluster.put(b"%d:" % n + bytes(400))
    cluster.loss = 0.2
    cluster.start(late.number)
    for _ in range(10):
        cluster.run(0.02)
        cluster.disconnect(leader.number, late.number)
        cluster.connect(leader.number, late.number)
    cluster.loss = 0.0
    cluster.settle()
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows


@pytest.mark.parametrize("seed", range(12))
def test_follower_recovers_from_crash_during_snapshot_installation(seed: int) -> None:
    cluster = Cluster(3, seed=seed, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.crash(late.number)
    for n in range(80):
        cluster.put(b"%d:" % n + bytes(400))
    rng = random.Random(seed)
    for _ in range(4):
        cluster.start(late.number)
        cluster.run(rng.uniform(0.0, 0.05))
        cluster.crash(late.number)
    cluster.start(late.number)
    cluster.settle()
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows


class Fussy(Recorder):
    """A state machine that rejects snapshots while `refusing` is set."""

    refusing = False

    def restore(self, chunks: Iterable[bytes]) -> None:
        if self.refusing:
            raise ValueError("from a newer release")
        super().restore(chunks)


def test_snapshot_that_fails_to_load_leaves_follower_unchanged() -> None:
    cluster = Cluster(3, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.crash(late.number)
    for n in range(60):
        cluster.put(b"%d:" % n + bytes(400))
    fussy = Fussy()
    fussy.refusing = True
    cluster.start(late.number, machine=fussy)
    last = late.host.replicas[1].last_index
    cluster.run(2.0)
    assert late.host.replicas[1].last_index == last
    assert late.host.replicas[1].snapshot_transfer.refused > 0
    assert leader.host.replicas[1].replication.match(late.number) <= last
    fussy.refusing = False
    cluster.settle()
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows


def test_installing_snapshot_aborts_local_snapshot_job() -> None:
    """The job would export a state from which the log no longer continues."""
    cluster = Cluster(3, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    for n in range(CHUNKS_PER_STEP + 5):
        cluster.put(b"%d" % n)
    cluster.settle()
    cluster.machine(late.number).rows_per_chunk = 1
    job = late.host.replicas[1].compaction.begin()
    assert job is not None
    assert not job.step(0.0)
    cluster.partition(late.number)
    for n in range(100, 180):
        cluster.put(b"%d:" % n + bytes(400))
    cluster.heal()
    cluster.settle()
    assert late.host.replicas[1].snapshot_transfer.installed == 1
    assert job.step(0.0), "there is nothing left to do"
    assert [name for name in late.disk.names() if name.endswith(".tmp")] == []
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows
    cluster.crash(late.number)
    cluster.start(late.number)
    cluster.settle()
    assert cluster.machine(late.number).rows == cluster.machine(leader.number).rows


def test_snapshot_is_consistent_while_entries_are_applied() -> None:
    cluster = Cluster(1, config=ReplicaConfig(snapshot_log_bytes=10_000))
    cluster.snapshot_jobs = False
    node = cluster.elect()
    cluster.machine(1).rows_per_chunk = 1
    while not (jobs := node.host.take_snapshot_jobs()):
        cluster.put(bytes(200))
    index = node.host.replicas[1].applied_index
    while not jobs[0].step(0.0):
        cluster.put(b"meanwhile")
    cluster.put(b"later")
    snapshot = node.host.replicas[1].compaction.snapshot
    assert snapshot is not None
    assert index - 1 <= snapshot.index <= index < node.host.replicas[1].applied_index - 1
    copy = Recorder()
    copy.restore(snapshot.chunks())
    assert copy.rows == [row for row in cluster.machine(1).rows if row[0] <= snapshot.index]


@pytest.mark.parametrize("steps", [0, 1])
def test_crash_while_writing_snapshot_loses_no_entry(steps: int) -> None:
    cluster = Cluster(1, config=ReplicaConfig(snapshot_log_bytes=10_000, kept_tail_bytes=1_000))
    cluster.snapshot_jobs = False
    node = cluster.elect()
    cluster.machine(1).rows_per_chunk = 1
    count = 0
    while not (jobs := node.host.take_snapshot_jobs()):
        cluster.put(b"%d:" % count + bytes(200))
        count += 1
    for _ in range(steps):
        assert not jobs[0].step(0.0)
    cluster.put(b"meanwhile")
    cluster.crash(1)
    cluster.start(1)
    cluster.elect()
    cluster.settle()
    assert len(cluster.machine(1).payloads()) == count + 1


def test_gap_between_snapshot_and_journal_prevents_start() -> None:
    disk = SimDisk()
    journal, _ = Journal.open(disk)
    journal.append_vote(1, 3, None)
    for index in range(10, 13):
        journal.append_entry(1, index, 3, b"\0x")
    journal.flush()
    journal.sync()
    journal, recovered = Journal.open(disk)
    with pytest.raises(LogDamaged, match="begins at 10"):
        MultiRaftHost(
            node=1,
            members={1: [1]},
            machines={1: Recorder()},
            journal=journal,
            recovered=recovered,
            snapshots={1: SnapshotStore(disk, 1)},
            rng=random.Random(1),
            config=ReplicaConfig(),
            now=0.0,
        )


def test_term_and_vote_survive_restart() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.settle()
    votes = {n: (node.host.replicas[1].term, node.host.replicas[1].log.voted_for) for n, node in cluster.nodes.items()}
    assert votes[leader.number][1] == leader.number
    for number in cluster.nodes:
        cluster.crash(number)
    for number in cluster.nodes:
        node = cluster.start(number)
        assert (node.host.replicas[1].term, node.host.replicas[1].log.voted_for) == votes[number]


def test_exception_in_apply_halts_node_without_reapplying_entry() -> None:
    class Poisoned(Recorder):
        def apply(self, index: int, term: int, payload: bytes | None) -> object:
            super().apply(index, term, payload)
            if payload == b"poison":
                raise RuntimeError("a bug")
            return None

    cluster = Cluster(1)
    cluster.crash(1)
    machine = Poisoned()
    node = cluster.start(1, machine=machine)
    cluster.elect()
    node.host.propose(1, b"poison", cluster.now)
    with pytest.raises(RuntimeError):
        cluster.run(1.0)
    assert node.host.halted
    assert machine.payloads() == [b"poison"]


def test_entries_compacted_during_probe_are_sent_as_snapshot() -> None:
    cluster = Cluster(3, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.put(b"0")
    cluster.settle()
    cluster.filter = lambda source, target, message: (
        target != late.number or not any(isinstance(part, Append) for part in decode(message).messages)
    )
    cluster.disconnect(leader.number, late.number)
    cluster.connect(leader.number, late.number)
    for n in range(60):
        cluster.put(b"%d:" % n + bytes(400))
    assert leader.host.replicas[1].log.first_index > late.host.replicas[1].last_index
    cluster.filter = None
    cluster.settle()
    assert late.host.replicas[1].snapshot_transfer.installed == 1


def test_snapshot_older_than_compacted_entries_prevents_start() -> None:
    journal, _ = Journal.open(SimDisk())
    with pytest.raises(LogDamaged, match="up to 50 were compacted"):
        Log(1, journal, RecoveredGroup(term=1, compacted_index=50), (10, 1))
    assert Log(1, journal, RecoveredGroup(term=1, compacted_index=50), (50, 1)).first_index == 50
