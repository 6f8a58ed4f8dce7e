"""Decides when the change that a command has made is complete, whatever else keeps the cluster from settling."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final

from holdfast_common.protocol.admin.cluster import ClusterInfo, GroupInfo, SetCluster, Waiting
from holdfast_common.protocol.layout import slots_due_to_leave
from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME

_SLOT_REASONS: Final = ("pinned", "too_large", "old_claims")


@dataclass(frozen=True)
class Goal:
    """The state for which a command waits."""

    is_reached: Callable[[ClusterInfo], bool]
    moves_slots: Callable[[str], bool]
    """Whether the change moves slots in the pool with this name."""
    moves_voters: Callable[[str], bool]
    """The same for replicas. The meta group counts as a group of the default pool."""

    def obstacles(self, state: ClusterInfo) -> list[Waiting]:
        """Return the obstacles that concern this change."""
        return [
            each
            for each in state.waiting
            if (self.moves_slots if _is_about_slots(state, each) else self.moves_voters)(pool_of(each))
        ]


def _everywhere(_pool: str) -> bool:
    return True


def _nowhere(_pool: str) -> bool:
    return False


SETTLED: Final = Goal(lambda state: state.settled, _everywhere, _everywhere)


def pool_ready(name: str) -> Goal:
    return Goal(lambda state: any(each.name == name and each.ready for each in state.pools), name.__eq__, name.__eq__)


def nodes_decided(nodes: Collection[int]) -> Goal:
    """Return the goal that each node has left or stays, and that no group is halfway through replacing a voter."""

    def has_result(state: ClusterInfo) -> bool:
        is_leaving = any(each.node in nodes and each.state == "leaving" for each in state.nodes)
        return not is_leaving and all(len(each.voters) % 2 for each in state.groups)

    return _goal(has_result, _nowhere, _everywhere)


def settings_applied(change: SetCluster) -> Goal:
    """Return the goal of ``cluster set``. The pause and the pool for new tenants apply as soon as they are recorded."""
    pool = change.pool or DEFAULT_POOL_NAME

    def has_result(state: ClusterInfo) -> bool:
        if change.replicas is not None and any(len(each.voters) != change.replicas for each in state.groups[1:]):
            return False
        if change.groups is None:
            return True
        groups = groups_of(state, pool)
        has_slots = sum(each.slots > 0 and each.wanted_slots > 0 for each in groups) == change.groups
        is_stuck = any(each.reason in _SLOT_REASONS and pool_of(each) == pool for each in state.waiting)
        return has_slots and not is_stuck and not count_slots_left(groups)

    def moves_slots(name: str) -> bool:
        return change.groups is not None and name == pool

    def moves_voters(name: str) -> bool:
        return change.replicas is not None or (name == pool and (change.groups, change.leader_zone) != (None, None))

    return _goal(has_result, moves_slots, moves_voters)


def _goal(
    has_result: Callable[[ClusterInfo], bool], moves_slots: Callable[[str], bool], moves_voters: Callable[[str], bool]
) -> Goal:
    """Return a goal that is reached when its result shows and the controller has no step in progress for it."""

    def is_reached(state: ClusterInfo) -> bool:
        if state.settled:
            return True
        # A cluster that is unsettled for no reason has a new controller, which has not finished a round yet.
        has_controller = bool(state.waiting and state.groups[META_GROUP].leader)
        return (
            has_controller and has_result(state) and all(each.reason != "catching_up" for each in goal.obstacles(state))
        )

    goal = Goal(is_reached, moves_slots, moves_voters)
    return goal


def count_slots_left(groups: Iterable[GroupInfo]) -> int:
    """Return the number of slots that must still leave these groups."""
    return sum(slots_due_to_leave(each.slots, each.wanted_slots) for each in groups)


def pool_of(item: GroupInfo | Waiting) -> str:
    return item.pool or DEFAULT_POOL_NAME


def groups_of(state: ClusterInfo, pool: str) -> list[GroupInfo]:
    """Return a pool's shard groups in the order in which it fills them."""
    return [each for each in state.groups if each.group != META_GROUP and pool_of(each) == pool]


def _is_about_slots(state: ClusterInfo, obstacle: Waiting) -> bool:
    if obstacle.reason in _SLOT_REASONS or obstacle.group >= len(state.groups):
        return True
    group = state.groups[obstacle.group]
    return obstacle.reason == "catching_up" and group.slots != group.wanted_slots and not group.learners
