"""Fixed seeds on the test kit's clock."""

from __future__ import annotations

import multiprocessing

import pytest

from .search import Search


def find_fault(mode: str, seeds: range) -> str | None:
    with Search(mode) as search:
        return next((str(record) for record in map(search.run, seeds) if record.faults), None)


@pytest.mark.parametrize(
    ("mode", "seeds"),
    [
        ("threads", range(35)),
        ("tasks", range(80)),
        pytest.param("threads", range(50, 300), marks=pytest.mark.long),
        pytest.param("tasks", range(100, 500), marks=pytest.mark.long),
    ],
)
def test_simulated_programs_pass_all_checks(mode: str, seeds: range) -> None:
    # A fork keeps the baton away from the threads of other tests, and inherits a mutant.
    with multiprocessing.get_context("fork").Pool(1) as pool:
        if trace := pool.apply(find_fault, (mode, seeds)):
            pytest.fail(trace, pytrace=False)
