"""Tests that the check of guarantee 8 excuses a loss only when an assumption was broken."""

from __future__ import annotations

import pytest

from .faults import FLOOD, SLOW_DISKS, Lane
from .keeping import check_keeping
from .nemesis import Span
from .steady import Hold

LOST = Hold("holder", began=0, ended=108, least_left_s=0)
ABANDONING = Hold("holder", began=0, ended=108, least_left_s=0, abandons_calls=True)


def _fault(began: float, lasts_s: float = 11, lane: Lane = Lane.NODES, *, is_tolerated: bool = True) -> Span:
    return Span(lane.value, "fault", began, began + lasts_s, is_tolerated=is_tolerated, lasts_s=lasts_s)


def _slow(began: float, sync_s: float) -> Span:
    return Span(Lane.NODES.value, "slow", began, began + 11, is_tolerated=True, lasts_s=11, sync_s=sync_s)


def _flood(began: float) -> Span:
    return _fault(began, 20, FLOOD.lane, is_tolerated=FLOOD.is_tolerated)


FORBIDDEN = {
    "a flood": [_flood(95)],
    "a fault during a flood": [_flood(95), _fault(100)],
    "slow disks during a flood": [_flood(95), _slow(100, 1.5)],
    **{fault.name: [_slow(100, fault.sync_s)] for fault in SLOW_DISKS},
    "no fault": [],
    "one fault": [_fault(100)],
    "its repair": [_fault(89)],
    "spaced faults": [_fault(79), _fault(100, lane=Lane.ROUTERS)],
    "an outage long before": [_fault(77, is_tolerated=False)],
    "an outage after the loss": [_fault(100), _fault(109, is_tolerated=False)],
    "faults of other clients": [_fault(99, 1, Lane.CLIENTS), _fault(100, 1, Lane.AGENTS)],
    "moving slots": [_fault(100, lane=Lane.SLOTS, is_tolerated=False)],
}
UNCOVERED = {
    "disks that are slower than the bound": [_slow(100, 1.6)],
    "a fault while disks are slow": [_slow(95, 0.5), _fault(100, lane=Lane.ROUTERS)],
    "an outage": [_fault(100, is_tolerated=False)],
    "overlapping faults": [_fault(95), _fault(100, lane=Lane.ROUTERS)],
    "a fault soon after a repair": [_fault(80), _fault(100)],
    "a repair soon after a fault": [_fault(100, 5)],
}


@pytest.mark.parametrize("case", FORBIDDEN)
def test_loss_within_the_assumptions_is_a_violation(case: str) -> None:
    assert len(check_keeping([LOST], FORBIDDEN[case], []).violations) == 1


@pytest.mark.parametrize("case", UNCOVERED)
def test_loss_outside_the_assumptions_is_only_counted(case: str) -> None:
    result = check_keeping([LOST], UNCOVERED[case], [])
    assert (result.violations, result.uncovered) == ([], 1)


def test_failed_agent_excuses_the_loss_of_its_client() -> None:
    hold = Hold("holder", began=0, ended=108, least_left_s=0, uses_agent=True)
    assert check_keeping([hold], [_fault(100, lane=Lane.AGENTS)], []).uncovered == 1


def test_caller_that_abandons_calls_is_covered_only_for_short_syncs_within_one_region() -> None:
    assert check_keeping([ABANDONING], [_slow(100, 0.5)], []).violations
    assert check_keeping([ABANDONING], [_slow(100, 1.5)], []).uncovered == 1
    assert check_keeping([ABANDONING], [_slow(100, 0.5)], [], is_distant=True).uncovered == 1
    assert check_keeping([LOST], [_slow(100, 1.5)], [], is_distant=True).violations


def test_slow_disks_excuse_no_loss_of_a_lease_that_began_after_their_repair() -> None:
    assert check_keeping([ABANDONING], [_slow(79, 1.5), _fault(100)], []).violations


def test_flood_counts_as_covered_unless_it_meets_an_uncovered_fault() -> None:
    result = check_keeping([Hold("kept", 0, 300)], [_flood(100), _flood(200), _fault(205, is_tolerated=False)], [])
    assert (result.faults, result.kept) == (1, 1)


def test_only_starvation_during_the_last_lease_excuses_a_loss() -> None:
    assert check_keeping([LOST], [], [(99, 100), (104, 105)]).starved == 1
    assert check_keeping([LOST], [], [(50, 99), (107.5, 120)]).violations


def test_hold_counts_as_kept_only_if_it_outlasts_a_covered_fault_by_a_ttl() -> None:
    holds = [Hold("kept", 0, 300), Hold("too late", 101, 300), Hold("too short", 0, 109)]
    result = check_keeping(holds, [_fault(100), _fault(200, is_tolerated=False)], [])
    assert (result.faults, result.kept) == (1, 1)
