"""Determines whether a node has caught up, so that a rolling restart may stop the next node."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from holdfast.servers.health import CATCH_UP_S

from ..raft.replica import Replica

LOOK_S: Final = 0.05


async def why_unready(replicas: Mapping[int, Replica]) -> str:
    """Return why the node is not ready, or an empty string if it is.

    A node is ready if each of its voting replicas applies, within ``CATCH_UP_S``, what its leader had committed at the
    start. ``replicas`` may change meanwhile.
    """
    goals = {group: _committed(replica) for group, replica in replicas.items() if replica.me in replica.voters}
    if leaderless := [group for group, goal in goals.items() if goal is None]:
        return f"no leader is known in groups {leaderless}"
    behind: list[int] = []
    for _ in range(round(CATCH_UP_S / LOOK_S)):
        behind = [
            group for group, goal in goals.items() if group in replicas and not _has_applied(replicas[group], goal or 0)
        ]
        if not behind:
            return ""
        await asyncio.sleep(LOOK_S)
    return f"the node is catching up in groups {behind}"


def _committed(replica: Replica) -> int | None:
    """Return the leader's commit index, or None if the replica is not in contact with a leader."""
    if replica.ready:
        return replica.commit_index
    leader = replica.leader
    if leader is None or leader == replica.me or not replica.reachable(leader):
        return None
    return replica.follower.leader_commit if replica.follower.leader_term == replica.term else None


def _has_applied(replica: Replica, index: int) -> bool:
    # A new leader's commit index is too low until it has committed an entry of its own term.
    applied = replica.applied_index
    return replica.may_vote and applied >= index and replica.log.term_at(applied) == replica.term
