"""Short plans in which Redis clients meet other holders, faults and slot moves. Seeded bugs are tried on them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.simulation.kinds import make_plan
from tests.simulation.plan import Ambush, Change, Client, Fault, Plan, Step
from tests.simulation.run import run
from tests.simulation.search import first_failure
from tests.simulation.tables import names_in

START_S = 0.5
"""The time by which a cluster of one node is ready."""
MOVING = names_in(2)
DRAIN = {"groups": 2, "narrow": True, "changes": (Change(1.2, "set_groups", 1),)}


def _client(steps: tuple[Step, ...], after_s: float, **kind: bool) -> Client:
    return Client(kind.pop("sdk", False), ((replace(steps[0], think=START_S + after_s), *steps[1:]),), **kind)


def _redis(*steps: Step, after_s: float = 0.0) -> Client:
    return _client(steps, after_s, redis=True)


def _sdk(*steps: Step, after_s: float = 0.0) -> Client:
    return _client(steps, after_s, sdk=True)


def _check(*clients: Client, reaches: tuple[str, ...], seconds: float = 2.0, **shape: Any) -> None:
    """Run a plan. Steps keep their pauses only until the last fault, so add a harmless one after ``seconds``."""
    faults = (*shape.pop("faults", ()), Fault(seconds, "slew"))
    verdict = run(replace(Plan(1, groups=1, routers=1, clients=clients, faults=faults, nodes=1), **shape))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []


def test_keys_and_native_locks_exclude_each_other() -> None:
    native = _sdk(Step("hold", "a", ttl=10.0, hold=0.3), Step("hold", "a", ttl=10.0, think=0.4))
    intruder = _redis(*(Step("intrude", "a", number=number) for number in range(4)), after_s=0.05)
    key = _redis(Step("take_for_ever", "a", hold=0.6), after_s=0.1)
    reaches = ("foreign name left alone", "key refused", "key without a TTL granted", "waiter granted")
    _check(native, intruder, key, reaches=reaches)


def test_late_release_of_an_expired_key_leaves_the_next_key_alone() -> None:
    late = _redis(Step("overstay", "a", ttl=0.6))
    _check(late, _redis(Step("take", "a", hold=0.5), after_s=0.63), reaches=("key granted",))


def test_key_is_extended_persisted_shortened_and_handed_over() -> None:
    steps = (
        Step("prolong", "a", ttl=0.3, number=2), Step("prolong", "a", ttl=0.3, number=1, flag=True),
        Step("persist", "a", ttl=0.1, hold=0.3), Step("hand_over", "a"), Step("shorten", "a", flag=True),
    )  # fmt: skip
    rival = _sdk(*(Step("attempt", "a", think=0.1, number=1),) * 10, Step("hold", "a", think=0.4), after_s=0.1)
    _check(_redis(*steps), rival, reaches=("key extended", "key lost its TTL", "key handed over", "key shortened"))


def test_reentrant_lock_outlasts_a_repeated_release_and_is_renewed_with_another() -> None:
    holder = _redis(Step("reenter", "a", ttl=0.6, hold=0.24, number=3, flag=True))
    rivals = _redis(Step("reenter", "a", ttl=0.6), after_s=0.1), _sdk(Step("hold", "a"), after_s=0.1)
    _check(holder, *rivals, reaches=("release of a hash repeated", "two keys renewed by one script", "key refused"))


def test_transactions_that_race_for_a_key_have_one_winner() -> None:
    racers = (_redis(*[Step("transact", "a", hold=0.02)] * 10) for _ in range(5))
    _check(*racers, reaches=("key set by a transaction", "key refused"))


@pytest.mark.parametrize("robbery", ["steal", "force", "dismiss"])
def test_revoked_key_stays_closed_while_its_holder_relies_on_it(robbery: str) -> None:
    holder = _redis(Step("prolong", "a", ttl=1.0, number=1))
    robber = _client((Step(robbery, "a"),), 0.2, sdk=robbery != "dismiss")
    _check(holder, robber, _sdk(Step("hold", "a"), after_s=0.1), reaches=("revoked key looks foreign",))


def test_key_without_a_ttl_is_taken_only_with_now() -> None:
    robber = _sdk(Step("steal", "a"), Step("force", "a"), Step("steal_now", "a"), after_s=0.2)
    _check(
        _redis(Step("take_for_ever", "a", hold=0.5)), robber, reaches=("key without a TTL not revoked", "stolen now")
    )


@pytest.mark.parametrize("keeper", ["cache", "agent"])
def test_key_recalls_a_negative_cache_or_a_delegated_hold(keeper: str) -> None:
    if keeper == "cache":
        other = _sdk(*(Step("absent", "a"),) * 4)
    else:
        other = _client((Step("hold", "a", ttl=10.0, think=0.02, number=1),) * 6, 0.0, agent=True)
    _check(other, _redis(Step("take", "a", hold=0.2), after_s=0.35), reaches=("key created after a recall",))


def test_members_of_a_sorted_set_outlast_a_jump_of_the_routers_wall_clock() -> None:
    holder = _redis(Step("join", "a", ttl=2.0, hold=0.8, number=1))
    rival = _redis(Step("join", "a", flag=True, number=1), after_s=0.3)
    jump = Fault(START_S + 0.2, "wall_clock", first=1, second=0, seconds=1.0, amount=1.0)
    _check(holder, rival, faults=(jump,), reaches=("member of a sorted set", "key refused"))


def test_keys_move_with_their_slots_while_they_are_held() -> None:
    holders = (
        _redis(Step("take_for_ever", MOVING[0], hold=2.0)),
        _redis(Step("prolong", MOVING[1], ttl=0.6, number=7)),
        _redis(Step("take", MOVING[2], ttl=10.0, hold=2.0)),
        _sdk(Step("force", MOVING[2]), after_s=0.2),
    )
    _check(*holders, seconds=3.0, reaches=("key moved", "key without a TTL moved", "revoked key moved"), **DRAIN)


@pytest.mark.long
@pytest.mark.parametrize("victim", ["leader", "subject"])
@pytest.mark.parametrize("moment", ["slots exported", "slots imported"])
def test_moving_key_survives_a_power_failure(moment: str, victim: str) -> None:
    """The "leader" leads the group that has just exported or imported, and the "subject" the move's other group."""
    holder = _redis(Step("take_for_ever", MOVING[0], hold=3.0), after_s=0.5)
    rival = _redis(*(Step("take", MOVING[0], wait=1.0),) * 4, after_s=0.7)
    shape = {**DRAIN, "nodes": 3, "changes": (Change(2.0, "set_groups", 1),)}
    reaches = (f"ambush: {moment}", "key without a TTL moved")
    _check(holder, rival, seconds=5.0, reaches=reaches, ambushes=(Ambush(moment, victim, "power_node"),), **shape)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "step"), [("keys", "take"), ("changes", "take"), ("keys", "reenter")])
def test_simulated_run_with_keys_violates_no_guarantee(kind: str, step: str) -> None:
    def has_step(seed: int) -> bool:
        clients = [client for client in make_plan(seed, kind).clients if client.redis]
        return any(each.what == step for client in clients for steps in client.workers for each in steps)

    assert first_failure([next(filter(has_step, range(100)))], kind) is None
