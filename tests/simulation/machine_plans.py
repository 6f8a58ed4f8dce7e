"""Spaced plans whose nodes share three machines, which fail as a whole. No zone tells the cluster about them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace

from tests.simulation.conditions import SPACING_S
from tests.simulation.geography import NEAR, Geography
from tests.simulation.plan import Fault, Plan
from tests.simulation.zone_plans import FIRST_FAULT_S, RESTART_S, WAYS, Holder, spaced_plan

MACHINE_FAULTS = ("power_machine", "kill_machine", "terminate_machine", "pause_machine", "isolate_machine")
SIZES = ((2, 2, 2), (3, 1, 1), (2, 2, 1), (3, 2, 1), (3, 3, 3))
"""The numbers of nodes on the machines."""


def machine_plan(
    seed: int, machines: Sequence[int], holders: Sequence[Holder], faults: Sequence[Fault], groups: int = 2
) -> Plan:
    """Return a plan with a node for each number in ``machines``, and a router on each machine."""
    plan = spaced_plan(seed, holders, faults, NEAR, groups)
    return replace(plan, nodes=len(machines), machines=tuple(machines), zones=("",))


def draw_machine_plan(seed: int) -> Plan:
    chance = random.Random(f"{seed}/machines")
    machines = [machine for machine, size in enumerate(chance.choice(SIZES), start=1) for _ in range(size)]
    if chance.random() < 0.5:  # In their order, the nodes found groups that have a majority on one machine.
        chance.shuffle(machines)
    holders = [(way, tuple(chance.sample((1, 2, 3), 3))) for way in WAYS]
    faults, at = [], FIRST_FAULT_S
    for machine in chance.sample((1, 2, 3), 2):
        seconds = round(SPACING_S + 2 * chance.random(), 3)
        faults.append(Fault(round(at, 3), chance.choice(MACHINE_FAULTS), machine, seconds=seconds))
        at += seconds + RESTART_S + SPACING_S + 2 * chance.random()
    plan = machine_plan(seed, machines, holders, faults, chance.choice((1, 2, 3)))
    round_trip_s = chance.choice((0.0, 0.002, 0.03))
    geography = Geography((round_trip_s,) * 3, round_trip_s)
    return replace(plan, geography=geography, zones=chance.choice((("",), ("a",))))
