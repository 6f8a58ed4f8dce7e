"""The kinds of plan, and the share of a search's CPU time that each gets."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass

from holdfast_common.protocol.levels import SERVING_LEVEL
from tests.simulation.change_plans import draw_changing_plan
from tests.simulation.checkpoint_plans import reaches_checkpoints, with_checkpoints
from tests.simulation.disk_plans import with_slow_disks
from tests.simulation.group_plans import with_group_changes, with_residents
from tests.simulation.holds import with_limited_renewals
from tests.simulation.hung_holders import with_hangs
from tests.simulation.key_plans import with_keys
from tests.simulation.limited_jobs import with_limited_jobs
from tests.simulation.machine_plans import draw_machine_plan
from tests.simulation.plan import FULL, SMALL, Plan, draw_outage, draw_plan, with_moves, with_outage, with_restore
from tests.simulation.rebalancing import with_rebalancing
from tests.simulation.release_plans import with_long_holders, with_overlooked_losses, with_stalled_programs
from tests.simulation.shortages import with_shortages
from tests.simulation.tenant_plans import with_full_queues, with_pools, with_tenants
from tests.simulation.tenures import SURVIVED
from tests.simulation.upgrades import with_interrupted_raise
from tests.simulation.wide_plans import draw_wide_plan
from tests.simulation.zone_plans import draw_spaced_plan, with_distance


@dataclass(frozen=True, slots=True)
class Kind:
    draw: Callable[[int], Plan]
    share: int
    """The percentage of the CPU time that the default mix spends on this kind."""
    cost_s: float
    """The mean CPU time of a run. Only the ratios matter, and a search prints the current values."""
    proof: str = "faults"
    """The count that shows whether a run has met enough faults. Where faults are few, many holds must survive them."""


SLOW_DISKS = (with_slow_disks, 0.15)


def _is_drawn(seed: int, what: str, share: float) -> bool:
    return random.Random(f"{seed}/has {what}").random() < share


def _sometimes(plan: Plan, **additions: tuple[Callable[[Plan], Plan], float]) -> Plan:
    """Apply each addition to its share of the plans, in the order of the arguments."""
    for what, (add, share) in additions.items():
        if _is_drawn(plan.seed, what, share):
            plan = add(plan)
    return plan


def _small(seed: int, recipes: float = 0.3) -> Plan:
    """Draw a small plan. ``recipes`` is the share of the plans that have recipes."""
    plan = with_hangs(draw_plan(seed, size=SMALL, has_recipes=_is_drawn(seed, "recipes", recipes)))
    if _is_drawn(seed, "disks", SLOW_DISKS[1]):  # Calls must succeed on slow disks, so no quota may refuse them.
        return with_slow_disks(plan)
    return _sometimes(plan, full_queues=(with_full_queues, 0.25))


def _locks(seed: int) -> Plan:
    return _sometimes(_small(seed, recipes=0.0), moves=(with_moves, 0.15))


def _releases(seed: int) -> Plan:
    return _sometimes(
        with_long_holders(_small(seed, recipes=0.0)),
        overlooked_losses=(with_overlooked_losses, 0.4),
        stalled_programs=(with_stalled_programs, 0.4),
        group_changes=(with_group_changes, 0.75),
    )


def _recipes(seed: int) -> Plan:
    return _sometimes(_small(seed, recipes=1.0), limited_jobs=(with_limited_jobs, 0.5))


def _keys(seed: int) -> Plan:
    return with_keys(_small(seed, recipes=0.1))


def _quotas(seed: int) -> Plan:
    return with_tenants(_small(seed))


def _pools(seed: int) -> Plan:
    return with_tenants(with_pools(_small(seed)))


def _zones(seed: int) -> Plan:
    return with_distance(_sometimes(_small(seed), moves=(with_moves, 0.3), keys=(with_keys, 0.2)))


def _changes(seed: int) -> Plan:
    plan = with_hangs(draw_changing_plan(seed, has_recipes=_is_drawn(seed, "recipes", 0.5)))
    plan = _sometimes(plan, moves=(with_moves, 0.3), restore=(with_restore, 0.1), keys=(with_keys, 0.4))
    if any(change.what == "set_groups" for change in plan.changes):
        plan = _sometimes(plan, residents=(with_residents, 0.5))
    plan = _sometimes(plan, disks=SLOW_DISKS, distance=(with_distance, 0.2), pools=(with_pools, 0.25))
    return with_tenants(plan) if plan.pools else _sometimes(plan, tenants=(with_tenants, 0.3))


def _groups(seed: int) -> Plan:
    plan = with_group_changes(_sometimes(_small(seed), keys=(with_keys, 0.4)))
    plan = _sometimes(plan, restore=(with_restore, 0.2), distance=(with_distance, 0.1), pools=(with_pools, 0.1))
    return with_tenants(plan) if plan.pools else _sometimes(plan, tenants=(with_tenants, 0.15))


def _restores(seed: int) -> Plan:
    plan = _sometimes(with_restore(_small(seed)), keys=(with_keys, 0.4), pools=(with_pools, 0.3))
    return with_tenants(plan) if plan.pools else plan


def _outages(seed: int) -> Plan:
    plan = _sometimes(with_outage(_small(seed), draw_outage(seed)), pools=(with_pools, 0.4))
    return with_tenants(plan) if plan.pools else plan


def _foundings(seed: int) -> Plan:
    return Plan(seed, groups=1, routers=0, clients=(), faults=(), founds=True)


def _large(seed: int) -> Plan:
    plan = with_hangs(draw_plan(seed, size=FULL, has_recipes=_is_drawn(seed, "recipes", 0.5)))
    plan = _sometimes(plan, moves=(with_moves, 0.3), restore=(with_restore, 0.2), keys=(with_keys, 0.7))
    return with_tenants(_sometimes(plan, distance=(with_distance, 0.5), pools=(with_pools, 0.5)))


def _spaced(seed: int) -> Plan:
    return with_tenants(_sometimes(draw_spaced_plan(seed), pools=(with_pools, 0.5)))


KINDS = {
    "locks": Kind(_locks, 16, 0.7),
    "releases": Kind(_releases, 6, 3.5),
    "recipes": Kind(_recipes, 10, 1.0),
    "keys": Kind(_keys, 7, 1.1),
    "quotas": Kind(_quotas, 4, 1.1),
    "pools": Kind(_pools, 5, 1.3),
    "zones": Kind(_zones, 7, 0.9),
    "changes": Kind(_changes, 12, 1.8),
    "groups": Kind(_groups, 8, 4.0),
    "restores": Kind(_restores, 4, 1.7),
    "outages": Kind(_outages, 4, 5.5),
    "foundings": Kind(_foundings, 2, 0.4),
    "large": Kind(_large, 5, 5.0),
    "spaced": Kind(_spaced, 5, 12.0, SURVIVED),
    "machines": Kind(draw_machine_plan, 2, 12.0, SURVIVED),
    "wide": Kind(draw_wide_plan, 3, 12.0, SURVIVED),
}


def kind_of(seed: int) -> str:
    """Return the kind that the default mix draws for a seed."""
    weights = [kind.share / kind.cost_s for kind in KINDS.values()]
    return random.Random(f"{seed}/kind").choices(list(KINDS), weights)[0]


def make_plan(seed: int, kind: str = "") -> Plan:
    """Return the plan of a seed. Without a ``kind``, the default mix chooses one."""
    drawn = KINDS[kind or kind_of(seed)]
    plan = with_limited_renewals(drawn.draw(seed))
    if plan.level < SERVING_LEVEL:
        plan = _sometimes(plan, interrupted_raise=(with_interrupted_raise, 0.5))
    if drawn.proof != SURVIVED:  # Those plans have few holds, and are about renewals.
        plan = _sometimes(plan, checkpoints=(with_checkpoints, 0.7 if reaches_checkpoints(plan) else 0.05))
    return plan if plan.founds else _sometimes(plan, memory=(with_shortages, 0.15), rebalancing=(with_rebalancing, 0.3))
