"""Copies rows from one recorder to another: each writer's in the order of their changes, and some records early."""

from __future__ import annotations

import heapq
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any, Final

from msgspec import Struct

from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.history import (
    Count,
    Export,
    Exported,
    ExportedRecords,
    ExportRecords,
    Marks,
    decode_point,
    decode_span,
)

from . import integrity, retention
from .schema import INSERTS

COPY_BYTES: Final = 256 << 10
"""The size of one piece. It shares a connection with lock operations."""
ROW_OVERHEAD_BYTES: Final = 48

_CHANGES: Final = "writer = ? AND change > ? AND change <= ?"

# A row of the table "records", in the order of its columns. Other releases read it, so it never changes.
RecordRow = tuple[Count, Count, Count, Count, Count, Count, str, str, bytes]


# Sent by position, also between releases. Only append fields, each with a default.
class Copy(Struct, array_like=True):
    """The rows that a writer has changed after one change number and through another, by table."""

    writer: Count
    after: Count
    through: Count
    floors: dict[Count, Count]
    points: list[tuple[Count, Count, Count, Count, Count, Count, bytes]] = []
    records: list[RecordRow] = []
    spans: list[tuple[Count, Count, str, Count, Count, Count, bytes]] = []


decode_copy = decoder(Copy)
decode_records = decoder(list[RecordRow])


def parse_copy(rows: bytes) -> Copy:
    """Decode a piece and check its bodies, so that damage does not spread. Raise one of ``DECODE_ERRORS``."""
    copy = decode_copy(rows)
    for point in copy.points:
        decode_point(point[-1])
    for span in copy.spans:
        decode_span(span[-1])
    return copy


def marks(db: sqlite3.Connection) -> Marks:
    return dict(db.execute("SELECT writer, mark FROM writers"))


def export(db: sqlite3.Connection, request: Export) -> Exported:
    copy = Copy(request.writer, request.after, marks(db).get(request.writer, 0), retention.floors(db))
    size = 0
    with ExitStack() as cursors:
        for change, table, row in heapq.merge(*(_changes(db, table, copy, cursors) for table in INSERTS)):
            getattr(copy, table).append(row)
            size += _size_of(row)
            if size >= COPY_BYTES:
                copy.through = change
                break
    found = [*copy.points, *copy.records, *copy.spans]
    integrity.check_complete(db, _CHANGES, (copy.writer, copy.after, copy.through), found)
    rows = encode(copy)
    parse_copy(rows)
    return Exported(copy.through, rows)


def _changes(db: sqlite3.Connection, table: str, copy: Copy, cursors: ExitStack) -> Iterator[tuple[int, str, Any]]:
    """Return a writer's rows up to its mark. The records beyond it have come early, and have holes between them."""
    query = f"SELECT * FROM {table} WHERE {_CHANGES} ORDER BY change"
    rows = cursors.enter_context(closing(integrity.read(db, query, (copy.writer, copy.after, copy.through))))
    return ((row[1], table, row) for row in rows)


def _size_of(row: tuple[object, ...]) -> int:
    return ROW_OVERHEAD_BYTES + sum(len(value) for value in row if isinstance(value, str | bytes))


def export_records(db: sqlite3.Connection, request: ExportRecords) -> ExportedRecords:
    query = "SELECT * FROM records WHERE kind = ? AND (at, writer, change) > (?, ?, ?) ORDER BY at, writer, change"
    found, size, last = [], 0, None
    with closing(integrity.read(db, query, (request.kind, *request.after))) as cursor:
        for row in cursor:
            found.append(row)
            size += _size_of(row)
            if size >= COPY_BYTES:
                last = row[3], row[0], row[1]
                break
    rows = encode(found)
    decode_records(rows)
    return ExportedRecords(last, rows)


def store_records(db: sqlite3.Connection, rows: list[RecordRow]) -> int:
    """Store the records that lie beyond their writers' marks, and return how many of them are new."""
    known = marks(db)
    return sum(integrity.insert(db, "records", row) for row in rows if row[1] > known.get(row[0], 0))


def store(db: sqlite3.Connection, copy: Copy) -> None:
    """Store the rows that are new. A piece that does not follow on from the writer's mark is ignored."""
    known = marks(db)
    mark = known.get(copy.writer, 0)
    if not copy.after <= mark < copy.through:
        return
    if not known:  # A new file never gets the points that its source has evicted.
        for step_ms, at_ms in copy.floors.items():
            retention.raise_floor(db, step_ms, at_ms)
    for table in INSERTS:
        for row in getattr(copy, table):
            if row[1] > mark:
                integrity.insert(db, table, row)
    retention.trim_runs(db, ((row[2], row[7]) for row in copy.records))
    db.execute("INSERT OR REPLACE INTO writers VALUES (?, ?)", (copy.writer, copy.through))
