"""The layout of a cluster: its nodes, pools and replicas, and what the operator wants (level 5 and later).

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
from .messages import META_GROUP, GroupRecord, NodeRecord
from .tenants import DEFAULT_POOL, DEFAULT_POOL_NAME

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


class Origin(Struct, frozen=True, omit_defaults=True):
    """The genesis of a group that was added to a running cluster. ``Layout.first_slots`` has its slots."""

    founders: dict[Number, str]
    """The first voters, each with the identity that its disk had."""
    version: Number
    """The version of the layout that added the group."""
    level: Number
    stamp: Number
    """The meta group's timestamp at that time."""
    restore_guards: tuple[int, int, int] | None = None
    """In a restored cluster, how long the group stays closed, and its gate and window floors."""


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


class PoolLayout(Struct, frozen=True):
    """A set of shard groups that share all slots for the tenants of the pool (level 6 and later)."""

    number: Number
    name: str
    groups: tuple[Number, ...]
    """The groups in ascending order. New groups are appended, and none is ever removed."""
    wanted_groups: Number
    """The number of groups that should share the slots, or 0 if the slots stay as the cluster was formed."""
    leader_zone: str = ""
    """The zone or region in which the pool's leaders should be, or an empty string."""
    first_positions: bytes = b""
    """For each slot, the position in ``groups`` of its first owner. It is set with the first group of an added pool and
    never changes, so that a late founder writes the same first snapshot as the others."""

    @property
    def size(self) -> int:
        """The number of groups that should have slots."""
        return self.wanted_groups or len(self.groups)

    @property
    def drained_groups(self) -> tuple[int, ...]:
        """The groups that should have no slots."""
        return self.groups[self.size :]

    @property
    def is_founded(self) -> bool:
        """Whether all first groups have been added, so that each slot has an owner."""
        return self.number == DEFAULT_POOL or len(self.groups) > max(self.first_positions, default=SLOTS)


class Layout(Struct, frozen=True):
    version: Number
    """The version of the meta record in which the layout last changed, or 0 for the genesis."""
    replicas: Number
    """The number of voters that each shard group should have."""
    nodes: tuple[NodeLayout, ...]
    groups: tuple[GroupLayout, ...]
    """All groups in ascending order, beginning with the meta group."""
    last_node: Number = 0
    """The highest number that a node has ever had. No number is given twice."""
    leader_zone: str = ""
    """The zone or region in which the leaders of the default pool and the meta group should be, or an empty string."""
    wanted_groups: Number = 0
    """The default pool's ``PoolLayout.wanted_groups``."""
    pause_ms: Number = MOVE_PAUSE_MS_DEFAULT
    """The longest time for which a move refuses acquires in its slots."""
    end_old_claims: bool = False
    """Whether slots move although clients of release 0.4.0 have made claims."""
    added_pools: tuple[PoolLayout, ...] = ()
    """The pools other than the default pool, in order of number."""
    new_tenant_pool: Number = DEFAULT_POOL
    """The number of the pool for new tenants that name none."""

    @property
    def pools(self) -> tuple[PoolLayout, ...]:
        """All pools, each at the index of its number. Each access builds the default pool."""
        others = {META_GROUP, *(group for pool in self.added_pools for group in pool.groups)}
        groups = tuple(each.group for each in self.groups if each.group not in others)
        default = PoolLayout(DEFAULT_POOL, DEFAULT_POOL_NAME, groups, self.wanted_groups, self.leader_zone)
        return default, *self.added_pools

    def pool_by_name(self, name: str) -> PoolLayout | None:
        return next((each for each in self.pools if each.name == name), None)

    def pools_by_group(self) -> dict[int, PoolLayout]:
        """Return the pool of each shard group."""
        return {group: pool for pool in self.pools for group in pool.groups}

    def missing_groups(self) -> dict[int, PoolLayout]:
        """Return the groups that have yet to be added, in that order, each with its pool. New pools come first."""
        pools = sorted(self.pools, key=lambda pool: pool.is_founded)
        return dict(enumerate((pool for pool in pools for _ in range(pool.size - len(pool.groups))), len(self.groups)))

    def planned_groups(self, pool: PoolLayout) -> list[int]:
        """Return the groups that should share a pool's slots, including those that have yet to be added."""
        missing = self.missing_groups().items() if pool.size > len(pool.groups) else ()
        return [*pool.groups[: pool.size], *(group for group, each in missing if each.number == pool.number)]

    def first_slots(self, group: int) -> tuple[int, ...]:
        """Return the slots with which an added group begins. Only the first groups of a pool have any."""
        pool = self.pools_by_group()[group]
        position = pool.groups.index(group)
        return tuple(slot for slot, owner in enumerate(pool.first_positions) if owner == position)

    @property
    def lock_groups(self) -> int:
        """The number of groups of the default pool that should have slots."""
        return self.pools[DEFAULT_POOL].size

    def wanted_slots(self, slots: Mapping[int, int], pool: PoolLayout | None = None) -> dict[int, int]:
        """Return how many slots each group of ``pool`` or of all pools should have, given how many it has."""
        if pool is None:
            return {group: count for each in self.pools for group, count in self.wanted_slots(slots, each).items()}
        if not pool.wanted_groups:
            return {group: slots.get(group, 0) for group in pool.groups}
        return even_slots(self.planned_groups(pool), slots) | dict.fromkeys(pool.drained_groups, 0)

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


def even_slots(groups: Sequence[int], slots: Mapping[int, int]) -> dict[int, int]:
    """Divide all slots among the groups. The remainder goes to those that have most, so that none moves needlessly."""
    share, extra = divmod(SLOTS, len(groups))
    ranked = sorted(groups, key=lambda group: -min(slots.get(group, 0), share + 1))
    return {group: share + (rank < extra) for rank, group in enumerate(ranked)}


def slots_due_to_leave(slots: int, wanted: int) -> int:
    """Return how many slots a group must give up before it is settled. A drained group may keep its last one."""
    return max(slots - max(wanted, 1), 0)


def check_replica_count(replicas: int) -> None:
    """Raise :class:`InvalidArgument` unless a shard group may have this number of replicas."""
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
    stragglers: dict[int, int] = {}
    """The number of stragglers in each shard group whose leader has reported."""
    oversized: dict[int, tuple[int, ...]] = {}
    """The numbers of some tenants whose marks are too large to leave a group, for each group that has such marks."""


decode_layout: Final = decoder(Layout)
