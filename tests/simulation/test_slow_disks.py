"""Tests that every way to hold a lock survives slow disks, and that leaders leave a disk that is slower than others."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation.geography import FAR, NEAR
from tests.simulation.plan import Change, Fault, Plan
from tests.simulation.processes import NodeMachine
from tests.simulation.run import run
from tests.simulation.tenures import COVERED, EXCUSED, SUCCEEDED
from tests.simulation.wide_plans import FAULT_S, SLOW_S, locks_per_group, wide_plan
from tests.simulation.zone_plans import FIRST_DISK_FAULT_S, WAYS, spaced_plan

pytestmark = pytest.mark.timeout(600)  # These runs use simulated time, and much CPU time beside other tests.

AT_S = FIRST_DISK_FAULT_S
ALL_WAYS = [(way, routers) for way in WAYS for routers in ((1,), (1, 2, 3))]
ELECTED = "state: leader elected"

ALL_SLOW = Fault(AT_S, "slow_disks", seconds=20.0, amount=1.0)
FAULTS = {
    "all-at-1.5-s": [ALL_SLOW],
    "all-at-1-s": [replace(ALL_SLOW, amount=2 / 3)],
    "all-at-0.5-s": [replace(ALL_SLOW, amount=1 / 3)],
    "majority-at-1.5-s": [replace(ALL_SLOW, what="slow_majority")],
    "one-down-another-at-1-s": [
        Fault(AT_S, "kill_node", seconds=42.0),
        Fault(AT_S + 11.0, "slow_disk", first=2, seconds=20.0, amount=2 / 3),
    ],
}


def _check_all_kept(plan: Plan) -> Counter[str]:
    verdict = run(plan)
    assert verdict.violation == ""
    assert verdict.counts[COVERED] == len(plan.clients) * plan.groups
    return verdict.counts


@pytest.mark.long
@pytest.mark.parametrize("faults", FAULTS.values(), ids=FAULTS)
def test_holders_keep_their_locks_on_slow_disks(faults: list[Fault]) -> None:
    _check_all_kept(spaced_plan(1, ALL_WAYS, faults, NEAR, groups=2))


@pytest.mark.long
def test_redis_extension_that_meets_the_first_slow_sync_gets_its_reply() -> None:
    """It takes three syncs, which is longer than other commands may take."""
    holders = [("redis", (router,)) for router in (1, 2, 3)] * 4
    _check_all_kept(spaced_plan(1, holders, [replace(ALL_SLOW, seconds=11.0)], NEAR, groups=2))


@pytest.mark.long
def test_distant_holders_keep_their_locks_on_slow_disks() -> None:
    _check_all_kept(spaced_plan(1, ALL_WAYS, [ALL_SLOW], FAR, groups=2))


@pytest.mark.long
def test_holders_keep_their_locks_on_the_slow_disks_of_five_nodes() -> None:
    _check_all_kept(replace(spaced_plan(1, ALL_WAYS, [ALL_SLOW], NEAR, groups=2), nodes=5, replicas=5))


@pytest.mark.long
def test_holders_keep_their_locks_when_a_group_is_added_on_slow_disks() -> None:
    plan = spaced_plan(1, ALL_WAYS[:4], [ALL_SLOW], NEAR, groups=1)
    _check_all_kept(replace(plan, changes=(Change(AT_S + 2.0, "set_groups", 2),), narrow=True))


def _check_wide(groups: int, way: str) -> Counter[str]:
    verdict = run(wide_plan(1, groups, way, (Fault(FAULT_S, "slow_disks", seconds=SLOW_S, amount=0.9),)))
    assert verdict.violation == ""
    assert verdict.counts[COVERED] == locks_per_group(way) * groups
    return verdict.counts


@pytest.mark.long
def test_client_completes_lock_cycles_beside_its_renewals_on_slow_disks() -> None:
    assert _check_wide(4, "sdk")[SUCCEEDED]


@pytest.mark.long
def test_first_keepalive_after_an_acquire_succeeds_on_slow_disks() -> None:
    """Its response must list the session's locks, which takes a read."""
    _check_wide(6, "attach")


@pytest.mark.long
@pytest.mark.parametrize("is_started", [False, True], ids=["created", "started"])
def test_leader_stays_when_its_first_slow_sync_meets_a_new_segment(
    is_started: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down = NodeMachine.slow_down

    def fill_segment_and_slow_down(machine: NodeMachine, sync_s: float, seconds: float, *, varies: bool) -> None:
        assert machine.node is not None
        journal, names = machine.node.engine.journal, set(machine.disk.names())
        if not is_started:
            slow_down(machine, sync_s, seconds, varies=varies)
        while machine.replicas[1].leading and names.issuperset(machine.disk.names()):
            journal.append_filler()
        if is_started:
            journal.flush()
            journal.sync()
            slow_down(machine, sync_s, seconds, varies=varies)
            journal.append_filler()

    monkeypatch.setattr(NodeMachine, "slow_down", fill_segment_and_slow_down)
    fault = replace(ALL_SLOW, seconds=11.0)
    counts = _check_all_kept(spaced_plan(1, ALL_WAYS, [fault], NEAR, groups=1))
    assert counts[ELECTED] == counts["state: leader moved by the controller"]


@pytest.mark.timeout(300)
@pytest.mark.long
@pytest.mark.parametrize("way", [pytest.param(way, marks=[] if way == "sdk" else pytest.mark.soak) for way in WAYS])
def test_holder_keeps_its_locks_in_40_groups_on_slow_disks(way: str) -> None:
    _check_wide(40, way)


@pytest.mark.parametrize("what", ["slow_disks", "slow_majority"])
def test_leader_stays_when_a_majority_of_disks_is_slow(what: str) -> None:
    fault = replace(ALL_SLOW, what=what, first=1, seconds=11.0)
    counts = _check_all_kept(spaced_plan(1, [("sdk", (1,))], [fault], NEAR, groups=1))
    assert counts[ELECTED] == counts["state: leader moved by the controller"]


def test_leader_leaves_a_disk_that_hangs_after_a_slow_sync() -> None:
    """The node syncs in a thread by then, so it keeps sending heartbeats."""
    faults = [Fault(AT_S, "slow_disk", 1, seconds=2.0, amount=0.2), Fault(AT_S + 1.5, "hang_disk", 1, seconds=12.0)]
    assert _check_all_kept(spaced_plan(1, [("sdk", (1,))], faults, NEAR, groups=1))[ELECTED]


@pytest.mark.parametrize(
    ("faults", "excuse"),
    [
        ([replace(ALL_SLOW, seconds=12.0, amount=8.0)], "no path to a majority"),
        ([ALL_SLOW, Fault(AT_S + 11.0, "power_all", seconds=8.0)], "faults too close together"),
    ],
)
def test_loss_outside_the_assumptions_about_disks_is_excused(faults: list[Fault], excuse: str) -> None:
    verdict = run(spaced_plan(1, [("sdk", (1,))], faults, NEAR, groups=1))
    assert verdict.violation == ""
    assert verdict.counts[f"{EXCUSED}, {excuse}"] == 1


def test_run_with_slow_disks_and_a_power_failure_is_reproducible() -> None:
    faults = [Fault(6.0, "slow_disks", second=1, seconds=4.0, amount=1.0), Fault(8.5, "power_all")]
    plan = spaced_plan(1, [("sdk", (1,))], faults, NEAR, groups=1)
    first, second = run(plan, trace=True), run(plan, trace=True)
    assert (first.violation, first.trace) == ("", second.trace)
    assert first.counts["state: process ended during a sync"]
