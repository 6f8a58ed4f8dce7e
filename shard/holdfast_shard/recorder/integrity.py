"""Stores each row with a checksum, and detects rows that damage has changed or hidden."""

from __future__ import annotations

import sqlite3
import time
import zlib
from collections.abc import Generator, Iterable
from contextlib import closing
from functools import lru_cache
from math import inf
from typing import Any, Final

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import FindRecords, FoundRecord, Owner, RecordKind

from .schema import INSERTS

Row = tuple[Any, ...]

BILLED_KINDS: Final = frozenset({RecordKind.USAGE, RecordKind.HOURLY_USAGE})

RECOUNT_S: Final = 60
"""The interval at which queries count a kind's index entries again."""

_ENTRY: Final = "entry.kind, entry.tenant, entry.created, entry.at, entry.writer, entry.change"
_ENTRIES: Final = {
    ascends: f"""
SELECT entry.change, ({_ENTRY}) IS ({_ENTRY.replace("entry", "stored")})
FROM records AS entry INDEXED BY records_by_tenant LEFT JOIN records AS stored NOT INDEXED ON stored.rowid = entry.rowid
WHERE ({_ENTRY}) {comparison} (?, ?, ?, ?, ?, ?) ORDER BY {_ENTRY.replace(",", f" {order},")} {order} LIMIT ?
"""
    for ascends, comparison, order in ((True, ">", "ASC"), (False, "<", "DESC"))
}
"""The statements that walk the tenants' index from a position, and compare each entry with its row."""


class Damaged(Exception):
    """The file does not contain what was written to it."""


def insert(db: sqlite3.Connection, table: str, row: Row) -> bool:
    """Store a row and its checksum. Return whether the row is new."""
    is_new = db.execute(INSERTS[table], row).rowcount > 0
    if is_new:
        key = row[7] if table == "records" and row[2] in BILLED_KINDS else ""
        db.execute("INSERT OR IGNORE INTO checksums VALUES (?, ?, ?, ?)", (*row[:2], zlib.crc32(encode(row)), key))
    return is_new


def verify(db: sqlite3.Connection, row: Row) -> bool:
    """Return whether a row has a checksum. Raise :class:`Damaged` if that does not match."""
    stored = db.execute("SELECT crc FROM checksums WHERE writer = ? AND change = ?", row[:2]).fetchall()
    if stored and (zlib.crc32(encode(row)),) not in stored:
        raise Damaged("a row does not match its checksum")
    return bool(stored)


def read(db: sqlite3.Connection, query: str, values: Row | dict[str, Any]) -> Generator[Row]:
    """Yield the verified rows of a query, which must select all columns of one table."""
    with closing(db.execute(query, values)) as rows:
        for row in rows:
            verify(db, row)
            yield row


def read_step(db: sqlite3.Connection, step_ms: int, at_ms: int) -> list[Row]:
    """Return the verified points of all tenants in one step. One statement is much faster than one for each row."""
    checksum = "SELECT crc FROM checksums WHERE writer = points.writer AND change = points.change"
    rows = []
    for found in db.execute(f"SELECT *, ({checksum}) FROM points WHERE step = ? AND at = ?", (step_ms, at_ms)):
        row = found[:-1]
        if found[-1] != zlib.crc32(encode(row)):
            verify(db, row)
        rows.append(row)
    return rows


def check_complete(db: sqlite3.Connection, condition: str, values: Row, rows: Iterable[Row]) -> None:
    """Check that each checksum that meets the condition belongs to one of the rows."""
    if set(db.execute(f"SELECT writer, change FROM checksums WHERE {condition}", values)) - {row[:2] for row in rows}:
        raise Damaged("a row is missing")


def check_key(db: sqlite3.Connection, key: str) -> None:
    """Check that the index leads to all usage readings with this key."""
    condition = "key = ? AND key != ''"
    check_complete(db, condition, (key,), read(db, f"SELECT * FROM records WHERE {condition}", (key,)))


def check_page(db: sqlite3.Connection, kind: int, owner: Owner, query: FindRecords, page: list[FoundRecord]) -> None:
    """Check that the index has hidden none of a tenant's records from a page.

    A changed entry keeps its place, and a search that it misleads ends beside it. So only the entries of the page and
    their two neighbours must match their rows. A count reveals entries that are gone.
    """
    ascends = query.oldest_first
    start: tuple[float, ...] = (query.since_ms if ascends else query.until_ms, -inf, 0)
    if query.after is not None:
        start = max(start, query.after) if ascends else min(start, query.after)
    changes = [each.position[2] for each in page if each.record.kind == kind]
    entries = db.execute(_ENTRIES[ascends], (kind, *owner, *start, len(changes) + 1)).fetchall()
    entries += db.execute(_ENTRIES[not ascends], (kind, *owner, *start, 1))
    is_same = query.key or query.prefix or changes == [change for change, _ in entries[: len(changes)]]
    if not (is_same and all(matches for _, matches in entries)):
        raise Damaged("a tenant's records differ from their index")
    _check_count(db, kind, time.monotonic() // RECOUNT_S)


@lru_cache(maxsize=len(BILLED_KINDS))
def _check_count(db: sqlite3.Connection, kind: int, _period: float) -> None:
    count = "(SELECT count(*) FROM records INDEXED BY records_by_{} WHERE kind = :kind)"
    if not db.execute(f"SELECT {count.format('tenant')} = {count.format('time')}", {"kind": kind}).fetchone()[0]:
        raise Damaged("an index lacks a record")


def check_owners(db: sqlite3.Connection, kind: int, after: Owner, owners: list[Owner], limit: int) -> None:
    """Check that the index has the same page of tenants as the table of sizes."""
    query = "SELECT tenant, created FROM records WHERE kind = ? AND (tenant, created) >= (?, ? + 1) ORDER BY 1, 2"
    for before, owner in zip([after, *owners][:limit], [*owners, None], strict=False):
        if db.execute(f"{query} LIMIT 1", (kind, *before)).fetchone() != owner:
            raise Damaged("the list of tenants differs from their records")


def check_sizes(db: sqlite3.Connection) -> None:
    """Check the sizes by which usage readings are evicted."""
    size = "(SELECT total(bytes) FROM {} WHERE kind = :kind)"
    query = f"SELECT {size.format('kind_sizes')} = {size.format('tenant_sizes')}"
    if not all(db.execute(query, {"kind": kind}).fetchone()[0] for kind in BILLED_KINDS):
        raise Damaged("the sizes of the records do not add up")
