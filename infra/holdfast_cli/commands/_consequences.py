"""Describes what ``holdfast cluster set`` or ``holdfast node remove`` is about to do."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from holdfast_cli.output import format_duration, pluralize, printable
from holdfast_common.protocol.admin.cluster import ClusterInfo, SetCluster
from holdfast_common.protocol.layout import even_slots
from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_common.protocol.machines import Machines
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME
from holdfast_common.protocol.zones import format_numbers

from ._goals import groups_of

ONE_REPLICA_RISK: Final = "stops when its node is down, and is lost with that node's disk"


def describe_change(state: ClusterInfo, wanted: SetCluster) -> Iterator[str]:
    """Yield the lines that the user confirms."""
    pool = wanted.pool or DEFAULT_POOL_NAME
    subject = f"pool {pool} of cluster {state.cluster}" if state.pools else f"cluster {state.cluster}"
    if wanted.groups is not None:
        yield _describe_group_change(state, pool, wanted.groups, subject)
        yield from describe_moves(state, pool, wanted.groups)
    if wanted.replicas is not None:
        yield _describe_replica_change(state, wanted.replicas)
    if wanted.leader_zone is not None:
        place = f"move to {wanted.leader_zone}" if wanted.leader_zone else "spread over all zones"
        yield f"The leaders of {subject} will {place}."
    if wanted.pause_ms is not None:
        yield f"An acquire in a moving slot will be postponed by up to {format_duration(wanted.pause_ms)}."
    if wanted.new_tenant_pool is not None:
        yield f"Tenants that are created without --pool will belong to pool {wanted.new_tenant_pool} for life."


def describe_moves(state: ClusterInfo, pool: str, count: int) -> Iterator[str]:
    """Yield how many slots must move to spread a pool over ``count`` groups, and what that means for clients."""
    slots = {position: each.slots for position, each in enumerate(groups_of(state, pool))}
    wanted = even_slots(range(count), slots)
    total = sum(max(present - wanted.get(position, 0), 0) for position, present in slots.items())
    if not total:
        return
    summary = f"{pluralize(total, 'slot')} must move."
    if state.level < SPLIT_SLOTS_LEVEL:
        yield f"{summary} At level {state.level}, a held lock keeps its whole slot from moving: see 'holdfast upgrade'."
    else:
        yield f"{summary} Locks that are in use stay in their groups until they are free."
        yield "SDKs and agents of 0.12.0 cannot connect after this change, even if you undo it."


def describe_removal(nodes: Collection[int], state: ClusterInfo, *, cancel: bool) -> str:
    """Return the text that the user confirms before these nodes leave, or with ``cancel``, stay."""
    known = {each.node: each for each in state.nodes if each.node in nodes}
    lines = [f"Cluster {state.cluster} has no node {node}." for node in nodes if node not in known]
    leave = f"leave cluster {state.cluster}, and its replicas will move to other nodes"
    for node in known.values():
        name = f"Node {node.node} at {printable(node.address)}, which is {'up' if node.up else 'down'},"
        lines.append(f"{name} will {f'stay in cluster {state.cluster}' if cancel else leave}.")
    if known and not cancel:
        lines.append(
            f"{'It' if len(known) == 1 else 'Each'} can then return only with an empty directory, as a new node."
        )
        if shortage := describe_machine_shortage(state, nodes):
            lines.append(f"Warning: {shortage}.")
    return "\n".join(lines)


def describe_machine_shortage(state: ClusterInfo, nodes: Collection[int]) -> str:
    """Return a sentence if removing the nodes leaves enough nodes, but on fewer machines than before and than there
    are replicas."""
    machines, replicas = Machines({each.node: each.address for each in state.nodes}), state.wanted.replicas
    staying = [each.node for each in state.nodes if each.state != "leaving" and each.node not in nodes]
    removed = [each.node for each in state.nodes if each.node in nodes]
    count = len(machines.count(staying))
    if not count < replicas <= len(staying) or count == len(machines.count([*staying, *removed])):
        return ""
    return (
        f"without {format_numbers('node', removed)}, the cluster has fewer machines ({count}) than replicas "
        f"({replicas}), so one machine has several voters of each group"
    )


def _describe_group_change(state: ClusterInfo, pool: str, groups: int, subject: str) -> str:
    text = f"{subject[0].upper()}{subject[1:]} will spread its slots over {pluralize(groups, 'shard group')}"
    before = next((each.wanted_groups for each in state.pools if each.name == pool), state.wanted.groups)
    if groups == before:
        return f"{text}, as before."
    added = groups - len(groups_of(state, pool))
    caveat = (
        f"\nThis adds {pluralize(added, 'group')}, which can later be drained but not deleted." if added > 0 else ""
    )
    return f"{text} instead of {before}.{caveat}"


def _describe_replica_change(state: ClusterInfo, replicas: int) -> str:
    text = f"Each shard group of cluster {state.cluster} will have {pluralize(replicas, 'replica')}"
    if replicas == state.wanted.replicas:
        return f"{text}, as before."
    tolerance = f"keeps serving without {replicas // 2} of its nodes"
    return (
        f"{text} instead of {state.wanted.replicas}.\nA group then {tolerance if replicas > 1 else ONE_REPLICA_RISK}."
    )
