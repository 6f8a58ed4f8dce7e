"""One test for each combination of a scenario and a way to hold a lock."""

from __future__ import annotations

import pytest

from tests.support.optional import needs

from .matrix import combinations


def _case(scenario, way):
    marks = [needs(*way.needs)] if way.needs else []
    if not (scenario.is_fast and way.is_fast):
        marks.append(pytest.mark.long)
    return pytest.param(scenario, way, id=f"{scenario.id}-{way.id}", marks=marks)


@pytest.mark.timeout(400)
@pytest.mark.parametrize(("scenario", "way"), [_case(*combination) for combination in combinations()])
def test_holder_keeps_the_contract(scenario, way, failure_of) -> None:
    if failure := failure_of(scenario, way):
        pytest.fail(failure, pytrace=False)
