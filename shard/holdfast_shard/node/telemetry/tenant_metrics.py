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
from typing import Final

from opentelemetry.metrics import Observation

from holdfast.protocol.frames import DURATION_BUCKETS, Reason, Totals
from holdfast.protocol.usage import FAILED_ACQUIRES, FAILURES, GROUP_REFUSALS, LIMIT_REFUSALS, Failures
from holdfast.servers.telemetry.histogram import Durations
from holdfast.servers.telemetry.metrics import Instruments, Measured, Observed
from holdfast_shard.machine import LockMachine
from holdfast_shard.node.serving.service import GroupService

TENANTS_LABELLED_MAX: Final = 1000
OTHER: Final = "(other)"
"""The shared label of all tenants beyond ``TENANTS_LABELLED_MAX``. It is not a valid tenant ID."""
COLLECT_S: Final = 0.02
"""The time that one scrape may spend on the event loop. Groups that are not reached in that time are collected first in
the next scrape."""

_BOUNDS_S: Final = tuple(2**n / 1000 for n in range(DURATION_BUCKETS - 1))
_ENDS: Final = (Reason.RELEASED, Reason.EXPIRED, Reason.STOLEN, Reason.FORCED, Reason.SESSION_ENDED)
"""The reasons for a hold to end that are exported even when their count is zero, so that a query detects the first
increase."""


class _Series:
    def __init__(self) -> None:
        self.writes = self.grants = self.lock_ms = 0
        self.waits, self.holds, self.handovers = Durations(_BOUNDS_S), Durations(_BOUNDS_S), Durations()
        self.ends = [0] * len(Reason)
        self.refusals = [0] * len(GROUP_REFUSALS)
        self.failures = [0] * len(FAILURES)

    def failed(self, name: str) -> int:
        return self.failures[FAILURES.index(name)]

    def gain_failures(self, before: Failures, now: Failures) -> None:
        self.waits.sum_s += (now.waited_ms - before.waited_ms) / 1000
        _gain(self.waits.counts, before.waits, now.waits)
        _gain(self.failures, before.counts, now.counts)

    def gain(self, before: Totals, now: Totals) -> None:
        self.writes += now.writes - before.writes
        self.grants += now.grants - before.grants
        self.lock_ms += now.lock_ms - before.lock_ms
        self.waits.sum_s += (now.waited_ms - before.waited_ms) / 1000
        self.holds.sum_s += (now.held_ms - before.held_ms) / 1000
        _gain(self.waits.counts, before.waits, now.waits)
        _gain(self.holds.counts, before.holds, now.holds)
        _gain(self.ends, before.ends, now.ends)
        _gain(self.refusals, before.refusals, now.refusals)


def _gain(counts: list[int], before: list[int], now: list[int]) -> None:
    for at, (old, new) in enumerate(zip(before, now, strict=True)):
        counts[at] += new - old


class _Group:
    """Collects the tenant totals of one group. ``led_term`` returns the term if this node is the leader, else None."""

    def __init__(
        self,
        service: GroupService,
        machine: LockMachine,
        led_term: Callable[[], int | None],
        series: Callable[[int], _Series],
    ) -> None:
        self.number = service.group
        self._handovers = service.handovers
        self._machine = machine
        self._led_term = led_term
        self._series = series
        self._term: int | None = None
        """The term whose log entries are being counted, or None if this node is not the group's leader."""
        self._counted: dict[int, tuple[Totals, Failures]] = {}
        self._handovers_counted: dict[int, tuple[list[int], float]] = {}
        self._index = 0
        self._on_term(machine.term)
        machine.on_term = self._on_term

    def _on_term(self, term: int) -> None:
        self.collect()
        self._term, self._counted = (term, self._totals()) if self._led_term() == term else (None, {})

    def _totals(self) -> dict[int, tuple[Totals, Failures]]:
        machine = self._machine
        return {number: (machine.totals_of(number), machine.failures_of(number)) for number in machine.tenant_numbers()}

    def collect(self) -> None:
        machine = self._machine
        # The term may differ because a snapshot with another leader's entries was installed.
        if machine.term != self._term or machine.applied_index == self._index:
            return
        self._index = machine.applied_index
        counted, self._counted = self._counted, self._totals()
        nothing = machine.totals_of(0), Failures()
        for number, (totals, failures) in self._counted.items():
            before, failed_before = counted.get(number, nothing)
            # Skip a deleted tenant, whose totals have been reset.
            if totals.writes < before.writes:
                continue
            if totals != before:
                self._series(number).gain(before, totals)
            if failures != failed_before:
                self._series(number).gain_failures(failed_before, failures)
        self._collect_handovers()

    def _collect_handovers(self) -> None:
        counted, found = self._handovers_counted, self._handovers.by_tenant
        self._handovers_counted = {number: (each.counts.copy(), each.sum_s) for number, each in found.items()}
        for number, now in found.items():
            counts, sum_s = counted.get(number) or ([0] * len(now.counts), 0.0)
            if counts != now.counts:
                handovers = self._series(number).handovers
                _gain(handovers.counts, counts, now.counts)
                handovers.sum_s += now.sum_s - sum_s


class TenantMetrics:
    """The per-tenant metrics of a node.

    ``led_term(group)`` returns the term if this node leads the group, otherwise None. ``tenant_ids`` returns the
    tenant IDs by tenant number.
    """

    def __init__(
        self,
        services: Mapping[int, GroupService],
        led_term: Callable[[int], int | None],
        tenant_ids: Callable[[], Mapping[int, str]],
    ) -> None:
        self._led_term = led_term
        self._tenant_ids = tenant_ids
        self._series: dict[int, _Series] = {}
        self._other: _Series | None = None
        self._shown: list[tuple[str, _Series]] = []
        self._groups: deque[_Group] = deque()
        for service in services.values():
            self.add_group(service)

    def add_group(self, service: GroupService) -> None:
        if isinstance(service.machine, LockMachine):
            led_term = partial(self._led_term, service.group)
            self._groups.append(_Group(service, service.machine, led_term, self._series_of))

    def remove_group(self, group: int) -> None:
        """Count the last entries of a deleted replica, and forget it."""
        for each in [each for each in self._groups if each.number == group]:
            each.collect()
            self._groups.remove(each)

    def _series_of(self, number: int) -> _Series:
        if number not in self._series:
            if len(self._series) >= TENANTS_LABELLED_MAX:
                self._other = self._other or _Series()
                return self._other
            self._series[number] = _Series()
        return self._series[number]

    def collect(self) -> None:
        """Update the series. Call this on the event loop before the instruments are read."""
        until = time.thread_time() + COLLECT_S
        for _ in range(len(self._groups)):
            self._groups[0].collect()
            self._groups.rotate()
            if time.thread_time() > until:
                break
        self._label()

    def _label(self) -> None:
        """Label the series with tenant IDs. Hide a new tenant until its ID is known, and remove deleted tenants."""
        ids = self._tenant_ids()
        newest = max(ids, default=0)
        self._series = {number: each for number, each in self._series.items() if number in ids or number > newest}
        shown = [(ids[number], each) for number, each in self._series.items() if number in ids]
        self._shown = [*shown, (OTHER, self._other)] if self._other else shown

    def create(self, instruments: Instruments) -> None:
        def counter(name: str, values: Callable[[_Series], Iterable[tuple[float, dict[str, str]]]], text: str) -> None:
            def observe() -> Observed:
                for tenant, series in self._shown:
                    yield from (Observation(value, {"tenant": tenant, **labels}) for value, labels in values(series))

            instruments.counter(f"tenant.{name}", observe, text)

        def histogram(name: str, durations: Callable[[_Series], Durations], text: str) -> None:
            def measured() -> Measured:
                return [({"tenant": tenant}, durations(series)) for tenant, series in self._shown]

            instruments.histogram(f"tenant.{name}_seconds", measured, text)

        counter("writes", lambda each: [(each.writes, {})], "Operations written to the log")
        counter("grants", lambda each: [(each.grants, {})], "Locks granted")
        counter("lock_seconds", lambda each: [(each.lock_ms / 1000, {})], "Total time for which locks were held")
        counter("holds_ended", _ends, "Holds that have ended, by `reason`, such as `released` or `expired`")
        counter("quota_refusals", _refusals, "Operations that groups rejected, by exceeded `quota`")
        counter("timeouts", lambda each: [(each.failed("timeouts"), {})], "Acquires whose wait timed out")
        counter("acquires_failed", _failed, "Acquires of a held lock that failed without a timeout, by `reason`")
        histogram("wait", lambda each: each.waits, "Time that acquires waited, whether or not they were granted")
        histogram("hold", lambda each: each.holds, "Time for which each lock was held")
        histogram("handover", lambda each: each.handovers, "Time from receiving a release to sending the next grant")


def _ends(series: _Series) -> Iterator[tuple[float, dict[str, str]]]:
    for reason in Reason:
        if series.ends[reason] or reason in _ENDS:
            yield series.ends[reason], {"reason": reason.name.lower()}


def _refusals(series: _Series) -> Iterator[tuple[float, dict[str, str]]]:
    yield from ((count, {"quota": quota}) for quota, count in zip(GROUP_REFUSALS, series.refusals, strict=True))
    yield from ((series.failed(limit), {"quota": limit}) for limit in LIMIT_REFUSALS)


def _failed(series: _Series) -> Iterator[tuple[float, dict[str, str]]]:
    return ((series.failed(reason), {"reason": reason}) for reason in FAILED_ACQUIRES)
