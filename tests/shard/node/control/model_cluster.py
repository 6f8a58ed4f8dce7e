"""A model of nodes and Raft groups for the membership planner, around the real meta machine.

A group is reduced to its list of voters, and a replica to whether it has state. The model checks after every step that
no voter has lost its replica.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from holdfast_common.protocol.machines import Machines
from holdfast_shard.node.control.messages import NodeReport, ReplicaReport, VoterList
from holdfast_shard.node.control.voter_plan import MembershipPlan
from tests.shard.machine.meta_driver import Meta, record_with


@dataclass
class Group:
    config: VoterList
    leader: int
    copies: set[int]
    """The nodes whose replicas have state."""
    learners: dict[int, bool] = field(default_factory=dict)
    history: list[tuple[int, ...]] = field(default_factory=list)
    """The voters of each CONFIG entry."""


class ModelCluster:
    def __init__(self, nodes, *members):
        self.meta = Meta(record_with(nodes, *members))
        self.groups = [Group(VoterList(each, 0, 0), each[0], set(each)) for each in members]
        self.down = set()
        self.fresh = set()
        """The replacements of lost disks that have not recorded that they may vote."""
        self.unreached = {}
        """The nodes that lack routers, each with the reason that it reports."""
        self.zones = {}
        self.addresses = {}
        self.synced = dict.fromkeys(range(1, nodes + 1), self.layout)
        """The layout that each node has stored."""

    @property
    def layout(self):
        return self.meta.machine.layout

    @property
    def machines(self):
        return Machines({each.node: self.addresses.get(each.node, "") for each in self.layout.nodes})

    @property
    def up(self):
        return [each.node for each in self.layout.nodes if each.node not in self.down]

    @property
    def voters(self):
        return [group.config.voters for group in self.groups]

    def groups_of(self, node):
        """Return the groups of which the node should have a replica."""
        return [each.group for each in self.layout.groups if each.includes(node)]

    def reports(self):
        up = self.up
        for added in self.layout.groups[len(self.groups) :]:
            self.groups.append(Group(VoterList(added.voters, added.index, 0), added.voters[0], set(added.voters)))
        return {
            node: NodeReport(
                tuple(self._report(number, node) for number, group in enumerate(self.groups) if node in group.copies),
                {peer: 100.0 for peer in up if peer != node},
                layout_version=self.synced[node].version if node in self.synced else 0,
                zone=self.zones.get(node, ""),
                unreached=self.unreached.get(node, ""),
            )
            for node in up
        }

    def _report(self, number, node):
        group = self.groups[number]
        config, leads = group.config, node == self._leader(group)
        streaming = tuple(each for each in config.voters if leads and each != node and each not in self.down)
        learners = dict(group.learners) if leads else {}
        votes, keeps_vote = node in config.voters, node not in self.fresh
        obstacle = self.unreached.get(node, "")
        return ReplicaReport(
            number, 1, 9, 9, votes, leads, streaming, config.index, config, learners, None, keeps_vote, obstacle
        )

    def _has_majority(self, voters):
        return 2 * len(set(voters) - self.down) > len(voters)

    def _leader(self, group):
        if not self._has_majority(group.config.voters):
            return None
        if group.leader in self.down:
            group.leader, group.learners = min(set(group.config.voters) - self.down), {}
        return group.leader

    def plan(self):
        plan = MembershipPlan(self.layout, self.reports(), machines=self.machines)
        plan.choose()
        return plan

    def messages(self, plan):
        """Return a function for each message of a round. Calling it delivers the message."""
        return [
            *([partial(self.meta.arrange, *plan.records, planned_on=self.layout.version)] if plan.records else []),
            *(partial(self._store, node, self.layout) for node in self.up),
            *(partial(self._set_learners, self.groups[group], nodes) for group, nodes in plan.learners.items()),
            *(partial(self._configure, step) for step in plan.configures),
            *(partial(self._transfer, step) for step in plan.transfers),
        ]

    def _store(self, node, layout):
        if node not in self.down and (node not in self.synced or layout.version > self.synced[node].version):
            self.synced[node] = layout
            for number, group in enumerate(self.groups[: len(layout.groups)]):
                if not layout.group(number).includes(node):
                    assert node not in group.config.voters, f"node {node} deletes a voter of group {number}"
                    group.copies.discard(node)
                    if node in group.learners:
                        group.learners[node] = False

    def _set_learners(self, group, nodes):
        group.learners = {node: group.learners.get(node, False) for node in nodes if node not in group.config.voters}

    def _configure(self, step):
        group, voters = self.groups[step.group], set(step.voters)
        differing = voters.symmetric_difference(group.config.voters)
        if step.present_index != group.config.index or step.version < group.config.version:
            return
        assert len(differing) <= 1
        is_ready = all(group.learners.get(node) and node not in self.down for node in differing & voters)
        if self._leader(group) in voters and is_ready and self._has_majority(voters):
            group.config = VoterList(step.voters, group.config.index + 1, step.version)
            group.history.append(step.voters)
            self._set_learners(group, group.learners)

    def _transfer(self, step):
        group = self.groups[step.group]
        if self._leader(group) == step.source and step.target in set(group.config.voters) - self.down:
            group.leader, group.learners = step.target, {}

    def copy(self):
        """Let every learner catch up whose node wants the replica."""
        for number, group in enumerate(self.groups):
            for node in group.learners.keys() & self.synced.keys() - self.down:
                if self.synced[node].group(number).includes(node):
                    group.learners[node] = True
                    group.copies.add(node)

    def step(self, *, copies=True):
        """Run one round in which every message arrives. Return its plan."""
        plan = self.plan()
        for deliver in self.messages(plan):
            deliver()
        if copies:
            self.copy()
        return plan

    def step_unreliably(self, rng, earlier):
        """Run one round in which messages are lost, and ``earlier`` ones arrive again. Return the recent messages."""
        fresh = self.messages(self.plan())
        sent = earlier[-60:] + fresh
        for deliver in [each for each in fresh if rng.random() < 0.7] + rng.choices(sent, k=min(6, len(sent))):
            deliver()
        self.copy()
        return sent

    def run(self):
        """Run rounds until nothing changes any more. Return the reasons for which the last one waits, by group."""
        state = None
        for _ in range(50 + 20 * len(self.groups)):
            plan = self.step()
            before, state = state, repr((self.groups, self.layout.version, plan.waiting))
            if state == before and not plan.learners:
                return {each.group: each.reason for each in plan.waiting}
        raise AssertionError(f"the controller never stops: {plan.waiting}")
