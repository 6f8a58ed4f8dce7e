"""Short plans in which slots move without their busy names."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from tests.simulation.group_plans import RESIDENTS, names_in_slot, restless_slots
from tests.simulation.kinds import make_plan
from tests.simulation.plan import Change, Client, Plan, Step
from tests.simulation.run import run

pytestmark = pytest.mark.long

SLOT = restless_slots()[0]
HELD, MARKED = names_in_slot(SLOT, f"{RESIDENTS}%d")
TAG = names_in_slot(SLOT, "{r%d}/")[0]


def _hold(name: str, until: float, since: float = 0.5) -> tuple[Step, ...]:
    return (Step("hold", name, ttl=10.0, wait=3.0, hold=until - since, think=since, number=1),)


def _step(recipe: str, what: str, name: str, at: float = 0.6) -> tuple[Step, ...]:
    return (Step(what, name, ttl=10.0, think=at, recipe=recipe, names=(name,)),)


def _set_groups(*numbers: int) -> tuple[Change, ...]:
    """Return changes that are 1.5 s apart, from 1.2 s on."""
    return tuple(Change(1.2 + 1.5 * at, "set_groups", number) for at, number in enumerate(numbers))


def _check(*workers: tuple[Step, ...], reaches: tuple[str, ...], groups: int = 1, **shape: Any) -> Counter[str]:
    clients = tuple(Client(True, (steps,)) for steps in workers)
    recipes = tuple(sorted({step.recipe for steps in workers for step in steps} - {""}))
    plan = Plan(1, groups, 1, clients, faults=(), nodes=1, narrow=True, recipes=recipes, lasts_s=6.0)
    verdict = run(replace(plan, **shape))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []
    assert [what for what in verdict.counts if what.startswith("outcome")] == []
    return verdict.counts


def test_straggler_stays_through_two_moves_and_then_follows_its_slot() -> None:
    reaches = ("name stayed behind", "slot moved on without its straggler", "straggler followed")
    _check(_hold(HELD, 4.5), _hold(HELD, 4.5, since=4.0), changes=_set_groups(2, 3), reaches=reaches)


def test_slot_returns_to_its_straggler() -> None:
    _check(_hold(HELD, 4.5), changes=_set_groups(2, 1), reaches=("slot returned to its straggler",))


def test_drain_settles_at_one_slot_while_a_lock_is_held() -> None:
    forever = (Step("abandon", HELD, ttl=3600.0, think=0.5),)
    _check(forever, groups=2, changes=_set_groups(1), reaches=("drain settled at one slot",))


def test_watches_and_lists_report_stragglers_and_marks_that_move() -> None:
    tagged, moves = f"{TAG}a", ("name watch followed a move", "tag watch followed a move", "gate moved")
    _check(
        *(_hold(name, 3.2) + _hold(name, 1.8, since=1.6) for name in (HELD, tagged)),
        _step("gate", "show", MARKED, at=0.3),
        _step("watches", "watch_name", HELD),
        *(_step("watches", "watch_prefix", prefix, at) for prefix in (RESIDENTS, TAG) for at in (0.6, 2.8)),
        *(_step("watches", "list_prefix", prefix, at=2.8) for prefix in (RESIDENTS, TAG)),
        changes=_set_groups(2),
        reaches=(*moves, "straggler listed by a prefix", "straggler listed by its tag"),
    )


@pytest.mark.parametrize("is_held", [False, True], ids=["with its slot", "after its slot"])
def test_waiting_worker_follows_its_tag(is_held: bool) -> None:
    workers = _step("claims", "stand_by", TAG), _hold(f"{TAG}held" if is_held else HELD, 3.0)
    _check(*workers, orders=TAG, changes=_set_groups(2), reaches=("claimed under a tag whose slot has moved",))


def test_pinned_drain_goes_on_when_it_is_repeated_after_an_interrupted_upgrade() -> None:
    upgrade = Change(1.3, "upgrade_up_to", 1), Change(1.5, "upgrade_up_to", 2), Change(1.7, "upgrade")
    _check(
        (Step("abandon", HELD, ttl=3600.0, think=0.5),),
        groups=2,
        level=SPLIT_SLOTS_LEVEL - 1,
        changes=(*_set_groups(1), *upgrade),
        reaches=("whole slots moved", "slot stayed, pinned", "drain settled at one slot"),
    )


def test_every_plan_of_the_kind_groups_changes_groups() -> None:
    plans = (make_plan(seed, "groups") for seed in range(20))
    assert all(any(change.what == "set_groups" for change in plan.changes) for plan in plans)
