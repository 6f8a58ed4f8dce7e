"""The work of one entry or snapshot step is bounded, however much a tenant holds. The tests count work instead of
timing it."""

from __future__ import annotations

import tracemalloc

import msgspec
import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import (
    DELETED_VERSION,
    SDK_HELD,
    EventKind,
    Kind,
    MarkKind,
    Mode,
    Options,
    QuotaShare,
    Status,
)
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.snapshots import reader, row_loader, writer
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op, frame, section
from tests.shard.machine.measures import bytes_of, work_max

MANY = 500
LONG_MS = 3_600_000
SHARED, TREE = Options(mode=Mode.SHARED), Options(mode=Mode.TREE)


class CountingCluster(Cluster):
    """A cluster that records the most work for the first tenant, and the most events, of any single entry."""

    most = 0

    def append(self, payload):
        before = self.machine.work_of(1)
        result = super().append(payload)
        self.most = max(self.most, self.machine.work_of(1) - before, len(result.events))
        return result


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> CountingCluster:
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 20)
    monkeypatch.setattr(limits, "FREED_PER_ENTRY_MAX", 20)
    return CountingCluster()


def many(client: Client, kind: Kind, name: str, **fields) -> list[int]:
    """Send ``MANY`` operations, with their numbers in place of a ``#`` in the name. Return their seqs."""
    fields.setdefault("ttl", LONG_MS)
    answers = client.batch([Op(kind, 0, name.replace("#", str(at)), **fields) for at in range(MANY)])
    assert {answer.status for answer in answers} <= {Status.OK, Status.QUEUED}
    return list(range(client.seq - MANY + 1, client.seq + 1))


def work_off(cluster: CountingCluster, ms: int = 0) -> None:
    cluster.pass_time(ms)
    assert 0 < cluster.most <= work_max(1) < MANY
    invariants.check_rows(cluster.machine)


def seqs(cluster: Cluster, kind: EventKind) -> list[int]:
    return [event.seq for event in cluster.take_events(kind)]


def test_releasing_a_folder_lock_grants_file_locks_in_order_with_bounded_work(cluster, one) -> None:
    token = one.acquire("{site}", mode=Mode.TREE).token
    waiting = many(one, Kind.ACQUIRE, "{site}/a/b/#", wait=LONG_MS, options=TREE)
    one.release("{site}", token)
    cluster.restart()
    work_off(cluster)
    assert seqs(cluster, EventKind.GRANTED) == waiting


def test_blocked_file_locks_are_examined_with_bounded_work(cluster, one) -> None:
    token = one.acquire("{site}", mode=Mode.TREE).token
    one.acquire("{site}/a", mode=Mode.TREE, wait=5000)
    many(one, Kind.ACQUIRE, "{site}/a/#", wait=LONG_MS, options=TREE)
    one.acquire("{site}/b", mode=Mode.TREE, wait=5000)
    one.release("{site}", token)
    work_off(cluster)
    assert cluster.granted() == ["{site}/a", "{site}/b"]


def test_release_grants_shared_waiters_in_order_with_bounded_work(cluster, one) -> None:
    token = one.acquire("a").token
    waiting = many(one, Kind.ACQUIRE, "a", wait=LONG_MS, options=SHARED)
    one.release("a", token)
    work_off(cluster)
    assert seqs(cluster, EventKind.GRANTED) == waiting


@pytest.mark.parametrize("kind", [Kind.ACQUIRE, Kind.CLAIM])
def test_full_quota_rejects_waiters_with_bounded_work(cluster, one, kind) -> None:
    token = one.acquire("a").token
    waiting = many(one, kind, "a", wait=LONG_MS, options=Options(cursor="a"))
    cluster.allow(held=0)
    one.release("a", token)
    work_off(cluster)
    assert seqs(cluster, EventKind.ENDED) == waiting


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (Kind.MARK, {"lease": MarkKind.GATE}),
        (Kind.MARK, {"lease": MarkKind.OFFER}),
        (Kind.ACQUIRE, {}),
        (Kind.ACQUIRE, {"options": Options(lock_delay_ms=100)}),
        (Kind.CLAIM, {"wait": 100}),
    ],
    ids=["gates", "offers", "leases", "lock delays", "claims"],
)
def test_mass_expiry_is_processed_with_bounded_work(cluster, one, kind, fields) -> None:
    many(one, kind, "q/#/", ttl=100, **fields)
    work_off(cluster, 100)
    work_off(cluster, 100)
    assert not any(cluster.machine._lock_table.locks_by_slot)


def test_ending_a_large_session_frees_its_quota_at_once_and_its_locks_with_bounded_work(cluster, one) -> None:
    lease = one.open(b"s" * 16)
    many(one, Kind.ACQUIRE, "a#", lease=lease)
    one.op(Kind.END, lease=lease)
    assert cluster.machine.usage_of(1) == (0, 0, 0)
    work_off(cluster)
    assert not any(cluster.machine._lock_table.locks_by_slot)


def test_delegated_holds_are_recalled_with_bounded_work(cluster, one) -> None:
    held = many(one, Kind.ACQUIRE, "a#", token=SDK_HELD + 10, ttl=10_000)
    cluster.allow(held=1)
    cluster.restart()
    work_off(cluster)
    assert seqs(cluster, EventKind.RECALL) == held


def test_offers_of_a_deleted_tenant_are_removed_with_bounded_work(cluster, one) -> None:
    many(one, Kind.MARK, "q/#", lease=MarkKind.OFFER, ttl=0)
    gone = Options(quota_share=QuotaShare(1, DELETED_VERSION, 0, 0, 0))
    cluster.entry(frame(0, section(0, 0, [Op(Kind.ALLOT, options=gone)])))
    cluster.entry()
    assert MANY - limits.STEPS_PER_ENTRY_MAX <= cluster.machine.counts()["held"] < MANY
    cluster.restart()
    work_off(cluster)
    cluster.pass_time(limits.TTL_MS_MAX + limits.CLIENT_IDLE_MS)
    assert 1 not in cluster.machine.tenant_numbers()
    assert not any(cluster.machine._lock_table.locks_by_slot)


def test_one_log_entry_breaks_at_most_one_lock_with_many_holders_per_tenant(cluster, one) -> None:
    for name in "ab":
        many(one, Kind.ACQUIRE, name, options=SHARED)
    answers = one.batch([Op(Kind.FORCE, 0, "a"), Op(Kind.FORCE, 0, "b"), Op(Kind.ACQUIRE, 0, "c")])
    assert [answer.status for answer in answers] == [Status.OK, Status.MOVED, Status.OK]
    assert one.op(Kind.FORCE, "b").status == Status.OK


def test_tenants_take_turns_at_deferred_grants(cluster, one, monkeypatch) -> None:
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 120)
    other = cluster.client(2)
    tokens = [client.acquire("a").token for client in (one, other)]
    for _ in range(2):
        many(one, Kind.ACQUIRE, "a", wait=LONG_MS, options=SHARED)
    for _ in range(5):
        other.shared("a", wait=5000)
    batches = [
        frame(client.tenant, section(client.number, 1, [Op(Kind.RELEASE, client.seq + 1, "a", token=token)]))
        for client, token in zip((one, other), tokens, strict=True)
    ]
    assert sum(event.tenant == 2 for event in cluster.entry(*batches).events) == 5
    assert cluster.machine.has_backlog


@pytest.mark.parametrize("shape", ["offers", "sessions", "unfreed"])
def test_snapshot_copies_single_rows_and_splits_chunks_by_size(cluster, one, monkeypatch, shape) -> None:
    monkeypatch.setattr(writer, "CHUNK_ROWS", 50)
    if shape == "offers":
        many(one, Kind.MARK, "{q}/#", lease=MarkKind.OFFER)
    elif shape == "sessions":
        one.batch([Op(Kind.OPEN, options=Options(session=at.to_bytes(16, "big"))) for at in range(MANY)])
    else:
        one.batch([Op(Kind.END, lease=lease) for lease in many(one, Kind.ACQUIRE, "{q}/#")])
    encoded = []
    monkeypatch.setattr(writer, "encode", lambda row: encoded.append(row) or msgspec.msgpack.encode(row))
    rows, export = cluster.machine.rows_digest(), cluster.machine.export()
    chunks = [next(export)]
    assert len(chunks[0]) < limits.SLOTS + 1000
    encoded.clear()
    one.mark("{q}/7", MarkKind.OFFER)
    one.mark("{q}/new", MarkKind.OFFER)
    for chunk in export:
        assert len(encoded) <= 100
        chunks.append(chunk)
        encoded.clear()
        cluster.entry()
    restored = LockMachine(GENESIS)
    restored.restore(chunks)
    assert restored.rows_digest() == rows


def test_snapshot_is_loaded_with_few_rows_decoded_or_sorted_in_a_step(cluster, one, monkeypatch) -> None:
    monkeypatch.setattr(writer, "CHUNK_ROWS", 50)
    monkeypatch.setattr(row_loader, "ORDERS_PER_RUN", 50)
    many(one, Kind.MARK, "q/#", lease=MarkKind.OFFER)
    rows, chunks, handled = cluster.machine.rows_digest(), list(cluster.machine.export()), []

    def counted(function):
        def call(*arguments, **options):
            handled.extend(result := function(*arguments, **options))
            return result

        return call

    monkeypatch.setattr(reader, "_decode_locks", counted(reader._decode_locks))
    monkeypatch.setattr(reader, "sorted", counted(sorted), raising=False)
    for _ in cluster.machine.load(chunks):
        assert len(handled) <= 100
        handled.clear()
    assert cluster.machine.rows_digest() == rows
    claimed = [one.op(Kind.CLAIM, "q/", options=Options()).detail for _ in range(MANY)]
    assert claimed == [f"q/{at}" for at in range(MANY)]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [(Kind.MARK, {"lease": MarkKind.OFFER}), (Kind.ACQUIRE, {"options": TREE})],
    ids=["offer", "tree lock"],
)
def test_deep_name_uses_no_more_memory_than_flat_name_of_same_length(kind, fields) -> None:
    sizes = []
    for step in ("-folder-of-file", "/folder-of-file"):
        cluster = Cluster()
        many(cluster.client(), kind, "{t}/#" + step * 30 + "/file", **fields)  # Each offer is in a queue of its own.
        sizes.append(bytes_of(cluster.machine, 1) // MANY)
    assert sizes[0] == sizes[1] < 2500


def test_offer_takes_at_most_600_bytes(cluster, one) -> None:
    one.acquire("builds the tenant's row")
    before = bytes_of(cluster.machine, 1)
    many(one, Kind.MARK, "{orders}/#", lease=MarkKind.OFFER)
    one.acquire("raises the watermark")
    assert (bytes_of(cluster.machine, 1) - before) // MANY <= 600


def test_snapshot_does_not_copy_a_clients_plain_leases(cluster, one) -> None:
    many(one, Kind.ACQUIRE, "orders/#")
    one.acquire("raises the watermark")
    export = writer.Export(cluster.machine._lock_table, ())
    tracemalloc.start()
    try:
        export.client(cluster.machine._lock_table.client(1, one.number))
        assert tracemalloc.get_traced_memory()[1] < 8 * MANY
    finally:
        tracemalloc.stop()


def test_memory_of_a_waiting_claim_is_proportional_to_its_lock_names(cluster, one) -> None:
    names = [f"printer/{at:04}" for at in range(limits.CLAIM_NAMES_MAX)]
    one.batch([Op(Kind.ACQUIRE, 0, name) for name in names])
    one.acquire("raises the watermark")
    before = bytes_of(cluster.machine, 1)
    assert one.op(Kind.CLAIM, wait=5000, options=Options(cursor="\n".join(names))).status == Status.QUEUED
    assert bytes_of(cluster.machine, 1) - before < sum(2 * len(name) + 110 for name in names)


def test_snapshot_is_loaded_in_small_steps_and_takes_effect_at_the_end(cluster, one) -> None:
    many(one, Kind.ACQUIRE, "{q}/#")
    loaded = LockMachine(GENESIS)
    indices = [loaded.applied_index for _ in loaded.load(list(cluster.machine.export()))]
    assert len(indices) > MANY // 32
    assert set(indices) == {LockMachine(GENESIS).applied_index}
    assert loaded.rows_digest() == cluster.machine.rows_digest()
