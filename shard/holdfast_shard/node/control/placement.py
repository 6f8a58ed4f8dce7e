"""Chooses the nodes that should have the replicas of each group. It reads no clock and keeps no state.

No machine gets most voters of a group if that can be avoided. Beyond that, they are spread over regions, then zones,
then machines, and then evenly over nodes. Among equal choices, a group keeps a voter in its leader zone, and a pool's
replicas go to different nodes. The choice starts from the one that the layout records and changes as little as
possible, so it stays the same while the controller carries it out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from itertools import combinations, takewhile
from typing import Final, NamedTuple

from holdfast_common.protocol.layout import GroupLayout, Layout, meta_replicas
from holdfast_common.protocol.machines import NO_SHARED_MACHINES, Machines
from holdfast_common.protocol.zones import node_zones, preferred_leaders, region_of
from holdfast_shard.machine import META_GROUP

MOVES_MAX: Final = 16
"""The number of changing groups up to which further replicas begin to move for a better spread."""

_Crowding = tuple[int, int, int, int]
_Move = tuple[GroupLayout, int, int]
"""A group, the node that gives up its replica, and the node that gets one."""


class _Site(NamedTuple):
    """The place of a node. Nodes with equal sites differ only in their load."""

    region: str
    zone: str
    shared_machine: str
    """The node's host, or an empty string if no other node has it."""
    reported_zone: str


def wanted_size(layout: Layout, group: int, machines: Machines = NO_SHARED_MACHINES) -> int:
    """Return the number of voters that a group should have."""
    if group != META_GROUP:
        return layout.replicas
    nodes = layout.remaining_nodes
    size = meta_replicas(len(nodes))
    # Three voters on three machines survive the failure of any machine, and five with three on one machine do not.
    return 3 if machines.can_spread(nodes, 3) and not machines.can_spread(nodes, size) else size


def place_replicas(
    layout: Layout,
    up: Collection[int],
    down: Collection[int],
    leaders: Mapping[int, int],
    new_groups: Iterable[int] = (),
    machines: Machines = NO_SHARED_MACHINES,
) -> dict[int, set[int]]:
    """Return the voters that each group should have. A group gets fewer than it wants if too few nodes are up.

    Only a node that is ``up`` becomes a newcomer, and only for one that is ``down`` is a choice taken back. A node that
    is in neither collection has not responded yet, although other nodes are connected to it. ``new_groups``
    names the groups that are about to be added.
    """
    groups = (*layout.groups, *(GroupLayout(group, ()) for group in new_groups))
    placement = _Placement(layout, groups, up, down, leaders, machines)
    for group in groups:
        placement.resize(group, wanted_size(layout, group.group, machines))
    placement.spread_out()
    if all(node in up for node in layout.remaining_nodes):
        placement.balance_load()
    return placement.wanted_voters


def _sites_of(layout: Layout, machines: Machines) -> dict[int, _Site]:
    zones, sites = node_zones(layout, machines), {}
    for each in layout.nodes:
        zone = zones[each.node] or f"machine {machines.of(each.node)}"
        sites[each.node] = _Site(region_of(zone), zone, machines.shared.get(each.node, ""), each.zone)
    return sites


@lru_cache(maxsize=4096)
def _crowding_of(*sites: _Site) -> _Crowding:
    """Count a machine's voters beyond half, and the pairs that share a region, zone and machine. Less is better."""
    regions = zones = machines = 0
    for first, second in combinations(sites, 2):
        regions += first.region == second.region
        zones += first.zone == second.zone
        machines += first.shared_machine == second.shared_machine != ""
    most = max(Counter(site.shared_machine for site in sites if site.shared_machine).values()) if machines else 0
    return max(most - len(sites) // 2, 0), regions, zones, machines


class _Placement:
    def __init__(
        self,
        layout: Layout,
        groups: Sequence[GroupLayout],
        up: Collection[int],
        down: Collection[int],
        leaders: Mapping[int, int],
        machines: Machines,
    ) -> None:
        self._groups = groups
        self._preferred_leaders = preferred_leaders(layout)
        self._remaining_nodes = set(layout.remaining_nodes)
        self._machines = machines
        self._sites = _sites_of(layout, machines)
        self._spreadable_sizes = {size for size in (3, 5) if machines.can_spread(self._remaining_nodes, size)}
        """The sizes at which no machine needs most voters of a group, counting the nodes that are down."""
        self._up_nodes = up
        self._down_nodes = down
        self._leaders = leaders
        self.wanted_voters: dict[int, set[int]] = {}
        self._replica_counts: Counter[int] = Counter()
        """The number of working groups that want each node."""
        self._pool_counts: Counter[tuple[int | None, int]] = Counter()
        """The same by (pool, node)."""
        self._active_groups = {group: pool.number for pool in layout.pools for group in layout.planned_groups(pool)}
        """The pool of each group that should have slots. The meta group and drained groups cause little work."""
        for group in groups:
            self.wanted_voters[group.group] = set()
            for node in group.wanted_voters & self._remaining_nodes:
                if node in group.voters or node not in down:
                    self._add(group, node)

    def resize(self, group: GroupLayout, size: int) -> None:
        """Add or drop nodes until the group has this size, or else the highest odd size that is possible."""
        wanted = self.wanted_voters[group.group]
        while len(wanted) < size and (candidates := self._candidates(group, size)):
            self._add(group, min(candidates, key=partial(self._cost_of_adding, group)))
        self._replace_unreachable(group)
        while len(wanted) > size:
            crowded = self._crowded(wanted, size)
            self._drop(group, max(crowded or wanted, key=partial(self._gain_of_dropping, group)))
        while surplus := self._surplus_newcomers(group):
            self._drop(group, max(surplus, key=partial(self._gain_of_dropping, group)))
        if not wanted:
            wanted.update(group.voters)

    def _surplus_newcomers(self, group: GroupLayout) -> set[int]:
        """Return the newcomers of which one must go, because the group would have a majority on one machine or an even
        size."""
        wanted = self.wanted_voters[group.group]
        newcomers = wanted.difference(group.voters)
        if newcomers and (crowded := newcomers & self._crowded(wanted, len(wanted) | 1)):
            return crowded
        # A fourth voter lets a group survive no more failures than three do, so it is added only as a replacement.
        return newcomers if len(wanted) % 2 == 0 and len(wanted) > len(group.voters) else set()

    def _crowded(self, nodes: Collection[int], size: int) -> set[int]:
        """Return those of the nodes whose machine would needlessly have most voters of a group of this size."""
        if not self._machines.shared or size not in self._spreadable_sizes:
            return set()
        counts = self._machines.count(nodes)
        return {node for node in nodes if counts[self._machines.of(node)] > size // 2}

    def spread_out(self) -> None:
        """Move replicas away from regions, zones and machines in which their groups have too many."""
        moves_left = self._moves_left()
        best_crowding = {size: self._least_crowding(size) for size in set(map(len, self.wanted_voters.values()))}
        for group in self._groups:
            wanted = self.wanted_voters[group.group]
            while (
                moves_left > 0
                and self._crowding(wanted) > best_crowding[len(wanted)]
                and (move := self._spreading_move(group))
            ):
                self._move(*move)
                moves_left -= 1

    def _least_crowding(self, size: int) -> _Crowding:
        """Return the best crowding that this many of the nodes that are up can have."""
        chosen: set[int] = set()
        while len(chosen) < size and (others := self._remaining_nodes.intersection(self._up_nodes) - chosen):
            chosen.add(min(sorted(others), key=lambda node: self._crowding([*chosen, node])))
        return self._crowding(chosen)

    def _spreading_move(self, group: GroupLayout) -> _Move | None:
        """Return the move that lowers a group's crowding most. The voters that stay must be up."""
        wanted = self.wanted_voters[group.group]
        options = [
            (
                self._crowding([*(wanted - {source}), target]),
                self._replica_counts[target] - self._replica_counts[source],
                self._cost_of_moving(source, target, group),
                source,
                target,
            )
            for source in wanted
            if all(node in self._up_nodes for node in wanted - {source})
            for target in self._remaining_nodes.intersection(self._up_nodes) - wanted
        ]
        best = min(options, default=None)
        return (group, best[-2], best[-1]) if best is not None and best[0] < self._crowding(wanted) else None

    def balance_load(self) -> None:
        """Move replicas of shard groups to nodes that have at least two fewer, unless that adds to their crowding."""
        for _ in range(self._moves_left()):
            move = self._balancing_move()
            if move is None:
                return
            self._move(*move)

    def _moves_left(self) -> int:
        return MOVES_MAX - sum(self.wanted_voters[group.group] != set(group.voters) for group in self._groups)

    def _balancing_move(self) -> _Move | None:
        nodes = sorted(self._remaining_nodes, key=lambda node: (self._replica_counts[node], node))
        for source in takewhile(lambda node: self._is_imbalanced(node, nodes[0]), reversed(nodes)):
            hosted = [
                each
                for each in self._groups
                if each.group in self._active_groups and source in self.wanted_voters[each.group]
            ]
            movable: dict[_Site, list[GroupLayout]] = {}
            for target in takewhile(partial(self._is_imbalanced, source), nodes):
                site = self._sites[target]
                if site not in movable:
                    movable[site] = [each for each in hosted if self._may_move(each, source, target)]
                if groups := [each for each in movable[site] if target not in self.wanted_voters[each.group]]:
                    return min(groups, key=partial(self._cost_of_moving, source, target)), source, target
        return None

    def _is_imbalanced(self, source: int, target: int) -> bool:
        return self._replica_counts[target] <= self._replica_counts[source] - 2

    def _may_move(self, group: GroupLayout, source: int, target: int) -> bool:
        """Return whether the group is placed no worse with a replica at the target's site instead of the source."""
        wanted = self.wanted_voters[group.group]
        moved = [*(wanted - {source}), target]
        keeps_leader_zone = self._misses_leader_zone(group, moved) <= self._misses_leader_zone(group, wanted)
        return keeps_leader_zone and self._crowding(moved) <= self._crowding(wanted)

    def _misses_leader_zone(self, group: GroupLayout, nodes: Iterable[int]) -> bool:
        preferred = self._preferred_leaders.get(group.group)
        return bool(preferred and preferred.isdisjoint(nodes))

    def _pool_count(self, group: GroupLayout, node: int) -> int:
        """Return how many working groups of this group's pool want the node."""
        return self._pool_counts[self._active_groups.get(group.group), node]

    def _crowding(self, nodes: Iterable[int]) -> _Crowding:
        return _crowding_of(*sorted(self._sites[node] for node in nodes))

    def _cost_of_moving(self, source: int, target: int, group: GroupLayout) -> tuple[int, ...]:
        """Prefer a move that needs no further copy, spreads its pool, adds to few changes, and keeps the leader."""
        copies = (target not in group.voters) - (source not in group.voters)
        changes = len(self.wanted_voters[group.group].difference(group.voters))
        return (
            copies,
            self._pool_count(group, target) - self._pool_count(group, source),
            changes,
            source == self._leaders.get(group.group),
        )

    def _candidates(self, group: GroupLayout, size: int) -> list[int]:
        """Return the nodes that the group may get. It waits for a node that is down rather than crowd a machine."""
        wanted = self.wanted_voters[group.group]
        return [
            node
            for node in self._remaining_nodes - wanted
            if (node in self._up_nodes or node in group.voters) and not self._adds_majority(group, wanted, node, size)
        ]

    def _adds_majority(self, group: GroupLayout, others: Iterable[int], node: int, size: int) -> bool:
        """Return whether a node would needlessly give its machine a majority that it does not have yet."""
        if node not in self._crowded([*others, node], size):
            return False
        return node not in group.voters or self._machines.with_majority(group.voters) != self._machines.of(node)

    def _replace_unreachable(self, group: GroupLayout) -> None:
        """Keep a voter that was to be removed, if another one has gone down since. That one is removed instead."""
        wanted = self.wanted_voters[group.group]
        spare = [
            node
            for node in group.voters
            if node not in wanted and node in self._remaining_nodes and node in self._up_nodes
        ]
        for replacement, dropped in zip(spare, sorted(wanted.intersection(self._down_nodes)), strict=False):
            if not self._adds_majority(group, wanted - {dropped}, replacement, len(wanted) | 1):
                self._move(group, dropped, replacement)

    def _cost_of_adding(self, group: GroupLayout, node: int) -> tuple[int, ...]:
        """Return a sort key by which the best node to get a replica of the group comes first."""
        voters = [*self.wanted_voters[group.group], node]
        return (
            node not in self._up_nodes,
            node not in group.voters,
            *self._crowding(voters),
            self._misses_leader_zone(group, voters),
            self._replica_counts[node],
            self._pool_count(group, node),
            not group.includes(node),
            node,
        )

    def _gain_of_dropping(self, group: GroupLayout, node: int) -> tuple[int, ...]:
        """Return a sort key by which the best node to lose its replica of the group comes last."""
        is_follower = node != self._leaders.get(group.group)
        is_new = node not in group.wanted_voters
        relief = [-pairs for pairs in self._crowding(self.wanted_voters[group.group] - {node})]
        return (
            node not in self._up_nodes,
            node not in group.voters,
            is_new,
            *relief,
            not self._misses_leader_zone(group, self.wanted_voters[group.group] - {node}),
            self._replica_counts[node],
            is_follower,
            node,
        )

    def _move(self, group: GroupLayout, source: int, target: int) -> None:
        self._drop(group, source)
        self._add(group, target)

    def _add(self, group: GroupLayout, node: int) -> None:
        self.wanted_voters[group.group].add(node)
        self._count(group, node, 1)

    def _drop(self, group: GroupLayout, node: int) -> None:
        self.wanted_voters[group.group].remove(node)
        self._count(group, node, -1)

    def _count(self, group: GroupLayout, node: int, change: int) -> None:
        if group.group in self._active_groups:
            self._replica_counts[node] += change
            self._pool_counts[self._active_groups[group.group], node] += change
