"""Nodes fail under load. Holders never overlap, tokens never decrease, no acknowledged grant is lost, and all clients
make progress."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from holdfast.cluster import LocalCluster
from tests.chaos.failover import kill_all, kill_leader, run, stop_leader, term_leader

pytestmark = pytest.mark.suite("test")


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster


async def test_guarantees_hold_when_leaders_are_killed_and_restarted(cluster: LocalCluster) -> None:
    report = await run(cluster, kill_leader, rounds=2, clients=32, names=100, pause_s=0.1)
    assert report.violations() == []
    assert report.history.grants() > 500
    assert cluster.status().diverged() == []


@pytest.mark.long
async def test_leader_hands_over_on_sigterm_without_client_errors(cluster: LocalCluster) -> None:
    report = await run(cluster, term_leader, rounds=1, clients=32, names=100, pause_s=0.2)
    assert report.violations() == []
    assert report.errors() == {}
    assert cluster.status().diverged() == []


@pytest.mark.long
async def test_paused_leader_is_replaced_and_resumes_safely(cluster: LocalCluster) -> None:
    report = await run(cluster, stop_leader, rounds=1, clients=32, names=100, pause_s=0.2)
    assert report.violations() == []
    assert max(report.gaps()) < 4.0
    assert cluster.status().diverged() == []


@pytest.mark.long
async def test_guarantees_hold_when_all_nodes_are_killed_and_restart_from_disk(cluster: LocalCluster) -> None:
    report = await run(cluster, kill_all, rounds=1, clients=32, names=100, pause_s=0.2)
    assert report.violations() == []
    assert cluster.status().diverged() == []
