"""Tests with random proposals and faults: no acknowledged entry is lost, and all replicas apply the same entries."""

from __future__ import annotations

from functools import cache

import pytest

from holdfast_shard.raft.log import Durability
from holdfast_shard.raft.replication import Follower
from tests.shard.raft.schedules import Schedule
from tests.support.sampling import mostly_long

SEEDS = 20
LONG_SEEDS = 2000
BLOCK = 20
"""The number of seeds per long test. Each test case adds a millisecond to every pytest run, even if deselected."""


@cache
def reached_by(seed: int) -> tuple[int, int, int, int]:
    """Run a three-node schedule. Return the counts of acknowledged entries, leaders, and installed and taken
    snapshots."""
    schedule = Schedule(seed)
    schedule.run(120)
    replicas = [replica for node in schedule.cluster.alive() for replica in node.host.replicas.values()]
    return (
        len(schedule.acknowledged),
        len(schedule.cluster.leaders),
        sum(replica.snapshot_transfer.installed for replica in replicas),
        sum(replica.compaction.snapshots_taken for replica in replicas),
    )


@pytest.mark.parametrize("seed", mostly_long(range(SEEDS), fast=15))
def test_three_nodes_stay_consistent_under_random_faults(seed: int) -> None:
    reached_by(seed)


@pytest.mark.parametrize("seed", mostly_long(range(10_000, 10_000 + SEEDS // 4)))
def test_five_nodes_stay_consistent_under_random_faults(seed: int) -> None:
    Schedule(seed, size=5).run(120)


@pytest.mark.parametrize("seed", mostly_long(range(20_000, 20_000 + SEEDS // 4)))
def test_overlapping_groups_stay_consistent_under_random_faults(seed: int) -> None:
    Schedule(seed, groups={1: [1, 2, 3], 2: [2, 3, 4], 3: [1, 3, 4], 4: [4]}).run(120)


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("first", range(100_000, 100_000 + LONG_SEEDS, BLOCK))
def test_cluster_stays_consistent_over_many_random_schedules(first: int) -> None:
    for seed in range(first, first + BLOCK):
        try:
            Schedule(seed, size=3 if seed % 3 else 5).run(150)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def test_random_schedules_cover_commits_elections_and_snapshots() -> None:
    acknowledged, elections, installed, taken = map(sum, zip(*map(reached_by, range(15)), strict=True))
    assert acknowledged > 1000
    assert elections > 50
    assert installed >= 3
    assert taken >= 15


@pytest.mark.seeds_bugs
@pytest.mark.parametrize(
    ("owner", "name", "replacement", "likely"),
    [
        (Follower, "committable", lambda self, term, commit: commit, 0),
        (Durability, "term_is_durable", lambda self: True, 32),
    ],
    ids=["commits what was not matched", "votes before the vote is durable"],
)
def test_random_schedules_detect_seeded_raft_bug(
    owner: type, name: str, replacement: object, likely: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``likely`` is a seed that is known to have detected the bug, and is tried first."""
    monkeypatch.setattr(owner, name, replacement)
    for seed in (likely, *range(300)):
        try:
            Schedule(seed).run(120)
        except AssertionError:
            return
    pytest.fail("300 schedules found nothing")
