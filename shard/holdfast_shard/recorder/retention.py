"""Decides how long rows are kept, and which of them make room for others."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from holdfast_common.protocol.history import RUN_KINDS, Owner, RecordKind, decode_span
from holdfast_common.protocol.limits import HISTORY_RUNS_MAX

from . import integrity

MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000

TIERS: Final = {10_000: HOUR_MS + 5 * MINUTE_MS, 5 * MINUTE_MS: 2 * DAY_MS + HOUR_MS, HOUR_MS: 14 * DAY_MS + HOUR_MS}
"""The time for which the points of each step are kept, finest first. The margins serve ranges that start slightly
earlier than an hour, two days or two weeks ago."""
FINEST_MS: Final = min(TIERS)
SPARED_STEPS: Final = 40
"""The number of a tier's latest steps that are evicted last, so that a full file still has live charts."""


class Retention(NamedTuple):
    share: float
    """The part of the file that the rows may fill."""
    days: int = 14
    outlives_tenant: bool = False


POINTS: Final = 0
RETENTIONS: Final[dict[int, Retention]] = {
    POINTS: Retention(0.60),
    RecordKind.LOSS: Retention(0.10),
    RecordKind.TIMEOUT: Retention(0.08),
    RecordKind.TRACE: Retention(0.08),
    RecordKind.SAMPLED_TRACE: Retention(0.04),
    # Runs also count towards the share of the points, which therefore keep their room until there are runs.
    RecordKind.RUN: Retention(0.05),
    RecordKind.FAILED_RUN: Retention(0.05),
    RecordKind.USAGE: Retention(0.08, 400, outlives_tenant=True),
    RecordKind.HOURLY_USAGE: Retention(0.01, 2, outlives_tenant=True),
    RecordKind.EVENT: Retention(0.008, 400, outlives_tenant=True),
    RecordKind.CLUSTER_STATE: Retention(0.002, 400, outlives_tenant=True),
}
_UNKNOWN: Final = Retention(0.01, outlives_tenant=True)
"""The retention of a kind that a later release has added."""

ROWS_PER_STEP: Final = 2000
"""The number of rows that one transaction deletes, which bounds the write-ahead log."""
RECORDS_PER_TURN: Final = 4
"""The number of records that the largest tenant loses before the tenants are compared again."""


def expire(db: sqlite3.Connection, now_ms: int) -> None:
    """Delete rows that have reached their age. A large number takes several calls."""
    now_ms = _confirmed_ms(db, now_ms)
    for step_ms, kept_ms in TIERS.items():
        rows = 0
        while rows < ROWS_PER_STEP and (oldest := _oldest(db, step_ms)) is not None and oldest < now_ms - kept_ms:
            rows += db.execute("DELETE FROM points WHERE step = ? AND at = ?", (step_ms, oldest)).rowcount
    db.execute("DELETE FROM spans WHERE until < ?", (now_ms - max(TIERS.values()),))
    for kind in bytes_by_kind(db).keys() - {POINTS}:
        before_ms = now_ms - RETENTIONS.get(kind, _UNKNOWN).days * DAY_MS
        _delete_records(db, "kind = ? AND at < ?", (kind, before_ms), ROWS_PER_STEP)


def _confirmed_ms(db: sqlite3.Connection, now_ms: int) -> int:
    """Return ``now_ms`` minus the periods without routers' reports that ended within the last day.

    A clock that is ahead leaves such a period, also across a restart. It deletes nothing until it has lasted for a day.
    """
    since_ms, routers = now_ms - DAY_MS, "FROM spans WHERE source LIKE 'router %' AND until"
    query = f"SELECT * {routers} >= coalesce((SELECT until {routers} < ? ORDER BY until DESC LIMIT 1), 0)"
    spans = (decode_span(body) for *_, body in integrity.read(db, query, (since_ms,)))
    periods = sorted((span.from_ms, span.to_ms) for span in spans if span.from_ms < now_ms)
    missing_ms, reached_ms = 0, periods[0][0] if periods else now_ms
    for from_ms, to_ms in [*periods, (now_ms, now_ms)]:
        if from_ms > since_ms:
            missing_ms += max(from_ms - reached_ms, 0)
        reached_ms = max(reached_ms, to_ms)
    return now_ms - missing_ms


def prune(db: sqlite3.Connection, tenants: Collection[Owner], before_ms: int) -> None:
    """Delete records of tenants that no longer exist. A large number takes several calls."""
    rows = ROWS_PER_STEP
    sizes = db.execute("SELECT kind, tenant, created FROM tenant_sizes WHERE created < ?", (before_ms,)).fetchall()
    for kind, tenant, created in sizes:
        if rows and (tenant, created) not in tenants and not RETENTIONS.get(kind, _UNKNOWN).outlives_tenant:
            rows -= _delete_records(db, "kind = ? AND tenant = ? AND created = ?", (kind, tenant, created), rows)


def trim_runs(db: sqlite3.Connection, added: Iterable[tuple[int, str]]) -> None:
    """Delete the oldest runs of the jobs that have too many, given the kind and the key of each new record.

    A frequent job would otherwise evict the runs of its tenant's rare jobs.
    """
    runs = "SELECT rowid FROM records INDEXED BY records_by_key WHERE kind = ? AND key = ? AND key != ''"
    statement = f"DELETE FROM records WHERE rowid IN ({runs} ORDER BY at DESC, change DESC LIMIT -1 OFFSET ?)"
    db.executemany(statement, {(kind, key, HISTORY_RUNS_MAX) for kind, key in added if kind in RUN_KINDS})


def evict(db: sqlite3.Connection, limit_bytes: int, *, is_full: bool) -> bool:
    """Delete some rows of the kinds that exceed their shares, and return whether there were any.

    The sizes of rows are estimates. If the file ``is_full`` nevertheless, the kind nearest to its share loses rows.
    """
    rows = 0
    while rows < ROWS_PER_STEP:
        if not (sizes := bytes_by_kind(db)):
            raise integrity.Damaged("the sizes of the rows are missing")
        if sizes.get(POINTS):
            sizes[POINTS] += sum(sizes.get(kind, 0) for kind in RUN_KINDS)
        fill, kind = max((size / RETENTIONS.get(kind, _UNKNOWN).share, kind) for kind, size in sizes.items())
        if fill <= limit_bytes and (rows or not is_full):
            break
        evicted = _evict_points(db) if kind == POINTS else _evict_records(db, kind)
        if not evicted:
            break
        rows += evicted
        if is_full and fill <= limit_bytes:
            limit_bytes = int(0.99 * fill)
    if rows:
        integrity.check_sizes(db)
    return rows > 0


def _evict_points(db: sqlite3.Connection) -> int:
    """Delete the oldest step of the finest tier that has more than its latest steps."""
    tiers = [(step_ms, oldest) for step_ms in TIERS if (oldest := _oldest(db, step_ms)) is not None]
    if not tiers:
        return 0
    long = [(step_ms, oldest) for step_ms, oldest in tiers if _newest(db, step_ms) - oldest >= SPARED_STEPS * step_ms]
    step_ms, oldest = (long or tiers)[0]
    raise_floor(db, step_ms, oldest + step_ms)
    return db.execute("DELETE FROM points WHERE step = ? AND at = ?", (step_ms, oldest)).rowcount


def _evict_records(db: sqlite3.Connection, kind: int) -> int:
    """Delete the oldest records of the tenant that has the most bytes of this kind."""
    query = "SELECT kind, tenant, created FROM tenant_sizes WHERE kind = ? ORDER BY bytes DESC LIMIT 1"
    largest = db.execute(query, (kind,)).fetchone()
    return _delete_records(db, "kind = ? AND tenant = ? AND created = ?", largest, RECORDS_PER_TURN) if largest else 0


def floors(db: sqlite3.Connection) -> dict[int, int]:
    """Return the time before which the points of each step have been evicted."""
    return dict(db.execute("SELECT step, at FROM floors"))


def raise_floor(db: sqlite3.Connection, step_ms: int, at_ms: int) -> None:
    statement = "INSERT INTO floors VALUES (?, ?) ON CONFLICT (step) DO UPDATE SET at = max(at, excluded.at)"
    db.execute(statement, (step_ms, at_ms))


def _delete_records(db: sqlite3.Connection, condition: str, values: tuple[int, ...], limit: int) -> int:
    oldest = f"SELECT rowid FROM records WHERE {condition} ORDER BY at LIMIT ?"
    return db.execute(f"DELETE FROM records WHERE rowid IN ({oldest})", (*values, limit)).rowcount


def bytes_by_kind(db: sqlite3.Connection) -> dict[int, int]:
    return dict(db.execute("SELECT kind, bytes FROM kind_sizes"))


def _oldest(db: sqlite3.Connection, step_ms: int) -> int | None:
    oldest: int | None = db.execute("SELECT min(at) FROM points WHERE step = ?", (step_ms,)).fetchone()[0]
    return oldest


def _newest(db: sqlite3.Connection, step_ms: int) -> int:
    return int(db.execute("SELECT max(at) FROM points WHERE step = ?", (step_ms,)).fetchone()[0])
