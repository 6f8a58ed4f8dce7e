"""Short plans with pools. A run fails unless it keeps every guarantee and each tenant stays in its pool."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tests.simulation.kinds import make_plan
from tests.simulation.plan import Ambush, Change, Client, Fault, Occupancy, Outage, Plan, Pool, Step, with_outage
from tests.simulation.run import run
from tests.simulation.search import first_failure
from tests.simulation.tables import names_in

MOVING = names_in(2)
_OCCUPANT = Occupancy(0.5, (6, 3, 2), use=0.5)
_PLAN = Plan(1, groups=2, routers=1, clients=(), faults=(Fault(2.0, "slew"),), nodes=1, pools=(Pool(0.5, 2),), home=1)


def _check(plan: Plan = _PLAN, reaches: tuple[str, ...] = (), **shape: Any) -> Counter[str]:
    verdict = run(replace(plan, **shape))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []
    return verdict.counts


def _steps(what: str, name: str, times: int = 12) -> tuple[tuple[Step, ...]]:
    return ((Step(what, name, ttl=10.0, wait=3.0, hold=0.05, think=0.2, number=1, names=(name,)),) * times,)


def test_groups_of_another_pool_refuse_what_a_misled_router_sends_them() -> None:
    _check(has_stray=True, reaches=("group refused a tenant of another pool",))


@pytest.mark.long
def test_pool_grows_and_drains_without_an_error_while_the_default_pool_does_the_opposite() -> None:
    clients = (
        Client(True, _steps("hold", MOVING[0])),
        Client(False, _steps("session", MOVING[1])),
        Client(False, _steps("hold", MOVING[2]), agent=True),
    )
    changes = tuple(
        Change(at, "set_groups", groups, pool)
        for at, pool, groups in ((1.2, 1, 2), (1.2, 0, 1), (3.5, 1, 1), (3.5, 0, 3))
    )
    shape = {"pools": (Pool(0.5, 1),), "narrow": True, "occupants": (_OCCUPANT,), "lasts_s": 5.0}
    counts = _check(clients=clients, changes=changes, reaches=("name moved", "session ended over HTTP"), **shape)
    assert [what for what in counts if what.startswith("outcome")] == []


@pytest.mark.long
@pytest.mark.parametrize("victim", ["controller", "subject", "all"])
def test_pool_is_founded_despite_a_power_failure_when_its_first_group_is_added(victim: str) -> None:
    ambush = Ambush("group added", victim, "power_node", seconds=0.3)
    clients = (Client(True, _steps("hold", MOVING[0], 3)),)
    _check(nodes=3, clients=clients, ambushes=(ambush,), reaches=("ambush: group added", "granted"))


@pytest.mark.long
@pytest.mark.parametrize(("home", "dead"), [(0, (3, 4)), (1, (1, 2))], ids=["added", "default"])
def test_outage_of_a_whole_pool_hurts_no_holder_or_caller_of_another(home: int, dead: tuple[int, int]) -> None:
    plan = with_outage(_PLAN, Outage(dead[0], others=dead[1:]))
    _check(plan, home=home, occupants=(replace(_OCCUPANT, pool=1 - home),), reaches=("another pool down",))


@pytest.mark.long
def test_restore_of_two_pools_keeps_the_guarantees_and_both_tenants_quotas() -> None:
    _check(nodes=3, restores=True, occupants=(_OCCUPANT,), reaches=("pools restored",))


@pytest.mark.long
def test_seeds_with_pools_violate_no_guarantee() -> None:
    seeds = [seed for seed in range(20) if make_plan(seed, "pools").home][:2]
    assert len(seeds) == 2
    assert first_failure(seeds, "pools") is None
