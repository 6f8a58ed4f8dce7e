"""The layout in the meta machine: the operator's changes, joining nodes, and the controller's records (level 5 and up).

A node deletes its replica when the layout no longer includes it. The rules here ensure that a voter is never left out,
even if the controller's commands to a group arrive late (``docs/internals/controller.md``).

Log entries or snapshots store the structs of this module by position. Any change to their fields needs a new level.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from holdfast_common.protocol.changes import (
    CreateJoinToken,
    CreatePool,
    LayoutAction,
    RemoveNode,
    RevokeJoinToken,
    SetCluster,
    SetClusterWithPools,
    SetClusterWithSplits,
)
from holdfast_common.protocol.errors import Conflict, InvalidArgument, NotFound
from holdfast_common.protocol.frames import Status, decoder
from holdfast_common.protocol.layout import (
    GroupLayout,
    Layout,
    NodeLayout,
    NodeState,
    Number,
    Origin,
    PoolLayout,
    check_replica_count,
    decode_layout,
    genesis_layout,
)
from holdfast_common.protocol.limits import MOVE_PAUSE_MS_MAX, NODES_MAX, SLOTS
from holdfast_common.protocol.messages import GroupRecord, MetaRecord, NodeRecord
from holdfast_common.protocol.tenants import DEFAULT_POOL
from holdfast_common.protocol.zones import is_zone, nodes_in_zone, zone_rule
from holdfast_shard.machine.records import NEVER_RESTORED, Restored

from .audit import AuditFields
from .joins import IDENTITY, Join, JoinTokens, decode_join_tokens
from .pools import find_founded_pool, pool_records, with_group, with_new_pool, with_pool
from .slot_moves import MoveLog, decode_move_log

ZONES_NAMED_MAX: Final = 20
ORIGIN_INDEX: Final = 2
"""The log index of an added group's first snapshot, and of the list of voters in it."""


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


class Joined(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The record that a joining node is up, and votes in all groups that want it."""

    node: Number


class Zoned(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The record of the zone that a node reports."""

    node: Number
    zone: str


class Added(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """The record of a new shard group, which must be the first of ``Layout.missing_groups``."""

    group: Number
    founders: dict[Number, str]
    """The first voters, each with the identity that it has reported."""
    first_positions: bytes = b""
    """The ``PoolLayout.first_positions`` of an added pool whose first group this is."""


Record = Committed | Wanted | Joined | Zoned | Added


class Arrangement(msgspec.Struct, array_like=True, frozen=True):
    """The body of ARRANGE. All its records are applied or none, and only to the layout on which they were planned."""

    planned_on: Number
    records: tuple[Record, ...]


decode_arrangement: Final = decoder(Arrangement)
_decode_time: Final = decoder(int)
_decode_guards: Final = decoder(Restored)


class LayoutState:
    """The layout, the join tokens, the open move, the time of the last backup and the guards of a restore.

    A method that changes the layout gives it the ``version`` that it receives.
    """

    def __init__(self, record: MetaRecord, tokens: Sequence[CreateJoinToken] = ()) -> None:
        self.current = genesis_layout(record.nodes, record.groups)
        self.tokens = JoinTokens(tokens)
        self.moves = MoveLog()
        self.backed_up_ms = 0
        self.restore_guards = NEVER_RESTORED
        """The guards that added groups get, because the first groups of a pool import their slots from no other."""

    def for_restored_cluster(self, record: MetaRecord, tokens: Sequence[CreateJoinToken] = ()) -> LayoutState:
        """Return the state of a restored cluster. It keeps the pools and the settings for slots, but no zones."""
        state, old = LayoutState(record, tokens), self.current
        layout = replace(
            state.current,
            wanted_groups=old.wanted_groups,
            pause_ms=old.pause_ms,
            end_old_claims=old.end_old_claims,
            added_pools=tuple(replace(pool, leader_zone="") for pool in old.added_pools),
            new_tenant_pool=old.new_tenant_pool,
        )
        state._set_layout(layout, record.version)
        return state

    # The operator's changes.

    def change(self, action: LayoutAction, version: int, now_ms: int) -> tuple[str, AuditFields, AuditFields]:
        """Apply a change. Return the target of its audit record, and the values before and after it.

        The values differ if the join tokens have changed. Raises :class:`HoldfastError` if the change is rejected.
        """
        match action:
            case SetCluster():
                return self._set_cluster(action, version)
            case CreatePool():
                return f"pool {action.name}", {}, self._create_pool(action, version)
            case RemoveNode():
                return f"node {action.node}", *self._remove_node(action, version)
            case CreateJoinToken():
                return f"token {action.id}", {}, self.tokens.create(action, now_ms)
            case RevokeJoinToken():
                return f"token {action.id}", self.tokens.revoke(action.id), {}

    def _set_cluster(self, action: SetCluster, version: int) -> tuple[str, AuditFields, AuditFields]:
        layout, pool = self.current, self.current.pools[DEFAULT_POOL]
        if isinstance(action, SetClusterWithPools):
            if action.pool is not None:
                pool = find_founded_pool(layout, action.pool)
            if action.new_tenant_pool is not None:
                layout = replace(layout, new_tenant_pool=find_founded_pool(layout, action.new_tenant_pool).number)
        if action.replicas is not None:
            _check_replicas(layout, action.replicas)
            layout = replace(layout, replicas=action.replicas)
        if action.leader_zone is not None:
            _check_leader_zone(layout, action.leader_zone)
            pool = replace(pool, leader_zone=action.leader_zone)
        if action.groups is not None:
            _check_range("groups", action.groups, SLOTS)
            pool = replace(pool, wanted_groups=action.groups)
        if action.pause_ms is not None:
            _check_range("pause_ms", action.pause_ms, MOVE_PAUSE_MS_MAX)
            layout = replace(layout, pause_ms=action.pause_ms)
        if action.end_old_claims is not None or action.groups is not None:
            layout = replace(layout, end_old_claims=bool(action.end_old_claims))
        before = _audit_view(self.current, pool.number, action)
        self._set_layout(with_pool(layout, pool), version)
        if isinstance(action, SetClusterWithSplits):  # It changes the slot table, even if it repeats an earlier change.
            self.current = replace(self.current, version=version)
        target = "cluster" if pool.number == DEFAULT_POOL else f"pool {pool.name}"
        return target, before, _audit_view(self.current, pool.number, action)

    def _create_pool(self, action: CreatePool, version: int) -> AuditFields:
        layout = with_new_pool(self.current, action.name, action.groups, action.leader_zone)
        _check_leader_zone(layout, action.leader_zone)
        self._set_layout(layout, version)
        return {"groups": action.groups, "leader_zone": action.leader_zone}

    def pool_for_tenant(self, name: str | None) -> PoolLayout:
        """Return the pool of a new tenant that names this pool or none. Raise :class:`HoldfastError` if it is unknown
        or not founded."""
        layout = self.current
        return layout.pools[layout.new_tenant_pool] if name is None else find_founded_pool(layout, name)

    def _remove_node(self, action: RemoveNode, version: int) -> tuple[AuditFields, AuditFields]:
        layout, number = self.current, action.node
        node = layout.node(number)
        if node is None and not layout.is_removed(number):
            raise NotFound(f"there is no node {number}: 'holdfast cluster show' lists the nodes")
        if node is None and action.cancel:
            raise Conflict(f"node {number} has already been removed: erase its data directory and let it join again")
        if node is None or (node.state == "leaving") != action.cancel:
            return {}, {}
        if action.cancel:
            self._set_layout(_with_removal_cancelled(layout, number), version)
            return {"state": "leaving"}, {"state": "active"}
        if len(layout.remaining_nodes) <= layout.replicas:
            hint = ", or lower the number with 'holdfast cluster set --replicas'" if layout.replicas > 1 else ""
            raise Conflict(
                f"without node {number}, the cluster would have fewer nodes ({len(layout.remaining_nodes) - 1}) than "
                "replicas "
                f"({layout.replicas}): let another node join first{hint}"
            )
        self._set_layout(_with_state(layout, {number}, "leaving"), version)
        return {"state": node.state}, {"state": "leaving"}

    # Joining.

    def check_join(self, join: Join, nodes: Sequence[NodeRecord]) -> list[int]:
        """Return the nodes that the new node replaces, or raise :class:`HoldfastError` if it may not join.

        ``nodes`` are those of the cluster record. A node that already has a number needs a valid token too, because
        identities are not secret.
        """
        self.tokens.check(join)
        if IDENTITY.fullmatch(join.identity) is None:
            raise InvalidArgument("a node's identity must be 1 to 64 letters, digits and hyphens")
        if not is_zone(join.zone):
            raise InvalidArgument(zone_rule("a node's zone"))
        if self.current.node_by_identity(join.identity) is not None:
            return []
        owners = [each.node for each in nodes if each.address == join.address]
        staying = [node for node in owners if node in self.current.remaining_nodes]
        for node in staying:
            if node not in join.down:
                raise Conflict(
                    f"node {node} is running at {join.address}: advertise another address, or stop that node to "
                    "replace it"
                )
        if len(self.current.remaining_nodes) >= NODES_MAX and not staying:
            raise Conflict(f"the cluster already has {NODES_MAX} nodes: remove one first")
        return staying

    def join(self, join: Join, replaced: Collection[int], version: int) -> int:
        """Add a node that has passed :meth:`check_join`, and return its number."""
        layout = _with_state(self.current, replaced, "leaving")
        node = NodeLayout(layout.last_node + 1, join.identity, "joining", join.zone)
        self._set_layout(replace(layout, nodes=(*layout.nodes, node), last_node=node.node), version)
        return node.node

    # The controller's records.

    def arrange(self, arrangement: Arrangement, version: int, level: int, stamp: int, clock_ms: int = 0) -> Status:
        """Apply the records. ``level``, ``stamp`` and ``clock_ms`` are the meta group's, and concern added groups."""
        layout = self.current
        if arrangement.planned_on != layout.version:
            return Status.STALE
        nodes, groups = {each.node: each for each in layout.nodes}, {each.group: each for each in layout.groups}
        for record in arrangement.records:
            if isinstance(record, Joined | Zoned):
                is_valid = _apply_node_record(nodes, record)
            elif isinstance(record, Added):
                origin = Origin(record.founders, version, level, stamp, self._guards_at(clock_ms))
                grown = _add_group(groups, layout, record, origin)
                layout, is_valid = grown or layout, grown is not None
            else:
                is_valid = _apply_group_record(groups, nodes, record, version)
            if not is_valid:
                return Status.INVALID
        self._set_layout(replace(layout, nodes=tuple(nodes.values()), groups=tuple(groups.values())), version)
        return Status.OK

    def _guards_at(self, clock_ms: int) -> tuple[int, int, int] | None:
        """Return the guards of a restore for a group whose own clock starts now."""
        guards = self.restore_guards
        if guards == NEVER_RESTORED:
            return None
        return max(guards.closed_until - clock_ms, 0), guards.gate_floor, guards.window_floor

    def _set_layout(self, layout: Layout, version: int) -> None:
        """Make this the current layout, without the nodes that have finished leaving."""
        nodes = tuple(each for each in layout.nodes if not _has_left(each, layout))
        if layout != self.current:
            self.current = replace(layout, version=version, nodes=nodes)

    def applied_to(self, record: MetaRecord) -> MetaRecord:
        """Return the cluster record with the version, voters and pools of the layout, and without removed nodes."""
        layout = self.current
        numbers = {each.node for each in layout.nodes}
        return replace(
            record,
            version=layout.version,
            nodes=tuple(each for each in record.nodes if each.node in numbers),
            groups=tuple(GroupRecord(each.group, each.voters) for each in layout.groups),
            added_pools=pool_records(layout, record.added_pools),
        )

    # Snapshots.

    def rows(self) -> list[object]:
        """Return the snapshot rows. There are none while the state follows from the cluster record."""
        tokens = self.tokens.all
        rows = [_stored_fields(self.current), tokens, self.moves, self.backed_up_ms]
        if self.restore_guards != NEVER_RESTORED:
            return [*rows, self.restore_guards]
        return rows if self.current.version or tokens or self.backed_up_ms else []

    @classmethod
    def from_rows(cls, record: MetaRecord, rows: Sequence[bytes]) -> LayoutState:
        """Rebuild the state from the encoded results of :meth:`rows`. Raise ``ValueError`` if they are malformed."""
        state = cls(record)
        if rows:
            layout, tokens, moves, backed_up_ms, *guards = rows
            state.restore_guards = _decode_guards(guards[0]) if guards else NEVER_RESTORED
            state.moves, state.backed_up_ms = decode_move_log(moves), _decode_time(backed_up_ms)
            state.current, state.tokens = decode_layout(layout), JoinTokens(decode_join_tokens(tokens))
            if state.current.version > record.version:
                raise ValueError("the layout is newer than the cluster record")
        return state


def _stored_fields(layout: Layout) -> dict[str, object]:
    """Return the fields that snapshots and digests contain. Without added pools, they are those of level 5."""
    fields = asdict(layout)
    if not layout.added_pools:
        del fields["added_pools"], fields["new_tenant_pool"]
    return fields


def _audit_view(layout: Layout, pool: int, action: SetCluster) -> AuditFields:
    """Return the settings that the action sets, as the audit log shows them. Their order is part of the digest."""
    pools = layout.pools
    view: AuditFields = {}
    if action.replicas is not None:
        view["replicas"] = layout.replicas
    if action.leader_zone is not None:
        view["leader_zone"] = pools[pool].leader_zone
    if action.pause_ms is not None:
        view["pause_ms"] = layout.pause_ms
    if action.end_old_claims is not None or action.groups is not None:
        view["end_old_claims"] = "yes" if layout.end_old_claims else "no"
    if action.groups is not None:
        view["groups"] = pools[pool].size
    if isinstance(action, SetClusterWithPools) and action.new_tenant_pool is not None:
        view["new_tenant_pool"] = pools[layout.new_tenant_pool].name
    return view


def _check_range(name: str, value: int, maximum: int) -> None:
    if not 1 <= value <= maximum:
        raise InvalidArgument(f"{name} must be between 1 and {maximum}, got {value}")


def _check_replicas(layout: Layout, replicas: int) -> None:
    check_replica_count(replicas)
    nodes = len(layout.remaining_nodes)
    if replicas > nodes:
        leaving = "" if nodes == len(layout.nodes) else " that are not leaving"
        raise Conflict(
            f"{replicas} replicas need at least {replicas} nodes, but the cluster has {nodes}{leaving}: "
            f"add {replicas - nodes} more first"
        )


def _check_leader_zone(layout: Layout, zone: str) -> None:
    if not is_zone(zone):
        raise InvalidArgument(zone_rule("the leader zone"))
    if zone and not nodes_in_zone(layout, zone):
        zones = ", ".join(sorted({each.zone for each in layout.nodes if each.zone})[:ZONES_NAMED_MAX])
        hint = f"choose one that has nodes ({zones}), or " if zones else ""
        raise Conflict(f"no node is in the zone or region {zone}: {hint}start a node there with --zone")


def _with_state(layout: Layout, numbers: Collection[int], state: NodeState) -> Layout:
    nodes = tuple(replace(each, state=state) if each.node in numbers else each for each in layout.nodes)
    return replace(layout, nodes=nodes)


def _with_removal_cancelled(layout: Layout, node: int) -> Layout:
    """Return the layout in which a leaving node stays, and keeps the replicas that it still has."""
    groups = tuple(
        replace(group, outgoing=tuple(each for each in group.outgoing if each != node)) for group in layout.groups
    )
    return _with_state(replace(layout, groups=groups), {node}, "active")


def _has_left(node: NodeLayout, layout: Layout) -> bool:
    """Return whether a removal is complete. It does not wait for the node itself, which may be gone for ever."""
    return node.state == "leaving" and not any(group.includes(node.node) for group in layout.groups)


def _apply_node_record(nodes: dict[int, NodeLayout], record: Joined | Zoned) -> bool:
    """Apply a record to ``nodes``, and return whether it is valid."""
    node = nodes.get(record.node)
    if node is None or (isinstance(record, Zoned) and not is_zone(record.zone)):
        return False
    if isinstance(record, Zoned):
        nodes[node.node] = replace(node, zone=record.zone)
    elif node.state == "joining":
        nodes[node.node] = replace(node, state="active")
    return True


def _add_group(groups: dict[int, GroupLayout], layout: Layout, record: Added, origin: Origin) -> Layout | None:
    """Add a group to ``groups``. Return the layout with that group in its pool, or None if the record is invalid."""
    number, founders = record.group, origin.founders
    pool = layout.missing_groups().get(number)
    has_founders = len(founders) == layout.replicas and founders.keys() <= set(layout.remaining_nodes)
    if pool is None or number != len(groups) or not has_founders:
        return None
    groups[number] = GroupLayout(number, tuple(sorted(founders)), ORIGIN_INDEX, origin=origin)
    layout = replace(layout, groups=tuple(groups.values()))
    return layout if pool.number == DEFAULT_POOL else with_group(layout, pool, number, record.first_positions)


def _apply_group_record(
    groups: dict[int, GroupLayout], nodes: Mapping[int, NodeLayout], record: Committed | Wanted, version: int
) -> bool:
    """Apply a record to ``groups``, and return whether it is valid."""
    group, voters = groups.get(record.group), nodes.keys() & record.voters
    if group is None or not voters or len(voters) != len(record.voters):
        return False
    if isinstance(record, Committed):
        groups[group.group] = _with_voters(group, record)
        return record.index > group.index
    groups[group.group] = _with_wanted_voters(group, record.voters, version)
    return all(nodes[node].state != "leaving" for node in voters.difference(group.voters))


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
        group.origin,
    )


def _may_be_promoted(node: int, since: int, config: Committed) -> bool:
    """Return whether a late command can still promote a node that has been withdrawing since this version.

    A leader refuses commands that were planned on an earlier version than its CONFIG entry.
    """
    return node not in config.voters and config.version < since


def _with_wanted_voters(group: GroupLayout, wanted: Sequence[int], version: int) -> GroupLayout:
    """Return the group with the newcomers and outgoing voters that lead to the ``wanted`` voters."""
    former = group.withdrawing | dict.fromkeys(group.newcomers, version)
    return replace(
        group,
        newcomers={node: group.newcomers.get(node, version) for node in sorted(wanted) if node not in group.voters},
        withdrawing={node: former[node] for node in sorted(former) if node not in wanted},
        outgoing=tuple(node for node in group.voters if node not in wanted),
    )
