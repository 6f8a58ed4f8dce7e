"""Collects the increases of the tenants' totals, for the metrics and the history.

Every replica has each tenant's totals, but these are unsuitable as counters: a sum over nodes would count them several
times, and they fall back to the last snapshot when a node restarts. Each node therefore counts only the increase during
the terms in which it is the leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from holdfast_common.protocol.frames import DURATION_BUCKETS, Reason, Totals
from holdfast_common.protocol.usage import FAILURES, GROUP_REFUSALS, Failures
from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.table.lock_table import Witness
from holdfast_shard.node.serving.service import GroupService

_BOUNDS_S: Final = tuple(2**n / 1000 for n in range(DURATION_BUCKETS - 1))


class TenantSeries:
    def __init__(self) -> None:
        self.writes = self.grants = self.lock_ms = 0
        self.waits, self.holds, self.handovers = Durations(_BOUNDS_S), Durations(_BOUNDS_S), Durations()
        self.ends = [0] * len(Reason)
        self.refusals = [0] * len(GROUP_REFUSALS)
        self.failures = [0] * len(FAILURES)
        self.offer_timeouts = 0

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


Sink = Callable[[int], TenantSeries]
"""A function that returns the series to which a tenant's increases are added."""


class _Reading(NamedTuple):
    """A tenant's counters in one group, as they were last collected."""

    activity: int
    applied_index: int
    totals: Totals
    failures: Failures
    offer_timeouts: int


_Increase = tuple[int, _Reading, _Reading]
"""A tenant, with its previous and its current reading."""


class _GroupCollector:
    """Collects the tenant totals of one group.

    ``leading_term`` returns the term if this node is the leader, else None.
    """

    def __init__(
        self,
        service: GroupService,
        machine: LockMachine,
        leading_term: Callable[[], int | None],
        sinks: list[Sink],
        witness_of: Callable[[int], Witness | None],
    ) -> None:
        self.number = service.group
        self._handovers = service.handovers
        self._machine = machine
        self._leading_term = leading_term
        self._has_proposed_in = service.has_proposed_in
        self._sinks = sinks
        self._witness_of = witness_of
        self._term: int | None = None
        """The term whose log entries are being counted, or None if this node is not the group's leader."""
        self._readings: dict[int, _Reading] = {}
        self._uncounted: deque[_Increase] = deque()
        """The last increases of ended terms. Counting takes four times as long as reading, so it waits for a step."""
        self._last_handovers: dict[int, tuple[list[int], float]] = {}
        self._index = 0
        self._on_term(machine.term)
        machine.on_term = self._on_term

    def _on_term(self, term: int) -> None:
        self._uncounted.extend(self._read_increases())
        # A leader may be deposed before it applies its first entry. No other node would count its term.
        self._term = term if self._leading_term() == term or self._has_proposed_in(term) else None
        self._machine.set_witness(None if self._term is None else self._witness_of(self.number))
        activity = {} if self._term is None else self._machine.activity()
        self._readings = {tenant: self._read(tenant, value) for tenant, value in activity.items()}

    def _read(self, tenant: int, activity: int) -> _Reading:
        machine = self._machine
        totals, failures = machine.totals_of(tenant), machine.failures_of(tenant)
        return _Reading(activity, machine.applied_index, totals, failures, machine.offer_timeouts_of(tenant))

    def collect_all(self) -> None:
        for _ in self.collect():
            pass

    def collect(self) -> Iterator[None]:
        """Count what has changed, one tenant in each step and the stalest first. Entries may be applied in between."""
        while self._uncounted:
            self._count_increase(*self._uncounted.popleft())
            yield
        for increase in self._read_increases():
            self._count_increase(*increase)
            yield

    def _read_increases(self) -> Iterator[_Increase]:
        machine = self._machine
        # The term may differ because a snapshot with another leader's entries was installed.
        if machine.term != self._term or machine.applied_index == self._index:
            return
        self._collect_handovers()
        activity, readings, index = machine.activity(), self._readings, machine.applied_index
        for tenant in readings.keys() - activity.keys():
            del readings[tenant]
        unread = _Reading(0, 0, machine.totals_of(0), Failures(), 0)
        changed = [tenant for tenant, value in activity.items() if value != readings.get(tenant, unread).activity]
        for tenant in sorted(changed, key=lambda tenant: readings.get(tenant, unread).applied_index):
            before = readings.get(tenant, unread)
            readings[tenant] = self._read(tenant, activity[tenant])
            yield tenant, before, readings[tenant]
            if machine.term != self._term or readings is not self._readings:
                return
        self._index = index

    def _count_increase(self, tenant: int, before: _Reading, current: _Reading) -> None:
        # Skip a deleted tenant, whose totals have been reset.
        if current.totals.writes < before.totals.writes:
            return
        for sink in self._sinks:
            if current.totals != before.totals:
                sink(tenant).add_totals(before.totals, current.totals)
            if current.failures != before.failures:
                sink(tenant).add_failures(before.failures, current.failures)
                sink(tenant).offer_timeouts += current.offer_timeouts - before.offer_timeouts

    def _collect_handovers(self) -> None:
        previous, by_tenant = self._last_handovers, self._handovers.by_tenant
        self._last_handovers = {tenant: (each.counts.copy(), each.sum_s) for tenant, each in by_tenant.items()}
        for tenant, current in by_tenant.items():
            counts, sum_s = previous.get(tenant) or ([0] * len(current.counts), 0.0)
            for sink in self._sinks if counts != current.counts else ():
                handovers = sink(tenant).handovers
                _add_increase(handovers.counts, counts, current.counts)
                handovers.sum_s += current.sum_s - sum_s


class TenantTotals:
    """Adds the increases in all groups of a node to each sink.

    ``leading_term(group)`` returns the term if this node leads the group, otherwise None.
    """

    def __init__(self, services: Mapping[int, GroupService], leading_term: Callable[[int], int | None]) -> None:
        self._leading_term = leading_term
        self._sinks: list[Sink] = []
        self.new_witness: Callable[[int], Witness] | None = None
        """Returns the witness of a group, which is told of the entries that this node counts."""
        self._groups: deque[_GroupCollector] = deque()
        for service in services.values():
            self.add_group(service)

    def add_sink(self, sink: Sink) -> None:
        self._sinks.append(sink)

    def add_group(self, service: GroupService) -> None:
        if isinstance(service.machine, LockMachine):
            leading_term = partial(self._leading_term, service.group)
            self._groups.append(_GroupCollector(service, service.machine, leading_term, self._sinks, self._witness_of))

    def _witness_of(self, group: int) -> Witness | None:
        return None if self.new_witness is None else self.new_witness(group)

    def remove_group(self, group: int) -> None:
        """Count the last entries of a deleted replica, and forget it."""
        for collector in [collector for collector in self._groups if collector.number == group]:
            collector.collect_all()
            self._groups.remove(collector)

    def collect(self) -> Iterator[None]:
        """Count what has changed, one tenant in each step. If the caller stops early, the next group comes first."""
        for collector in list(self._groups):
            self._groups.rotate(-1)
            if collector in self._groups:
                yield from collector.collect()
