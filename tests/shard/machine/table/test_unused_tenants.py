"""A tenant that has only a quota share in a group costs little there, and behaves like any other."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable
from dataclasses import replace

import pytest

from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.frames import DELETED_VERSION, Kind, Options, QuotaShare
from holdfast_common.protocol.levels import HARDENED_LEVEL, NEWEST, OLDEST, STAMP_MIN, TOKENS_PER_SECOND_BITS
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, TTL_MS_MAX
from holdfast_shard.machine import Control, LockMachine, build_entry
from tests.shard.machine.driver import GENESIS, PLENTY, Client, Cluster

TENANTS = range(1000, 3000)
BYTES_MAX = 160


def allot(cluster: Cluster, *shares: QuotaShare) -> None:
    cluster.entry(internal_request(Kind.ALLOT, [Options(quota_share=share) for share in shares]))


def retained_bytes(action: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        action()
        gc.collect(1)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("level", [HARDENED_LEVEL, NEWEST])
def test_unused_tenant_stays_small_when_it_is_read_reported_and_restored(level: int) -> None:
    cluster = Cluster(LockMachine(replace(GENESIS, level=level)))
    machine, restored = cluster.machine, LockMachine(GENESIS)

    def add_and_read() -> None:
        allot(cluster, *(QuotaShare(tenant, 1, PLENTY, PLENTY, PLENTY) for tenant in TENANTS))
        cluster.log.clear()
        for tenant in machine.take_tenants_to_report() | machine.take_changed_tenants():
            assert (machine.take_usage(tenant).version, machine.share_of(tenant)[0]) == (1, PLENTY)
        for tenant in TENANTS[:10]:
            Client(cluster, tenant, 0).view("a")
            Client(cluster, 0, 0).look(Kind.USAGE, token=tenant)

    assert retained_bytes(add_and_read) < BYTES_MAX * len(TENANTS)
    restored.restore(machine.export())
    assert machine.activity() == restored.activity() == {}
    assert restored.tenant_numbers() == machine.tenant_numbers()


@pytest.mark.parametrize("level", range(OLDEST, NEWEST + 1))
def test_snapshot_and_tokens_do_not_depend_on_when_a_row_is_built(level: int) -> None:
    lazy, eager = (Cluster(LockMachine(replace(GENESIS, level=level))) for _ in range(2))
    eager.machine.skip_tokens(1, 0)
    for cluster in (lazy, eager):
        allot(cluster, QuotaShare(1, 3, 5, 5, 5, ttl_ms=TTL_MS_MAX + 1), QuotaShare(1, 2, 0, 0, 0))
        cluster.append(build_entry(cluster.term, 0, [], Control(stamp=STAMP_MIN)))
    assert (lazy.machine.activity(), eager.machine.activity()) == ({}, {1: 0})
    assert list(lazy.machine.export()) == list(eager.machine.export())
    floor = lazy.machine.stamp << TOKENS_PER_SECOND_BITS
    assert [cluster.client().acquire("a").token for cluster in (lazy, eager)] == [floor + 1] * 2
    assert lazy.machine.digest == eager.machine.digest


def test_only_tenants_with_new_operations_deadlines_or_shares_count_as_changed(cluster: Cluster, one: Client) -> None:
    changed = cluster.machine.take_changed_tenants
    one.acquire("a", ttl=100)
    cluster.client(2).acquire("a", ttl=200)
    assert changed() == {1, 2}
    cluster.pass_time(99)
    assert changed() == set()
    cluster.pass_time(1)
    assert changed() == {1}
    allot(cluster, QuotaShare(3, DELETED_VERSION, 0, 0, 0))
    assert changed() == {3}
    cluster.entry()
    changed()
    cluster.pass_time(TTL_MS_MAX + CLIENT_IDLE_MS)
    assert 3 in changed()
    assert not cluster.machine.has_tenant(3)
