"""The number of users over time for each load shape."""

from __future__ import annotations

from loadtests.locust.plans import Stage, soak, spike, stage_at, steps


def test_load_rises_in_even_steps_to_the_full_number_of_users() -> None:
    stages = steps(200, 60)
    assert [stage.users for stage in stages] == [20, 40, 60, 80, 100, 120, 140, 160, 180, 200]
    assert [stage.until_s for stage in stages] == [6, 12, 18, 24, 30, 36, 42, 48, 54, 60]


def test_number_of_steps_is_limited_by_users_and_duration() -> None:
    assert [stage.users for stage in steps(3, 600)] == [1, 2, 3]
    assert steps(100, 9) == (Stage(4.5, 50), Stage(9, 100))
    assert steps(100, 1) == (Stage(1, 100),)


def test_spike_has_a_tenth_of_the_users_before_and_after_it() -> None:
    assert spike(200, 50) == (Stage(20, 20), Stage(30, 200), Stage(50, 20))
    assert spike(1, 50)[0].users == 1


def test_soak_has_a_constant_number_of_users() -> None:
    assert soak(50, 3600) == (Stage(3600, 50),)


def test_stage_lookup_switches_at_boundaries_and_returns_none_at_the_end() -> None:
    stages = spike(10, 10)
    assert stage_at(stages, 0) == stages[0]
    assert stage_at(stages, 4) == stages[1]
    assert stage_at(stages, 9.99) == stages[2]
    assert stage_at(stages, 10) is None
