"""Write data directories as ``holdfast node replace`` did up to 0.12.0, because nodes must still run from them.

The node keeps its number and gets a new identity. Its replicas do not vote until they have caught up. Otherwise they
could help elect a node that lacks a committed log entry, if that entry was stored only on the lost disk and on one
other node. So any minority of a group's disks can be replaced, with one run for each.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from operator import attrgetter
from pathlib import Path

import msgspec

from holdfast_common.protocol.layout import GroupLayout, genesis_layout
from holdfast_common.protocol.messages import NodeRecord
from holdfast_common.servers.address_book import AddressBook
from holdfast_common.servers.formation import FormationError
from holdfast_shard.formation import (
    CATCHING_UP_MARKER_FILE,
    Formation,
    caught_up_groups,
    create_directory,
    fill_directory,
    layout_version,
    load_directory,
    node_directories,
    note_layout_version,
    open_directory,
    overwrite_formation,
)
from holdfast_shard.node.cluster.members import MEMBERS_FILE, read_members, write_members
from holdfast_shard.raft.disk import Disk
from holdfast_shard.raft.journal import Journal


class Replacement:
    """The replacement of ``node``, as checked against the directories of the surviving nodes.

    The constructor writes nothing, and raises :class:`FormationError` if the replacement is not possible.
    """

    def __init__(self, node: int, survivors: Sequence[Disk], identity: str) -> None:
        self._node = node
        self._survivors = survivors
        loaded = [load_directory(disk) for disk in survivors]
        if not loaded:
            raise FormationError("specify the data directories of the surviving nodes")
        formations = [formation for formation, _ in loaded]
        clusters = {formation.cluster for formation in formations}
        if len(clusters) != 1:
            raise FormationError(f"the directories belong to different clusters: {', '.join(sorted(clusters))}")
        # An interrupted upgrade may have reached only some nodes, so use the highest required level.
        newest = max(formations, key=attrgetter("requires"))
        replaced = {number: name for formation in formations for number, name in formation.replaced.items()}
        self.formation = msgspec.structs.replace(newest, replaced={**replaced, node: identity})
        """The formation in which the node has its new identity. Every node must store it."""
        self._address_book = _newest_members(newest, survivors)
        self._layout = self._address_book.layout or genesis_layout(newest.nodes, newest.groups)
        self._check_layout()
        self._disks: dict[int, Disk] = {}
        for disk, (_, record) in zip(survivors, loaded, strict=True):
            self._check_survivor(disk, record, formations)
            self._disks[record.node] = disk
        self._absent_nodes = sorted({each.node for each in self._layout.nodes} - {node, *self._disks})
        self._check_majorities()

    def _check_layout(self) -> None:
        for disk in self._survivors:
            if layout_version(disk) > self._layout.version:
                raise FormationError(
                    f"{disk.place}/{MEMBERS_FILE} is missing, damaged or outdated, and no other directory has a newer "
                    "one: start the surviving nodes, so that they write it again, stop them, and repeat the command"
                )
        if self._layout.node(self._node) is None:
            numbers = [each.node for each in self._layout.nodes]
            raise FormationError(f"cluster {self.formation.cluster} has no node {self._node}; its nodes are {numbers}")

    def _check_survivor(self, disk: Disk, record: NodeRecord, formations: Iterable[Formation]) -> None:
        number = record.node
        if number == self._node:
            raise FormationError(
                f"the directories must be those of the surviving nodes, but {disk.place} belongs to node {number}"
            )
        if self._layout.node(number) is None:
            raise FormationError(f"{disk.place} belongs to node {number}, which has been removed: leave it out")
        if any(formation.replaced.get(number, record.identity) != record.identity for formation in formations):
            raise FormationError(
                f"another directory has a different identity for node {number}, so {disk.place} seems to have been "
                "replaced: specify the directory that replaced it, or leave it out"
            )

    def _check_majorities(self) -> None:
        """Refuse if directories are missing and a group would be unable to elect a leader.

        With the directories of all other nodes, such a group is lost in any case, and the other groups can still use
        the node.
        """
        lost = {self._node, *self._absent_nodes}
        groups = [each for each in self._layout.groups if lost.intersection(each.voters)]
        stuck = [each for each in groups if 2 * len(self._able_to_vote(each)) <= len(each.voters)]
        if stuck and self._absent_nodes:
            raise FormationError(f"group {stuck[0].group} needs the directories of nodes {self._absent_nodes}")

    def _able_to_vote(self, group: GroupLayout) -> list[int]:
        """Return the surviving voters of a group, without earlier replacements that have not caught up in it."""
        disks = {node: self._disks[node] for node in group.voters if node in self._disks}
        return [
            node
            for node, disk in disks.items()
            if not disk.exists(CATCHING_UP_MARKER_FILE) or group.group in caught_up_groups(disk)
        ]

    def fill(self, disk: Disk) -> None:
        """Write the node's new data directory."""
        identity = self.formation.replaced[self._node]
        if any(survivor.exists(MEMBERS_FILE) for survivor in self._survivors):
            # The addresses in the formation may all be obsolete.
            write_members(disk, self.formation.cluster, self._address_book.addresses)
        if self._layout.version:
            note_layout_version(disk, self._layout.version)
            self.write_tombstones(disk)
        joined = None
        if all(record.node != self._node for record in self.formation.nodes):
            joined = NodeRecord(self._node, self._address_book.address_of(self._node), identity)
        disk.write_atomic(CATCHING_UP_MARKER_FILE, b"")
        fill_directory(disk, self.formation, self._node, joined=joined)

    def write_tombstones(self, disk: Disk) -> None:
        """Write a tombstone for each replica that the node had in the genesis, so that all replicas wait for snapshots.

        The lost disk may have had such a tombstone. Without it, the replica would start with an empty log and a list of
        voters that its group may have left behind long ago.
        """
        journal, _ = Journal.open(disk)
        with closing(journal):
            for group in self.formation.members_of(self._node):
                journal.append_tombstone(group, 0, 0)
            journal.flush()
            journal.sync()

    def update_survivors(self) -> None:
        """Write the new identity to the surviving directories."""
        for disk in self._survivors:
            overwrite_formation(disk, self.formation)


def _newest_members(formation: Formation, disks: Iterable[Disk]) -> AddressBook:
    """Return the newest addresses and the newest layout that the formation or any readable ``members.json`` has."""
    book = AddressBook(lambda moved: None)
    book.merge_meta_addresses({record.node: record.address for record in formation.nodes}, 0)
    for disk in disks:
        with suppress(ValueError):
            book.merge(read_members(disk, formation.cluster))
    return book


def replace_node(node: int, survivors: Sequence[Path], target: Path) -> str:
    """Create a replacement data directory for ``node``, write its new identity to the survivors, and return it."""
    identity = secrets.token_hex(16)
    with ExitStack() as stack:
        disks = [stack.enter_context(closing(open_directory(path))) for path in node_directories(survivors)]
        replacement = Replacement(node, disks, identity)
        for disk in disks:
            disk.lock()
        replacement.fill(stack.enter_context(closing(create_directory(target))))
        replacement.update_survivors()
    return identity
