"""Fixed seeds on the test kit's clock."""

from __future__ import annotations

import pytest

from .kinds import KINDS
from .plan import BLOCK_FORMS, LOSSES
from .search import Search


def check(search: Search, seeds: range) -> None:
    for result in search.run(seeds):
        if result.faults:
            pytest.fail(result.trace, pytrace=False)


@pytest.mark.parametrize(
    ("mode", "seeds"),
    [
        ("threads", range(35)),
        ("tasks", range(80)),
        ("tasks", range(17003518, 17003519)),  # A helper reads a copy that the next block reuses.
        ("tasks", range(436, 437)),  # The client is closed under a task that has acquired through gather.
        pytest.param("tasks", range(10253, 10254), marks=pytest.mark.long),  # close() follows a hand-over.
        pytest.param("threads", range(300), marks=pytest.mark.long),
        pytest.param("threads", range(126000100, 126000200), marks=pytest.mark.long),  # Two threads start a first job.
        pytest.param("tasks", range(100, 400), marks=pytest.mark.long),
    ],
)
def test_simulated_programs_pass_all_checks(mode: str, seeds: range) -> None:
    check(Search(mode), seeds)


@pytest.mark.long
def test_reentrant_locks_that_outlive_their_pool_jobs_pass_all_checks() -> None:
    without = {*KINDS, *BLOCK_FORMS, *LOSSES, "timed", "attempt", "observe", "hand_over"} - {"reentrant"}
    check(Search("threads", without=without), range(40))
