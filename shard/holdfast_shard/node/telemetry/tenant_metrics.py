"""Per-tenant metrics.

Every replica has each tenant's totals, but these are unsuitable as counters: a sum over nodes would count them several
times, and they fall back to the last snapshot when a node restarts. Each node therefore counts only the increase during
the terms in which it is the leader.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from math import inf
from typing import Final, NamedTuple

from opentelemetry.metrics import Observation

from holdfast.protocol.frames import DURATION_BUCKETS, Reason, Totals
from holdfast.protocol.usage import FAILED_ACQUIRES, FAILURES, GROUP_REFUSALS, LIMIT_REFUSALS, Failures
from holdfast.servers.telemetry.histogram import Durations
from holdfast.servers.telemetry.metrics import HistogramSeries, Instruments, Observations
from holdfast_shard.machine import LockMachine
from holdfast_shard.node.serving.service import GroupService

TENANTS_LABELLED_MAX: Final = 1000
OTHER: Final = "(other)"
"""The shared label of all tenants beyond ``TENANTS_LABELLED_MAX``. It is not a valid tenant ID."""
COLLECT_S: Final = 0.02
"""The time that one scrape may spend on the event loop. Groups and tenants that are not reached in that time are
collected first in later scrapes."""

_BOUNDS_S: Final = tuple(2**n / 1000 for n in range(DURATION_BUCKETS - 1))
_END_REASONS: Final = (Reason.RELEASED, Reason.EXPIRED, Reason.STOLEN, Reason.FORCED, Reason.SESSION_ENDED)
"""The reasons for a hold to end that are exported even when their count is zero, so that a query detects the first
increase."""


class _TenantSeries:
    def __init__(self) -> None:
        self.writes = self.grants = self.lock_ms = 0
        self.waits, self.holds, self.handovers = Durations(_BOUNDS_S), Durations(_BOUNDS_S), Durations()
        self.ends = [0] * len(Reason)
        self.refusals = [0] * len(GROUP_REFUSALS)
        self.failures = [0] * len(FAILURES)

    def failure_count(self, name: str) -> int:
        return self.failures[FAILURES.index(name)]

    def add_failures(self, before: Failures, current: Failures) -> None:
        self.waits.sum_s += (current.waited_ms - before.waited_ms) / 1000
        _add_increase(self.waits.counts, before.waits, current.waits)
        _add_increase(self.failures, before.counts, current.counts)

    def add_totals(self, before: Totals, current: Totals) -> None:
        self.writes += current.writes - before.writes
        self.grants += current.grants - before.grants
        self.lock_ms += current.lock_ms - before.lock_ms
        self.waits.sum_s += (current.waited_ms - before.waited_ms) / 1000
        self.holds.sum_s += (current.held_ms - before.held_ms) / 1000
        _add_increase(self.waits.counts, before.waits, current.waits)
        _add_increase(self.holds.counts, before.holds, current.holds)
        _add_increase(self.ends, before.ends, current.ends)
        _add_increase(self.refusals, before.refusals, current.refusals)


def _add_increase(counts: list[int], before: list[int], current: list[int]) -> None:
    for index, (old, new) in enumerate(zip(before, current, strict=True)):
        counts[index] += new - old


class _Reading(NamedTuple):
    """A tenant's counters in one group, as they were last collected."""

    activity: int
    applied_index: int
    totals: Totals
    failures: Failures


class _GroupCollector:
    """Collects the tenant totals of one group.

    ``leading_term`` returns the term if this node is the leader, else None.
    """

    def __init__(
        self,
        service: GroupService,
        machine: LockMachine,
        leading_term: Callable[[], int | None],
        series: Callable[[int], _TenantSeries],
    ) -> None:
        self.number = service.group
        self._handovers = service.handovers
        self._machine = machine
        self._leading_term = leading_term
        self._series = series
        self._term: int | None = None
        """The term whose log entries are being counted, or None if this node is not the group's leader."""
        self._readings: dict[int, _Reading] = {}
        self._last_handovers: dict[int, tuple[list[int], float]] = {}
        self._index = 0
        self._on_term(machine.term)
        machine.on_term = self._on_term

    def _on_term(self, term: int) -> None:
        self.collect()
        self._term = term if self._leading_term() == term else None
        activity = {} if self._term is None else self._machine.activity()
        self._readings = {tenant: self._read(tenant, value) for tenant, value in activity.items()}

    def _read(self, tenant: int, activity: int) -> _Reading:
        machine = self._machine
        return _Reading(activity, machine.applied_index, machine.totals_of(tenant), machine.failures_of(tenant))

    def collect(self, deadline: float = inf) -> None:
        """Count what has changed, until ``time.thread_time()`` passes ``deadline``. The stalest tenants come first."""
        machine = self._machine
        # The term may differ because a snapshot with another leader's entries was installed.
        if machine.term != self._term or machine.applied_index == self._index:
            return
        self._collect_handovers()
        activity, readings = machine.activity(), self._readings
        for tenant in readings.keys() - activity.keys():
            del readings[tenant]
        unread = _Reading(0, 0, machine.totals_of(0), Failures())
        changed = [tenant for tenant, value in activity.items() if value != readings.get(tenant, unread).activity]
        for tenant in sorted(changed, key=lambda tenant: readings.get(tenant, unread).applied_index):
            before = readings.get(tenant, unread)
            readings[tenant] = self._read(tenant, activity[tenant])
            self._count_increase(tenant, before, readings[tenant])
            if time.thread_time() > deadline:
                return
        self._index = machine.applied_index

    def _count_increase(self, tenant: int, before: _Reading, current: _Reading) -> None:
        # Skip a deleted tenant, whose totals have been reset.
        if current.totals.writes < before.totals.writes:
            return
        if current.totals != before.totals:
            self._series(tenant).add_totals(before.totals, current.totals)
        if current.failures != before.failures:
            self._series(tenant).add_failures(before.failures, current.failures)

    def _collect_handovers(self) -> None:
        previous, by_tenant = self._last_handovers, self._handovers.by_tenant
        self._last_handovers = {tenant: (each.counts.copy(), each.sum_s) for tenant, each in by_tenant.items()}
        for tenant, current in by_tenant.items():
            counts, sum_s = previous.get(tenant) or ([0] * len(current.counts), 0.0)
            if counts != current.counts:
                handovers = self._series(tenant).handovers
                _add_increase(handovers.counts, counts, current.counts)
                handovers.sum_s += current.sum_s - sum_s


class TenantMetrics:
    """The per-tenant metrics of a node.

    ``leading_term(group)`` returns the term if this node leads the group, otherwise None. ``tenant_ids`` returns the
    tenant IDs by tenant number.
    """

    def __init__(
        self,
        services: Mapping[int, GroupService],
        leading_term: Callable[[int], int | None],
        tenant_ids: Callable[[], Mapping[int, str]],
    ) -> None:
        self._leading_term = leading_term
        self._tenant_ids = tenant_ids
        self._series: dict[int, _TenantSeries] = {}
        self._other: _TenantSeries | None = None
        self._labelled: list[tuple[str, _TenantSeries]] = []
        self._groups: deque[_GroupCollector] = deque()
        for service in services.values():
            self.add_group(service)

    def add_group(self, service: GroupService) -> None:
        if isinstance(service.machine, LockMachine):
            leading_term = partial(self._leading_term, service.group)
            self._groups.append(_GroupCollector(service, service.machine, leading_term, self._series_of))

    def remove_group(self, group: int) -> None:
        """Count the last entries of a deleted replica, and forget it."""
        for collector in [collector for collector in self._groups if collector.number == group]:
            collector.collect()
            self._groups.remove(collector)

    def _series_of(self, tenant: int) -> _TenantSeries:
        if tenant not in self._series:
            if len(self._series) >= TENANTS_LABELLED_MAX:
                self._other = self._other or _TenantSeries()
                return self._other
            self._series[tenant] = _TenantSeries()
        return self._series[tenant]

    def collect(self) -> None:
        """Update the series. Call this on the event loop before the instruments are read."""
        deadline = time.thread_time() + COLLECT_S
        for _ in range(len(self._groups)):
            self._groups[0].collect(deadline)
            self._groups.rotate()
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
            name: str, values: Callable[[_TenantSeries], Iterable[tuple[float, dict[str, str]]]], text: str
        ) -> None:
            def observe() -> Observations:
                for tenant, series in self._labelled:
                    yield from (Observation(value, {"tenant": tenant, **labels}) for value, labels in values(series))

            instruments.counter(f"tenant.{name}", observe, text)

        def histogram(name: str, durations: Callable[[_TenantSeries], Durations], text: str) -> None:
            def read_series() -> HistogramSeries:
                return [({"tenant": tenant}, durations(series)) for tenant, series in self._labelled]

            instruments.histogram(f"tenant.{name}_seconds", read_series, text)

        counter("writes", lambda series: [(series.writes, {})], "Operations written to the log")
        counter("grants", lambda series: [(series.grants, {})], "Locks granted")
        counter("lock_seconds", lambda series: [(series.lock_ms / 1000, {})], "Total time for which locks were held")
        counter("holds_ended", _ended_samples, "Holds that have ended, by `reason`, such as `released` or `expired`")
        counter("quota_refusals", _refusal_samples, "Operations that groups rejected, by exceeded `quota`")
        counter("timeouts", lambda series: [(series.failure_count("timeouts"), {})], "Acquires whose wait timed out")
        counter(
            "acquires_failed", _failure_samples, "Acquires of a held lock that failed without a timeout, by `reason`"
        )
        histogram("wait", lambda series: series.waits, "Time that acquires waited, whether or not they were granted")
        histogram("hold", lambda series: series.holds, "Time for which each lock was held")
        histogram(
            "handover", lambda series: series.handovers, "Time from receiving a release to sending the next grant"
        )


def _ended_samples(series: _TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    for reason in Reason:
        if series.ends[reason] or reason in _END_REASONS:
            yield series.ends[reason], {"reason": reason.name.lower()}


def _refusal_samples(series: _TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    yield from ((count, {"quota": quota}) for quota, count in zip(GROUP_REFUSALS, series.refusals, strict=True))
    yield from ((series.failure_count(limit), {"quota": limit}) for limit in LIMIT_REFUSALS)


def _failure_samples(series: _TenantSeries) -> Iterator[tuple[float, dict[str, str]]]:
    return ((series.failure_count(reason), {"reason": reason}) for reason in FAILED_ACQUIRES)
