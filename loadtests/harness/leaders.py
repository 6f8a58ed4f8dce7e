"""Finds the leader of a group in a cluster whose controller may be moving it."""

from __future__ import annotations

from holdfast.cluster import LocalCluster

TIMEOUT_S = 30.0
TRIES = 10
DEPLOY_GROUPS = 6
"""The number of shard groups that docs/operations/deploy.md gives a new cluster."""
BALANCED_S = 13.0
"""The time after its start by which a cluster has spread its leaders."""


def leader_of(cluster: LocalCluster, group: int) -> int:
    """Return the node that leads the group. A status that is taken during a transfer shows none, so try again."""
    for _ in range(TRIES):
        if leader := cluster.status(TIMEOUT_S).leaders().get(group):
            return leader
        cluster.ready(TIMEOUT_S)
    raise TimeoutError(f"group {group} had no leader in {TRIES} attempts")


def log_entries(cluster: LocalCluster) -> int:
    """Return the number of entries that the leaders of all groups have committed."""
    return sum(replica.commit for node in cluster.status(TIMEOUT_S).nodes for replica in node.groups if replica.ready)
