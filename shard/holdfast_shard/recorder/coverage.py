"""Derives from the spans of reports which periods the history covers, and where it has gaps."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise
from typing import Final

from holdfast_common.protocol.history import Gap, Span, decode_span

from . import integrity

LOST_ROUNDS: Final = 2
"""The rounds that a failed server takes with it: the current one, and one that was not delivered yet."""
OVERDUE_MS: Final = 5_000
"""The further time after which a server that has stopped reporting counts as failed."""
AHEAD_MS: Final = 10_000
"""The time by which a server's clock may be ahead. Later reports were made before the clock was set back."""
GAPS_MAX: Final = 200


class Coverage:
    """The coverage from ``since_ms`` on, and somewhat before it."""

    def __init__(self, db: sqlite3.Connection, since_ms: int, now_ms: int) -> None:
        rows = integrity.read(db, "SELECT * FROM spans WHERE until >= ?", (min(since_ms, now_ms) - 60_000,))
        self._spans = sorted((decode_span(body) for *_, body in rows), key=lambda each: (*_process(each), each.first))
        self._now_ms = now_ms
        self._has_earlier = bool(db.execute("SELECT 1 FROM spans WHERE until < ? LIMIT 1", (since_ms,)).fetchone())
        begun = [span for span in self._spans if span.from_ms <= now_ms + AHEAD_MS]
        self.periods = _union((span.from_ms, span.to_ms) for span in begun)
        """The periods for which at least one source has reported, in order."""
        running = (span.to_ms for span in begun if not span.is_final and not self._is_overdue(span))
        self.through_ms = max((to_ms for to_ms in running if to_ms <= now_ms + AHEAD_MS), default=0)

    def _is_overdue(self, span: Span) -> bool:
        return self._now_ms > span.to_ms + LOST_ROUNDS * span.round_ms + OVERDUE_MS

    def covered_ms(self, since_ms: int, until_ms: int, step_ms: int) -> dict[int, int]:
        """Return the covered time of each step that has any. ``since_ms`` must be the start of a step."""
        covered: dict[int, int] = {}
        for from_ms, to_ms in self.periods:
            for at_ms in range(max(from_ms - from_ms % step_ms, since_ms), min(to_ms, until_ms), step_ms):
                covered[at_ms] = covered.get(at_ms, 0) + min(to_ms, at_ms + step_ms) - max(from_ms, at_ms)
        return covered

    def gaps(self, since_ms: int, until_ms: int, floor_ms: int) -> list[Gap]:
        """Return the latest gaps in a range. The points before ``floor_ms`` have been evicted."""
        found = [Gap(0, floor_ms, "size"), *self._outages()]
        for _, spans in groupby(self._spans, _process):
            found += self._missing_reports(list(spans))
        gaps = [
            Gap(max(from_ms, since_ms), min(to_ms, until_ms), cause)
            for cause in {gap.cause for gap in found}
            for from_ms, to_ms in _union((gap.from_ms, gap.to_ms) for gap in found if gap.cause == cause)
            if from_ms < until_ms and to_ms > since_ms
        ]
        return sorted(gaps, key=lambda gap: (gap.from_ms, gap.cause))[-GAPS_MAX:]

    def _outages(self) -> Iterator[Gap]:
        """Yield the periods without any report. The time before the first report of all is not a gap."""
        start = [(0, 0)] if self._has_earlier else []
        end = [] if self.through_ms else [(self._now_ms, self._now_ms)]
        for (_, from_ms), (to_ms, _) in pairwise([*start, *self.periods, *end]):
            yield Gap(from_ms, to_ms, "all")

    def _missing_reports(self, spans: list[Span]) -> Iterator[Gap]:
        """Yield the gaps of one process."""
        cause = spans[0].source.partition(" ")[0]
        number, to_ms = 0, spans[0].started_ms
        for span in spans:
            if span.first > number + 1:
                yield Gap(to_ms, span.from_ms, cause)
            yield from (Gap(span.from_ms, span.to_ms, kind) for kind in span.silent)
            number, to_ms = span.last, span.to_ms
        last = spans[-1]
        if not last.is_final and self._is_overdue(last):
            yield Gap(to_ms, to_ms + LOST_ROUNDS * last.round_ms, cause)


def _process(span: Span) -> tuple[str, int]:
    return span.source, span.started_ms


def _union(periods: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for from_ms, to_ms in sorted(period for period in periods if period[0] < period[1]):
        if merged and from_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], to_ms)
        else:
            merged.append((from_ms, to_ms))
    return merged
