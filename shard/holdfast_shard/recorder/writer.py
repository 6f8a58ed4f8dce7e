"""Turns reports into the rows of one writer. Only that writer changes them, and it numbers each change."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import add
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import (
    Owner,
    Point,
    Record,
    Report,
    Span,
    Use,
    Write,
    decode_point,
    decode_span,
    rate_charge,
)

from . import integrity
from .retention import FINEST_MS, TIERS, trim_runs

ROUNDS_KEPT: Final = 6
"""The number of rounds for which a writer still expects the reports of further servers."""


@dataclass(slots=True)
class _Round:
    """The sums over the servers' reports of one round, by tenant, from which the peaks come."""

    sources: set[str] = field(default_factory=set)
    uses: dict[int, Use] = field(default_factory=dict)
    rates: dict[int, float] = field(default_factory=dict)

    def add(self, span: Span, tenant: int, point: Point) -> None:
        """Add a server's point to the sums, and make those its peaks."""
        # A sample from before the end of the round may include groups that another node leads at its end.
        if point.use is not None and span.to_ms % span.round_ms == 0:
            held, waiters, sessions, quota = map(add, self.uses.get(tenant, (0, 0, 0, 0)), point.use)
            point.use = self.uses[tenant] = held, waiters, sessions, quota
        if charged := rate_charge(point.counts):
            rate = 1000 * charged / max(span.to_ms - span.from_ms, span.round_ms)
            point.peak_rate = self.rates[tenant] = self.rates.get(tenant, 0) + rate


class Writer:
    """An open file, with the random id under which this process adds rows to it."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        self._id = int.from_bytes(os.urandom(6))
        self._change = 0
        self._rounds: dict[int, _Round] = {}
        """The rounds of the latest reports, by their end."""

    def write(self, writes: Iterable[Write]) -> None:
        """Store reports and records. The caller commits."""
        reports: list[tuple[Report, dict[int, int]]] = []
        for write in writes:
            reports += ((report, write.created_ms) for report in write.reports)
            self._add_records(write.records, write.created_ms)
        points: dict[tuple[int, Owner], Point] = {}
        for report, created_ms in sorted(reports, key=lambda each: each[0].span.to_ms):
            self._extend_span(report.span)
            self._add_records(report.records, created_ms)
            self._sum_points(report, created_ms, points)
        for step_ms in TIERS:
            for (at_ms, owner), point in sorted(points.items(), key=lambda each: each[0]):
                self._add_point(step_ms, at_ms - at_ms % step_ms, owner, point)
        self.db.execute("INSERT OR REPLACE INTO writers VALUES (?, ?)", (self._id, self._change))

    def _insert(self, table: str, *values: object) -> None:
        self._change += 1
        integrity.insert(self.db, table, (self._id, self._change, *values))

    def _add_records(self, records: list[Record], created_ms: dict[int, int]) -> None:
        for each in records:
            if each.kind and each.tenant in created_ms:
                owner = each.tenant, created_ms[each.tenant]
                self._insert("records", each.kind, each.at_ms, *owner, each.name, each.key, each.body)
        trim_runs(self.db, ((each.kind, each.key) for each in records))

    def _extend_span(self, span: Span) -> None:
        """Append a report to the span that ends with the previous one, or else start a span."""
        query = "SELECT * FROM spans WHERE source = ? AND started = ? AND writer = ? ORDER BY first DESC LIMIT 1"
        for *_, body in integrity.read(self.db, query, (span.source, span.started_ms, self._id)):
            before = decode_span(body)
            if (before.last + 1, before.to_ms, before.silent) == (span.first, span.from_ms, span.silent):
                span = replace(span, first=before.first, from_ms=before.from_ms)
        self._insert("spans", span.source, span.started_ms, span.first, span.to_ms, encode(span))

    def _sum_points(self, report: Report, created_ms: dict[int, int], points: dict[tuple[int, Owner], Point]) -> None:
        at_ms = (report.span.to_ms - 1) // FINEST_MS * FINEST_MS
        sums = self._round_of(report.span)
        for tenant, body in report.points.items():
            if tenant in created_ms:
                point = decode_point(body)
                sums.add(report.span, tenant, point)
                points.setdefault((at_ms, (tenant, created_ms[tenant])), Point()).add(point)

    def _round_of(self, span: Span) -> _Round:
        end_ms = span.to_ms + -span.to_ms % span.round_ms
        sums = self._rounds.pop(end_ms, None)
        if sums is None or span.source in sums.sources:  # A round repeats if the clock was set back.
            sums = _Round()
        if span.to_ms == end_ms:
            sums.sources.add(span.source)
        self._rounds[end_ms] = sums
        if len(self._rounds) > ROUNDS_KEPT:
            del self._rounds[next(iter(self._rounds))]
        return sums

    def _add_point(self, step_ms: int, at_ms: int, owner: Owner, point: Point) -> None:
        query = "SELECT * FROM points WHERE step = ? AND at = ? AND tenant = ? AND created = ? AND writer = ?"
        for *_, body in integrity.read(self.db, query, (step_ms, at_ms, *owner, self._id)):
            total = decode_point(body)
            total.add(point)
            point = total
        self._insert("points", step_ms, at_ms, *owner, encode(point))
