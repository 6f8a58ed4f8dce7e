"""Reads points and records. A query sums the rows of all writers."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.history import (
    Contention,
    FindOwners,
    FindPoints,
    FindRates,
    FindRecords,
    FoundRecord,
    Owner,
    Point,
    Record,
    RecordKind,
    RecordPage,
    Series,
    Step,
    add_contention,
    decode_point,
    rate_charge,
    top_contended,
)
from holdfast_common.protocol.limits import HISTORY_CONTENDED_MAX, SHORT_ID_CHARS
from holdfast_common.protocol.tenants import OPERATOR

from . import integrity, retention
from .coverage import Coverage
from .retention import FINEST_MS, TIERS

PAGE_BYTES: Final = 512 << 10
PAGE_RECORDS_MAX: Final = 1000
PAGE_POINTS: Final = 30_000
"""The number of points after which a page of all tenants' counts ends with its current step."""

_POINTS: Final = """
WITH RECURSIVE times (at) AS (SELECT :since UNION ALL SELECT at + :step FROM times WHERE at + :step < :until)
SELECT points.* FROM times CROSS JOIN points
WHERE step = :step AND points.at = times.at AND tenant = :tenant AND created = :created
"""


class _Counts(Struct, array_like=True, gc=False):
    """The start of a :class:`Point`. Skipping the rest saves most of the time of decoding."""

    counts: dict[str, int] = {}


_decode_counts: Final = decoder(_Counts)


def find_points(db: sqlite3.Connection, query: FindPoints, now_ms: int) -> Series:
    floors = retention.floors(db)
    since_ms = max(query.since_ms, now_ms - max(TIERS.values()))
    until_ms = min(query.until_ms, now_ms + FINEST_MS)
    complete = (step for step, kept_ms in TIERS.items() if since_ms >= max(now_ms - kept_ms, floors.get(step, 0)))
    # All tenants have too many points to sum finer ones into a step.
    tier_ms = next((step for step in complete if not query.all_tenants or step >= query.step_ms), max(TIERS))
    step_ms = tier_ms if query.all_tenants else max(-(-query.step_ms // tier_ms), 1) * tier_ms
    first_ms = since_ms - since_ms % step_ms
    coverage, floor_ms = Coverage(db, first_ms, now_ms), floors.get(tier_ms, 0)
    covered = coverage.covered_ms(max(first_ms, floor_ms - floor_ms % step_ms), until_ms, step_ms)
    gaps = coverage.gaps(since_ms, until_ms, floor_ms) if since_ms < until_ms else []
    if query.all_tenants:
        return _sum_tenants(db, covered, Series(step_ms, [], {}, gaps, coverage.through_ms))
    points = {at_ms: Point() for at_ms in covered}
    contended: dict[str, Contention] = {}
    end_ms = until_ms + -until_ms % step_ms
    rows = list(_points(db, query.owner, tier_ms, first_ms, end_ms))
    peak_rate = _peak_rate(rows, tier_ms)
    # A finer tier shows a higher peak if several writers share a round, or if a recorder of 0.7.0 has stored none.
    for finer_ms in (each for each in TIERS if each < tier_ms):
        from_ms = max(first_ms, now_ms - TIERS[finer_ms]) // finer_ms * finer_ms
        peak_rate = max(peak_rate, _peak_rate(_points(db, query.owner, finer_ms, from_ms, end_ms), finer_ms))
    for at_ms, point in rows:
        add_contention(
            contended, {name: each for name, each in point.contended.items() if name.startswith(query.prefix)}
        )
        point.contended, point.peak_rate = {}, 0
        points.setdefault(at_ms - at_ms % step_ms, Point()).add(point)
    top = top_contended(contended, HISTORY_CONTENDED_MAX)
    return Series(
        step_ms,
        [Step(at_ms, covered.get(at_ms, step_ms), points[at_ms]) for at_ms in sorted(points)],
        dict(sorted(top.items(), key=lambda each: (-each[1][1], -each[1][2], each[0]))),
        gaps,
        coverage.through_ms,
        peak_rate,
    )


def _sum_tenants(db: sqlite3.Connection, covered: dict[int, int], empty: Series) -> Series:
    """Return the series with a page of the covered steps, whose counts are summed by step and by tenant."""
    tenants: defaultdict[Owner, defaultdict[str, int]] = defaultdict(lambda: defaultdict(int))
    steps, points, next_ms = [], 0, 0
    for at_ms in sorted(covered):
        if points >= PAGE_POINTS:
            next_ms = at_ms
            break
        total: defaultdict[str, int] = defaultdict(int)
        rows = integrity.read_step(db, empty.step_ms, at_ms)
        points += len(rows)
        for _, _, _, _, tenant, created, body in rows:
            if tenant != OPERATOR:
                own = tenants[tenant, created]
                for name, count in _decode_counts(body).counts.items():
                    own[name] += count
                    total[name] += count
        steps.append(Step(at_ms, covered[at_ms], Point(total)))
    return replace(empty, steps=steps, tenants=list(tenants.items()), next_ms=next_ms)


def _peak_rate(rows: Iterable[tuple[int, Point]], tier_ms: int) -> float:
    """Return the highest rate of a round or a step in one tier."""
    charged: defaultdict[int, float] = defaultdict(float)
    peak_rate = 0.0
    for at_ms, point in rows:
        charged[at_ms] += rate_charge(point.counts)
        peak_rate = max(peak_rate, point.peak_rate, 1000 * charged[at_ms] / tier_ms)
    return peak_rate


def _points(
    db: sqlite3.Connection, owner: Owner, tier_ms: int, since_ms: int, until_ms: int
) -> Iterator[tuple[int, Point]]:
    if since_ms < until_ms:
        values = {"since": since_ms, "until": until_ms, "step": tier_ms, "tenant": owner[0], "created": owner[1]}
        yield from ((row[3], decode_point(row[-1])) for row in list(integrity.read(db, _POINTS, values)))


def find_rates(db: sqlite3.Connection, query: FindRates, now_ms: int) -> list[dict[str, float]]:
    coverage = Coverage(db, now_ms, now_ms)
    if not coverage.through_ms:
        return [{} for _ in query.owners]
    at_ms = (coverage.through_ms - 1) // FINEST_MS * FINEST_MS
    seconds = coverage.covered_ms(at_ms, at_ms + FINEST_MS, FINEST_MS).get(at_ms, FINEST_MS) / 1000
    rates = []
    for owner in query.owners:
        total = Point()
        for _, point in _points(db, owner, FINEST_MS, at_ms, at_ms + FINEST_MS):
            total.add(point)
        rates.append({name: count / seconds for name, count in total.counts.items()})
    return rates


def find_owners(db: sqlite3.Connection, query: FindOwners) -> list[Owner]:
    statement = "SELECT tenant, created FROM tenant_sizes WHERE kind = ? AND (tenant, created) > (?, ?) ORDER BY 1, 2"
    limit = min(query.limit, PAGE_RECORDS_MAX)
    found: set[Owner] = set()
    for kind in set(query.kinds):
        owners = db.execute(f"{statement} LIMIT ?", (kind, *query.after, limit)).fetchall()
        integrity.check_owners(db, kind, query.after, owners, limit)
        found.update(owners)
    return sorted(found)[:limit]


def find_records(db: sqlite3.Connection, query: FindRecords) -> RecordPage:
    page = _read_page(db, query)
    for kind in integrity.BILLED_KINDS.intersection(query.kinds):
        if query.owner is not None:
            integrity.check_page(db, kind, query.owner, query, page.records)
        if query.key:
            integrity.check_key(db, query.key)
    return page


def _read_page(db: sqlite3.Connection, query: FindRecords) -> RecordPage:
    statement, values = _select_records(query)
    found: list[FoundRecord] = []
    size = 0
    with closing(integrity.read(db, statement, values)) as rows:
        for writer, change, kind, at_ms, tenant, created, name, key, body in rows:
            if len(found) >= min(query.limit, PAGE_RECORDS_MAX) or size >= PAGE_BYTES:
                return RecordPage(found, True)
            found.append(FoundRecord(Record(kind, tenant, at_ms, body, name, key), created, (at_ms, writer, change)))
            size += len(body) + len(name)
    return RecordPage(found, False)


def _select_records(query: FindRecords) -> tuple[str, dict[str, object]]:
    """Build a statement that merges one ordered index scan for each kind."""
    conditions = ["at >= :since", "at < :until"]
    values: dict[str, object] = {"since": query.since_ms, "until": query.until_ms}
    if query.owner is not None:
        conditions += ["tenant = :tenant", "created = :created"]
        values |= {"tenant": query.owner[0], "created": query.owner[1]}
    if query.prefix:
        conditions.append("substr(CAST(name AS BLOB), 1, length(:prefix)) = :prefix")
        values["prefix"] = query.prefix.encode()
    if query.key:
        is_start = len(query.key) >= SHORT_ID_CHARS and {*query.kinds} <= {RecordKind.TRACE, RecordKind.SAMPLED_TRACE}
        # Trace ids are hexadecimal, so "g" comes after all their digits.
        conditions += ["key >= :key AND key < :key || 'g'" if is_start else "key = :key", "key != ''"]
        values["key"] = query.key
    if query.after is not None:
        conditions.append(f"(at, writer, change) {'>' if query.oldest_first else '<'} (:at, :writer, :change)")
        values |= zip(("at", "writer", "change"), query.after, strict=True)
    table = "records INDEXED BY records_by_key" if query.key else "records"
    parts = (f"SELECT * FROM {table} WHERE kind = {kind:d} AND {' AND '.join(conditions)}" for kind in set(query.kinds))
    order = "ASC" if query.oldest_first else "DESC"
    return f"{' UNION ALL '.join(parts)} ORDER BY at {order}, writer {order}, change {order}", values
