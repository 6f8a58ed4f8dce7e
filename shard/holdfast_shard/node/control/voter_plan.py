"""Chooses the controller's next steps towards the wanted voters of each group. It reads no clock and keeps no state.

The meta group records each intention before a step acts on it, and each committed CONFIG entry before the next step. A
step may be repeated or arrive late, because it names the CONFIG entry and the layout version on which it was planned.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from holdfast_common.protocol.admin.cluster import Waiting
from holdfast_common.protocol.layout import GroupLayout, Layout
from holdfast_common.protocol.machines import NO_SHARED_MACHINES, Machines
from holdfast_common.protocol.zones import preferred_leaders
from holdfast_shard.machine import META_GROUP
from holdfast_shard.machine.meta_state.layout import Added, Committed, Joined, Record, Wanted, Zoned
from holdfast_shard.machine.move_records import MoveStatus

from .history_plan import HistoryPlan
from .leader_plan import find_leaders, replicas_by_group, why_not_successor
from .messages import Configure, NodeReport, ReplicaReport, Transfer
from .placement import place_replicas, wanted_size
from .slot_plan import ring_positions

FIRST_GROUPS_AT_ONCE: Final = 4
"""The number of groups that a new pool gets in one step. It has no tenants, so they need no quota shares."""


class MembershipPlan:
    """The steps for one round of the controller. ``slow`` names the nodes that should not take over a group."""

    def __init__(
        self,
        layout: Layout,
        reports: Mapping[int, NodeReport],
        slow: Collection[int] = (),
        machines: Machines = NO_SHARED_MACHINES,
    ) -> None:
        self._layout = layout
        self._machines = machines
        self._reports = reports
        self._slow_nodes = slow
        self._remaining_nodes = set(layout.remaining_nodes)
        self._replicas = replicas_by_group(reports)
        self.leaders = find_leaders(self._replicas)
        self._leader_counts = Counter(self.leaders.values())
        self._copying_group_by_node = {
            node: group
            for group, leader in self.leaders.items()
            for node, is_ready in self._replicas[group][leader].learners.items()
            if not is_ready
        }
        """The group that each node is catching up on. A node receives one snapshot at a time."""
        self.history = HistoryPlan(layout.groups[META_GROUP], reports)
        self.waits_for_history = False
        """Whether the meta group delays its next step for a copy of the history."""
        self.records: list[Record] = []
        self.learners: dict[int, tuple[int, ...]] = {}
        self.configures: list[Configure] = []
        self.transfers: list[Transfer] = []
        self.waiting: list[Waiting] = []
        """One item for each group whose voters are not as wanted, and for each node that joins or has a new zone."""
        self.changing_groups = {group.group for group in layout.groups if group.newcomers or group.outgoing}
        """The groups that are adding or removing a voter."""

    def choose(self, *, is_placed: bool = False, may_add: bool = True) -> None:
        """Choose the next step of every group.

        ``is_placed`` means that an earlier round found nothing to change in this layout with the same nodes up. The
        placement, which is the costly part, is then not repeated. Without ``may_add``, no group is added.
        """
        self._record_zones()
        if self.records:
            return  # The placement must take the new zones into account.
        new_groups = self._next_groups() if may_add else []
        placement = self._place(new_groups, keep=is_placed and not new_groups)
        self._add_groups({group: placement[group] for group in new_groups})
        for group in self._layout.groups:
            obstacle = self._record_voters(group, placement[group.group]) or self._advance(group)
            if obstacle is not None:
                self.waiting.append(obstacle)
        for node in self._layout.nodes:
            if node.state == "joining":
                self.waiting.append(self._finish_joining(node.node, placement))

    def _next_groups(self) -> list[int]:
        """Return the groups to add now.

        A group is added only when the one added to its pool before has a leader. Each needs a quota share for every
        tenant and a snapshot on its nodes, and many at once would delay the callers of the other groups.
        """
        missing = list(self._layout.missing_groups().items())
        if not missing:
            return []
        pool = missing[0][1]
        last = self._layout.groups[pool.groups[-1]] if pool.groups else None
        if last is not None and last.origin is not None and last.group not in self.leaders:
            return []
        count = 1 if pool.is_founded else FIRST_GROUPS_AT_ONCE
        return [group for group, each in missing[:count] if each.number == pool.number]

    def move_statuses(self) -> dict[int, MoveStatus]:
        """Return the status of each group whose leader can take part in a move of slots."""
        statuses = {group: self._replicas[group][leader].moves for group, leader in self.leaders.items()}
        return {group: status for group, status in statuses.items() if status is not None}

    def _record_zones(self) -> None:
        for node in self._layout.nodes:
            report = self._reports.get(node.node)
            if report is not None and report.zone != node.zone:
                self.records.append(Zoned(node.node, report.zone))
                self.waiting.append(Waiting(META_GROUP, "catching_up", f"node {node.node} has a new zone"))

    def _place(self, new_groups: Iterable[int], *, keep: bool) -> dict[int, set[int]]:
        if keep:
            return {group.group: group.wanted_voters for group in self._layout.groups}
        connected = {peer for report in self._reports.values() for peer in report.connected_s}
        down = {each.node for each in self._layout.nodes} - connected - self._reports.keys()
        return place_replicas(self._layout, self._reports.keys(), down, self.leaders, new_groups, self._machines)

    def _add_groups(self, placement: Mapping[int, set[int]]) -> None:
        """Record new groups. A group is added only with all its replicas, because it gets slots at once."""
        layout = self._layout
        for group, nodes in placement.items():
            pool = layout.missing_groups()[group]
            if len(nodes) < layout.replicas:
                unresponsive = self._unresponsive_clause(layout.remaining_nodes)
                summary = f"group {group} needs {layout.replicas} nodes to be added{unresponsive}"
                self.waiting.append(Waiting(group, "node_down", summary))
                return
            is_first = not pool.groups and group == len(layout.groups)
            founders = {node: self._reports[node].identity for node in sorted(nodes)}
            self.records.append(Added(group, founders, bytes(ring_positions(pool.size)) if is_first else b""))

    def _finish_joining(self, node: int, placement: Mapping[int, set[int]]) -> Waiting:
        """Record that a node has joined, once the routers reach it and it votes wherever it is wanted."""
        if node not in self._reports:
            advice = f"check that the firewall admits its port, start it, or run 'holdfast node remove {node}'"
            return Waiting(META_GROUP, "node_down", f"node {node} is joining, but does not respond: {advice}")
        if unreached := self._reports[node].unreached:
            advice = "check its --advertise address and the firewall"
            return Waiting(META_GROUP, "unreached", f"node {node} is joining, but {unreached}: {advice}")
        if all(node in group.voters for group in self._layout.groups if node in placement[group.group]):
            self.records.append(Joined(node))
        return Waiting(META_GROUP, "catching_up", f"node {node} is joining")

    def _record_voters(self, group: GroupLayout, wanted: set[int]) -> Waiting | None:
        """Record a newly committed list of voters or a new placement. Return None if the layout is up to date."""
        voter_lists = [
            each.committed for each in self._replicas.get(group.group, {}).values() if each.committed is not None
        ]
        newest = max(voter_lists, key=lambda each: each.index, default=None)
        if newest is not None and newest.index > group.index:
            self.records.append(Committed(group.group, newest.voters, newest.index, newest.version))
            return _waiting(group, "catching_up", f"has changed its voters to {_format_nodes(newest.voters)}")
        if wanted != group.wanted_voters:
            self.records.append(Wanted(group.group, tuple(sorted(wanted))))
            return _waiting(group, "catching_up", f"begins to change its voters to {_format_nodes(wanted)}")
        return None

    def _advance(self, group: GroupLayout) -> Waiting | None:
        """Choose the next step for the group's leader. Return None if the group is as wanted."""
        size = wanted_size(self._layout, group.group, self._machines)
        has_work = bool(group.newcomers or group.withdrawing) or _has_surplus(group, size)
        leader = self.leaders.get(group.group)
        if leader is None:
            if has_work:
                return _waiting(
                    group, "no_leader", f"needs a leader to change its voters{self._unresponsive_clause(group.voters)}"
                )
            return self._explain_shortage(group, size)
        report = self._replicas[group.group][leader]
        if report.config_index != group.index:
            return _waiting(group, "catching_up", "is committing a change of its voters")
        self._choose_learners(group, leader)
        disconnected = self.disconnected_outgoing_voters(group, leader)
        # The group waits only at an odd size, because an even one needs a larger majority and tolerates no more
        # failures. It never waits instead of replacing a voter that is down.
        may_wait = group.group == META_GROUP and len(group.voters) % 2 == 1 and not (disconnected and group.newcomers)
        if may_wait and (obstacle := self.history.obstacle()):
            self.waits_for_history = True
            return obstacle
        if _has_surplus(group, size):
            return self._remove_voter(group, leader)
        next_newcomers = self._next_newcomers(group, disconnected)
        ready = [node for node in next_newcomers if self.can_promote(group, report, node)]
        if group.outgoing and not disconnected:
            # A running voter is worth more than a newcomer that may not lead.
            ready = [node for node in ready if not self._reports[node].unreached]
        if ready and disconnected and len(group.voters) % 2 == 1:
            # Adding first would raise the majority, which the group might then reach only with the newcomer.
            return self._configure(
                group, leader, set(group.voters) - {disconnected[0]}, f"remove node {disconnected[0]}"
            )
        if len(ready) >= _ready_newcomers_needed(group):
            return self._configure(group, leader, {*group.voters, ready[0]}, f"add node {ready[0]}")
        if group.withdrawing:
            # The unchanged list voids any command that is still on its way to promote these nodes.
            return self._configure(group, leader, set(group.voters), f"withdraw {_format_nodes(group.withdrawing)}")
        if next_newcomers:
            return self._explain_newcomer(group, leader, next(node for node in next_newcomers if node not in ready))
        return self._explain_shortage(group, size)

    # Adding.

    def _next_newcomers(self, group: GroupLayout, disconnected: list[int]) -> list[int]:
        """Return the newcomers, without those that would give their machine a majority on the way to a better set."""
        # Find the voters that the newcomer would join. At an odd size, ``_advance`` first removes one that is down.
        voters = set(group.voters).difference(disconnected[:1] if len(group.voters) % 2 else ())
        # Only a step from an even size needs the check. From an odd size, the majority rises by one with the newcomer.
        if len(voters) % 2 or self._machines.with_majority(group.wanted_voters):
            return list(group.newcomers)
        machines = self._machines
        return [node for node in group.newcomers if machines.with_majority({*voters, node}) != machines.of(node)]

    def has_synced_layout(self, group: GroupLayout, node: int) -> bool:
        """Return whether a newcomer has synced a layout that wants it, so that no earlier one can delete its
        replica."""
        report = self._reports.get(node)
        return report is not None and report.layout_version >= group.newcomers[node]

    def can_promote(self, group: GroupLayout, leader: ReplicaReport, node: int) -> bool:
        return self.may_vote(group, node) and leader.learners.get(node, False) and self.has_synced_layout(group, node)

    def may_vote(self, group: GroupLayout, node: int) -> bool:
        """Return whether a newcomer would vote even after a power loss. A group of two elects no leader without it."""
        report = self._replicas[group.group].get(node)
        return report is not None and report.may_always_vote

    def _choose_learners(self, group: GroupLayout, leader: int) -> None:
        """Make the group's planned voters learners, as far as they can receive a snapshot now."""
        current_learners = self._replicas[group.group][leader].learners
        learners = []
        for node in group.newcomers:
            if node in current_learners:
                learners.append(node)
            elif self._can_receive(group, leader, node):
                self._copying_group_by_node[node] = group.group
                learners.append(node)
        if set(learners) != current_learners.keys():
            self.learners[group.group] = tuple(learners)

    def _can_receive(self, group: GroupLayout, leader: int, node: int) -> bool:
        is_connected = node in self._reports[leader].connected_s
        return is_connected and node not in self._copying_group_by_node and self.has_synced_layout(group, node)

    def _explain_newcomer(self, group: GroupLayout, leader: int, node: int) -> Waiting:
        """Return why a node that should become a voter cannot be promoted yet."""
        if node not in self._reports or node not in self._reports[leader].connected_s:
            return _waiting(group, "node_down", f"should add node {node}, which does not respond")
        if not self.has_synced_layout(group, node):
            return _waiting(group, "catching_up", f"should add node {node}, which has not stored the new layout yet")
        if self._replicas[group.group][leader].learners.get(node) and (unreached := self._reports[node].unreached):
            return _waiting(group, "unreached", f"should add node {node}, which {unreached}")
        busy_with = self._copying_group_by_node.get(node, group.group)
        if busy_with != group.group:
            return _waiting(group, "catching_up", f"should add node {node}, which is copying group {busy_with} first")
        return _waiting(group, "catching_up", f"is being copied to node {node}")

    def _explain_shortage(self, group: GroupLayout, size: int) -> Waiting | None:
        """Explain why a group that has no step to take is not as wanted. Return None if it is."""
        count = len(self._remaining_nodes.intersection(group.voters))
        if count == size and not group.newcomers:
            return None
        count = min(count, size - 1)
        others = self._remaining_nodes.difference(group.voters)
        return _waiting(
            group, "node_down", f"needs {size - count} more of {size} voters{self._unresponsive_clause(others)}"
        )

    # Removing.

    def disconnected_outgoing_voters(self, group: GroupLayout, leader: int) -> list[int]:
        """Return the outgoing voters that are not connected to the leader."""
        return [node for node in group.outgoing if node != leader and node not in self._reports[leader].connected_s]

    def _remove_voter(self, group: GroupLayout, leader: int) -> Waiting:
        """Remove an outgoing voter that the group can spare, from the machine that has most voters.

        Those that do not follow the leader come first, and the leader comes last.
        """
        report, counts = self._replicas[group.group][leader], self._machines.count(group.voters)
        running = {leader, *report.streaming}.intersection(group.voters)

        def cost(node: int) -> tuple[int, ...]:
            is_needed = 2 * len(running - {node}) < len(group.voters)
            return is_needed, -counts[self._machines.of(node)], node == leader, node in running, node in self._reports

        node = min(group.outgoing, key=cost)
        if node != leader:
            return self._configure(group, leader, set(group.voters) - {node}, f"remove node {node}")
        followers = [each for each in self._streaming_voters(group, leader) if each not in group.outgoing]
        targets = [each for each in followers if not why_not_successor(each, self._replicas[group.group][each], report)]
        if not targets:
            summary = f"needs another leader to remove node {leader}"
            for each in followers:
                if unreached := self._reports[each].unreached:
                    return _waiting(group, "unreached", f"{summary}, but node {each} {unreached}")
            return self._explain_lagging(group, summary, set(group.voters) - {leader})
        preferred = preferred_leaders(self._layout)[group.group]
        target = min(
            targets, key=lambda each: (each in self._slow_nodes, each not in preferred, self._leader_counts[each], each)
        )
        self._leader_counts[target] += 1
        self.transfers.append(Transfer(group.group, report.term, leader, target, "membership"))
        return _waiting(group, "catching_up", f"is changing its leader to node {target} to remove node {leader}")

    # Both.

    def _configure(self, group: GroupLayout, leader: int, voters: set[int], change: str) -> Waiting:
        """Ask the leader for a new CONFIG entry. The leader itself decides whether enough voters have caught up."""
        self.configures.append(Configure(group.group, group.index, tuple(sorted(voters)), self._layout.version))
        lagging = voters.intersection(group.voters) - {leader, *self._streaming_voters(group, leader)}
        if 2 * len(lagging) >= len(voters):
            return self._explain_lagging(group, f"needs a majority of {_format_nodes(voters)} to {change}", lagging)
        return _waiting(group, "catching_up", f"is about to {change}")

    def _streaming_voters(self, group: GroupLayout, leader: int) -> list[int]:
        """Return the voters that have reported and to which the leader streams its log."""
        replicas = self._replicas[group.group]
        return [node for node in group.voters if node in replicas[leader].streaming and node in replicas]

    def _explain_lagging(self, group: GroupLayout, summary: str, nodes: Collection[int]) -> Waiting:
        if silent := self._unresponsive_clause(nodes):
            return _waiting(group, "node_down", summary + silent)
        return _waiting(group, "catching_up", f"{summary}, and waits for {_format_nodes(nodes)} to catch up")

    def _unresponsive_clause(self, nodes: Iterable[int]) -> str:
        """Return a clause that names those of the nodes that do not respond, or an empty string."""
        silent = [node for node in nodes if node not in self._reports]
        return f", but {_format_nodes(silent)} {'does' if len(silent) == 1 else 'do'} not respond" if silent else ""


def _has_surplus(group: GroupLayout, size: int) -> bool:
    """Return whether an outgoing voter can be removed without waiting for a replacement."""
    is_stuck_at_even_size = len(group.voters) % 2 == 0 and not group.newcomers
    return bool(group.outgoing) and (len(group.voters) > size or is_stuck_at_even_size)


def _ready_newcomers_needed(group: GroupLayout) -> int:
    """Return how many newcomers must be ready before one is promoted, so that an even size lasts only a moment."""
    grows_by_two = len(group.voters) % 2 == 1 and len(group.newcomers) > 1 and not group.outgoing
    return 2 if grows_by_two else 1


def _waiting(group: GroupLayout, reason: str, detail: str) -> Waiting:
    return Waiting(group.group, reason, f"group {group.group} {detail}")


def _format_nodes(nodes: Iterable[int]) -> str:
    *first, last = map(str, sorted(nodes))
    return f"nodes {', '.join(first)} and {last}" if first else f"node {last}"
