"""The operator's requests that show and change the shape of a cluster, and their results.

They are part of ``administration.AdminRequest``, and are encoded as maps, so they also work as JSON.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from holdfast_common.protocol.changes import CreatePool, RemoveNode, RevokeJoinToken
from holdfast_common.protocol.limits import JOIN_TTL_MS_DEFAULT
from holdfast_common.protocol.redact import redacted_repr


class ShowCluster(Struct, frozen=True, tag="cluster.show", forbid_unknown_fields=True):
    """Read the nodes and groups of the cluster, and the changes that are under way. Returns :class:`ClusterInfo`.

    This requires the operator key.
    """


class ListPools(Struct, frozen=True, tag="pool.list", forbid_unknown_fields=True):
    """List the pools of shard groups. Returns :class:`PoolList`. This requires the operator key."""


class SetCluster(Struct, frozen=True, tag="cluster.set", forbid_unknown_fields=True, omit_defaults=True):
    """Change the wanted shape of the cluster. Omitted fields keep their values. Returns :class:`ClusterInfo`.

    This requires the operator key. The response does not wait until the cluster has settled.
    """

    replicas: Annotated[int, Meta(description="The number of replicas of each shard group: 1, 3 or 5.")] | None = None
    leader_zone: Annotated[str, Meta(description="The region or zone for leaders; empty for any.")] | None = None
    groups: Annotated[int, Meta(description="The number of shard groups that share the slots.")] | None = None
    pause_ms: Annotated[int, Meta(description="How long a move may postpone acquires in its slots.")] | None = None
    pool: Annotated[str, Meta(description="The pool to which groups and leader_zone apply.")] | None = None
    new_tenant_pool: Annotated[str, Meta(description="The pool for new tenants that name none.")] | None = None
    refuse_old_clients: Annotated[
        bool, Meta(description="Whether to change groups even if that disconnects SDKs and agents of 0.12.0.")
    ] = False


class CreateJoinToken(Struct, frozen=True, tag="node.token", forbid_unknown_fields=True):
    """Create a token with which new nodes join. Returns :class:`JoinTokenMade`, the only response with its secret.

    This requires the operator key.
    """

    ttl_ms: Annotated[int, Meta(description="How long the token is valid; null for ever.")] | None = JOIN_TTL_MS_DEFAULT


ClusterRequest = ShowCluster | SetCluster | ListPools | CreatePool | RemoveNode | CreateJoinToken | RevokeJoinToken


class WantedInfo(Struct, frozen=True):
    """The shape that the operator has chosen. With several pools, the groups and the zone are those of ``default``."""

    groups: int
    """The number of shard groups that share the slots. Groups with higher numbers are drained."""
    replicas: int
    """The number of replicas of each shard group."""
    leader_zone: str
    """The region or zone in which leaders are kept, or an empty string if they may be anywhere."""


class NodeInfo(Struct, frozen=True):
    """A node and its share of the work."""

    node: int
    """The node number."""
    address: str
    """The address at which other servers reach the node."""
    zone: str
    """The node's zone, or an empty string if it has none."""
    state: str
    """The state: ``joining``, ``active`` or ``leaving``."""
    up: bool
    """Whether the node has responded."""
    slow: bool
    """Whether the node's disk or event loop is so slow that it gives up its leaderships."""
    replicas: int
    """The number of groups in which the node votes, including the meta group."""
    leads: int
    """The number of groups that the node leads, including the meta group."""


class GroupInfo(Struct, frozen=True, omit_defaults=True):
    """A group and its replicas."""

    group: int
    """The group number. Group 0 is the meta group."""
    leader: int
    """The node that leads the group, or 0 if it has no leader."""
    voters: list[int]
    """The nodes whose replicas vote."""
    learners: list[int]
    """The nodes that are receiving a copy of the group and do not vote yet."""
    slots: int
    """The number of slots that the group has."""
    wanted_slots: int
    """The number of slots that the group should have. A drained group is settled with one."""
    pool: str = ""
    """The name of the group's pool. It is empty for the meta group, and in a cluster with one pool."""
    stragglers: int | None = None
    """The number of names that stay in the group until they are free, although their slots have left. Names with one
    tag count once. It is None if the group's leader has not reported it."""


class PoolInfo(Struct, frozen=True):
    """A set of shard groups that share all slots for the tenants of the pool."""

    name: str
    """The pool's name. A cluster is formed with the pool ``default``."""
    groups: list[int]
    """The groups that have been added, in ascending order, including drained ones."""
    wanted_groups: int
    """The number of groups that should share the slots. The groups after them are drained."""
    leader_zone: str
    """The region or zone in which the leaders are kept, or an empty string if they may be anywhere."""
    tenants: int
    """The number of tenants."""
    ready: bool
    """Whether every slot belongs to a group that has a leader."""
    settled: bool
    """Whether the voters and slots of the pool's groups are as wanted."""
    for_new_tenants: bool
    """Whether tenants that are created without a pool get this one."""


class PoolList(Struct, frozen=True):
    """The pools of a cluster, in order of creation."""

    pools: list[PoolInfo]


class Waiting(Struct, frozen=True, omit_defaults=True):
    """The reason why a group is not yet as wanted."""

    group: int
    """The group number."""
    reason: str
    """The kind of obstacle: ``catching_up``, ``node_down``, ``no_leader``, ``pinned``, ``too_large``,
    ``old_claims`` or ``unreached``."""
    detail: str
    """A sentence for people, which names the group."""
    pool: str = ""
    """The name of the group's pool. It is empty for the meta group, and in a cluster with one pool."""


class JoinTokenInfo(Struct, frozen=True):
    """A join token, without its secret."""

    id: str
    """The public id, by which the token is revoked."""
    expires_ms: int | None
    """The expiry time in Unix milliseconds, or None if the token never expires."""


class JoinTokenMade(Struct, frozen=True):
    """A new join token."""

    id: str
    """The public id, by which the token is revoked."""
    token: str
    """The whole token, with its secret. It cannot be retrieved again."""
    expires_ms: int | None
    """The expiry time in Unix milliseconds, or None if the token never expires."""

    def __repr__(self) -> str:
        return redacted_repr(self, "token")


class ClusterInfo(Struct, frozen=True, omit_defaults=True):
    """The shape of the cluster as it is and as it is wanted."""

    cluster: str
    """The cluster id."""
    level: int
    """The level of the meta group."""
    settled: bool
    """Whether the controller has confirmed that all voters and slots are as wanted, and no history is being copied."""
    wanted: WantedInfo
    """The settings that the controller works towards."""
    nodes: list[NodeInfo]
    """All nodes, in order of number."""
    groups: list[GroupInfo]
    """All groups, in order of number."""
    waiting: list[Waiting]
    """The obstacles that keep the cluster from settling."""
    join_tokens: list[JoinTokenInfo]
    """The join tokens that are valid."""
    warnings: list[str]
    """The weaknesses of the present shape."""
    pools: list[PoolInfo] = []
    """All pools, if there are several."""
