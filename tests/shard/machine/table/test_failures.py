"""Groups count timeouts, failed waits and rejections by the service's limits, from level 5 on."""

from __future__ import annotations

import msgspec
import pytest

from holdfast_common.protocol.frames import COUNTED_PART, FURTHER_PART, Kind, Options, Status, encode
from holdfast_common.protocol.levels import COORDINATING_LEVEL
from holdfast_common.protocol.usage import FAILURES, Failures, GroupUsage
from holdfast_shard.machine.handlers import acquire
from tests.shard.machine.driver import Client, Cluster, Op


def failures(cluster: Cluster, tenant: int = 1) -> tuple[dict[str, int], int, int]:
    """Return the counts that are not 0, and the number and total milliseconds of the failed waits."""
    found = msgspec.convert(Client(cluster, 0, 0).look(Kind.USAGE, token=tenant).detail, GroupUsage).failures
    counts = {name: count for name, count in zip(FAILURES, found.counts, strict=True) if count}
    return counts, sum(found.waits), found.waited_ms


def test_timeout_counts_as_a_wait_of_its_tenant_and_survives_a_restart(cluster: Cluster, one: Client) -> None:
    one.acquire("a")
    one.acquire("a", wait=300)
    cluster.pass_time(300)
    cluster.restart()
    assert failures(cluster) == ({"timeouts": 1}, 1, 300)
    assert failures(cluster, 2) == ({}, 0, 0)
    assert cluster.machine.failure_counts(1) == {"timeouts": 1}


def test_claim_that_waits_for_an_offer_counts_only_its_timeout(cluster: Cluster, one: Client, two: Client) -> None:
    assert one.op(Kind.CLAIM, "q/", wait=100).status == Status.QUEUED
    two.run([Op(Kind.CLAIM, 1, "q/", ttl=10_000, wait=5000)])
    cluster.pass_time(100)
    assert cluster.machine.usage_of(1)[1] == 1
    two.run([Op(Kind.CANCEL, 2, "q/", token=1)])
    assert cluster.machine.usage_of(1)[1] == 0
    assert failures(cluster) == ({"timeouts": 1}, 1, 100)


def test_claim_of_held_names_that_times_out_is_a_timeout(cluster: Cluster, one: Client) -> None:
    one.acquire("q/a")
    one.op(Kind.CLAIM, "q/", wait=100, options=Options(cursor="q/a"))
    cluster.pass_time(100)
    assert failures(cluster) == ({"timeouts": 1}, 1, 100)


def test_cancelled_wait_counts_once_as_a_wait(cluster: Cluster, one: Client, two: Client) -> None:
    one.acquire("a")
    two.run([Op(Kind.ACQUIRE, 1, "a", wait=5000)])
    cluster.pass_time(200)
    for _ in range(2):
        two.run([Op(Kind.CANCEL, 2, "a", token=1)])
    assert failures(cluster) == ({"cancelled": 1}, 1, 200)


def test_wait_whose_lease_expires_is_no_timeout(cluster: Cluster, one: Client) -> None:
    one.acquire("a")
    one.acquire("a", ttl=1000, wait=2000)
    cluster.pass_time(3000)
    assert failures(cluster)[:2] == ({"lease_ended": 1}, 1)


def test_waiter_over_the_quota_is_a_refused_wait(cluster: Cluster, one: Client) -> None:
    token = one.acquire("a").token
    one.acquire("a", wait=5000)
    cluster.allow(0)
    one.release("a", token)
    assert failures(cluster)[:2] == ({"refused": 1}, 1)
    assert cluster.machine.failure_counts(1) == {}, "the client reports the refusal if it gives up"


def test_granted_wait_and_busy_lock_are_no_failed_waits(cluster: Cluster, one: Client) -> None:
    token = one.acquire("a").token
    assert one.acquire("a").status == Status.BUSY
    one.acquire("a", wait=5000)
    one.release("a", token)
    assert failures(cluster) == ({"busy": 1}, 0, 0)


def test_rejections_by_service_limits_are_counted(
    cluster: Cluster, one: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acquire, "LEASES_PER_CLIENT_MAX", 1)
    one.acquire("a")
    assert one.acquire("b").status == Status.TOO_MANY_LEASES
    assert failures(cluster)[0] == {"leases_per_client": 1}


def test_failures_below_level_5_are_neither_shown_nor_stored(cluster: Cluster, one: Client) -> None:
    cluster.machine.level = cluster.machine._lock_table.level = COORDINATING_LEVEL
    one.acquire("a")
    one.acquire("a")
    assert failures(cluster) == ({}, 0, 0)
    busy = [int(name == "busy") for name in FAILURES]
    assert not any(encode(Failures(busy)) in chunk for chunk in cluster.machine.export())


def test_restored_replica_continues_with_the_same_failures(cluster: Cluster, one: Client) -> None:
    one.acquire("a")
    one.acquire("a")
    one.acquire("a", wait=300)
    one.acquire("a", wait=900)
    cluster.pass_time(300)
    cluster.restart()
    cluster.pass_time(600)
    cluster.restart()
    assert failures(cluster) == ({"timeouts": 2, "busy": 1}, 2, 1200)


@pytest.mark.parametrize("cursor", ["jobs/a", ""])
def test_only_the_counted_part_of_a_claim_times_out_also_after_a_restart(
    cluster: Cluster, one: Client, cursor: str
) -> None:
    one.acquire("jobs/a")
    for part in (COUNTED_PART, FURTHER_PART, FURTHER_PART):
        one.op(Kind.CLAIM, "jobs/", wait=300, options=Options(cursor=cursor, limit=part))
    cluster.restart()
    assert cluster.machine.further_parts_of(1) == 2
    cluster.pass_time(300)
    assert failures(cluster) == ({"timeouts": 1}, 1, 300)
