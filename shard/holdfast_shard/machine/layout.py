"""The layout in the meta machine: the operator's changes to it, and the records of the controller (level 5 and later).

A node deletes its replica when the layout no longer includes it. The rules here ensure that a voter is never left out,
even if the controller's commands to a group arrive late (``docs/internals/architecture.md``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from holdfast.protocol.changes import ClusterAction
from holdfast.protocol.errors import Conflict, InvalidArgument
from holdfast.protocol.frames import Status, decoder
from holdfast.protocol.layout import REPLICA_COUNTS, GroupLayout, Layout, Number, decode_layout, genesis_layout
from holdfast.protocol.messages import GroupRecord, MetaRecord

from .audit import View


class Committed(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """The record that a group has committed a CONFIG entry, which was planned on this ``version`` of the layout."""

    group: Number
    voters: tuple[Number, ...]
    index: Number
    version: Number


class Wanted(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The record of the voters that a group should have. Newcomers that are not among them begin to withdraw."""

    group: Number
    voters: tuple[Number, ...]


Record = Committed | Wanted


class Arrangement(msgspec.Struct, array_like=True, frozen=True):
    """The body of ARRANGE. All its records are applied or none, and only to the layout on which they were planned."""

    planned_on: Number
    records: tuple[Record, ...]


decode_arrangement: Final = decoder(Arrangement)


class LayoutState:
    def __init__(self, record: MetaRecord) -> None:
        self.current = genesis_layout(record.nodes, record.groups)

    def change(self, action: ClusterAction, version: int) -> tuple[str, View, View]:
        """Apply an operator's change. Return the target of its audit record, and the values before and after.

        If the layout changes, it gets this ``version``. Raises :class:`HoldfastError` if the change is rejected.
        """
        layout = self.current
        if action.replicas is None:
            return "cluster", {}, {}
        if action.replicas not in REPLICA_COUNTS:
            raise InvalidArgument(f"replicas must be 1, 3 or 5, got {action.replicas}")
        nodes = len(layout.staying)
        if action.replicas > nodes:
            raise Conflict(
                f"{action.replicas} replicas need at least {action.replicas} nodes, but the cluster has {nodes}: "
                f"add {action.replicas - nodes} more first"
            )
        self._adopt(replace(layout, replicas=action.replicas), version)
        return "cluster", {"replicas": layout.replicas}, {"replicas": action.replicas}

    def arrange(self, arrangement: Arrangement, version: int) -> Status:
        """Apply the controller's records. If the layout changes, it gets this ``version``."""
        layout = self.current
        if arrangement.planned_on != layout.version:
            return Status.STALE
        groups = {each.group: each for each in layout.groups}
        nodes, staying = {each.node for each in layout.nodes}, set(layout.staying)
        for record in arrangement.records:
            group = groups.get(record.group)
            if group is None or not record.voters or len(nodes.intersection(record.voters)) != len(record.voters):
                return Status.INVALID
            if isinstance(record, Committed) and record.index > group.index:
                groups[group.group] = _with_voters(group, record)
            elif isinstance(record, Wanted) and staying.issuperset(set(record.voters) - set(group.voters)):
                groups[group.group] = _with_wanted(group, record.voters, version)
            else:
                return Status.INVALID
        self._adopt(replace(layout, groups=tuple(groups.values())), version)
        return Status.OK

    def _adopt(self, layout: Layout, version: int) -> None:
        if layout != self.current:
            self.current = replace(layout, version=version)

    def applied_to(self, record: MetaRecord) -> MetaRecord:
        """Return the cluster record with the version and the voters of the layout."""
        groups = tuple(GroupRecord(each.group, each.voters) for each in self.current.groups)
        return replace(record, version=self.current.version, groups=groups)

    def rows(self) -> list[object]:
        """Return the snapshot rows. There are none while the layout follows from the cluster record."""
        return [self.current] if self.current.version else []

    @classmethod
    def restored(cls, record: MetaRecord, rows: Sequence[bytes]) -> LayoutState:
        """Rebuild the state from the encoded results of :meth:`rows`. Raise ``ValueError`` if they are malformed."""
        state = cls(record)
        if rows:
            (row,) = rows
            state.current = decode_layout(row)
            if state.current.version > record.version:
                raise ValueError("the layout is newer than the cluster record")
        return state


def _with_voters(group: GroupLayout, config: Committed) -> GroupLayout:
    """Return the group after it has committed a CONFIG entry."""
    voters = config.voters
    return GroupLayout(
        group.group,
        tuple(sorted(voters)),
        config.index,
        {node: since for node, since in group.newcomers.items() if node not in voters},
        {node: since for node, since in group.withdrawing.items() if _may_be_promoted(node, since, config)},
        tuple(node for node in group.outgoing if node in voters),
    )


def _may_be_promoted(node: int, since: int, config: Committed) -> bool:
    """Return whether a late command can still promote a node that has been withdrawing since this version.

    A leader refuses commands that were planned on an earlier version than its CONFIG entry.
    """
    return node not in config.voters and config.version < since


def _with_wanted(group: GroupLayout, wanted: Sequence[int], version: int) -> GroupLayout:
    """Return the group with the newcomers and outgoing voters that lead to the ``wanted`` voters."""
    former = group.withdrawing | dict.fromkeys(group.newcomers, version)
    return replace(
        group,
        newcomers={node: group.newcomers.get(node, version) for node in sorted(wanted) if node not in group.voters},
        withdrawing={node: former[node] for node in sorted(former) if node not in wanted},
        outgoing=tuple(node for node in group.voters if node not in wanted),
    )
