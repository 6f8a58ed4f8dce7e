"""The search for a cluster's worst moment, on constructed snapshot policies."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable

import pytest

from loadtests.harness.used import NEARLY, Moment, WorstMoments

Policy = Callable[[int, list[int]], list[int]]
"""A function from the applied index and the snapshots' indices to their next indices."""
GROUPS, SEGMENT = 5, 700


def together(index: int, snapshots: list[int]) -> list[int]:
    return [index if index - each >= 1000 else each for each in snapshots]


def in_turn(budget: Callable[[int], int]) -> Policy:
    def policy(index: int, snapshots: list[int]) -> list[int]:
        if sum(index - each for each in snapshots) > budget(index):
            snapshots[snapshots.index(min(snapshots))] = index
        return snapshots

    return policy


async def moments_of(policy: Policy) -> AsyncIterator[Moment]:
    snapshots = [0] * GROUPS
    for index in itertools.count(10, 10):
        snapshots = policy(index, snapshots)
        journal = index - min(snapshots) // SEGMENT * SEGMENT
        yield Moment(dict.fromkeys(range(GROUPS), index), dict(enumerate(snapshots)), 5000 + journal)


@pytest.mark.parametrize(
    ("policy", "peak"),
    [(together, 5000), (in_turn(lambda _: 3000), 3000), (in_turn(lambda index: min(1000 + index, 9000)), 9000)],
    ids=["together", "in turn", "growing budget"],
)
async def test_search_stops_near_the_longest_backlog_each_time(policy: Policy, peak: int) -> None:
    worst, moments = WorstMoments(), moments_of(policy)
    for _ in range(3):
        moment = await worst.next_in(moments)
        assert NEARLY**3 * peak <= moment.backlog <= peak
