"""Runs the foundings of the simulator by themselves, without the run that precedes them in a seed."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator

import pytest

from tests.simulation.plan import Plan
from tests.simulation.run import Run


@pytest.fixture(autouse=True)
def _without_warnings() -> Iterator[None]:
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def _check(seeds: Iterable[int], *events: str) -> Counter[str]:
    """Return in how many of the seeds each state was reached."""
    reached: Counter[str] = Counter()
    for seed in seeds:
        run = Run(Plan(seed, 1, 0, (), ()))
        run.found_clusters(events)
        reached.update(name.removeprefix("state: ") for name in run.world.counts)
    return reached


def test_node_with_a_lost_disk_joins_under_a_new_number() -> None:
    reached = _check([1], "serve", "lose_disk")
    assert reached["empty node joined"] == reached["founding continued"] == 1


def test_empty_majority_is_not_founded_while_the_last_node_is_silent() -> None:
    assert not _check([1], "serve", "lose_hidden")["founding continued"]


def test_nodes_that_restart_during_a_round_are_asked_again() -> None:
    assert _check([1], "slow_round")["founding continued"] == 1


def test_cluster_that_is_founded_after_a_total_loss_rejects_the_old_keys() -> None:
    reached = _check([1], "serve", "lose_all", "init")
    assert reached["founded again after a total loss"] == reached["old key rejected"] == 1


@pytest.mark.long
def test_two_inits_at_once_never_split_the_nodes() -> None:
    assert _check(range(6), "two_inits")["founding continued"] == 6


@pytest.mark.long
def test_founders_get_the_formation_from_each_other_after_init_was_killed() -> None:
    assert _check([1], "kill_after_first")["formation passed on"] == 1


@pytest.mark.long
def test_random_foundings_violate_no_rule() -> None:
    reached = _check(range(12))
    assert reached["init killed"]
    assert reached["init killed with its record"]
