"""Scenarios for taking, sending and installing snapshots, and for restarting from them."""

from __future__ import annotations

import zlib
from typing import Any

import msgspec

from holdfast_shard.raft.compaction import SnapshotTransfer
from holdfast_shard.raft.log import Log
from holdfast_shard.raft.messages import (
    Ack,
    SnapshotChunk,
    decode,
    encode,
)
from tests.shard.raft.cluster import Cluster, Node
from tests.shard.raft.regressions.rows import (
    GROUP,
    others,
    patch,
    replica,
    row,
)
from tests.shard.raft.schedules import SMALL

# Snapshots.


def _laggard(seed: int = 3) -> tuple[Cluster, Node, Node]:
    """Return a cluster, its leader, and a crashed follower whose missing entries the leader has compacted."""
    cluster = Cluster(3, seed=seed, config=SMALL)
    leader = cluster.elect()
    late = others(cluster, leader)[0]
    cluster.crash(late.number)
    for n in range(60):
        cluster.put(b"%d:" % n + bytes(400))
    assert replica(leader).log.first_index > replica(late).last_index
    return cluster, leader, late


def _damage(message: bytes) -> bytes:
    """Corrupt the snapshot chunks in a bundle, but keep their chunk checksums valid."""
    bundle = decode(message)
    parts: list[Any] = []
    for part in bundle.messages:
        if isinstance(part, SnapshotChunk):
            data = bytes([part.data[0] ^ 0xFF]) + part.data[1:]
            part = msgspec.structs.replace(part, data=data, chunk_crc=zlib.crc32(data))
        parts.append(part)
    return encode(msgspec.structs.replace(bundle, messages=parts))


def _install_unseen(self: SnapshotTransfer, incoming: Any) -> None:
    incoming.writer.abort()
    replica = self._replica
    replica.send(replica.leader, Ack(replica.group, replica.term, incoming.identity[0]))


@row(
    "a damaged snapshot is not acknowledged",
    patch(SnapshotTransfer, "verify", _install_unseen),
)
def damaged_snapshot_changes_nothing() -> None:
    cluster, leader, late = _laggard()
    cluster.start(late.number)
    last = replica(late).last_index
    send = cluster.send

    def corrupt(source: int, target: int, message: bytes) -> None:
        send(source, target, _damage(message) if target == late.number else message)

    cluster.send = corrupt  # type: ignore[method-assign]
    cluster.run(2.0)
    assert replica(late).snapshot_transfer.refused > 0
    assert replica(late).last_index == last
    assert replica(leader).replication.match(late.number) <= last
    cluster.send = send  # type: ignore[method-assign]
    cluster.settle()
    assert replica(late).snapshot_transfer.installed == 1


@row(
    "a damaged chunk is asked for again",
    patch(SnapshotTransfer, "is_chunk_valid", lambda self, message: True),
)
def damaged_chunk_is_repeated() -> None:
    cluster, _, late = _laggard()
    cluster.start(late.number)
    send = cluster.send
    damaged = 0

    def corrupt(source: int, target: int, message: bytes) -> None:
        nonlocal damaged
        bundle = decode(message)
        if target == late.number and damaged < 3:
            for part in bundle.messages:
                if isinstance(part, SnapshotChunk) and damaged < 3:
                    damaged += 1
                    part.data = bytes(len(part.data))
        send(source, target, encode(bundle))

    cluster.send = corrupt  # type: ignore[method-assign]
    cluster.settle()
    assert damaged == 3
    assert replica(late).snapshot_transfer.refused == 0


@row(
    "an older snapshot is not installed",
    patch(SnapshotTransfer, "is_stale", lambda self, message: False),
)
def older_snapshot_is_refused() -> None:
    cluster, leader, late = _laggard()
    cluster.start(late.number)
    cluster.settle()
    snapshot = replica(leader).compaction.snapshot
    assert snapshot is not None
    cluster.put(b"newer than the snapshot")
    cluster.settle()
    before = list(cluster.machine(late.number).rows)
    data = snapshot.read(0, snapshot.size)
    chunk = SnapshotChunk(
        GROUP, replica(leader).term, snapshot.index, snapshot.term, snapshot.size, snapshot.crc, 0,
        zlib.crc32(data), data,
    )  # fmt: skip
    replica(late).receive(leader.number, chunk, cluster.now)
    assert cluster.machine(late.number).rows == before
    cluster.run(0.5)
    cluster.put(b"goes on")
    cluster.settle()


def _cleared_unless_exact(self: Log, index: int, term: int) -> None:
    """Seed PySyncObj's bug: discard the journal unless it starts exactly at the snapshot's index."""
    first, last = self._journal.indices(self._group)
    if first == index:
        self.last_index = last


@row("a tail behind the snapshot survives a restart", patch(Log, "_align_with_snapshot", _cleared_unless_exact))
def kept_tail_survives_restart_of_all() -> None:
    cluster = Cluster(3, config=SMALL)
    for n in range(65):
        cluster.put(b"%d:" % n + bytes(400))
    cluster.settle()
    snapshot = replica(cluster.nodes[1]).compaction.snapshot
    assert snapshot is not None
    assert replica(cluster.nodes[1]).log.first_index < snapshot.index < replica(cluster.nodes[1]).last_index - 1
    for number in cluster.nodes:
        cluster.crash(number)
    for number in cluster.nodes:
        cluster.start(number)
    cluster.put(b"after", limit_s=20)
    cluster.settle()
    assert len(cluster.machine(1).payloads()) == 66


@row("the commit index starts at the snapshot's", patch(Log, "getRaftCommitIndex", lambda self: 1))
def commit_index_starts_at_the_snapshot() -> None:
    cluster = Cluster(3, config=SMALL)
    for n in range(60):
        cluster.put(b"%d:" % n + bytes(400))
    cluster.settle()
    cluster.crash(1)
    node = cluster.start(1)
    snapshot = replica(node).compaction.snapshot
    assert snapshot is not None
    assert replica(node).engine.commit_index == snapshot.index == replica(node).applied_index
