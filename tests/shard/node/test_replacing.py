"""Tests for replacing several lost disks, and disks of clusters whose layout has changed."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_common.protocol.layout import GroupLayout, Layout, NodeLayout
from holdfast_common.protocol.messages import NodeRecord
from holdfast_common.servers.address_book import Addresses, ReportedAddress
from holdfast_common.servers.formation import FormationError
from holdfast_shard.formation import (
    FORMATION_FILE,
    fill_directory,
    layout_version,
    load_directory,
    new_formation,
    note_layout_version,
    write_directory,
)
from holdfast_shard.node.cluster.members import MEMBERS_FILE, read_members, write_members
from holdfast_shard.raft.disk import RealDisk
from holdfast_shard.raft.disk_errors import DirectoryInUse
from holdfast_shard.raft.journal import Journal
from holdfast_shard.replacement import replace_node


class Directories:
    """The data directories of a cluster with one lock group."""

    def __init__(self, root: Path, nodes: int, replicas: int) -> None:
        self.root = root
        self.formation, *_ = new_formation([address(node) for node in range(1, nodes + 1)], 1, replicas, 0)
        for node in range(1, nodes + 1):
            write_directory(self.formation, node, self.path(node))

    def path(self, node: int | str) -> Path:
        return self.root / f"node-{node}"

    def disk(self, node: int) -> RealDisk:
        return RealDisk(self.path(node))

    def replace(self, node: int, *survivors: int | str) -> list[str]:
        """Move the node's directory to ``node-old``, replace it and return the warnings."""
        if self.path(node).exists():
            shutil.rmtree(self.path("old"), ignore_errors=True)
            self.path(node).rename(self.path("old"))
        warnings: list[str] = []
        replace_node(node, list(map(self.path, survivors)), self.path(node), warn=warnings.append)
        return warnings

    def swap_node_3_for_node_4(self) -> Addresses:
        """Write the files of a cluster of three nodes after node 4 has joined and node 3 has been removed."""
        nodes = [NodeLayout(record.node, record.identity) for record in self.formation.nodes[:2]]
        groups = (GroupLayout(0, (1, 2, 4), 20), GroupLayout(1, (1, 2, 4), 20))
        layout = Layout(9, 3, (*nodes, NodeLayout(4, "joined")), groups)
        addresses = Addresses({}, {node: address(node) for node in (1, 2, 4)}, 9, layout)
        fill_directory(self.disk(4), self.formation, 4, joined=NodeRecord(4, address(4), "joined"))
        for node in (1, 2, 4):
            write_members(self.disk(node), self.formation.cluster, addresses)
            note_layout_version(self.disk(node), layout.version)
        return addresses


def address(node: int) -> str:
    return f"127.0.0.1:{7100 + node}"


def test_two_lost_disks_of_five_are_replaced_one_after_the_other(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 5, 5)
    (warning,) = cluster.replace(4, 1, 2, 3)
    assert warning.startswith("nodes [5] were not among the directories")
    assert cluster.replace(5, 1, 2, 3, 4) == []
    formations = [load_directory(cluster.disk(node))[0] for node in range(1, 6)]
    assert formations[0].replaced.keys() == {4, 5}
    assert all(formation == formations[0] for formation in formations)


def test_missing_directories_are_refused_unless_each_group_keeps_a_majority(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 5, 3)
    before = (cluster.path(3) / FORMATION_FILE).read_bytes()
    with pytest.raises(FormationError, match=r"group 1 needs a majority of nodes \[1, 2, 3\].*of nodes \[2\] or"):
        cluster.replace(1, 3, 4, 5)
    assert not cluster.path(1).exists()
    assert (cluster.path(3) / FORMATION_FILE).read_bytes() == before


def test_replacement_that_has_not_caught_up_does_not_count_towards_the_majority(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 5, 5)
    cluster.replace(5, 1, 2, 3, 4)
    with pytest.raises(FormationError, match=r"only nodes \[1, 2\] would have its data"):
        cluster.replace(4, 1, 2, 5)


def test_node_with_the_only_replica_of_a_group_is_replaced_with_a_warning(tmp_path: Path) -> None:
    (warning,) = Directories(tmp_path, 3, 1).replace(1, 2, 3)
    assert warning.startswith("group 1 needs a majority of nodes [1]")
    assert "restore" in warning


def test_directory_that_was_left_out_learns_the_new_identity_from_the_next_run(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 5, 5)
    cluster.replace(4, 1, 2, 3)
    cluster.replace(3, 5, 1, 2, 4)
    assert load_directory(cluster.disk(5))[0].replaced == load_directory(cluster.disk(4))[0].replaced
    assert load_directory(cluster.disk(5))[0].replaced.keys() == {3, 4}


def test_directory_that_has_been_replaced_is_refused_as_a_survivor(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 5, 5)
    cluster.replace(4, 1, 2, 3, 5)
    cluster.path("old").rename(cluster.path("stale"))
    with pytest.raises(FormationError, match="node-stale seems to have been replaced"):
        cluster.replace(5, "stale", 1, 2, 3)


def test_directory_of_the_lost_node_is_refused_as_a_survivor(tmp_path: Path) -> None:
    with pytest.raises(FormationError, match="node-old belongs to node 2"):
        Directories(tmp_path, 3, 3).replace(2, 1, "old", 3)


def test_running_survivor_is_refused_and_a_repeated_one_is_not(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    with closing(cluster.disk(3)) as running:
        running.lock()
        with pytest.raises(DirectoryInUse, match="node-3"):
            cluster.replace(2, 1, 3)
    assert cluster.replace(2, 1, 3, 3) == []


def test_node_that_joined_later_is_replaced(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    cluster.swap_node_3_for_node_4()
    assert cluster.replace(4, 1, 2) == []
    record = load_directory(cluster.disk(4))[1]
    assert record == NodeRecord(4, address(4), load_directory(cluster.disk(1))[0].replaced[4])
    assert layout_version(cluster.disk(4)) == 9


def test_first_node_of_a_changed_cluster_never_returns_to_the_genesis(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    cluster.swap_node_3_for_node_4()
    cluster.replace(1, 2, 4)
    journal, recovered = Journal.open(cluster.disk(1))
    journal.close()
    assert [group for group, stored in recovered.items() if stored.tombstone] == [0, 1]


def test_removed_node_is_neither_replaced_nor_a_survivor(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    cluster.swap_node_3_for_node_4()
    with pytest.raises(FormationError, match="node 3, which has been removed"):
        cluster.replace(4, 1, 2, 3)
    with pytest.raises(FormationError, match=r"has no node 3; its nodes are \[1, 2, 4\]"):
        cluster.replace(3, 1, 2)


def test_replacement_gets_the_newest_members_that_any_survivor_can_read(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    moved = replace(cluster.swap_node_3_for_node_4(), reported={2: ReportedAddress("127.0.0.1:9000", 5)})
    (cluster.path(1) / MEMBERS_FILE).write_bytes(b"damaged")
    write_members(cluster.disk(2), cluster.formation.cluster, moved)
    cluster.replace(4, 1, 2)
    assert read_members(cluster.disk(4), cluster.formation.cluster) == moved


def test_changed_cluster_without_a_current_members_file_is_refused(tmp_path: Path) -> None:
    cluster = Directories(tmp_path, 3, 3)
    cluster.swap_node_3_for_node_4()
    for node in (1, 2):
        (cluster.path(node) / MEMBERS_FILE).unlink()
    with pytest.raises(FormationError, match="start the surviving nodes"):
        cluster.replace(3, 1, 2)


@pytest.mark.parametrize("lost", [1, 2])
def test_replacement_of_one_process_includes_its_siblings(tmp_path: Path, lost: int) -> None:
    directories = Directories(tmp_path, nodes=3, replicas=3)
    data = directories.path(1)
    paths = {1: data, 2: directories.path(2).rename(data / "process-2")}
    for file in filter(Path.is_file, list(paths[lost].iterdir())):
        file.unlink()
    warnings: list[str] = []
    identity = replace_node(lost, [data, directories.path(3)], paths[lost], warn=warnings.append)
    assert not warnings
    for path in (*paths.values(), directories.path(3)):
        formation, _ = load_directory(RealDisk(path))
        assert (formation.replaced, formation.version) == ({lost: identity}, 4)
        assert json.loads((path / FORMATION_FILE).read_text())["version"] == (5 if path == data else 4)
