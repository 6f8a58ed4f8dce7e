"""Turns a tenant's history into the rates and charts of the console."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal, NamedTuple, TypeVar

from msgspec import Struct

from holdfast_common.protocol import history
from holdfast_common.protocol.admin.history import ContendedName, Histogram, HistoryGap, StatsPoint, resolve_range
from holdfast_common.protocol.errors import Conflict, Overloaded, Throttled, Unavailable
from holdfast_common.protocol.history import FindRates, Owner, Series

from ..history.recorders import Recorders
from ..history.scope import Scope
from ..history.stats import StatsReader, contended_of, gaps_of, with_prefix
from ..status import Amounts

RangeName = Literal["5m", "1h", "24h", "7d"]


class Range(NamedTuple):
    step_ms: int
    points: int


RANGES: Final[dict[RangeName, Range]] = {
    "5m": Range(10_000, 30),
    "1h": Range(30_000, 120),
    "24h": Range(600_000, 144),
    "7d": Range(3_600_000, 168),
}
POINTS_MAX: Final = 180
"""The most points into which a range with its own start is divided."""
STEPS_MS: Final = tuple(1000 * seconds for seconds in (10, 30, 60, 300, 600, 1800, 3600, 7200))
"""The steps of such a range. Each divides the next, so the steps of a range cover those of each part of it."""
KEPT_MS: Final = 14 * 86_400_000

T = TypeVar("T")
Timing = tuple[float, float]
"""The median and the 99th percentile, in milliseconds."""


class Chart(Struct, frozen=True):
    """A tenant's activity in a time range. The lists have one value per step, oldest first, or None if unknown."""

    step_ms: int
    rates: list[dict[str, float] | None]
    """The operations per second by outcome: ``admitted``, ``timeouts``, or the cause of a refusal. ``charged`` is the
    use of the quota ``rate``."""
    used: list[Amounts | None]
    """The highest numbers of holds, waiters and sessions."""
    totals: dict[str, int]
    lost_ms: int | None
    """How long ago the last gap in this range ended, or None if there is none."""
    since_ms: int
    """The start of the first step."""
    held_quota: list[int | None]
    losses: list[int | None]
    timeouts: list[int | None]
    timings: dict[str, list[Timing | None]]
    """The ``request``, ``wait`` and ``hold`` times. A step without samples has None."""
    total: StatsPoint | None
    contended: list[ContendedName]
    gaps: list[HistoryGap]
    note: str
    """The reason why the history could not be read, or an empty string."""
    peak_rate: float | None
    """The highest use of the quota ``rate`` in one round, or None if it is unknown."""
    delays: dict[str, int]
    """The number of times that an operation had to wait and try again, by quota."""


class Rates(NamedTuple):
    """A tenant's operations per second in the latest round."""

    by_outcome: dict[str, float]
    charged: float | None


UNKNOWN_RATES: Final = Rates({}, None)


class Activity:
    def __init__(self, recorders: Recorders, stats: StatsReader) -> None:
        self.recorders = recorders
        self._stats = stats

    async def rates(self, caller: int, owners: list[Owner]) -> list[Rates] | None:
        """Return each tenant's operations per second in the latest round, or None if they are unknown."""
        try:
            found = await self.recorders.query(FindRates(caller, owners), list[dict[str, float]])
        except (Conflict, Overloaded, Throttled, Unavailable):
            return None
        return [Rates(_outcomes(rates), history.rate_charge(rates)) for rates in found]

    async def chart(self, scope: Scope, name: RangeName | None, since_ms: int, until_ms: int, now_ms: int) -> Chart:
        """Return the chart from ``since_ms`` on if that is given, and otherwise that of the named range."""
        step_ms, count = RANGES[name or "1h"]
        start_ms, end_ms = resolve_range(since_ms, until_ms, now_ms, step_ms * count)
        end_ms = min(end_ms, now_ms)
        start_ms = min(max(start_ms, end_ms - KEPT_MS), end_ms - 1)
        note = ""
        if since_ms:
            step_ms = next(each for each in STEPS_MS if each * POINTS_MAX >= end_ms - start_ms)
        else:
            if not until_ms:  # The chart ends with the latest round, and its tables must cover the same steps.
                latest, note = await self._series(scope, now_ms, now_ms, 0)
                end_ms = latest.through_ms or end_ms
            start_ms = max(end_ms + -end_ms % step_ms - step_ms * count, 0)
        series, note = (_unknown(step_ms), note) if note else await self._series(scope, start_ms, end_ms, step_ms)
        times = range(start_ms - start_ms % series.step_ms, end_ms, series.step_ms)
        points, total = await self._stats.convert(scope.caller, series.steps)
        return _chart(series, times, points, total, now_ms, note)

    async def _series(self, scope: Scope, since_ms: int, until_ms: int, step_ms: int) -> tuple[Series, str]:
        try:
            return await self.recorders.query(scope.find_points(since_ms, until_ms, step_ms), Series), ""
        except (Conflict, Overloaded, Throttled, Unavailable) as error:
            return _unknown(step_ms), str(error)


def _unknown(step_ms: int) -> Series:
    return Series(step_ms, [], {}, [], 0)


def _chart(
    series: Series, times: range, points: Sequence[StatsPoint], total: StatsPoint | None, now_ms: int, note: str
) -> Chart:
    by_time = {point.at_ms: point for point in points}
    steps = [by_time.get(at_ms) for at_ms in times]
    gaps = gaps_of(series)
    charges = {step.at_ms: history.rate_charge(step.point.counts) for step in series.steps}
    # A peak that 0.8.0 stored counts only operations, so it can be below the mean charge of a step.
    highest_mean = 1000 * max(charges.values(), default=0) / series.step_ms

    def column(value: Callable[[StatsPoint], T | None]) -> list[T | None]:
        return [None if point is None else value(point) for point in steps]

    def rates(point: StatsPoint) -> dict[str, float]:
        counts = {**_counts(point), "charged": charges[point.at_ms]}
        return {key: 1000 * count / point.covered_ms for key, count in counts.items()}

    return Chart(
        step_ms=series.step_ms,
        rates=column(rates),
        used=column(lambda point: (point.peak.locks, point.peak.waiters, point.peak.sessions)),
        totals=_counts(total) if total else {},
        lost_ms=max(now_ms - max(gap.to_ms for gap in gaps), 0) if gaps else None,
        since_ms=times.start,
        held_quota=column(lambda point: point.peak.held),
        losses=column(lambda point: point.losses),
        timeouts=column(lambda point: point.timeouts),
        timings={
            history.REQUEST: column(lambda point: _timing(point.request)),
            history.WAIT: column(lambda point: _timing(point.wait)),
            history.HOLD: column(lambda point: _timing(point.hold)),
        },
        total=total,
        contended=contended_of(series),
        gaps=gaps,
        note=note,
        peak_rate=max(series.peak_rate or 0, highest_mean),
        delays=_delays(series),
    )


def _delays(series: Series) -> dict[str, int]:
    """Count the throttled attempts, except for the last attempt of each refused call."""
    delays: Counter[str] = Counter()
    for step in series.steps:
        counts = step.point.counts
        delays += Counter(with_prefix(counts, history.THROTTLED)) - Counter(with_prefix(counts, history.REFUSED))
    return dict(delays)


def _counts(point: StatsPoint) -> dict[str, int]:
    counts = {history.ADMITTED: point.operations, history.TIMEOUTS: point.timeouts, **point.refusals}
    return {outcome: count for outcome, count in counts.items() if count}


def _outcomes(rates: Mapping[str, float]) -> dict[str, float]:
    return {
        name.removeprefix(history.REFUSED): rate
        for name, rate in rates.items()
        if name in (history.ADMITTED, history.TIMEOUTS) or name.startswith(history.REFUSED)
    }


def _timing(histogram: Histogram) -> Timing | None:
    return (histogram.p50_ms, histogram.p99_ms) if histogram.count else None
