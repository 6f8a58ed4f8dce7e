"""Adds pools, and tenants with tight quotas, to a plan."""

from __future__ import annotations

import random
from dataclasses import replace

from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.protocol.tenants import DEFAULT_POOL
from tests.simulation.plan import Change, Occupancy, Plan, Pool
from tests.simulation.zone_plans import FIRST_FAULT_S

AWAY_SHARE = 0.6
"""The fraction of runs with pools in which the applications' tenant is in an added pool."""
STRAY_SHARE = 0.4
CREATED_S = (0.3, 2.5)
"""The range of times at which pools and tenants are created."""

TOTALS = ((6, 3, 2), (20, 8, 4), (40, 10, 10), (60, 20, 10))
STEADY_USE = (0.45, 0.65)
"""The part of a quota at which old groups are short of it as soon as they share it with new ones."""
OTHER_USES = (0.1, 0.9, 1.0, 1.3)
GROWTH_SHARE = 0.3
"""The fraction of runs with changes that end with several new groups in the pool of a steady tenant."""
GROWN_GROUPS = (4, 6, 8)


def with_tenants(plan: Plan) -> Plan:
    """Add tenants with tight quotas, and spread them over the plan's pools."""
    chance = random.Random(f"{plan.seed}/tenants")
    # The first occupant is in a pool that the applications leave alone, if there is one.
    pools = sorted(range(len(plan.pools) + 1), key=lambda pool: pool == plan.home)
    count = 1 if plan.is_spaced else chance.randint(1, 3)
    occupants = tuple(_occupancy(chance, pools[at % len(pools)]) for at in range(count))
    plan = replace(plan, occupants=occupants)
    if plan.changes and not plan.is_spaced and chance.random() < GROWTH_SHARE:
        steady = replace(occupants[0], use=round(chance.uniform(*STEADY_USE), 2), churn=0.0, quota_changes=())
        growth = Change(round(plan.changes[-1].at + 1.0, 3), "set_groups", chance.choice(GROWN_GROUPS), steady.pool)
        plan = replace(plan, occupants=(steady, *occupants[1:]), changes=(*plan.changes, growth))
    return plan


def with_full_queues(plan: Plan) -> Plan:
    """Make the applications' queues so short that their clients hold acquires back."""
    waiters, per_lock = random.Random(f"{plan.seed}/queues").choice(((0, 1), (0, 2), (1, 0), (3, 0), (3, 1)))
    return replace(plan, waiters=waiters, waiters_per_lock=per_lock)


def _time(chance: random.Random, start: float, end: float) -> float:
    return round(chance.uniform(start, end), 3)


def _occupancy(chance: random.Random, pool: int) -> Occupancy:
    use = round(chance.uniform(*STEADY_USE), 2) if chance.random() < 0.4 else chance.choice(OTHER_USES)
    changes = tuple((_time(chance, 0.0, 2.5), chance.choice((0.3, 0.6, 1.0, 2.0))) for _ in range(chance.randrange(4)))
    churn = chance.choice((0.0, 0.05, 0.2))
    return Occupancy(_time(chance, *CREATED_S), chance.choice(TOTALS), use, churn, changes, pool)


def with_pools(plan: Plan) -> Plan:
    """Add one or two pools. The first has as many groups as the default pool, so that it can take its place."""
    chance = random.Random(f"{plan.seed}/pools")
    home, spaced = int(chance.random() < AWAY_SHARE), plan.is_spaced
    # The holders of a spaced run need their locks before the first fault, or see a pool being added while they hold.
    created_s = CREATED_S if not spaced else (0.0, 0.0) if home else (FIRST_FAULT_S, plan.lasts_s / 2)
    pools = [Pool(_time(chance, *created_s), plan.groups)]
    if plan.outage is None and not spaced and chance.random() < 0.2:
        pools.append(Pool(_time(chance, *CREATED_S), chance.choice((1, 2))))
    changes = [replace(change, pool=home) for change in plan.changes]
    for pool in range(len(pools) + 1) if changes and not spaced else ():
        for _ in range(0 if pool == home else chance.randrange(3)):
            changes.append(Change(_time(chance, 1.5, 5.0), "set_groups", chance.choice((1, 2, 3)), pool))
    plan = replace(
        plan,
        pools=tuple(pools),
        home=home,
        changes=tuple(sorted(changes, key=lambda change: change.at)),
        has_stray=not spaced and chance.random() < STRAY_SHARE,
    )
    if plan.outage is None or plan.outage.group == META_GROUP:
        return plan
    own, other = ((1, 2), (3, 4)) if home == DEFAULT_POOL else ((3, 4), (1, 2))
    group, *others = other if chance.random() < 0.7 else (own[plan.outage.group - 1],)
    return replace(plan, outage=replace(plan.outage, group=group, others=tuple(others)))
