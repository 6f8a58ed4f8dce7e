"""Per-tenant metrics, which count only the terms in which the node has led a group."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from opentelemetry.metrics import Observation

from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.usage import FAILED_ACQUIRES, GROUP_REFUSALS, LIMIT_REFUSALS
from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_common.servers.telemetry.metrics import HistogramSeries, Instruments, Observations

from .tenant_totals import TenantSeries, TenantTotals

TENANTS_LABELLED_MAX: Final = 1000
OTHER: Final = "(other)"
"""The shared label of all tenants beyond ``TENANTS_LABELLED_MAX``. It is not a valid tenant ID."""
COLLECT_S: Final = 0.02
"""The time that one scrape may spend on the event loop. Groups and tenants that are not reached in that time are
collected first in later scrapes."""

_END_REASONS: Final = (Reason.RELEASED, Reason.EXPIRED, Reason.STOLEN, Reason.FORCED, Reason.SESSION_ENDED)
"""The reasons for a hold to end that are exported even when their count is zero, so that a query detects the first
increase."""


class TenantMetrics:
    """The per-tenant metrics of a node. ``tenant_ids`` returns the tenant IDs by tenant number."""

    def __init__(self, totals: TenantTotals, tenant_ids: Callable[[], Mapping[int, str]]) -> None:
        self._totals = totals
        self._tenant_ids = tenant_ids
        self._series: dict[int, TenantSeries] = {}
        self._other: TenantSeries | None = None
        self._labelled: list[tuple[str, TenantSeries]] = []
        totals.add_sink(self._series_of)

    def _series_of(self, tenant: int) -> TenantSeries:
        if tenant not in self._series:
            if len(self._series) >= TENANTS_LABELLED_MAX:
                self._other = self._other or TenantSeries()
                return self._other
            self._series[tenant] = TenantSeries()
        return self._series[tenant]

    def collect(self) -> None:
        """Update the series. Call this on the event loop before the instruments are read."""
        deadline = time.thread_time() + COLLECT_S
        for _ in self._totals.collect():
            if time.thread_time() > deadline:
                break
        self._label()

    def _label(self) -> None:
        """Label the series with tenant IDs. Hide a new tenant until its ID is known, and remove deleted tenants."""
        ids = self._tenant_ids()
        newest = max(ids, default=0)
        self._series = {tenant: each for tenant, each in self._series.items() if tenant in ids or tenant > newest}
        labelled = [(ids[tenant], each) for tenant, each in self._series.items() if tenant in ids]
        self._labelled = [*labelled, (OTHER, self._other)] if self._other else labelled

    def create(self, instruments: Instruments) -> None:
        def counter(
            name: str, values: Callable[[TenantSeries], Iterable[tuple[float, dict[str, str]]]], text: str
        ) -> None:
            def observe() -> Observations:
                for tenant, series in self._labelled:
                    yield from (Observation(value, {"tenant": tenant, **labels}) for value, labels in values(series))

            instruments.counter(f"tenant.{name}", observe, text)

        def histogram(name: str, durations: Callable[[TenantSeries], Durations], text: str) -> None:
            def read_series() -> HistogramSeries:
                return [({"tenant": tenant}, durations(series)) for tenant, series in self._labelled]

            instruments.histogram(f"tenant.{name}_seconds", read_series, text)

        counter("writes", lambda series: [(series.writes, {})], "Writes that are billed")
        counter("grants", lambda series: [(series.grants, {})], "Locks granted")
        counter("lock_seconds", lambda series: [(series.lock_ms / 1000, {})], "Total time for which locks were held")
        counter("holds_ended", _ended_samples, "Holds that have ended, by `reason`, such as `released` or `expired`")
        counter("quota_refusals", _refusal_samples, "Calls that groups rejected for good, by exceeded `quota`")
        counter(
            "timeouts",
            _timeout_samples,
            "Acquires whose wait timed out. For a claim by prefix, `waited_for` is `offer`",
        )
        counter(
            "acquires_failed", _failure_samples, "Acquires of a held lock that failed without a timeout, by `reason`"
        )
        histogram("wait", lambda series: series.waits, "Time that acquires waited, whether or not they were granted")
        histogram("hold", lambda series: series.holds, "Time for which each lock was held")
        histogram(
            "handover", lambda series: series.handovers, "Time from receiving a release to sending the next grant"
        )


def _ended_samples(series: TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    for reason in Reason:
        if series.ends[reason] or reason in _END_REASONS:
            yield series.ends[reason], {"reason": reason.name.lower()}


def _refusal_samples(series: TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    yield from ((count, {"quota": quota}) for quota, count in zip(GROUP_REFUSALS, series.refusals, strict=True))
    yield from ((series.failure_count(limit), {"quota": limit}) for limit in LIMIT_REFUSALS)


def _timeout_samples(series: TenantSeries) -> Iterable[tuple[float, dict[str, str]]]:
    """Yield the timeouts of idle workers separately, so that alerts can ignore them."""
    yield series.failure_count("timeouts") - series.offer_timeouts, {}
    if series.offer_timeouts:
        yield series.offer_timeouts, {"waited_for": "offer"}


def _failure_samples(series: TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    return ((series.failure_count(reason), {"reason": reason}) for reason in FAILED_ACQUIRES)
