"""Chooses the controller's leadership transfers from the reports of the nodes. It reads no clock and keeps no state."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from math import inf
from statistics import median
from typing import Final, NamedTuple

from holdfast_common.protocol.messages import META_GROUP
from holdfast_shard.raft.elections import LAGGING_ENTRIES

from .messages import History, NodeReport, Reason, ReplicaReport, Steps, Transfer

SLOW_THRESHOLD_S: Final = 0.025
SLOW_FACTOR: Final = 4
"""A slow node's median exceeds both ``SLOW_THRESHOLD_S`` and this multiple of the other nodes' median."""
CONNECTED_MIN_S: Final = 10.0
"""The time for which a node must have been connected to a leader before it takes over from that leader."""
SLOW_COOLDOWN_S: Final = 60.0
"""The time after which a node that was slow may take over again."""
MOVE_EVERY_S: Final = 60.0
"""The shortest time between two moves of one group for balance."""


class PoolGroups(NamedTuple):
    """The groups of an added pool, and the nodes in its leader zone."""

    groups: Collection[int]
    preferred: Collection[int]


def choose_steps(
    reports: Mapping[int, NodeReport],
    history: History,
    late: Collection[int] = (),
    changing: Collection[int] = (),
    preferred: Collection[int] = (),
    drained: Collection[int] = (),
    since_fault_s: float = inf,
    added_pools: Sequence[PoolGroups] = (),
) -> Steps:
    """Return transfers that replace impaired leaders, or else fill the leader zone, or else spread leaders.

    A leader is impaired if the routers do not reach it, if it is slow, or if its link to a running voter is broken.

    ``late`` names the nodes whose reports are from an earlier round. They may have stopped, so they take over nothing.
    ``changing`` names the groups whose voters are changing. They do not move for balance, because a new leader would
    send its learners another snapshot. ``preferred`` names the nodes in the leader zone of the groups that are in none
    of ``added_pools``. ``drained`` names the groups that should have no slots, which balance ignores. While
    ``since_fault_s`` is below ``CONNECTED_MIN_S``, only impaired leaders hand over, because holders may need
    the rest of their leases to get past the fault.
    """
    slow = find_slow(reports)
    since_slow_s = {node: age_s for node, age_s in history.slow_s.items() if age_s < SLOW_COOLDOWN_S} | dict.fromkeys(
        slow, 0.0
    )
    since_moved_s = {group: age_s for group, age_s in history.moved_s.items() if age_s < MOVE_EVERY_S}
    plan = _LeaderPlan(reports, since_slow_s, since_moved_s, late, changing, preferred, added_pools)
    plan.move_off_broken_links()
    plan.move_off_unreached()
    plan.move_off_slow(slow, _outliers({node: report.sync_s for node, report in reports.items()}))
    is_stable = since_fault_s >= CONNECTED_MIN_S
    if is_stable and not plan.transfers:
        plan.move_into_leader_zone()
    if is_stable and not plan.transfers:
        plan.balance(drained)
    since_moved_s |= {each.group: 0.0 for each in plan.transfers if each.reason == "balance"}
    return Steps(tuple(plan.transfers), slow, tuple(plan.wait_reasons), History(since_slow_s, since_moved_s))


def replicas_by_group(reports: Mapping[int, NodeReport]) -> dict[int, dict[int, ReplicaReport]]:
    """Return the reported replicas by group and node."""
    replicas: dict[int, dict[int, ReplicaReport]] = {}
    for node, report in sorted(reports.items()):
        for replica in report.replicas:
            replicas.setdefault(replica.group, {})[node] = replica
    return replicas


def find_leaders(replicas: Mapping[int, Mapping[int, ReplicaReport]]) -> dict[int, int]:
    """Return the newest leader of each group, in order of group, unless one of its voters is in a later term.

    The terms of other replicas mean nothing. A removed voter keeps the term of its last campaign, and the leader learns
    of that term only once the controller has made that node a learner.
    """
    leaders = {}
    for group, by_node in sorted(replicas.items()):
        term, node = max(((each.term, node) for node, each in by_node.items() if each.leads), default=(0, 0))
        if node:
            committed = by_node[node].committed
            voters = by_node.keys() & committed.voters if committed else by_node.keys()
            if all(by_node[voter].term <= term for voter in voters):
                leaders[group] = node
    return leaders


def find_slow(reports: Mapping[int, NodeReport]) -> dict[int, str]:
    """Return the slow nodes, each with its measurement. Load that slows all nodes alike makes none of them slow."""
    measures = {
        "its event loop runs {:.0f} ms late": {node: report.late_s for node, report in reports.items()},
        "its syncs take {:.0f} ms": {node: report.sync_s for node, report in reports.items()},
    }
    slow = {}
    # A slow sync also delays the event loop, so the text about syncs takes precedence.
    for text, values in measures.items():
        for node, (measured, baseline) in _outliers(values).items():
            slow[node] = f"{text.format(1000 * measured)}, against {1000 * baseline:.1f} ms on the other nodes"
    return slow


def _outliers(values: Mapping[int, float | None]) -> dict[int, tuple[float, float]]:
    """Return the nodes that are slow by one measurement, each with its value and the median of the other nodes."""
    outliers = {}
    for node, measured in sorted(values.items()):
        others = [value for other, value in values.items() if other != node and value is not None]
        if measured is not None and others and measured > max(SLOW_THRESHOLD_S, SLOW_FACTOR * median(others)):
            outliers[node] = measured, median(others)
    return outliers


class _LeaderPlan:
    """The leaders as they will be after the transfers that have been chosen so far."""

    def __init__(
        self,
        reports: Mapping[int, NodeReport],
        since_slow_s: Mapping[int, float],
        since_moved_s: Mapping[int, float],
        late: Collection[int],
        changing: Collection[int],
        preferred: Collection[int],
        added_pools: Sequence[PoolGroups],
    ) -> None:
        self._reports = {node: report for node, report in sorted(reports.items()) if not report.keeps_leaders}
        self._since_slow_s = since_slow_s
        self._since_moved_s = since_moved_s
        self._late_nodes = late
        self._changing_groups = changing
        self._replicas = replicas_by_group(self._reports)
        self._all_voters = {
            voter
            for by_node in self._replicas.values()
            for node, replica in by_node.items()
            for voter in (replica.committed.voters if replica.committed else (node,))
        }
        others = {META_GROUP}.union(*(pool.groups for pool in added_pools))
        self._pools = [PoolGroups(self._replicas.keys() - others, preferred), *added_pools]
        self._pool_of = {group: pool for pool in self._pools for group in pool.groups}
        self._pool_of[META_GROUP] = PoolGroups({META_GROUP}, preferred)
        self._keeps_pools_spread = False
        """Whether balance must leave each pool's leaders at least as evenly spread as they are."""
        self._groups_by_leader: dict[int, list[int]] = {node: [] for node in self._reports}
        for group, leader in find_leaders(self._replicas).items():
            self._groups_by_leader[leader].append(group)
        self.transfers: list[Transfer] = []
        self.wait_reasons: list[str] = []

    def move_off_broken_links(self) -> None:
        """Move each group whose leader has lost a voter to a node that reaches more of them.

        That voter would otherwise fall behind without limit. If a later fault made it necessary for the majority, the
        group could renew no lease until it had caught up.
        """
        for group, source in find_leaders(self._replicas).items():
            lost = self._needed_nodes(group, source).intersection(self._reports[source].lost_peers)
            obstacles = {
                node: self.obstacle(group, source, node)
                for node in self._followers(group, source)
                if len(self._missing_links(group, source, node)) < len(lost)
            }
            if targets := [node for node, obstacle in obstacles.items() if not obstacle]:
                self._move(group, source, self._best_target(group, targets), "link")
            elif obstacles:
                self.wait_reasons.append(
                    f"group {group} should leave node {source}, which does not reach node {min(lost)},"
                    f" but {', and '.join(obstacles.values())}"
                )

    def _needed_nodes(self, group: int, leader: int) -> set[int]:
        """Return the nodes that a leader of the group should reach. The controller must survey all groups' voters."""
        if group == META_GROUP:
            return self._all_voters
        committed = self._replicas[group][leader].committed
        return set(committed.voters if committed else self._replicas[group])

    def _missing_links(self, group: int, leader: int, node: int) -> set[int]:
        """Return the group's needed nodes to which ``node`` has not been connected for ``CONNECTED_MIN_S``."""
        connected_s = self._reports[node].connected_s
        needed = self._needed_nodes(group, leader) - {node}
        return {peer for peer in needed if connected_s.get(peer, 0.0) < CONNECTED_MIN_S}

    def move_off_unreached(self) -> None:
        """Move all groups off the nodes that the routers do not reach."""
        for source, report in self._reports.items():
            for group in list(self._groups_by_leader[source]) if report.must_hand_over else ():
                self._hand_over(group, source, "unreached")

    def move_off_slow(self, slow: Collection[int], slow_disks: Collection[int]) -> None:
        """Move all groups off the slow nodes. The meta group has the lowest number, so it moves first."""
        for source in sorted(self._groups_by_leader.keys() & set(slow)):
            for group in list(self._groups_by_leader[source]):
                if source not in slow_disks and self.is_overloaded(group):
                    self.wait_reasons.append(
                        f"group {group} stays on the slow node {source}, because most of its nodes have been slow"
                        f" within the last {SLOW_COOLDOWN_S:.0f} s"
                    )
                else:
                    self._hand_over(group, source, "slow")

    def _hand_over(self, group: int, source: int, reason: Reason) -> None:
        """Plan a transfer to an eligible follower, or record why there is none."""
        obstacles = {node: self.obstacle(group, source, node) for node in self._followers(group, source)}
        targets = [node for node, obstacle in obstacles.items() if not obstacle]
        if targets:
            self._move(group, source, self._best_target(group, targets), reason)
        else:
            explanation = ", and ".join(obstacles.values()) or "no other node can take it over"
            self.wait_reasons.append(f"group {group} should leave the {reason} node {source}, but {explanation}")

    def _best_target(self, group: int, targets: list[int]) -> int:
        """Return the target that leads fewest groups. Those in the leader zone come first."""
        in_zone = [node for node in targets if node in self._pool_of[group].preferred]
        return min(in_zone or targets, key=self._leader_count)

    def is_overloaded(self, group: int) -> bool:
        """Return whether most nodes of the group have been slow, which suggests that the load itself makes them slow.

        Further moves would then gather all groups on the one node that has not been slow yet.
        """
        nodes = self._replicas[group].keys()
        return 2 * len(nodes & self._since_slow_s.keys()) > len(nodes)

    def move_into_leader_zone(self) -> None:
        """Move groups into their leader zones. Each node takes part in at most one transfer."""
        busy: set[int] = set()
        for source in sorted(self._groups_by_leader):
            for group in () if source in busy else self._movable_groups(source):
                preferred = self._pool_of[group].preferred
                followers = () if source in preferred else self._followers(group, source)
                in_zone = [node for node in followers if node in preferred]
                obstacles = {node: self.obstacle(group, source, node) for node in in_zone}
                targets = [node for node in in_zone if not obstacles[node] and node not in busy]
                if targets:
                    target = min(targets, key=self._leader_count)
                    self._move(group, source, target, "zone")
                    busy.update((source, target))
                    break
                if in_zone and all(obstacles.values()):
                    explanation = ", and ".join(obstacles.values())
                    self.wait_reasons.append(f"group {group} should move into the leader zone, but {explanation}")

    def balance(self, ignored: Collection[int]) -> None:
        """Spread the leaders of each pool, and then those of all groups.

        Pools differ in load, and the meta group has so little that it must not take the place of a shard group.
        """
        leaders = self._groups_by_leader
        counted = self._replicas.keys() - set(ignored)
        for pool in self._pools:
            self._balance_groups(leaders, counted.intersection(pool.groups))
            if self.transfers:
                return
        self._keeps_pools_spread = True
        self._balance_groups(leaders, counted)

    def _balance_groups(self, leaders: Mapping[int, list[int]], counted: Collection[int]) -> None:
        """Move groups towards nodes that lead at least two fewer. Each node takes part in at most one transfer."""
        self._groups_by_leader = {
            node: [group for group in groups if group in counted] for node, groups in leaders.items()
        }
        fewest = min(map(len, self._groups_by_leader.values()), default=0)
        sources = [node for node, groups in self._groups_by_leader.items() if len(groups) >= fewest + 2]
        if not sources:
            return
        # A group that moved now could not move again when a node that has just connected becomes eligible.
        new_node_obstacle = next(self._new_node_obstacles(), "")
        busy: set[int] = set()
        for source in sorted(sources, key=self._leader_count, reverse=True):
            step = None if new_node_obstacle or source in busy else self._find_balancing_move(source, busy)
            if step is not None:
                self._move(*step, "balance")
                busy.update(step[1:])
        if not self.transfers:
            for source in sources:
                self._explain_imbalance(source, new_node_obstacle)

    def obstacle(self, group: int, source: int, target: int) -> str:
        """Return why ``target`` cannot take the group over from ``source``, or an empty string if it can."""
        leader, follower = self._replicas[group][source], self._replicas[group][target]
        connected_s = self._reports[source].connected_s.get(target)
        if target in self._since_slow_s:
            return f"node {target} has been slow within the last {SLOW_COOLDOWN_S:.0f} s"
        if connected_s is None or target in self._late_nodes:
            return f"node {target} does not respond"
        if connected_s < CONNECTED_MIN_S:
            return _describe_new_node(target)
        missing, missing_now = (self._missing_links(group, source, node) for node in (target, source))
        if len(missing) > len(missing_now):
            return f"node {target} has no stable link to node {min(missing - missing_now)}"
        return why_not_successor(target, follower, leader)

    def _find_balancing_move(self, source: int, busy: Collection[int]) -> tuple[int, int, int] | None:
        """Return the next (group, source, target) that helps to relieve ``source`` of one group.

        If the nodes with few groups share none with ``source``, a chain of transfers is needed. The search finds the
        shortest chain and returns its last transfer, which makes room for the one before it.
        """
        queue, seen = deque([source]), {source, *busy}
        while queue:
            node = queue.popleft()
            moves = [
                (group, target)
                for group in self._movable_groups(node)
                if group not in self._since_moved_s
                for target in self._balance_targets(group, node)
                if target not in seen and not self.obstacle(group, node, target)
            ]
            for group, target in sorted(moves, key=lambda move: self._leader_count(move[1])):
                if self._leader_count(target) <= self._leader_count(source) - 2:
                    return group, node, target
                if target not in seen:
                    seen.add(target)
                    queue.append(target)
        return None

    def _explain_imbalance(self, source: int, new_node_obstacle: str) -> None:
        """Note why ``source`` keeps its groups although another member of one of them leads at least two fewer."""
        for group in self._movable_groups(source):
            for target in self._balance_targets(group, source):
                if self._leader_count(target) <= self._leader_count(source) - 2:
                    moved = f"the group has moved within the last {MOVE_EVERY_S:.0f} s"
                    explanation = self.obstacle(group, source, target) or new_node_obstacle or moved
                    self.wait_reasons.append(
                        f"group {group} should move from node {source} to node {target}, but {explanation}"
                    )
                    return

    def _new_node_obstacles(self) -> Iterator[str]:
        """Yield a text for each node whose connections are all new. One unstable link does not make a newcomer."""
        for node, report in self._reports.items():
            if report.connected_s and max(report.connected_s.values()) < CONNECTED_MIN_S:
                yield _describe_new_node(node)

    def _movable_groups(self, node: int) -> list[int]:
        """Return the node's groups that balance may consider.

        The meta group comes last, because moving it takes little load away and restarts the controller.
        """
        return [group for group in reversed(self._groups_by_leader[node]) if group not in self._changing_groups]

    def _balance_targets(self, group: int, leader: int) -> list[int]:
        """Return the followers to which balance may move a group. It never takes one out of the leader zone."""
        pool = self._pool_of[group]
        nodes = [
            node for node in self._followers(group, leader) if node in pool.preferred or leader not in pool.preferred
        ]
        if self._keeps_pools_spread:
            return [node for node in nodes if self._count_in(pool, node) < self._count_in(pool, leader)]
        return nodes

    def _count_in(self, pool: PoolGroups, node: int) -> int:
        return sum(group in pool.groups for group in self._groups_by_leader[node])

    def _followers(self, group: int, leader: int) -> list[int]:
        return [node for node in self._replicas[group] if node != leader]

    def _leader_count(self, node: int) -> int:
        return len(self._groups_by_leader[node])

    def _move(self, group: int, source: int, target: int, reason: Reason) -> None:
        self.transfers.append(Transfer(group, self._replicas[group][source].term, source, target, reason))
        self._groups_by_leader[source].remove(group)
        self._groups_by_leader[target].append(group)


def why_not_successor(node: int, follower: ReplicaReport, leader: ReplicaReport) -> str:
    """Return why a node may not take a group over, or an empty string if it may.

    The leader's report must confirm the node's own result, because a follower may not know how far it is behind.
    """
    if follower.obstacle:
        return f"node {node} {follower.obstacle}"
    return "" if node in leader.streaming and has_caught_up(follower, leader) else f"node {node} is catching up"


def has_caught_up(follower: ReplicaReport, leader: ReplicaReport) -> bool:
    """Return whether the follower could win an election and then serve requests without a noticeable delay."""
    return follower.votes and follower.term == leader.term and leader.commit - follower.applied <= LAGGING_ENTRIES


def _describe_new_node(node: int) -> str:
    return f"node {node} has been connected for less than {CONNECTED_MIN_S:.0f} s"
