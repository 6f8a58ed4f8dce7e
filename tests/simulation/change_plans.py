"""Draws the plans in which an operator changes the cluster during the faults."""

from __future__ import annotations

import random
from dataclasses import replace

from holdfast_common.protocol.layout import REPLICA_COUNTS
from tests.simulation.plan import Ambush, Change, Plan, Size, draw_fault, draw_plan

SIZE = Size(load=0.2, faults=(5, 7), faults_s=(3.0, 5.0), longest_s=2.0)
"""The size of such a run. A change takes less than a second, so many short runs find more than a few long ones."""
CHANGES_S = (0.8, 5.0)
"""The range of times at which changes begin."""
NODES = (1, 2, 3, 3, 3, 3, 3, 4, 4, 5)

ZONES = (("a", "b", "c"), ("a", "a", "b", "c"), ("eu/a", "eu/a", "eu/b", "us/a", "asia/a"), ("eu/a", "", "eu/b"))
ZONES_SHARE = 0.4
NODES_MAX = 6
GROUPS = (1, 2, 3)
NARROW_SHARE = 0.95
OLD_CLAIMS_SHARE = 0.3
WHOLE_SLOTS_SHARE = 0.2
CHANGES_MAX = 5
CHANGE_KINDS = {
    "set_replicas": 8, "join": 5, "remove": 6, "remove_and_cancel": 2, "lose_and_remove": 4, "replace_by_address": 3,
    "replace_offline": 3, "put_back_old_copy": 1, "set_leader_zone": 4, "change_zone": 3, "set_groups": 16,
}  # fmt: skip
REMOVALS = {"remove", "remove_and_cancel", "lose_and_remove", "replace_by_address", "put_back_old_copy"}
"""The changes after which a node may be gone."""

VOTER_MOMENTS = (
    "replica created",
    "snapshot on its way",
    "learner has state",
    "voter added",
    "voter removed",
    "voters committed",
    "voters recorded",
    "withdrawal begun",
    "replica deleted",
)
NODE_MOMENTS = ("node joined", "node leaving", "node removed")
MOVE_MOMENTS = ("group added", "move recorded", "slots paused", "slots exported", "slots imported", "table changed")
MOMENTS = VOTER_MOMENTS + NODE_MOMENTS + MOVE_MOMENTS
"""The steps of a change that ``membership.Membership`` announces, and that an ambush can wait for."""
VICTIMS = ("controller", "leader", "leader", "subject", "subject", "all")
"""The nodes that an ambush can hit. The subject is the node that gains or loses the replica or, in a move of
slots, the leader of the other group."""
BLOWS = ("kill_node", "power_node", "power_in_write", "pause_node", "isolate_node")
LOST_CHANGE = tuple(Ambush(moment, "leader", "isolate_node", 0, 2.0) for moment in ("voter added", "voter removed"))
"""The ambushes that cut off a leader with an uncommitted change of voters, which the next leader may then discard."""
LOST_CHANGE_SHARE = 0.3

CHANGE_FAULTS = ("slow_sync", "lose_members", "power_zone")
"""The kinds of faults that only runs with changes have."""


def draw_changing_plan(seed: int, *, has_recipes: bool) -> Plan:
    chance = random.Random(f"{seed}/changes")
    plan = draw_plan(seed, chance.choice(NODES), SIZE, has_recipes=has_recipes)
    replicas = chance.choice([count for count in (*REPLICA_COUNTS, 3) if count <= plan.nodes])
    # A corrupted disk may have the only replica of a group, which nothing could replace.
    faults = [replace(fault, what="slow_sync") if fault.what == "rot" else fault for fault in plan.faults]
    faults += [
        replace(draw_fault(chance, CHANGES_S[1] - 1, SIZE), what=chance.choice(CHANGE_FAULTS))
        for _ in range(chance.randrange(3))
    ]
    zones = chance.choice(ZONES) if chance.random() < ZONES_SHARE else plan.zones
    changes = _changes(chance, plan, replicas, has_zones=any(zones))
    plan = replace(
        plan,
        zones=zones,
        faults=tuple(faults),
        meta_replicas=chance.choice((0, *range(1, plan.nodes + 1))),
        replicas=replicas,
        changes=changes,
        ambushes=tuple(draw_ambush(chance, changes) for _ in range(chance.randint(2, 5))),
        narrow=chance.random() < NARROW_SHARE,
        old_claims=chance.random() < OLD_CLAIMS_SHARE,
    )
    if chance.random() < LOST_CHANGE_SHARE:
        plan = replace(plan, ambushes=(*plan.ambushes, *LOST_CHANGE))
    return replace(plan, whole_slots=chance.random() < WHOLE_SLOTS_SHARE)


def _changes(chance: random.Random, plan: Plan, replicas: int, *, has_zones: bool) -> tuple[Change, ...]:
    """Draw changes that are each possible after the ones before. Some follow so soon that they undo another."""
    changes: list[Change] = []
    nodes, groups, at = plan.nodes, plan.groups, CHANGES_S[0] + chance.random()
    while at < CHANGES_S[1] and len(changes) < CHANGES_MAX:
        sizes = [count for count in REPLICA_COUNTS if count <= nodes and count != replicas]
        possible = {
            "set_replicas": bool(sizes),
            "set_groups": True,
            "join": nodes < NODES_MAX,
            "remove": nodes > replicas,
            "remove_and_cancel": nodes > replicas,
            "lose_and_remove": nodes > replicas > 1,
            "set_leader_zone": has_zones,
            "change_zone": has_zones,
        }
        kinds = [kind for kind in CHANGE_KINDS if possible.get(kind, replicas > 1)]
        what, number = chance.choices(kinds, [CHANGE_KINDS[kind] for kind in kinds])[0], chance.randrange(12)
        if what == "set_replicas":
            number = replicas = chance.choice(sizes)
        elif what == "set_groups":
            number = groups = chance.choice([count for count in GROUPS if count != groups])
        elif what == "join":
            number = min(chance.choice((1, 1, 2)), NODES_MAX - nodes)
            nodes += number
        elif "remove" in what:
            nodes -= 1
        changes.append(Change(round(at, 3), what, number))
        at += chance.choice((0.1, 1.0, 2.0, 4.0)) * chance.random()
    return tuple(changes)


def draw_ambush(chance: random.Random, changes: tuple[Change, ...]) -> Ambush:
    moments = MOVE_MOMENTS if chance.choice(changes).what == "set_groups" else VOTER_MOMENTS + NODE_MOMENTS
    seconds = round(chance.choice((0.3, 2.0)) * chance.random(), 3)
    return Ambush(chance.choice(moments), chance.choice(VICTIMS), chance.choice(BLOWS), chance.randrange(3), seconds)
