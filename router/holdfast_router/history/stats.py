"""Executes ``stats.list``."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol import history
from holdfast_common.protocol.admin.history import (
    ContendedName,
    Histogram,
    HistoryGap,
    ListStats,
    PeakUse,
    Stats,
    StatsPoint,
    resolve_range,
)
from holdfast_common.protocol.history import Point, Series, Step
from holdfast_common.protocol.tenants import Principal
from holdfast_common.servers.telemetry.histogram import BOUNDS_S

from ..admin.usage import TOTALS_BOUNDS_MS, percentiles
from ..meta.directory import Directory
from ..turns import Lane, loop_turns
from .recorders import Recorders
from .scope import scope_of

DEFAULT_RANGE_MS: Final = 3_600_000
REQUEST_BOUNDS_MS: Final = [round(1000 * bound, 3) for bound in BOUNDS_S]
POINT_COST: Final = 4
"""The cost of decoding, converting and encoding one point, in a tenant's turns."""


class StatsReader:
    def __init__(self, directory: Directory, recorders: Recorders) -> None:
        self._directory = directory
        self._recorders = recorders
        self._turns = loop_turns()

    async def list_stats(self, principal: Principal, request: ListStats) -> Stats:
        scope = scope_of(self._directory, principal, request.tenant, request.prefix)
        assert scope.tenant is not None
        now_ms = self._directory.cluster_clock.now_ms()
        query = scope.find_points(*resolve_range(request.since_ms, request.until_ms, now_ms, DEFAULT_RANGE_MS))
        series = await self._recorders.query(query, Series)
        points, total = await self.convert(scope.caller, series.steps if scope.sees_totals else [])
        return Stats(
            scope.tenant.id, series.step_ms, points, total, contended_of(series), gaps_of(series),
            REQUEST_BOUNDS_MS, TOTALS_BOUNDS_MS,
        )  # fmt: skip

    async def convert(self, caller: int, steps: list[Step]) -> tuple[list[StatsPoint], StatsPoint | None]:
        """Return the points of the steps and their sum, computed in the caller's turns."""
        points, total = [], Point()
        for step in steps:
            await self._turns.wait(caller, POINT_COST, Lane.BULK)
            points.append(_stats_point(step))
            total.add(step.point)
        covered_ms = sum(step.covered_ms for step in steps)
        return points, _stats_point(Step(steps[0].at_ms, covered_ms, total)) if steps else None


def contended_of(series: Series) -> list[ContendedName]:
    return [ContendedName(name, *contention) for name, contention in series.contended.items()]


def gaps_of(series: Series) -> list[HistoryGap]:
    return [HistoryGap(gap.from_ms, gap.to_ms, gap.cause) for gap in series.gaps]


def _stats_point(step: Step) -> StatsPoint:
    counts, timings = step.point.counts, step.point.timings
    locks, waiters, sessions, held = step.point.use or (0, 0, 0, 0)
    return StatsPoint(
        at_ms=step.at_ms,
        covered_ms=step.covered_ms,
        operations=counts.get(history.ADMITTED, 0),
        grants=counts.get(history.GRANTS, 0),
        refusals=with_prefix(counts, history.REFUSED),
        timeouts=counts.get(history.TIMEOUTS, 0),
        losses=sum(with_prefix(counts, history.LOST).values()),
        peak=PeakUse(held, locks, waiters, sessions),
        request=_histogram(timings.get(history.REQUEST, {}), REQUEST_BOUNDS_MS),
        wait=_histogram(timings.get(history.WAIT, {}), TOTALS_BOUNDS_MS),
        hold=_histogram(timings.get(history.HOLD, {}), TOTALS_BOUNDS_MS),
    )


def with_prefix(counts: dict[str, int], prefix: str) -> dict[str, int]:
    return {name.removeprefix(prefix): count for name, count in counts.items() if name.startswith(prefix)}


def _histogram(counts: dict[int, int], bounds_ms: list[float]) -> Histogram:
    buckets = [counts.get(index, 0) for index in range(min(max(counts, default=-1), len(bounds_ms)) + 1)]
    summary = percentiles(buckets, bounds_ms)
    return Histogram(summary.count, summary.p50_ms, summary.p99_ms, buckets)
