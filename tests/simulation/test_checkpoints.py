"""Short plans in which holders load and save checkpoints."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from holdfast_common.protocol.levels import CHECKPOINTS_LEVEL
from tests.simulation.checkpoint_plans import ACTIONS
from tests.simulation.group_plans import RESIDENTS, names_in_slot, restless_slots
from tests.simulation.plan import Change, Client, Fault, Plan, Step
from tests.simulation.release_plans import PREFIX
from tests.simulation.run import run

pytestmark = pytest.mark.long

NAME, OTHER = names_in_slot(restless_slots()[0], f"{RESIDENTS}%d")
ALL_ACTIONS = ("load", *ACTIONS, "save")


def _turns(what: str, times: int = 1, name: str = NAME, **fields: Any) -> tuple[Step, ...]:
    return (replace(Step(what, name, ttl=2.0, wait=3.0, think=0.3, checkpoints=ALL_ACTIONS), **fields),) * times


def _check(*clients: Client, reaches: tuple[str, ...], **shape: Any) -> None:
    verdict = run(replace(Plan(1, 1, 1, clients, faults=(), nodes=1, lasts_s=3.0), **shape))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []


def test_holders_of_every_interface_take_turns_on_one_checkpoint() -> None:
    _check(
        Client(True, (_turns("hold", 4), _turns("hold_shared"), _turns("absent", 4))),
        Client(False, (_turns("take", 4),)),
        Client(False, (_turns("hold", 4), _turns("hold_again", name=OTHER, checkpoints=("save",))), agent=True),
        routers=2,
        faults=(Fault(1.0, "flaky", seconds=2.0),),
        reaches=(
            *(f"checkpoint saved {how}" for how in ("through the SDK", "over HTTP", "beside an agent")),
            "save of a shared lock refused",
            "save under a delegated hold",
            "save with a used number refused",
        ),
    )


def test_saves_of_two_tasks_take_effect_in_the_order_of_their_calls() -> None:
    saves = _turns("hold", checkpoints=("save_in_two_tasks",) * 10, ttl=10.0)
    _check(Client(True, (saves,)), reaches=("checkpoint saved through the SDK",))


def test_holder_whose_lock_is_taken_saves_no_more() -> None:
    saves = ("save",) * 150
    _check(
        Client(False, (_turns("take", 2, checkpoints=saves, think=1.0),)),
        Client(True, (_turns("steal_now", think=1.1) + _turns("steal", think=1.3),)),
        reaches=("save of an ended hold refused",),
    )


def test_saves_are_refused_until_the_upgrade() -> None:
    _check(
        Client(True, (_turns("hold", 6),)),
        Client(False, (_turns("take", 6),)),
        level=CHECKPOINTS_LEVEL - 1,
        changes=(Change(1.5, "upgrade"),),
        reaches=("save refused below its level", "checkpoint saved"),
    )


def test_watch_and_list_report_checkpoints_that_move() -> None:
    stays = _turns("hold", ttl=10.0, hold=2.5) + _turns("hold", think=1.0)
    reads = (Step(what, RESIDENTS, think=1.0, recipe="watches") for what in ("watch_prefix", *["list_prefix"] * 3))
    _check(
        Client(True, (stays, _turns("hold", 4, think=1.0), _turns("hold", name=OTHER))),
        Client(True, (tuple(reads),)),
        recipes=("watches",),
        narrow=True,
        lasts_s=5.0,
        changes=(Change(1.2, "set_groups", 2),),
        reaches=("checkpoint moved", "checkpoint of a straggler saved", "checkpoint listed", "checkpoint watched"),
    )


def test_watch_reports_a_save_that_is_the_last_change() -> None:
    name = f"{PREFIX}watched"  # The operator leaves such a lock to its dead holder.
    _check(
        Client(True, (_turns("hold", 1, name, ttl=3600.0, think=1.0, hold=5.0, checkpoints=("save",) * 100),)),
        Client(True, ((Step("watch_name", name, think=0.5, recipe="watches"),),)),
        recipes=("watches",),
        faults=(Fault(2.0, "kill_client", seconds=0.1, amount=1.0),),
        reaches=("checkpoint watched",),
    )
