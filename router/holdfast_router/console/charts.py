"""Combines the activity that each router has recorded into the rates and charts of the whole cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec import Struct

from holdfast.protocol.relay import RouterState

from ..peers import Query
from ..status import Amounts
from .activity import Activity
from .history import RANGES, SAMPLE_EVERY_S, Point, RangeName, max_usage, point_number
from .routers import Coverage, Routers

RECENT_SAMPLES: Final = 3
"""The number of samples over which current rates are averaged, because a single sample is noisy."""


class Chart(Struct, frozen=True):
    """A tenant's activity in a time range. The lists have one value per point, oldest first."""

    step_ms: int
    rates: list[dict[str, float] | None]
    """The operations per second by outcome, or None for a time of which no router has a record."""
    used: list[Amounts | None]
    """The highest quota usage."""
    totals: dict[str, int]
    lost_ms: int | None
    """How long ago operations in this range were last lost from the record, or None if none were lost."""


class ActivityStats(Struct, frozen=True):
    recent: list[dict[str, float]]
    """The current operations per second by outcome, for each tenant."""
    chart: Chart | None
    coverage: Coverage


class Series(Struct, frozen=True):
    """A tenant's activity on one router. Sample numbers are those of that router, so clocks need not agree."""

    now: int
    since: int
    """The last sample that the record lacks, or 0 if it begins with the start of the router."""
    left: int
    """The last sample at which another router disappeared with its record, or 0."""
    points: list[Point]


class _Request(Struct, frozen=True):
    tenants: list[int]
    range: RangeName | None
    """The range of the first tenant's series, or None if no series is needed."""


class _Recent(Struct, frozen=True, array_like=True):
    """The current rates of :attr:`Point.counts` and :attr:`Point.failures`."""

    counts: dict[str, float]
    failures: dict[str, float]


class _Response(Struct, frozen=True):
    recent: list[_Recent]
    series: Series | None


_ACTIVITY: Final = Query("console.activity", _Request, _Response)


class ClusterActivity:
    """Sums the activity of all routers, and reports this router's activity to the others."""

    def __init__(self, routers: Routers, activity: Activity) -> None:
        self._routers = routers
        self._activity = activity
        self._other_routers: set[str] = set()
        self._last_router_loss_sample = 0
        activity.on_sample = self._check_departures
        routers.peers.serve(_ACTIVITY, self._on_query)

    def _check_departures(self) -> None:
        """Note whether a router has stopped or failed since the previous sample."""
        running = {each.identity for each in self._routers.peers.others() if each.state is RouterState.UP}
        if self._other_routers - running:
            self._last_router_loss_sample = self._activity.sample_number
        self._other_routers = running

    async def stats(self, tenants: list[int], range_name: RangeName | None, *, operator: bool) -> ActivityStats:
        """Return the tenants' rates summed over all routers, an optional chart, and which routers responded."""
        await self._activity.view_usage(tenants)
        gathered = await self._routers.peers.gather(_ACTIVITY, _Request(tenants, range_name))
        responses = gathered.responses.values()
        recent = [_combine_recent(rates) for rates in zip(*(each.recent for each in responses), strict=True)]
        chart = (
            combine([each.series for each in responses if each.series is not None], range_name) if range_name else None
        )
        return ActivityStats(recent, chart, self._routers.coverage(gathered, operator))

    def _on_query(self, request: _Request) -> _Response:
        """Return this router's current rates for the tenants and, if requested, the first tenant's time series."""
        activity, series = self._activity, None
        activity.watch(request.tenants)
        if request.range is not None:
            history = activity.history(request.tenants[0])
            points = history.points(request.range, RANGES[request.range].points)
            series = Series(activity.sample_number, history.complete_after, self._last_router_loss_sample, points)
        return _Response([self._recent_rates(tenant) for tenant in request.tenants], series)

    def _recent_rates(self, tenant: int) -> _Recent:
        now, history = self._activity.sample_number, self._activity.history(tenant)
        points = [point for point in history.points("5m", RECENT_SAMPLES) if point.at > now - RECENT_SAMPLES]
        samples = min(max(now - history.complete_after, 1), RECENT_SAMPLES)
        counts, failures = _sum(each.counts for each in points), _sum(each.failures for each in points)
        return _Recent(_per_second(counts, samples), _per_second(failures, samples))


def _combine_recent(routers: Sequence[_Recent]) -> dict[str, float]:
    """Sum the routers' rates. They all record the same group failures, so only the highest record of those counts."""
    failures = max((each.failures for each in routers), key=lambda rates: sum(rates.values()))
    return _sum([failures, *(each.counts for each in routers)])


def combine(routers: list[Series], range_name: RangeName) -> Chart:
    """Sum the series of several routers, aligned at their latest points.

    ``since`` and ``left`` are the last samples at which a router discarded data and saw another router disappear.
    """
    step, length = RANGES[range_name]
    rates: list[dict[str, float] | None] = [None] * length
    used: list[Amounts | None] = [None] * length
    totals: Counter[str] = Counter()
    filled = [list(_fill_gaps(series, range_name)) for series in routers]
    # Every router records the same failures of the groups, so take only the most complete record of them.
    most_complete = max(filled, key=lambda points: sum(sum(point.failures.values()) for point, _ in points))
    for points in filled:
        for position, (point, samples) in enumerate(points):
            if samples > 0:
                counts = Counter(point.counts) + Counter(point.failures if points is most_complete else {})
                rates[position] = _sum([rates[position] or {}, _per_second(counts, samples)])
                used[position] = max_usage(used[position], point.peak)
                totals.update(counts)
    gap_ages = [each.now - gap_sample for each in routers if (gap_sample := max(each.since, each.left))]
    gap_age_ms = int(1000 * SAMPLE_EVERY_S * min(gap_ages)) if gap_ages and min(gap_ages) < step * length else None
    return Chart(int(1000 * SAMPLE_EVERY_S * step), rates, used, dict(totals), gap_age_ms)


def _fill_gaps(series: Series, range_name: RangeName) -> Iterator[tuple[Point, int]]:
    """Yield every point of the range, including omitted ones, with the number of samples that it covers."""
    step, length = RANGES[range_name]
    last = point_number(series.now, range_name)
    stored = {point.at: point for point in series.points}
    used = next((point.used for point in reversed(series.points) if point.at <= last - length), None)
    for index in range(last - length + 1, last + 1):
        point = stored.get(index) or Point(index, {}, {}, used, used)
        used = point.used
        yield point, min(index * step, series.now) - max((index - 1) * step, series.since)


def _per_second(counts: Mapping[str, float], samples: int) -> dict[str, float]:
    return {outcome: count / (samples * SAMPLE_EVERY_S) for outcome, count in counts.items()}


def _sum(parts: Iterable[Mapping[str, float]]) -> dict[str, float]:
    total: dict[str, float] = {}
    for part in parts:
        for outcome, amount in part.items():
            total[outcome] = total.get(outcome, 0) + amount
    return total
