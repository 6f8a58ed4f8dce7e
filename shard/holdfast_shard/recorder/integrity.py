"""Stores each row with a checksum, and detects rows that damage has changed or hidden."""

from __future__ import annotations

import sqlite3
import zlib
from collections.abc import Generator, Iterable
from contextlib import closing
from typing import Any, Final

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Owner, RecordKind

from .schema import INSERTS, RECORD_BYTES

Row = tuple[Any, ...]

BILLED_KINDS: Final = frozenset({RecordKind.USAGE, RecordKind.HOURLY_USAGE})

_OWNER_IS_WHOLE: Final = f"""
SELECT sum({RECORD_BYTES.format("stored")})
    IS (SELECT bytes FROM tenant_sizes WHERE (kind, tenant, created) = (:kind, :tenant, :created))
FROM records AS entry INDEXED BY records_by_tenant CROSS JOIN records AS stored NOT INDEXED
WHERE (entry.kind, entry.tenant, entry.created) = (:kind, :tenant, :created)
    AND (stored.rowid, stored.at, stored.writer, stored.change) = (entry.rowid, entry.at, entry.writer, entry.change)
"""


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


def check_complete(db: sqlite3.Connection, condition: str, values: Row, rows: Iterable[Row]) -> None:
    """Check that each checksum that meets the condition belongs to one of the rows."""
    if set(db.execute(f"SELECT writer, change FROM checksums WHERE {condition}", values)) - {row[:2] for row in rows}:
        raise Damaged("a row is missing")


def check_key(db: sqlite3.Connection, key: str) -> None:
    """Check that the index leads to all usage readings with this key."""
    condition = "key = ? AND key != ''"
    check_complete(db, condition, (key,), read(db, f"SELECT * FROM records WHERE {condition}", (key,)))


def check_owner(db: sqlite3.Connection, kind: int, owner: Owner) -> None:
    """Check that the index leads to as many bytes of a tenant's records as were stored."""
    if not db.execute(_OWNER_IS_WHOLE, {"kind": kind, "tenant": owner[0], "created": owner[1]}).fetchone()[0]:
        raise Damaged("a tenant's records differ from their index")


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
