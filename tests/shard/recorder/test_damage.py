"""Damage that SQLite does not notice reaches neither a query nor another recorder, and costs no intact record."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress

import pytest

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import ExportRecords, FindOwners, FindRecords, Owner, Point, Record, RecordKind
from holdfast_shard.recorder import queries, salvage
from holdfast_shard.recorder.channel import CORRUPT_FILE, FILE
from holdfast_shard.recorder.file import REFILL_MS
from holdfast_shard.recorder.integrity import Damaged
from holdfast_shard.recorder.schema import PAGE_BYTES

from .store import OWNER, START_MS, Refused, Store, admitted
from .test_file import execute

USAGE = RecordKind.USAGE
BAKERY = Record(USAGE, 0x123456, START_MS - 86_400_000, b"37 grants", key="deleted bakery")
SHOP = Record(USAGE, 1, START_MS - 3_600_000, b"5 grants")
TENANT, TIME, KEY = BAKERY.tenant.to_bytes(3), BAKERY.at_ms.to_bytes(6), BAKERY.key.encode()
PLACES = [
    ("records", BAKERY.body), ("records", TENANT), ("records", TIME), ("records", KEY), ("records_by_key", KEY),
    ("records_by_tenant", TENANT), ("records_by_tenant", TIME), ("tenant_sizes", TENANT),
]  # fmt: skip


def fill(store: Store) -> None:
    store.add([SHOP, BAKERY])
    store.report(1, admitted(37))


def bill(store: Store) -> list[Record]:
    """Return the readings that a router finds by tenant, and then those that it finds by key."""
    pages = [store.page(USAGE, owner=owner) for owner in store.ask(FindOwners(0, [USAGE], (0, 0), 10), list[Owner])]
    return [each.record for page in (*pages, store.page(USAGE, owner=None, key=BAKERY.key)) for each in page.records]


def flip(store: Store, tree: str, value: bytes) -> None:
    """Flip a bit of a value in the only page of a table or an index."""
    store.restart()
    path = store.directory / FILE
    with closing(sqlite3.connect(path)) as db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (tree,)).fetchone()
    content = bytearray(path.read_bytes())
    content[content.rindex(value, (page - 1) * PAGE_BYTES, page * PAGE_BYTES) + len(value) - 1] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize(("tree", "value"), PLACES)
def test_damaged_copy_serves_no_bill_until_it_is_refilled(new_store, tree: str, value: bytes) -> None:
    intact, damaged = new_store(), new_store()
    fill(intact)
    damaged.copy_from(intact)
    flip(damaged, tree, value)
    for _router in range(2):
        with pytest.raises(Refused, match="damaged"):
            bill(damaged)
    damaged.copy_from(intact)
    damaged.now_ms += REFILL_MS
    assert (bill(damaged), damaged.operations()) == ([SHOP, BAKERY, BAKERY], 37)


@pytest.mark.parametrize(("tree", "value"), PLACES)
def test_only_copy_loses_only_the_damaged_record(store: Store, tree: str, value: bytes) -> None:
    store.replicas = 1
    fill(store)
    marks = store.marks
    flip(store, tree, value)
    with pytest.raises(Refused, match="damaged"):
        bill(store)
    assert bill(store) == ([SHOP] if tree == "records" else [SHOP, BAKERY, BAKERY])
    assert (store.operations(), store.marks, len(store.warnings)) == (37, marks, 1)


@pytest.mark.parametrize(
    "change", ["records SET tenant = 9", "records SET writer = 9", "points SET at = at + 1", "spans SET until = 9"]
)
def test_changed_or_hidden_row_is_not_copied(new_store, change: str) -> None:
    damaged, other = new_store(), new_store()
    fill(damaged)
    execute(damaged, f"UPDATE {change}")
    with pytest.raises(Refused, match="damaged"):
        other.copy_from(damaged)
    assert other.marks == {}


def test_damaged_reading_is_not_copied_early(store: Store) -> None:
    fill(store)
    flip(store, "records", BAKERY.body)
    with pytest.raises(Refused, match="damaged"):
        store.ask(ExportRecords(USAGE))


def test_damaged_point_is_not_served(store: Store) -> None:
    fill(store)
    execute(store, f"UPDATE points SET body = x'{encode(Point({'admitted': 101})).hex()}'")
    with pytest.raises(Refused, match="damaged"):
        store.operations()


def test_damaged_size_evicts_no_reading(store: Store) -> None:
    store.replicas = 1
    fill(store)
    execute(store, f"UPDATE kind_sizes SET bytes = bytes | (1 << 30) WHERE kind = {USAGE}")
    with pytest.raises(Refused, match="damaged"):
        store.ask(None)
    assert bill(store) == [SHOP, BAKERY, BAKERY]


def test_intact_reading_that_only_the_damaged_copy_has_reaches_the_others(new_store) -> None:
    damaged, other = new_store(), new_store()
    fill(damaged)
    other.copy_from(damaged)
    damaged.add([latest := Record(USAGE, 2, damaged.now_ms, b"8 grants")])
    flip(damaged, "records", BAKERY.body)
    with pytest.raises(Refused, match="damaged"):
        bill(damaged)
    other.copy_from(damaged)
    assert bill(other) == [SHOP, latest, BAKERY, BAKERY]


def test_salvage_survives_a_restart_and_keeps_rows_without_a_checksum(store: Store, monkeypatch) -> None:
    monkeypatch.setattr(salvage, "STEP_S", -1)
    store.replicas = 1
    fill(store)
    execute(store, "DELETE FROM checksums WHERE key = ''")
    flip(store, "records", BAKERY.body)
    for _ in range(3):
        with pytest.raises(Refused, match="damaged"):
            bill(store)
    store.restart()
    for _ in range(10):
        with suppress(Refused):
            store.ask(None)
    assert (bill(store), store.operations(), (store.directory / CORRUPT_FILE).exists()) == ([SHOP], 37, True)


def test_only_copy_keeps_the_records_on_both_sides_of_an_unreadable_page(store: Store) -> None:
    store.replicas = 1
    store.add(Record(USAGE, 1, START_MS, bytes(3000), f"reading {number}") for number in range(20))
    store.restart()
    content = bytearray((store.directory / FILE).read_bytes())
    content[content.index(b"reading 10") // PAGE_BYTES * PAGE_BYTES] = 0
    (store.directory / FILE).write_bytes(content)
    with pytest.raises(Refused, match="damaged"):
        store.names(USAGE)
    assert len(store.names(USAGE)) == 18  # A page has two.


def add_days(store: Store, days: range) -> None:
    store.add(Record(USAGE, OWNER[0], START_MS - day * 86_400_000, b"") for day in days)
    store.restart()


def week(*, oldest_first: bool) -> FindRecords:
    since_ms, until_ms = START_MS - 12 * 86_400_000, START_MS - 5 * 86_400_000
    return FindRecords(0, [USAGE], OWNER, since_ms, until_ms, 10, oldest_first=oldest_first)


@pytest.mark.parametrize("oldest_first", [False, True])
def test_damaged_index_hides_no_reading_of_a_range(store: Store, oldest_first: bool) -> None:
    add_days(store, range(20))
    path, query = store.directory / FILE, week(oldest_first=oldest_first)
    with closing(sqlite3.connect(path)) as db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'records_by_tenant'").fetchone()
        expected = queries.find_records(db, query)
    assert len(expected.records) == 7
    intact, start = path.read_bytes(), (page - 1) * PAGE_BYTES
    times = [intact.index((START_MS - day * 86_400_000).to_bytes(6), start) for day in range(20)]
    cell_count = start + 4
    for offset, value in [(cell_count, 10), *((at, value) for at in times for value in (0, 9))]:
        path.write_bytes(intact[:offset] + bytes([value]) + intact[offset + 1 :])
        with closing(sqlite3.connect(path)) as db, suppress(Damaged):
            assert queries.find_records(db, query) == expected


@pytest.mark.parametrize("oldest_first", [False, True])
def test_work_of_a_query_does_not_grow_with_the_tenants_history(store: Store, oldest_first: bool) -> None:
    def count_steps(db: sqlite3.Connection) -> int:
        steps: list[None] = []
        db.set_progress_handler(lambda: steps.append(None), 1)
        queries.find_records(db, week(oldest_first=oldest_first))
        return len(steps)

    counts = []
    for days in (range(20), range(20, 365)):
        add_days(store, days)
        with closing(sqlite3.connect(store.directory / FILE)) as db:
            counts.append(min(count_steps(db) for _ in range(3)))
    assert counts[0] == counts[1]
