"""Short runs of ``python -m loadtests.growth``, and its checks."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from holdfast.locust._results import Grant, RequestFailed
from loadtests.growth import __main__ as growth
from loadtests.growth.cycles import Cycles
from loadtests.growth.progress import is_balanced

GRANT = Grant("name", 7, "id", 0.0)
BUSY, NOT_HELD, UNAVAILABLE = map(RequestFailed, ("lock-timeout", "not-held", "unavailable"))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", [[], pytest.param(["--faults"], marks=pytest.mark.soak)], ids=["plain", "faults"])
def test_change_of_groups_loses_no_held_lock(options):
    assert growth.main(["--held", "1000", "--rate", "5", "--seconds", "0", *options]) == 0


@pytest.mark.parametrize(
    ("counts", "is_even"),
    [
        ({1: 120, 2: 80}, True),
        ({1: 121, 2: 79}, False),
        ({1: 200}, False),
        ({1: 90, 2: 90, 3: 20}, True),
        ({1: 90, 2: 89, 3: 21}, False),
    ],
)
def test_shares_are_even_within_a_fifth(counts, is_even):
    assert is_balanced(counts, 2) == is_even


@pytest.mark.parametrize(
    ("repeats", "acquires", "releases", "problems"),
    [
        (False, [GRANT], [None], 0),
        (False, [UNAVAILABLE, GRANT], [None], 1),
        (True, [OSError(), BUSY, GRANT], [UNAVAILABLE, NOT_HELD], 0),
        (True, [BUSY, GRANT], [None], 1),
        (True, [GRANT], [NOT_HELD, None], 1),
    ],
)
def test_only_a_run_with_faults_repeats_a_call_and_none_excuses_a_lost_lock(repeats, acquires, releases, problems):
    cycles = Cycles(repeats=repeats)
    client = AsyncMock(acquire=AsyncMock(side_effect=acquires), release=AsyncMock(side_effect=releases))
    asyncio.run(cycles.cycle(client, "name"))
    assert len(cycles.problems) == problems


def test_call_that_keeps_failing_is_a_problem(monkeypatch):
    monkeypatch.setattr("loadtests.growth.cycles.REPEAT_S_MAX", 0.01)
    cycles = Cycles(repeats=True)
    asyncio.run(cycles.cycle(AsyncMock(acquire=AsyncMock(side_effect=UNAVAILABLE)), "name"))
    assert len(cycles.problems) == 1


def test_token_that_does_not_rise_is_a_problem():
    cycles, client = Cycles(repeats=False), AsyncMock(acquire=AsyncMock(return_value=GRANT))
    for _ in range(2):
        asyncio.run(cycles.cycle(client, "name"))
    assert cycles.problems == ["the token of name has not risen"]
