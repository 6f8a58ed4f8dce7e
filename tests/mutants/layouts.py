"""Seeded bugs of the layout in the meta group, and of the controller's steps that change voters."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_shard.machine.meta_state import layout
from holdfast_shard.machine.meta_state.joins import JoinTokens
from holdfast_shard.machine.meta_state.layout import Committed, LayoutState
from holdfast_shard.node.control import placement, voter_plan
from holdfast_shard.node.control.leader_plan import _LeaderPlan
from holdfast_shard.node.control.placement import _Placement
from holdfast_shard.node.control.voter_plan import MembershipPlan

from .mutant import Apply, Mutant, Promise, Selection, patch

_MACHINE = Selection(("tests/shard/machine/meta_state/test_layout.py",))
_PLANNER = Selection(("tests/shard/node/control/test_voter_plan.py",))
_JOINS = Selection(("tests/shard/machine/meta_state/test_joins.py",))
_PLACEMENT = Selection(("tests/shard/node/control/test_placement.py",))
_ZONES = Selection(("tests/shard/node/control/test_zones.py",))
_PLANNING = Selection(("tests/shard/node/control/test_leader_plan.py",))
_CHECK_JOIN, _JOIN = LayoutState.check_join, LayoutState.join
_ARRANGE, _WITH_WANTED = LayoutState.arrange, layout._with_wanted_voters


def _ignores_the_version(self, arrangement, *context):
    return _ARRANGE(self, replace(arrangement, planned_on=self.current.version), *context)


def _ignores_the_index(self, arrangement, *context):
    records = [
        replace(each, index=each.index + 100) if isinstance(each, Committed) and each.index <= recorded.index else each
        for each in arrangement.records
        for recorded in [self.current.group(each.group) or self.current.groups[0]]
    ]
    return _ARRANGE(self, replace(arrangement, records=tuple(records)), *context)


def _withdraws_at_once(group, wanted, version):
    return replace(_WITH_WANTED(group, wanted, version), withdrawing={})


def _counts_all_as_down(self, join, nodes):
    return _CHECK_JOIN(self, replace(join, down=tuple(each.node for each in nodes)), nodes)


def _fills_gaps(self, *arguments):
    self.current = replace(self.current, last_node=max(each.node for each in self.current.nodes))
    return _JOIN(self, *arguments)


def _may_always_move(self, group, _source, target):
    return target not in self.wanted_voters[group.group]


def _mutant(name: str, apply: Apply, catcher: Selection = _PLANNER) -> Mutant:
    return Mutant(f"layout: {name}", Promise.KEPT, apply, (catcher,))


MUTANTS = (
    _mutant("a deposed controller's records count", patch(LayoutState, "arrange", _ignores_the_version), _MACHINE),
    _mutant("an earlier list of voters is recorded", patch(LayoutState, "arrange", _ignores_the_index), _MACHINE),
    _mutant("a newcomer is withdrawn at once", patch(layout, "_with_wanted_voters", _withdraws_at_once)),
    _mutant("any new list ends a withdrawal", patch(layout, "_may_be_promoted", lambda *_: False), _MACHINE),
    _mutant("a newcomer with an old layout is promoted", patch(MembershipPlan, "has_synced_layout", lambda *_: True)),
    _mutant("a newcomer that may not vote is promoted", patch(MembershipPlan, "may_vote", lambda *_: True)),
    _mutant("a voter is removed before its replacement", patch(voter_plan, "_has_surplus", lambda g, _: g.outgoing)),
    _mutant(
        "a majority needs a dead node's replacement",
        patch(MembershipPlan, "disconnected_outgoing_voters", lambda *_: []),
        _PLACEMENT,
    ),
    _mutant("a group waits at an even size", patch(voter_plan, "_ready_newcomers_needed", lambda _: 1)),
    _mutant("an unreachable voter is kept", patch(_Placement, "_replace_unreachable", lambda *_: None)),
    _mutant("a node joins without a valid token", patch(JoinTokens, "check", lambda *_: None), _JOINS),
    _mutant("a newcomer replaces a node that is up", patch(LayoutState, "check_join", _counts_all_as_down), _JOINS),
    _mutant("a node number is given twice", patch(LayoutState, "join", _fills_gaps), _JOINS),
    _mutant("a removal ends early", patch(layout, "_has_left", lambda node, _: node.state == "leaving"), _JOINS),
    _mutant("new nodes get no replicas", patch(_Placement, "balance_load", lambda _: None), _PLACEMENT),
    _mutant("voters stay in one zone", patch(_Placement, "spread_out", lambda _: None), _ZONES),
    _mutant("evenness outweighs zones", patch(_Placement, "_may_move", _may_always_move), _ZONES),
    _mutant("regions are ignored", patch(placement, "region_of", lambda zone: zone), _ZONES),
    _mutant(
        "balance leaves the leader zone", patch(_LeaderPlan, "_balance_targets", _LeaderPlan._followers), _PLANNING
    ),
)
