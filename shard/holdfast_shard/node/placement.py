"""Chooses the nodes that should have the replicas of each group. It reads no clock and keeps no state.

The choice starts from the one that the layout records and changes as little as possible, so it stays the same while the
controller carries it out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from functools import partial
from itertools import takewhile
from typing import Final

from holdfast.protocol.layout import GroupLayout, Layout, meta_replicas

from ..machine import META_GROUP

MOVES_MAX: Final = 16
"""The number of changing groups up to which further replicas begin to move for evenness."""


def wanted_size(layout: Layout, group: int) -> int:
    """Return the number of voters that a group should have."""
    return meta_replicas(len(layout.staying)) if group == META_GROUP else layout.replicas


def place(
    layout: Layout, up: Collection[int], down: Collection[int], leaders: Mapping[int, int]
) -> dict[int, set[int]]:
    """Return the voters that each group should have. A group gets fewer than it wants if too few nodes are up.

    Only a node that is ``up`` becomes a newcomer, and only for one that is ``down`` is a choice taken back. A node that
    is in neither collection has not responded yet, although other nodes are connected to it.
    """
    placement = _Placement(layout, up, down, leaders)
    for group in layout.groups:
        placement.resize(group, wanted_size(layout, group.group))
    if all(node in up for node in layout.staying):
        placement.even_out()
    return placement.wanted


class _Placement:
    def __init__(self, layout: Layout, up: Collection[int], down: Collection[int], leaders: Mapping[int, int]) -> None:
        self._groups = layout.groups
        self._staying = set(layout.staying)
        self._up = up
        self._down = down
        self._leaders = leaders
        self.wanted: dict[int, set[int]] = {}
        self._load: Counter[int] = Counter()
        """The number of lock groups that want each node. The meta group causes little work, so it does not count."""
        for group in layout.groups:
            self.wanted[group.group] = set()
            for node in group.wanted & self._staying:
                if node in group.voters or node not in down:
                    self._add(group, node)

    def resize(self, group: GroupLayout, size: int) -> None:
        """Add or drop nodes until the group has this size, or else the highest odd size that is possible."""
        wanted = self.wanted[group.group]
        while len(wanted) < size and (candidates := self._candidates(group)):
            self._add(group, min(candidates, key=partial(self._cost_of_adding, group)))
        self._replace_unreachable(group)
        while len(wanted) > size:
            self._drop(group, max(wanted, key=partial(self._gain_of_dropping, group)))
        # A fourth voter lets a group survive no more failures than three do, so it is added only as a replacement.
        newcomers = wanted.difference(group.voters)
        if len(wanted) % 2 == 0 and len(wanted) > len(group.voters):
            self._drop(group, max(newcomers, key=partial(self._gain_of_dropping, group)))
        if not wanted:
            wanted.update(group.voters)

    def even_out(self) -> None:
        """Move replicas of lock groups to nodes that have at least two fewer."""
        changing = sum(self.wanted[group.group] != set(group.voters) for group in self._groups)
        for _ in range(MOVES_MAX - changing):
            move = self._evening_move()
            if move is None:
                return
            group, source, target = move
            self._drop(group, source)
            self._add(group, target)

    def _evening_move(self) -> tuple[GroupLayout, int, int] | None:
        nodes = sorted(self._staying, key=lambda node: (self._load[node], node))
        for source in reversed(nodes):
            for target in takewhile(partial(self._has_room, source), nodes):
                groups = [each for each in self._groups if self._may_move(each, source, target)]
                if groups:
                    return min(groups, key=partial(self._cost_of_moving, source, target)), source, target
        return None

    def _has_room(self, source: int, target: int) -> bool:
        return self._load[target] <= self._load[source] - 2

    def _may_move(self, group: GroupLayout, source: int, target: int) -> bool:
        wanted = self.wanted[group.group]
        return group.group != META_GROUP and source in wanted and target not in wanted

    def _cost_of_moving(self, source: int, target: int, group: GroupLayout) -> tuple[int, ...]:
        """Prefer a move that needs no further copy, then a group with few changes, then one that keeps its leader."""
        copies = (target not in group.voters) - (source not in group.voters)
        changes = len(self.wanted[group.group].difference(group.voters))
        return copies, changes, source == self._leaders.get(group.group)

    def _candidates(self, group: GroupLayout) -> list[int]:
        others = self._staying - self.wanted[group.group]
        return [node for node in others if node in self._up or node in group.voters]

    def _replace_unreachable(self, group: GroupLayout) -> None:
        """Keep a voter that was to be removed, if another one has gone down since. That one is removed instead."""
        wanted = self.wanted[group.group]
        spare = [node for node in group.voters if node not in wanted and node in self._staying and node in self._up]
        for kept, dropped in zip(spare, sorted(wanted.intersection(self._down)), strict=False):
            self._add(group, kept)
            self._drop(group, dropped)

    def _cost_of_adding(self, group: GroupLayout, node: int) -> tuple[int, ...]:
        return node not in self._up, node not in group.voters, self._load[node], not group.includes(node), node

    def _gain_of_dropping(self, group: GroupLayout, node: int) -> tuple[int, ...]:
        is_follower = node != self._leaders.get(group.group)
        is_new = node not in group.wanted
        return node not in self._up, node not in group.voters, is_new, self._load[node], is_follower, node

    def _add(self, group: GroupLayout, node: int) -> None:
        self.wanted[group.group].add(node)
        self._load[node] += group.group != META_GROUP

    def _drop(self, group: GroupLayout, node: int) -> None:
        self.wanted[group.group].remove(node)
        self._load[node] -= group.group != META_GROUP
