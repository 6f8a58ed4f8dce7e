"""Short plans in which the cluster changes. A run fails unless it keeps every guarantee and settles in the end."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from holdfast_common.protocol.levels import OLDEST
from tests.simulation.change_plans import NODE_MOMENTS, VOTER_MOMENTS
from tests.simulation.plan import Ambush, Change, Client, Fault, Plan, Step
from tests.simulation.run import run

_HOLDER = Client(True, ((Step("hold", "a", ttl=10.0, hold=2.0, think=0.9, number=1),),))
_WORKER = Client(True, ((Step("hold", "b", think=0.3, number=1),) * 12,))


def _replicas(at: float, count: int) -> Change:
    return Change(at, "set_replicas", count)


def _check(*changes: Change, reaches: tuple[str, ...] = (), faults: tuple[Fault, ...] = (), **shape: Any) -> Counter:
    verdict = run(Plan(1, groups=1, routers=1, clients=(_HOLDER, _WORKER), faults=faults, changes=changes, **shape))
    assert verdict.violation == ""
    assert [state for state in reaches if not verdict.counts[f"state: {state}"]] == []
    return verdict.counts


def test_group_grows_shrinks_and_grows_again_without_an_error() -> None:
    changes = (_replicas(1.0, 3), _replicas(1.8, 1), _replicas(2.3, 3))
    counts = _check(*changes, replicas=1, reaches=("sole voter got a partner", "replica deleted and created again"))
    assert [what for what in counts if what.startswith("outcome")] == []


def test_learners_wait_for_a_sole_voter_that_restarts() -> None:
    ambush = Ambush("learner has state", "leader", "kill_node", seconds=0.3)
    _check(_replicas(1.0, 3), replicas=1, ambushes=(ambush,), reaches=("ambush: learner has state",))


def test_learners_do_not_stand_in_for_slow_voters() -> None:
    faults = tuple(Fault(0.9, "slow_sync", node, seconds=2.0, amount=1.0) for node in (0, 2))
    _check(_replicas(1.0, 5), nodes=5, replicas=3, faults=faults)


@pytest.mark.long
def test_meta_group_and_lock_group_grow_to_five_at_once() -> None:
    counts = _check(_replicas(1.0, 5), nodes=5, replicas=3, meta_replicas=1)
    assert counts["state: voters committed"] == 6


@pytest.mark.long
def test_newcomer_that_is_cut_off_is_withdrawn_when_the_change_is_undone() -> None:
    cut = Ambush("replica created", "subject", "isolate_node", seconds=2.5)
    _check(_replicas(1.0, 3), _replicas(2.0, 1), replicas=1, ambushes=(cut,), reaches=("newcomer withdrawn",))


@pytest.mark.long
def test_cluster_of_the_oldest_level_changes_without_an_upgrade() -> None:
    _check(_replicas(0.5, 3), replicas=1, meta_replicas=1, level=OLDEST, reaches=("voters of the meta group changed",))


@pytest.mark.parametrize("amount", [0.1, *(pytest.param(amount, marks=pytest.mark.long) for amount in (0.7, 0.9))])
def test_new_voter_keeps_its_replica_without_its_members_file(amount: float) -> None:
    """The amounts stand for an older, a damaged and a lost file."""
    faults = tuple(Fault(0.9, "lose_members", node, 6, seconds=2.0, amount=amount) for node in (1, 2))
    counts = _check(_replicas(1.0, 3), replicas=1, meta_replicas=1, faults=faults)
    assert not counts["state: replica deleted"]


@pytest.mark.long
@pytest.mark.parametrize("victim", ["controller", "leader", "subject"])
@pytest.mark.parametrize("half", [0, 1])
def test_change_survives_a_power_failure_at_each_step(victim: str, half: int) -> None:
    """Each run hits every other step, because the next one may pass while the victim is still down."""
    moments = [moment for moment in VOTER_MOMENTS if moment != "withdrawal begun"][half::2]
    ambushes = tuple(Ambush(moment, victim, "power_node", seconds=0.0) for moment in moments)
    reaches = tuple(f"ambush: {moment}" for moment in moments)
    faults = (Fault(8.0, "slew"),)  # Ambushes end with the last fault.
    _check(_replicas(1.0, 3), _replicas(5.0, 1), replicas=1, faults=faults, ambushes=ambushes, reaches=reaches)


def test_newcomer_replaces_a_dead_node_at_its_address() -> None:
    _check(Change(1.0, "replace_by_address"), reaches=("node replaced by its address",))


@pytest.mark.long
def test_restarted_router_finds_a_cluster_whose_first_node_is_gone() -> None:
    changes = (Change(1.0, "join", 1), Change(1.0, "remove"))
    reaches = ("all first nodes gone", "node stopped by NodeRemoved")
    _check(*changes, nodes=1, faults=(Fault(3.0, "kill_router"),), reaches=reaches)


@pytest.mark.long
def test_running_router_looks_for_its_only_node_as_soon_as_that_has_moved() -> None:
    holder = Client(True, ((Step("hold", "a", ttl=4.0, hold=7.0, think=0.9, number=1),),))
    faults = (Fault(3.0, "move_node", 1), Fault(8.0, "slew"))
    verdict = run(Plan(1, 1, 1, (holder,), faults, nodes=2, replicas=1, changes=(Change(1.0, "remove"),)))
    assert verdict.violation == ""
    assert not verdict.counts["state: loss reported"]


@pytest.mark.long
@pytest.mark.parametrize("victim", ["controller", "subject"])
def test_join_and_removal_survive_a_power_failure_at_each_step(victim: str) -> None:
    ambushes = tuple(Ambush(moment, victim, "power_node", seconds=0.0) for moment in NODE_MOMENTS)
    reaches = tuple(f"ambush: {moment}" for moment in NODE_MOMENTS)
    changes = (Change(1.0, "join", 1), Change(1.0, "remove"))
    _check(*changes, faults=(Fault(8.0, "slew"),), ambushes=ambushes, reaches=reaches)


@pytest.mark.long
@pytest.mark.parametrize(
    ("what", "state"),
    [
        ("lose_and_remove", "dead node removed"),
        ("remove_and_cancel", "removal cancelled"),
        ("replace_offline", "two disks of a changing cluster replaced"),
        ("put_back_old_copy", "node stopped by OldCopy"),
    ],
)
def test_cluster_that_has_grown_to_five_nodes_heals(what: str, state: str) -> None:
    replicas = 5 if what == "replace_offline" else 3
    _check(Change(0.8, "join", 2), _replicas(0.8, replicas), Change(2.5, what), reaches=(state,))


@pytest.mark.long
def test_holder_and_worker_notice_nothing_when_the_leader_zone_loses_power() -> None:
    """The group is formed on nodes 1 to 3, so it survives only if a replica has left zone a."""
    holder = Client(True, ((Step("hold", "a", ttl=3.0, hold=7.0, think=0.9, number=1),),))
    worker = Client(True, ((Step("hold", "b", think=0.3, number=1),) * 25,))
    plan = Plan(
        1, groups=1, routers=1, clients=(holder, worker), faults=(Fault(3.5, "power_zone", seconds=5.0),), nodes=4,
        replicas=3, zones=("a", "a", "b", "c"), changes=(Change(1.0, "set_leader_zone"),),
    )  # fmt: skip
    verdict = run(plan)
    assert verdict.violation == ""
    assert verdict.counts["state: leader zone set"]
    assert [what for what in verdict.counts if what.startswith("outcome") or "loss" in what] == []
