"""A cluster that was killed under any release opens whole, and serves at today's level (``record_crashes``)."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

import holdfast.admin
from holdfast_common.protocol.levels import SERVING_LEVEL
from tests.support.polling import until

from .crashes import FOLLOWING, GATE_TOKEN, HOUR_MS, MOVE_CRASHES, NODES, TAIL_NAMES, Cluster, unpack_crashes
from .samples import (
    BELOW_SERVING_LEVEL,
    RELEASES,
    WITH_SLOT_MOVES,
    WITH_STRAGGLERS,
    checkpoints_of,
    count_stragglers,
    jobs_of,
    reserved_ports,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]

IN_CI = pytest.mark.suite("test-long")


def consent_for(version):
    return ("--raise-level",) if version in BELOW_SERVING_LEVEL else ()


def assert_is_whole(cluster, expected):
    """Check the locks, the gates and the session. All handles are those that the release gave out."""
    for grant in expected["grants"]:
        assert cluster.post("/v1/check", lock_id=grant["lock_id"])["held"], grant
        cluster.post("/v1/acquire", status=409, name=grant["name"])
    assert cluster.read_gates(expected["gates"]) == [[GATE_TOKEN]] * len(expected["gates"])
    session = cluster.post(f"/v1/sessions/{expected['session']}/keepalive")
    assert all(lock["reason"] == "released" for lock in session["lost"])
    assert {lock["name"]: lock["token"] for lock in session["locks"]} == {
        grant["name"]: grant["token"] for grant in expected["grants"] if grant["session"]
    }
    if "checkpoints" in expected:
        asyncio.run(assert_has_checkpoints_and_jobs(cluster, expected))


async def assert_has_checkpoints_and_jobs(cluster, expected):
    saved = expected["checkpoints"]
    assert await checkpoints_of(cluster.url, cluster.keys["shop"], list(saved)) == saved
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:
        assert await jobs_of(admin, "job/") == expected["jobs"]


async def release_all_stragglers(cluster, expected):
    """Check that the recorded stragglers are still behind. Release every lock, and wait until all have followed."""
    async with holdfast.admin.connect(cluster.url, cluster.keys["operator"], timeout=60) as admin:

        async def have_followed():
            return not await count_stragglers(admin)

        assert await count_stragglers(admin) >= len(expected["stragglers"])
        for grant in expected["grants"]:
            cluster.post("/v1/release", lock_id=grant["lock_id"])
        await until(have_followed, 120, interval_s=0.5)
    await assert_has_checkpoints_and_jobs(cluster, expected)


def take_over_with_the_session(cluster, expected):
    """Release each old grant, and replace it with one of the old session, whose token must be higher."""
    for position, old in enumerate(expected["grants"]):
        cluster.post("/v1/release", lock_id=old["lock_id"])
        new = cluster.post("/v1/acquire", name=old["name"], session=expected["session"], wait_ms=10_000)
        assert new["token"] > old["token"]
        expected["grants"][position] = new


def assert_all_replicas_are_raised(cluster, groups):
    assert min(replica.level for _, replica in cluster.wait_for_equal_digests(groups)) >= SERVING_LEVEL


@pytest.mark.parametrize("is_tail_kept", [True, False], ids=["tail-kept", "tail-dropped"])
@pytest.mark.parametrize("version", [pytest.param(RELEASES[0], marks=IN_CI), *RELEASES[1:]])
def test_two_nodes_with_unequal_logs_serve_and_the_third_follows_without_consent(version, is_tail_kept, tmp_path):
    expected = unpack_crashes(version, tmp_path)
    ahead, middle, behind = (expected["nodes"][role] for role in ("ahead", "middle", "behind"))
    first, last = (ahead, middle) if is_tail_kept else (middle, ahead)
    tail = expected["tail"] if is_tail_kept else []

    def held_of_tail():
        return [name for name in TAIL_NAMES if cluster.post("/v1/get", name=name)["held"]]

    with reserved_ports(), closing(Cluster(tmp_path / "tails", expected["keys"])) as cluster:
        cluster.start_nodes(first, behind, options=consent_for(version))
        cluster.start_router()
        assert_is_whole(cluster, expected)
        assert held_of_tail() == tail
        take_over_with_the_session(cluster, expected)

        cluster.start_nodes(last)
        assert_all_replicas_are_raised(cluster, groups=3)
        cluster.kill(first)  # Each group now needs the last node.
        assert_is_whole(cluster, expected)
        assert held_of_tail() == tail

        cluster.start_nodes(first)
        assert_all_replicas_are_raised(cluster, groups=3)


@pytest.mark.parametrize(
    ("version", "step"),
    [
        pytest.param(version, step, marks=[IN_CI] if (version, step) == (WITH_SLOT_MOVES[0], "exported") else [])
        for version, step in MOVE_CRASHES
    ],
)
def test_cluster_killed_during_a_slot_move_completes_it_and_loses_nothing(version, step, tmp_path):
    expected = unpack_crashes(version, tmp_path)
    assert expected["moving"][step], "the move must have names"
    with reserved_ports(), closing(Cluster(tmp_path / step, expected["keys"])) as cluster:
        cluster.start_nodes(*NODES, options=consent_for(version))
        cluster.start_router()
        highest = max(grant["token"] for grant in expected["grants"])
        if step == FOLLOWING:  # This name follows its slot because it was released.
            expected["grants"] = [each for each in expected["grants"] if each["name"] not in expected["moving"][step]]
        for name in expected["moving"][step]:
            assert cluster.post("/v1/acquire", name=name, ttl_ms=HOUR_MS, wait_ms=10_000)["token"] > highest
        state = asyncio.run(cluster.settled())
        assert state.settled, state.waiting
        assert [group.slots > 0 for group in state.groups] == [False, True, True, True]
        assert_is_whole(cluster, expected)
        take_over_with_the_session(cluster, expected)
        assert_all_replicas_are_raised(cluster, groups=4)


@pytest.mark.parametrize("step", ["exported", FOLLOWING])
@pytest.mark.parametrize("version", WITH_STRAGGLERS)
def test_stragglers_of_a_killed_cluster_follow_with_their_checkpoints_once_they_are_free(version, step, tmp_path):
    expected = unpack_crashes(version, tmp_path)
    expected["grants"] = [each for each in expected["grants"] if each["name"] not in expected["moving"][step]]
    with reserved_ports(), closing(Cluster(tmp_path / step, expected["keys"])) as cluster:
        cluster.start_nodes(*NODES)
        cluster.start_router()
        assert_is_whole(cluster, expected)
        assert asyncio.run(cluster.settled()).settled
        asyncio.run(release_all_stragglers(cluster, expected))
