"""Tests with random changes of voters and random faults: no committed entry is lost, and no term has two leaders."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.shard.raft.membership_schedules import SHAPES, MembershipSchedule, RecklessSchedule

STEPS = 300
SOAK_SEEDS = 1000
BLOCK = 50
KINDS = pytest.mark.parametrize("kind", [MembershipSchedule, RecklessSchedule], ids=["planned", "reckless"])


def reached_by(kind: type[MembershipSchedule], seeds: range, steps: int = STEPS) -> Counter[str]:
    reached: Counter[str] = Counter()
    for seed in seeds:
        schedule = kind(seed)
        try:
            schedule.run(steps)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
        reached += schedule.reached
    return reached


@KINDS
def test_groups_of_every_shape_stay_consistent_while_their_voters_change(kind) -> None:
    assert reached_by(kind, range(len(SHAPES)), STEPS // 2)["deleted"]


@pytest.mark.long
@KINDS
def test_schedules_grow_and_shrink_groups_and_bring_deleted_replicas_back(kind) -> None:
    reached = reached_by(kind, range(24))
    changes = {f"from {size} to {size + step}" for size in (2, 3) for step in (-1, 0, 1)}
    assert {"from 1 to 2", "from 4 to 3", "returned", "power lost during a change", *changes} <= set(reached)


@pytest.mark.long
@pytest.mark.soak
@KINDS
@pytest.mark.parametrize("first", range(1000, 1000 + SOAK_SEEDS, BLOCK))
def test_groups_stay_consistent_over_many_schedules(kind, first: int) -> None:
    reached_by(kind, range(first, first + BLOCK))
