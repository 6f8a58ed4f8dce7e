"""Directories of a formed cluster that first run long after they were written."""

import logging

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.changes import CreateJoinToken
from holdfast_common.protocol.layout import genesis_layout
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE, JOURNAL_MARKER_FILE, fill_directory, new_formation
from holdfast_shard.node.cluster.late_start import LATE_AFTER_S, LATE_MARKER_FILE, LateStart, note_late_start
from holdfast_shard.node.cluster.old_copies import OldCopy
from tests.simulation.disk import SimDisk
from tests.support.polling import until

from .test_old_copies import Cluster, numbers_on

LATE_S = LATE_AFTER_S + 1
IDLE_WRITES = 2
"""The write number of a node that has only started."""
FORMATION = new_formation(["a:1", "b:1", "c:1"], 1, 3, 0).formation


@pytest.fixture
async def cluster():
    cluster = Cluster()
    yield cluster
    await cluster.stop(*cluster.nodes)


async def provision(cluster, *numbers, now_s=LATE_S):
    for number in numbers:
        disk = cluster.disks[number] = SimDisk()
        fill_directory(disk, cluster.formation, number)
        note_late_start(disk, now_s)
        await cluster.start(number)


def votes(node):
    return any(replica.may_vote for replica in node.engine.host.replicas.values())


async def test_late_majority_votes_only_after_hearing_from_every_founder(cluster, caplog):
    caplog.set_level(logging.WARNING)
    await provision(cluster, 1, 2)
    await cluster.stop(1)
    note_late_start(cluster.disks[1], LATE_S)
    await cluster.start(1)
    missing = f"the node waits for node 3 at {cluster.formation.node(3).address}"
    await until(lambda: all(node.peers.connections for node in cluster.nodes.values()))
    assert not any(map(votes, cluster.nodes.values()))
    assert await cluster.nodes[1].why_unready() == missing
    assert any("node 3 at" in getattr(record, "why", "") for record in caplog.records)

    await provision(cluster, 3)
    await until(lambda: all(votes(node) and cluster.has_applied(number) for number, node in cluster.nodes.items()))
    assert not any(disk.exists(LATE_MARKER_FILE) for disk in cluster.disks.values())


async def test_founder_that_kept_its_disk_stops_copies_of_a_cluster_that_has_just_begun(cluster):
    await provision(cluster, 1, 2, 3, now_s=0)
    await until(lambda: all(map(cluster.has_applied, cluster.nodes)))
    identities = [cluster.formation.node(number).identity for number in (1, 2)]
    await until(lambda: all(numbers_on(cluster.disks[3]).is_behind(each, IDLE_WRITES) for each in identities))
    await cluster.stop(1, 2, 3)

    await provision(cluster, 1, 2)
    await cluster.start(3)
    await until(lambda: cluster.serving[1].done() and cluster.serving[2].done())
    assert [type(cluster.serving[number].exception()) for number in (1, 2)] == [OldCopy, OldCopy]


@pytest.mark.parametrize(
    ("changes", "fresh", "now_s", "is_late"),
    [
        ({}, False, LATE_AFTER_S, False),
        ({}, False, LATE_S, True),
        ({}, False, -LATE_S, True),
        ({}, True, LATE_S, False),
        ({"join_tokens": (CreateJoinToken("0" * 12, bytes(32), None),)}, False, LATE_S, False),
        ({"restored_ms": 9_000_000}, False, 9_001, False),
        ({"restored_ms": 9_000_000}, False, 9_000 + LATE_S, True),
    ],
    ids=["in time", "late", "wrong clock", "replacement", "founded by init", "just restored", "restored long ago"],
)
def test_only_a_late_directory_that_may_be_a_copy_is_marked(changes, fresh, now_s, is_late):
    disk = SimDisk()
    fill_directory(disk, replace(FORMATION, **changes), 1)
    if fresh:
        disk.write_atomic(CATCHING_UP_MARKER_FILE, b"")
    note_late_start(disk, now_s)
    assert disk.exists(LATE_MARKER_FILE) == is_late


def test_directory_that_has_run_is_not_marked():
    disk = SimDisk()
    fill_directory(disk, FORMATION, 1)
    disk.write_atomic(JOURNAL_MARKER_FILE, b"")
    note_late_start(disk, LATE_S)
    assert not disk.exists(LATE_MARKER_FILE)


def test_removed_founder_is_not_awaited():
    disk, layout = SimDisk(), genesis_layout(FORMATION.nodes, FORMATION.groups)
    disk.write_atomic(LATE_MARKER_FILE, b"")
    late = LateStart(FORMATION, 1, disk, [], lambda: replace(layout, nodes=layout.nodes[:2]))
    assert late.why_waiting() == "the node waits for node 2 at b:1"
