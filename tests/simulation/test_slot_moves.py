"""Short plans in which groups are added and drained. A run fails unless every slot ends up where it is wanted."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tests.simulation.change_plans import MOVE_MOMENTS
from tests.simulation.plan import ORDERS, Ambush, Change, Client, Fault, Plan, Step
from tests.simulation.run import run
from tests.simulation.tables import names_in

START_S = 0.5
MOVE_S = 1.2
"""The time at which the operator changes the number of groups."""
STAYING, MOVING, ORDERED = names_in(1), names_in(2), names_in(2, ORDERS)


def _client(*steps: Step, sdk: bool = True, agent: bool = False) -> Client:
    return Client(sdk and not agent, ((replace(steps[0], think=START_S), *steps[1:]),), agent=agent)


def _cycles(name: str, times: int = 25) -> tuple[Step, ...]:
    return (Step("hold", name, ttl=10.0, wait=3.0, hold=0.03, think=0.05, number=1),) * times


def _check(*clients: Client, reaches: tuple[str, ...], groups: tuple[int, ...] = (2, 1), **shape: Any) -> Counter[str]:
    """Go through the numbers of ``groups`` on one node, or as ``shape`` says."""
    changes = tuple(Change(MOVE_S + 3 * at, "set_groups", number) for at, number in enumerate(groups[1:]))
    plan = Plan(1, groups[0], routers=1, clients=clients, faults=(Fault(3.0, "slew"),), nodes=1, changes=changes)
    verdict = run(replace(plan, **{"narrow": True, **shape}))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []
    return verdict.counts


def _errors(counts: Counter[str]) -> list[str]:
    return [what for what in counts if what.startswith("outcome") or what == "state: loss reported"]


@pytest.mark.parametrize("whole_slots", [True, pytest.param(False, marks=pytest.mark.long)])
def test_drain_waits_for_holders_and_recalls_an_agent_without_an_error(whole_slots: bool) -> None:
    holder = _client(Step("hold", MOVING[0], ttl=1.0, hold=1.8, number=1), *_cycles(MOVING[0], 8))
    workers = (_client(*_cycles(MOVING[1])), _client(*_cycles(MOVING[1])), _client(*_cycles(MOVING[2]), agent=True))
    reaches = ("slot stayed, pinned" if whole_slots else "name stayed behind", "delegated", "name moved")
    assert _errors(_check(holder, *workers, whole_slots=whole_slots, reaches=reaches)) == []


def test_gates_windows_and_offers_move_and_a_waiting_worker_follows() -> None:
    producer = _client(
        Step("offer", "", recipe="claims", names=tuple(ORDERED)),
        Step("show", MOVING[0], recipe="gate"),
        Step("run", "job of all agents", recipe="once"),
        Step("run", "name-1", recipe="once"),
    )
    _check(producer, recipes=("claims", "gate", "once"), reaches=("offer moved", "gate moved", "window moved"))


def test_http_session_from_before_a_group_was_added_holds_a_lock_there() -> None:
    blocker = _client(Step("hold", STAYING[0], ttl=10.0, hold=2.0, number=1))
    names = (STAYING[0], *names_in(2, "session-"))  # The session gets the others only after the first.
    session = Step("session", "", ttl=2.0, wait=5.0, hold=0.3, think=0.1, number=1, names=names)
    caller = _client(Step("take", "first"), session, sdk=False)
    assert _errors(_check(blocker, caller, groups=(1, 2), reaches=("session ended over HTTP",))) == []


@pytest.mark.long
def test_old_claims_are_ended_on_request_and_lose_no_offer() -> None:
    worker = _client(Step("stand_by", "", recipe="claims"))
    _check(worker, groups=(1, 2), recipes=("claims",), old_claims=True, reaches=("worker served after the faults",))


@pytest.mark.long
@pytest.mark.parametrize("old_claims", [False, True])
def test_only_an_old_claim_is_rejected_if_its_names_are_in_transit(old_claims: bool) -> None:
    choice = Step("choose", "", wait=3.0, hold=0.01, think=0.05, recipe="claims", names=tuple(MOVING[:2]))
    ambushes = (Ambush("slots exported", "leader", "pause_node", seconds=0.3),)
    shape = {"recipes": ("claims",), "old_claims": old_claims, "ambushes": ambushes}
    counts = _check(_client(*[choice] * 30), reaches=("name moved", "claimed from a list"), **shape)
    assert bool(counts["state: old claim crossed a move"]) == old_claims
    assert _errors(counts) == []


@pytest.mark.long
def test_half_of_all_slots_move_without_an_error() -> None:
    assert _errors(_check(_client(*_cycles(MOVING[0])), narrow=False, reaches=("name moved",))) == []


@pytest.mark.long
@pytest.mark.parametrize("victim", ["controller", "leader", "subject"])
@pytest.mark.parametrize("moment", MOVE_MOMENTS[1:])
def test_move_survives_a_power_failure_at_each_step(moment: str, victim: str) -> None:
    """The leader is that of the group which has taken the step, and the subject leads the move's other group."""
    worker = _client(Step("show", MOVING[0], recipe="gate"), *_cycles(MOVING[0], 12))
    ambush = Ambush(moment, victim, "power_node", seconds=0.0)
    reaches = (f"ambush: {moment}", "gate moved")
    _check(worker, groups=(1, 2), nodes=3, recipes=("gate",), ambushes=(ambush,), reaches=reaches)
