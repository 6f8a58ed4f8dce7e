"""What a group remembers of past activity stays within bounds, however many tenants it has."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.frames import DELETED_VERSION, Kind, Options, QuotaShare, Status
from holdfast_common.protocol.levels import DISTRIBUTED_LEVEL, HARDENED_LEVEL
from holdfast_shard.machine import Control, LockMachine, build_entry
from holdfast_shard.machine.table import retention
from holdfast_shard.machine.table.account import CONTENTION_ROW_BYTES, ENDED_HOLD_BYTES
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op
from tests.shard.machine.measures import bytes_of

HOLD_BYTES = ENDED_HOLD_BYTES + len("a")
CAPACITY = 64
"""The number of ended holds of lock "a", or of contended locks, that fit in a budget."""
AFTER_EVICTION = CAPACITY - CAPACITY // retention.HEADROOM_DIVISOR


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HISTORY_BYTES_MAX", CAPACITY * HOLD_BYTES)
    monkeypatch.setattr(limits, "CONTENTION_BYTES_MAX", CAPACITY * (CONTENTION_ROW_BYTES + len("00")))


def cycle(client: Client, count: int = 1, **options: bytes) -> None:
    for _ in range(count):
        client.release("a", client.acquire("a", **options).token)


def remembered(client: Client) -> list[int]:
    """Return the tokens in the history, newest first."""
    return [row[0] for row in client.look(Kind.HISTORY, "a").detail]


def test_history_beyond_the_budget_evicts_the_oldest_holds_of_the_largest_tenant(cluster: Cluster) -> None:
    quiet, busy = cluster.client(1), cluster.client(2)
    cycle(quiet, 10)
    cycle(busy, CAPACITY - 10)
    assert len(remembered(busy)) == CAPACITY - 10
    cycle(busy)
    assert remembered(busy) == list(range(CAPACITY - 9, 0, -1))[: AFTER_EVICTION - 10]
    cycle(busy, 200)
    assert len(remembered(quiet)) == 10
    cycle(quiet, 200)
    assert AFTER_EVICTION // 2 <= len(remembered(busy)) <= CAPACITY // 2


def test_metadata_counts_against_the_history_budget(cluster: Cluster) -> None:
    small, large = cluster.client(1), cluster.client(2)
    cycle(small, 25)
    cycle(large, 20, metadata=b"x" * 3 * HOLD_BYTES)
    assert len(remembered(small)) == 25
    assert len(remembered(large)) <= (CAPACITY - 25) // 4


def test_frequent_short_holds_are_evicted_before_a_lost_one(cluster: Cluster, one: Client) -> None:
    lost = one.acquire("a", ttl=100).token
    cluster.pass_time(100)
    cycle(one, 3 * CAPACITY)
    assert remembered(one)[-1] == lost


def test_removed_tenant_returns_its_part_of_the_history_budget(cluster: Cluster) -> None:
    cycle(cluster.client(2), CAPACITY // 2)
    cluster.entry(internal_request(Kind.ALLOT, [Options(quota_share=QuotaShare(2, DELETED_VERSION, 0, 0, 0))]))
    cluster.pass_time(limits.CLIENT_IDLE_MS)
    client = cluster.client()
    cycle(client, CAPACITY)
    assert len(remembered(client)) == CAPACITY


def test_replica_that_loads_snapshots_evicts_the_same_holds(cluster: Cluster) -> None:
    rng, replica = Random(1), LockMachine(GENESIS)
    clients = [cluster.client(tenant) for tenant in (3, 1, 2)]
    for _ in range(400):
        client = rng.choice(clients)
        token = client.acquire("a", ttl=2000, metadata=b"x" * rng.choice([0, 0, 500])).token
        cluster.pass_time(rng.choice([0, 1000, 2000]))
        client.release("a", token)
        if rng.random() < 0.1:
            for entry in cluster.log[replica.applied_index :]:
                replica.apply(*entry)
            assert replica.rows_digest() == cluster.machine.rows_digest()
            replica.restore(list(replica.export()))


def test_history_of_level_5_shrinks_over_several_entries_after_the_upgrade() -> None:
    cluster = Cluster(LockMachine(replace(GENESIS, level=HARDENED_LEVEL)))
    clients = [cluster.client(tenant) for tenant in (1, 2, 3)]
    for client in clients:
        cycle(client, 400, metadata=b"x" * 1000)
    assert not cluster.machine.has_backlog
    assert [len(remembered(client)) for client in clients] == [400] * 3
    cluster.append(build_entry(cluster.term, 0, [], Control(level=DISTRIBUTED_LEVEL)))
    assert [len(remembered(client)) for client in clients] == [135, 135, 136]
    cluster.pass_time(0)
    assert [len(remembered(client)) for client in clients] == [4, 5, 5]


def test_contention_beyond_the_budget_evicts_outdated_steps_and_then_the_largest_tenant(cluster: Cluster) -> None:
    def contend(client: Client, numbers: range) -> list[str]:
        client.batch([Op(Kind.ACQUIRE, name=f"{number:02}") for number in numbers for _ in range(2)])
        return [row[0][0] for row in client.look(Kind.CONTENDED).detail]

    quiet, busy = cluster.client(1), cluster.client(2)
    assert len(contend(quiet, range(10))) == 10
    assert len(contend(busy, range(CAPACITY - 10))) == CAPACITY - 10
    contend(busy, range(40, 41))
    kept = contend(busy, range(99, 100))
    assert (kept[0], len(kept), len(contend(quiet, range(0)))) == ("40", (CAPACITY - 9) // 2, 10)
    cluster.pass_time(limits.CONTENTION_MS + limits.CONTENTION_STEP_MS)
    assert len(contend(busy, range(AFTER_EVICTION))) == AFTER_EVICTION


def test_request_ids_are_kept_for_their_whole_time_and_then_freed(cluster: Cluster, one: Client) -> None:
    ids = [number.to_bytes(limits.REQUEST_ID_BYTES) for number in range(3 * CAPACITY)]
    cycle(one, 2 * CAPACITY)
    before = bytes_of(cluster.machine, 1)
    for request in ids:
        cycle(one, request=request)
    cluster.pass_time(limits.REQUEST_ID_MS - 1)
    assert {one.acquire("a", request=request).status for request in ids} == {Status.NOT_HELD}
    assert bytes_of(cluster.machine, 1) > before + 200 * len(ids)
    cluster.pass_time(1)
    cycle(one)
    assert bytes_of(cluster.machine, 1) < before + 20 * len(ids)


def test_expiry_of_a_request_id_leaves_a_younger_one(cluster: Cluster, one: Client) -> None:
    older, younger = (number.to_bytes(limits.REQUEST_ID_BYTES) for number in range(2))
    for request in (older, younger):
        cycle(one, request=request)
        cluster.pass_time(limits.REQUEST_ID_MS // 2)
    cycle(one)
    assert [one.acquire("a", request=request).status for request in (younger, older)] == [Status.NOT_HELD, Status.OK]


def test_tenant_without_clients_keeps_no_memory_of_a_burst(cluster: Cluster, one: Client) -> None:
    names = [f"{{t}}/{number}" for number in range(500)]
    one.batch([Op(Kind.ACQUIRE, name=name, wait=100) for name in names * 2])
    for _ in range(2):
        cluster.pass_time(limits.CLIENT_IDLE_MS)
    indexes = cluster.machine._lock_table.tenants[1].awaited_locks
    assert indexes.__sizeof__() == {}.__sizeof__()
