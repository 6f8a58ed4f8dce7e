"""The layout of a cluster: its nodes, the replicas of each group, and what the operator wants (level 5 and later).

The meta group stores the layout, and nodes pass it on to each other and to routers. It contains no secret.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from .admin.cluster import JoinTokenInfo, Waiting
from .errors import InvalidArgument
from .frames import decoder
from .limits import MOVE_PAUSE_MS_DEFAULT, SLOTS
from .messages import GroupRecord, NodeRecord

REPLICA_COUNTS: Final = (1, 3, 5)
"""The numbers of replicas that a group may have. An even number adds cost but no safety."""
META_REPLICAS_MAX: Final = 5

Number = Annotated[int, Meta(ge=0, lt=1 << 62)]
NodeState = Literal["joining", "active", "leaving"]


class NodeLayout(Struct, frozen=True):
    node: Number
    identity: str
    state: NodeState = "active"
    """A node is ``joining`` until it has its first replicas, and ``leaving`` until no group includes it."""
    zone: str = ""
    """The zone that the node has last reported. A node without one counts as a zone of its own."""


class Origin(Struct, frozen=True):
    """The genesis of a group that was added to a running cluster. It has no slots."""

    founders: dict[Number, str]
    """The first voters, each with the identity that its disk had."""
    version: Number
    """The version of the layout that added the group."""
    level: Number
    stamp: Number
    """The meta group's timestamp at that time."""


class GroupLayout(Struct, frozen=True):
    """The replicas of one group. A node is at most one of voter, newcomer and withdrawing."""

    group: Number
    voters: tuple[Number, ...]
    """The voters in the group's last recorded CONFIG entry, in ascending order. The group may have a newer entry."""
    index: Number = 0
    """The log index of that entry, or 0 for the genesis."""
    newcomers: dict[Number, Number] = {}
    """The nodes that should become voters, each with the first version of the layout that says so."""
    withdrawing: dict[Number, Number] = {}
    """The former newcomers that are no longer wanted, each with the first version of the layout that says so.

    They keep their replicas, because a late command can still make them voters.
    """
    outgoing: tuple[Number, ...] = ()
    """The voters that the controller has chosen to remove, once the newcomers have taken their places."""
    origin: Origin | None = None
    """The genesis, unless the cluster was formed with this group."""

    @property
    def wanted_voters(self) -> set[int]:
        """The voters that the group will have when the recorded changes are complete."""
        return {*self.voters, *self.newcomers}.difference(self.outgoing)

    def includes(self, node: int) -> bool:
        """Return whether the node should have a replica: it votes, is being added, or its addition is being undone."""
        return node in self.voters or node in self.newcomers or node in self.withdrawing


class Layout(Struct, frozen=True):
    version: Number
    """The version of the meta record in which the layout last changed, or 0 for the genesis."""
    replicas: Number
    """The number of voters that each lock group should have."""
    nodes: tuple[NodeLayout, ...]
    groups: tuple[GroupLayout, ...]
    """All groups in ascending order, beginning with the meta group."""
    last_node: Number = 0
    """The highest number that a node has ever had. No number is given twice."""
    leader_zone: str = ""
    """The zone or region in which leaders should be, or an empty string."""
    wanted_groups: Number = 0
    """The number of lock groups that should share the slots, or 0 if the slots stay as the cluster was formed."""
    pause_ms: Number = MOVE_PAUSE_MS_DEFAULT
    """The longest time for which a move refuses acquires in its slots."""
    end_old_claims: bool = False
    """Whether slots move although clients of release 0.4.0 have made claims."""

    @property
    def lock_groups(self) -> int:
        """The number of lock groups that should have slots. Groups with higher numbers are drained."""
        return self.wanted_groups or len(self.groups) - 1

    def wanted_slots(self, slots: Mapping[int, int]) -> dict[int, int]:
        """Return how many slots each lock group should have, given how many it has.

        The remainder of the division goes to the groups that have most, so that no slot moves needlessly.
        """
        if not self.wanted_groups:
            return {each.group: slots.get(each.group, 0) for each in self.groups[1:]}
        share, extra = divmod(SLOTS, self.wanted_groups)
        ranked = sorted(range(1, self.wanted_groups + 1), key=lambda group: -min(slots.get(group, 0), share + 1))
        drained = {each.group: 0 for each in self.groups[self.wanted_groups + 1 :]}
        return {group: share + (rank < extra) for rank, group in enumerate(ranked)} | drained

    @property
    def remaining_nodes(self) -> list[int]:
        """The numbers of the nodes that are not leaving."""
        return [each.node for each in self.nodes if each.state != "leaving"]

    def node(self, number: int) -> NodeLayout | None:
        return next((each for each in self.nodes if each.node == number), None)

    def node_by_identity(self, identity: str) -> NodeLayout | None:
        return next((each for each in self.nodes if each.identity == identity), None)

    def is_removed(self, node: int) -> bool:
        """Return whether the node has left the cluster. A higher number may belong to a node that has just joined."""
        return 0 < node <= self.last_node and self.node(node) is None

    def group(self, number: int) -> GroupLayout | None:
        return next((each for each in self.groups if each.group == number), None)


def check_replica_count(replicas: int) -> None:
    """Raise :class:`InvalidArgument` unless a lock group may have this number of replicas."""
    if replicas not in REPLICA_COUNTS:
        raise InvalidArgument(f"replicas must be 1, 3 or 5, got {replicas}")


def meta_replicas(nodes: int) -> int:
    """Return the number of voters that the meta group should have: the highest odd number that fits, up to five."""
    return min(nodes - (nodes + 1) % 2, META_REPLICAS_MAX)


def genesis_layout(nodes: Sequence[NodeRecord], groups: Sequence[GroupRecord]) -> Layout:
    """Return the layout of a cluster that has not changed since it was formed with these nodes and groups."""
    ordered = sorted(groups, key=lambda each: each.group)
    return Layout(
        0,
        max((len(each.members) for each in ordered[1:]), default=1),
        tuple(NodeLayout(each.node, each.identity) for each in nodes),
        tuple(GroupLayout(each.group, tuple(sorted(each.members))) for each in ordered),
        max((each.node for each in nodes), default=0),
    )


class ControllerView(Struct, frozen=True):
    """The state of the cluster in the controller's last round. The meta group's leader includes it in its status."""

    layout: Layout
    record_version: int
    """The version of the meta record. The view reflects all changes up to that version."""
    level: int
    """The level of the meta group."""
    up: tuple[int, ...]
    """The nodes that respond to the controller."""
    slow: tuple[int, ...]
    leaders: dict[int, int]
    """The leader of each group that has one."""
    waiting: tuple[Waiting, ...]
    """The groups whose voters or slots are not as wanted. An item about a node has group 0."""
    settled: bool
    """Whether nothing remains to be changed."""
    warnings: tuple[str, ...] = ()
    join_tokens: tuple[JoinTokenInfo, ...] = ()
    """The join tokens, some of which may have expired."""
    slots: dict[int, int] = {}
    """The number of slots of each group that has any."""
    moves: int = 0
    """The number of moves that the cluster has begun."""


decode_layout: Final = decoder(Layout)
