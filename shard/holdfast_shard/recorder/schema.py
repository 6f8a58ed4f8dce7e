"""The tables of the history file. Later releases must open every earlier format.

Rows are inserted, copied and checksummed by position, so the order of the columns is part of the format. A change to a
released table needs a new ``FORMAT``.
"""

from __future__ import annotations

from typing import Final

FORMAT: Final = 1
"""The format version, which is SQLite's ``user_version``."""
SQLITE_MIN: Final = (3, 24)
"""The first version with ``ON CONFLICT DO UPDATE``."""
PAGE_BYTES: Final = 8192
"""A page holds a point with all its contended names, which would otherwise need an overflow page."""

_POINT_BYTES: Final = "(100 + length({0}.body))"
RECORD_BYTES: Final = "(150 + length({0}.body) + length({0}.name) + 2 * length({0}.key))"
"""The size for which a row counts, including its index entries."""

SCHEMA: Final = f"""
PRAGMA page_size = {PAGE_BYTES};
PRAGMA auto_vacuum = INCREMENTAL;
BEGIN;
CREATE TABLE writers (writer INTEGER PRIMARY KEY, mark INTEGER NOT NULL);

-- The time comes before the tenant in the key, so that a round changes adjacent pages.
CREATE TABLE points (
    writer INTEGER, change INTEGER, step INTEGER, at INTEGER, tenant INTEGER, created INTEGER, body BLOB,
    PRIMARY KEY (step, at, tenant, created, writer)
) WITHOUT ROWID;
CREATE INDEX points_by_change ON points (writer, change);
-- The time before which the points of a step have been evicted.
CREATE TABLE floors (step INTEGER PRIMARY KEY, at INTEGER NOT NULL);

CREATE TABLE records (
    writer INTEGER, change INTEGER, kind INTEGER, at INTEGER, tenant INTEGER, created INTEGER, name TEXT, key TEXT,
    body BLOB, UNIQUE (writer, change)
);
CREATE INDEX records_by_time ON records (kind, at, writer, change);
CREATE INDEX records_by_tenant ON records (kind, tenant, created, at, writer, change);
CREATE INDEX records_by_key ON records (key) WHERE key != '';

CREATE TABLE spans (
    writer INTEGER, change INTEGER, source TEXT, started INTEGER, first INTEGER, until INTEGER, body BLOB,
    PRIMARY KEY (source, started, first, writer)
) WITHOUT ROWID;
CREATE INDEX spans_by_change ON spans (writer, change);
CREATE INDEX spans_by_time ON spans (until);

-- The bytes of each kind of record, with all points as kind 0, and those of each tenant's records.
CREATE TABLE kind_sizes (kind INTEGER PRIMARY KEY, bytes INTEGER NOT NULL);
INSERT INTO kind_sizes VALUES (0, 0);
CREATE TABLE tenant_sizes (
    kind INTEGER, tenant INTEGER, created INTEGER, bytes INTEGER NOT NULL, PRIMARY KEY (kind, tenant, created)
) WITHOUT ROWID;
CREATE INDEX tenants_by_size ON tenant_sizes (kind, bytes);

CREATE TRIGGER point_added AFTER INSERT ON points BEGIN
    UPDATE kind_sizes SET bytes = bytes + {_POINT_BYTES.format("new")} WHERE kind = 0;
END;
CREATE TRIGGER point_removed AFTER DELETE ON points BEGIN
    UPDATE kind_sizes SET bytes = bytes - {_POINT_BYTES.format("old")} WHERE kind = 0;
END;
CREATE TRIGGER record_added AFTER INSERT ON records BEGIN
    INSERT INTO kind_sizes VALUES (new.kind, {RECORD_BYTES.format("new")})
        ON CONFLICT (kind) DO UPDATE SET bytes = bytes + excluded.bytes;
    INSERT INTO tenant_sizes VALUES (new.kind, new.tenant, new.created, {RECORD_BYTES.format("new")})
        ON CONFLICT (kind, tenant, created) DO UPDATE SET bytes = bytes + excluded.bytes;
END;
CREATE TRIGGER record_removed AFTER DELETE ON records BEGIN
    UPDATE kind_sizes SET bytes = bytes - {RECORD_BYTES.format("old")} WHERE kind = old.kind;
    UPDATE tenant_sizes SET bytes = bytes - {RECORD_BYTES.format("old")}
        WHERE kind = old.kind AND tenant = old.tenant AND created = old.created;
    DELETE FROM tenant_sizes WHERE kind = old.kind AND tenant = old.tenant AND created = old.created AND bytes = 0;
END;
PRAGMA user_version = {FORMAT};
COMMIT;
PRAGMA journal_mode = WAL;
"""

INSERTS: Final = {
    "points": "INSERT OR REPLACE INTO points VALUES (?, ?, ?, ?, ?, ?, ?)",
    "records": "INSERT OR IGNORE INTO records VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
    "spans": "INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?, ?, ?, ?)",
}
"""The statement that stores a row in each table that recorders copy. A row starts with its writer and change number,
and ends with its body. Records never change, but one may be copied twice."""

CHECKSUMS: Final = """
CREATE TABLE IF NOT EXISTS checksums (
    writer INTEGER, change INTEGER, crc INTEGER, key TEXT, PRIMARY KEY (writer, change, crc)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS checksums_by_key ON checksums (key) WHERE key != '';
""" + "".join(
    f"""CREATE TRIGGER IF NOT EXISTS {table}_checksum_removed AFTER DELETE ON {table} BEGIN
    DELETE FROM checksums WHERE writer = old.writer AND change = old.change;
END;"""
    for table in INSERTS
)
"""An addition to format 1, which 0.8.0 and earlier ignore. They still run the triggers, so no checksum outlives its
row. ``key`` repeats the key of a usage reading."""
