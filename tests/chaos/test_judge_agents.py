"""Tests that the history checker allows the documented exceptions for agents, and no others."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from .events import LENT, LONG, Absent, Mode, Op, Outcome, Shown
from .history import Call, History
from .judge import violations
from .sample_calls import asked, get, grant, release


def accepted(calls: list[Call], *absences: Absent, **fields: Any) -> bool:
    return not violations(History({call.id: call for call in calls}, absences=list(absences), **fields))


def delegated(token: int) -> Call:
    return replace(get(20.0, 22.0), shown=(Shown(token, "1-1", Mode.EXCLUSIVE, delegated=True),))


@pytest.mark.parametrize(
    ("agent", "renews", "killed", "good"),
    [(1, True, {"1": 1.5}, True), (0, True, {"1": 1.5}, False), (1, False, {"1": 1.5}, False),
     (1, True, {"1": 2.2}, False), (1, True, {"3": 1.5}, False)],
)  # fmt: skip
def test_killing_a_holder_frees_only_the_locks_that_an_agent_renews(
    agent: int, renews: bool, killed: dict[str, float], good: bool
) -> None:
    first = replace(grant("1-1", 1, 0.0, 1.0, seen=1.1, until=4.0), agent=agent, renews=renews)
    assert accepted([first, grant("2-1", 2, 0.5, 2.0, seen=2.5)], killed=killed) == good


@pytest.mark.parametrize(
    ("absent", "good"),
    [(Absent(1, 3.0, 21.0), True), (Absent(2, 3.0, 21.0), False), (Absent(1, 3.0, 15.0), False),
     (Absent(1, 13.0, 21.0), False)],
)  # fmt: skip
def test_delegated_lock_may_be_unavailable_only_while_its_agent_is_down(absent: Absent, good: bool) -> None:
    kept = replace(grant("1-1", 1, 0.0, 1.0), agent=1)
    calls = [kept, release(kept, 2.0, 2.1)]
    refused = replace(asked("2-1", 20.0, 22.0, Outcome.FAILED, "LockTimeout"), tries=True)
    assert accepted([*calls, refused], absent) == good
    assert accepted([*calls, delegated(1)], absent) == good


@pytest.mark.parametrize(("token", "good"), [(9, False), (10, True), (4105, True), (4106, False)])
def test_delegated_token_range_must_include_token_in_use(token: int, good: bool) -> None:
    held = replace(grant("1-1", token, 18.0, 19.0, seen=23.0), agent=1)
    assert accepted([held, delegated(10)], Absent(1, 19.5, 23.0)) == good


@pytest.mark.parametrize(("killed", "at", "good"), [(True, 4.0, True), (False, 4.0, False), (True, 14.0, False)])
def test_released_lock_may_stay_held_only_after_agent_is_killed(killed: bool, at: float, good: bool) -> None:
    held = replace(grant("1-1", 1, 0.0, 1.0), agent=1)
    assert accepted([held, release(held, 3.0, 3.1), get(at, at + 0.1, held)], Absent(1, 2.0, 2.5, killed)) == good


@pytest.mark.parametrize(
    ("broken_at", "exited_at", "good"), [(2.3, 2.2, True), (2.3, 0.0, False), (1.5, 2.2, False), (3.5, 2.2, False)]
)
def test_released_lock_may_stay_held_if_it_was_broken_during_a_restart(
    broken_at: float, exited_at: float, good: bool
) -> None:
    held = replace(grant("1-1", 1, 0.0, 1.0), agent=1)
    force = replace(asked("2-1", broken_at, broken_at + 0.1, Outcome.OK), op=Op.FORCE, takes=True)
    calls = [held, force, release(held, 3.0, 3.1), get(4.0, 4.1, held)]
    assert accepted(calls, Absent(1, 2.0, 2.5, exited_at=exited_at)) == good


def test_break_after_the_reclaim_does_not_excuse_a_released_lock_that_stays_held() -> None:
    held = replace(grant("1-1", 1, 0.0, 1.0), agent=1)
    force = replace(asked("2-1", 7.0, 7.1, Outcome.OK), op=Op.FORCE, takes=True)
    calls = [held, force, release(held, 8.0, 8.1), get(9.0, 9.1, held)]
    assert not accepted(calls, Absent(1, 2.0, 2.5, exited_at=2.2))


@pytest.mark.parametrize(
    ("absent", "good"),
    [(Absent(1, 2.4, 4.0, True, 2.5), True), (Absent(1, 2.4, 4.0, False, 2.5), False), (Absent(1, 2.4, 4.0), False),
     (Absent(2, 2.4, 4.0, True, 2.5), False), (Absent(1, 0.5, 1.9, True, 1.5), False),
     (Absent(1, 3.5, 4.0, True, 3.6), False)],
)  # fmt: skip
def test_acquire_may_be_granted_once_more_only_if_its_agent_was_killed_during_it(absent: Absent, good: bool) -> None:
    resent = replace(grant("1-1", 1, 2.0, 3.0, mode=Mode.SHARED), agent=1)
    calls, again = [resent, release(resent, 3.1, 3.2)], get(5.0, 5.1, replace(resent, token=2))
    refused = replace(asked("2-1", 5.0, 5.1, Outcome.FAILED, "LockTimeout"), tries=True)
    assert accepted([*calls, again], absent) == accepted([*calls, refused], absent) == good
    assert not accepted([*calls, again, get(12.0, 12.1, replace(resent, token=3))], absent)


@pytest.mark.parametrize(("token", "at"), [(1, 12.6), (3, 15.0)], ids=["before the grant", "after the grant"])
@pytest.mark.parametrize(("outages", "good"), [([], False), ([(12.0, 13.0)], True), ([(1.0, 2.0)], False)])
def test_shutdown_may_orphan_a_grant_only_during_an_outage(token: int, at: float, outages: list, good: bool) -> None:
    resent = replace(grant("1-1", 2, 12.0, 13.0), agent=1)
    calls = [resent, release(resent, 13.1, 13.2), get(at, at + 0.1, replace(resent, token=token))]
    assert accepted(calls, Absent(1, 12.4, 12.6, exited_at=12.5), outages=outages) == good


@pytest.mark.parametrize(
    ("outcome", "killed", "at", "good"),
    [(Outcome.OK, False, 4.0, False), (Outcome.UNKNOWN, False, 4.0, True), (Outcome.UNKNOWN, False, 20.0, False),
     (Outcome.OK, True, 20.0, True)],
)  # fmt: skip
def test_long_lease_may_outlast_its_release_only_after_a_kill(
    outcome: Outcome, killed: bool, at: float, good: bool
) -> None:
    held = replace(grant("1-1", 1, 0.0, 1.0), agent=1, way=LONG)
    calls = [held, release(held, 3.0, 3.1, outcome), get(at, at + 0.1, held)]
    assert accepted(calls, Absent(1, 2.0, 3.5, killed, 2.5)) == good


@pytest.mark.parametrize(("outages", "good"), [([], False), ([(2.0, 4.0)], True)])
def test_release_by_lock_id_must_free_at_once_unless_the_hand_over_was_delayed(outages: list, good: bool) -> None:
    lent = replace(grant("1-1", 1, 0.0, 1.0), way=LENT)
    assert accepted([lent, replace(release(lent, 5.0, 5.1), by_id=True), get(5.2, 5.3, lent)], outages=outages) == good


def test_two_holders_are_a_violation_even_while_the_agent_is_down() -> None:
    held = replace(grant("1-1", 1, 0.0, 1.0, seen=1.1, until=4.0), agent=1)
    assert not accepted([held, grant("2-1", 2, 0.5, 2.0, seen=2.5)], Absent(1, 1.2, 3.0, killed=True))
