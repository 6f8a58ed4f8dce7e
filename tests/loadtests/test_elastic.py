"""Short runs of ``python -m loadtests.elastic``, which check everything except its times, and its check of times."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from loadtests.elastic import __main__ as elastic
from loadtests.elastic.cases import CASES
from loadtests.elastic.stage import Stage
from loadtests.elastic.turns import Turn
from loadtests.harness.mixed_load import Cycle
from tests.system.released.checkout import RELEASES, check_out

IN_CI = ("replace", "replicas", "groups")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.soak) for name in CASES]
)
def test_change_under_load_fails_no_call_and_loses_no_lock(case, tmp_path, monkeypatch):
    monkeypatch.setattr(elastic, "RATIO_MAX", float("inf"))
    monkeypatch.setattr("loadtests.elastic.cases.POOL_S_MAX", float("inf"))
    sdks = [f"--sdk={check_out(revision, tmp_path / revision)}/clientsdk" for revision in RELEASES]
    assert elastic.main([case, "--marks", "100", "--rate", "5", "--rounds", "1", "--seconds", "0", *sdks]) == 0


def problems_with(slow_seconds: set[int], *, is_planned: bool = True) -> list[str]:
    """Check four changing turns in the even seconds, and quiet ones between. A fifth of a slow second is slow."""
    turns = [Turn(second, 1.0) for second in range(8)]
    stage = Stage(Mock(), Mock(), 1, 0.0, {"grow": turns[::2]}, set() if is_planned else {"grow"}, turns[1::2])
    cycles = [
        Cycle(second + number / 100, 0, 30.0 if second in slow_seconds and number < 20 else 2.0)
        for second in range(8)
        for number in range(100)
    ]
    return elastic.add_rows(Mock(), stage, cycles, [])


def test_pause_in_one_changing_turn_fails_no_check():
    assert problems_with({2}) == []


def test_delay_in_two_changing_turns_fails_the_check():
    assert problems_with({2, 6}) == ["grow: the p99 is 15.0 times its usual value"]


def test_pause_in_one_quiet_turn_hides_no_delay():
    assert problems_with({2, 3, 6}) == ["grow: the p99 is 15.0 times its usual value"]


def test_delay_after_a_kill_fails_no_check():
    assert problems_with({2, 6}, is_planned=False) == []


def test_rounds_continue_until_the_shortest_planned_change_has_its_time():
    stage = Stage(Mock(), Mock(), rounds_min=2, seconds_min=1.0, unplanned={"kill"})
    for _ in stage.rounds():
        for title, seconds in (("grow", 2.0), ("shrink", 0.25), ("kill", 0.125)):
            stage.changing.setdefault(title, []).append(Turn(0.0, seconds))
    assert len(stage.changing["shrink"]) == 4
