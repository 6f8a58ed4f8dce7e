"""Fixed seeds on the test kit's clock."""

from __future__ import annotations

import pytest

from .search import Search


@pytest.mark.parametrize(
    ("mode", "seeds"),
    [
        ("threads", range(35)),
        ("tasks", range(80)),
        pytest.param("threads", range(300), marks=pytest.mark.long),
        pytest.param("tasks", range(100, 400), marks=pytest.mark.long),
    ],
)
def test_simulated_programs_pass_all_checks(mode: str, seeds: range) -> None:
    for result in Search(mode).run(seeds):
        if result.faults:
            pytest.fail(result.trace, pytrace=False)
