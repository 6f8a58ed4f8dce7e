"""Plans with many groups, in which a client holds locks in all of them and goes on acquiring and releasing others.

A client's connection and its timers are shared by all groups, so some limits show only with many groups.
"""

from __future__ import annotations

import random
from dataclasses import replace

from tests.simulation.plan import Client, Fault, Plan, Step
from tests.simulation.tenures import TTL_S_MIN
from tests.simulation.zone_plans import WAYS, name_in

GROUPS = (24, 24, 32, 40)
ACQUIRE_S = 3.0
"""The time by which all groups have a leader."""
FAULT_S = 7.5
"""The time by which the holders have their locks."""
SLOW_S = 12.0
CYCLERS = 6


def locks_per_group(way: str) -> int:
    """Return how many locks a holder has in each group. Checking the holds of an agent's programs is expensive."""
    return 3 if way == "agent" else 6


def wide_plan(seed: int, groups: int, way: str, faults: tuple[Fault, ...] = ()) -> Plan:
    """Return a plan in which one client holds locks in one of ``WAYS``. With an SDK, it also runs lock cycles."""
    chance = random.Random(f"{seed}/wide holders")
    client, what, number = WAYS[way]
    lasts_s = max([FAULT_S + TTL_S_MIN / 2, *(fault.at + fault.seconds + 1.0 for fault in faults)])

    def holder(names: tuple[str, ...]) -> tuple[Step, ...]:
        think = ACQUIRE_S + chance.random() * TTL_S_MIN / 3  # Their renewals are due at different times.
        return (Step(what, names[0], TTL_S_MIN, None, lasts_s - think, think, number=number, names=names),)

    def cycler(index: int) -> tuple[Step, ...]:
        steps = [Step("cycle", f"free-{index}-{turn}", TTL_S_MIN, 0.0, think=3 * chance.random()) for turn in range(8)]
        return replace(steps[0], think=ACQUIRE_S + TTL_S_MIN / 3 + steps[0].think), *steps[1:]

    workers = []
    for index in range(locks_per_group(way)):
        names = tuple(name_in(group, groups, f"held-{index}") for group in range(1, groups + 1))
        workers += [holder(names)] if what in ("session", "attach") else [holder((name,)) for name in names]
    workers += map(cycler, range(CYCLERS if client.sdk else 0))
    clients: tuple[Client, ...] = (replace(client, workers=tuple(workers), routers=(1,)),)
    return Plan(seed, groups, 1, clients, faults, lasts_s=lasts_s)


def draw_wide_plan(seed: int) -> Plan:
    chance = random.Random(f"{seed}/wide")
    what, amount = chance.choice(("slow_disks", "slow_disks", "slow_majority")), chance.choice((0.5, 0.7, 0.9, 1.0))
    slow = Fault(FAULT_S, what, chance.randrange(12), chance.randrange(12), SLOW_S, amount)
    way = chance.choice(("sdk", "sdk", "sdk", "tunnel", "sdk-session", "agent"))
    groups = GROUPS[0] if way == "agent" else chance.choice(GROUPS)
    return wide_plan(seed, groups, way, (slow,))
