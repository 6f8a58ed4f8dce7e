"""Builds and queues the reports that a router or node sends to the history (``docs/internals/history.md``)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain, zip_longest
from typing import Final

from msgspec import Raw

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import DROPPED, Point, Record, RecordKind, Report, Span, decode_point
from holdfast_common.protocol.limits import (
    HISTORY_QUEUE_BYTES,
    HISTORY_RECORD_BYTES,
    HISTORY_RECORDS_MAX,
    HISTORY_TRACES_MAX,
    SLOW_MS,
)

RECORD_OVERHEAD_BYTES: Final = 32
TENANTS_PER_SLICE: Final = 40
"""The number of tenants that a source reads without a pause, in about a millisecond."""
SLICE_PAUSE_S: Final = 0.001
VERY_SLOW_MS: Final = 1000
CLOCK_CHECK_MS: Final = 1000
CLOCK_STEP_MS: Final = 2000
"""The interval at which a server compares the cluster's time with its monotonic clock, and the least change that
counts as a step."""
_TRACES: Final = (RecordKind.TRACE, RecordKind.SAMPLED_TRACE)


def trace_reserve(took_ms: float) -> int:
    """Return the number of a round's traces that a request of this duration must leave to slower ones."""
    return HISTORY_TRACES_MAX // 2 if took_ms < SLOW_MS else HISTORY_TRACES_MAX // 4 if took_ms < VERY_SLOW_MS else 0


async def run_in_slices(steps: Iterable[object]) -> None:
    """Run steps that each handle one tenant, with pauses in which the event loop serves requests."""
    for count, _ in enumerate(steps, start=1):
        if count % TENANTS_PER_SLICE == 0:
            await asyncio.sleep(SLICE_PAUSE_S)


class ReportQueue:
    """Encoded reports that wait for delivery. The oldest ones are dropped when it is full, and become a gap."""

    def __init__(self) -> None:
        self._reports: deque[bytes] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._reports)

    def add(self, report: bytes) -> None:
        self._reports.append(report)
        self._bytes += len(report)
        while self._bytes > HISTORY_QUEUE_BYTES:
            self._bytes -= len(self._reports.popleft())

    def take(self) -> list[bytes]:
        reports, self._reports, self._bytes = list(self._reports), deque(), 0
        return reports


class Outbox:
    """Collects a server's points and records during a round, and then numbers them as a report.

    ``source`` is the value of ``Span.source``, and ``now_ms`` returns the cluster's Unix time.
    """

    def __init__(self, source: str, now_ms: Callable[[], int]) -> None:
        self.now_ms = now_ms
        self.reports = ReportQueue()
        self._source = source
        self._started_ms = self._from_ms = now_ms()
        self._number = 0
        self._offset_ms: int | None = None
        """The cluster's time minus the monotonic time, at the last check."""
        self._step_ms = 0
        """The step of the clock that ends the current round."""
        self._points: dict[int, Raw] = {}
        self._records: dict[int, dict[int, list[Record]]] = {}
        """The records of this round, by tenant and kind."""
        self._record_bytes = 0
        self._tenant_bytes: dict[int, int] = {}
        self._dropped: dict[tuple[int, int], int] = {}

    @property
    def age_ms(self) -> int:
        """The time since the current round began."""
        return self.now_ms() - self._from_ms

    def start_anew(self) -> None:
        """Discard the points so far, and begin the first round now."""
        self._started_ms = self._from_ms = self.now_ms()
        self._points, self._dropped = {}, {}

    async def await_round_end(self, round_ms: int) -> int:
        """Wait for the end of the current round and return it. All servers end their rounds at the same times.

        A step of the clock ends the round at once, by the old clock, and the next one begins by the new clock. So no
        report covers the time that was skipped, in which the machine may have slept.
        """
        end_ms = 0
        while True:
            now_ms, step_ms = self._read_clock()
            if step_ms and self._number:
                self._step_ms = step_ms
                return now_ms - step_ms
            if step_ms:  # A server that has just started had only its own clock.
                self._started_ms = self._from_ms = self._from_ms + step_ms
                end_ms = 0
            end_ms = end_ms or (max(now_ms, self._from_ms) // round_ms + 1) * round_ms
            if now_ms >= end_ms:
                return end_ms
            await asyncio.sleep(min(end_ms - now_ms, CLOCK_CHECK_MS) / 1000)

    def _read_clock(self) -> tuple[int, int]:
        """Return the time, and the step that the clock has made since the last call, or 0."""
        now_ms, before_ms = self.now_ms(), self._offset_ms
        self._offset_ms = now_ms - int(1000 * asyncio.get_running_loop().time())
        if before_ms is None:
            return now_ms, min(now_ms - self._from_ms, 0)
        step_ms = self._offset_ms - before_ms
        return now_ms, step_ms if abs(step_ms) >= CLOCK_STEP_MS else 0

    def add_point(self, tenant: int, point: Point) -> None:
        if tenant in self._points:
            point.add(decode_point(self._points[tenant]))
        self._points[tenant] = Raw(encode(point))

    def admit(self, tenant: int, kind: RecordKind, reserve: int = 0) -> bool:
        """Return whether this round has room for a record and ``reserve`` more. If not, count the record as dropped.

        Call this before building the record, so that a flood of them costs little.
        """
        count = len(self._records.get(tenant, {}).get(kind, ()))
        size = self._tenant_bytes.get(tenant, 0)
        # A tenant may not take more than half of the remaining memory, so some remains for the others. Successful runs
        # leave half of all memory to the records of what went wrong.
        room = HISTORY_QUEUE_BYTES // (2 if kind == RecordKind.RUN else 1) - self._record_bytes
        if count + reserve < (HISTORY_TRACES_MAX if kind in _TRACES else HISTORY_RECORDS_MAX) and size < room:
            return True
        self._count_dropped(tenant, kind)
        return False

    def add_record(self, record: Record) -> None:
        """Add a record for which :meth:`admit` has returned True."""
        self._records.setdefault(record.tenant, {}).setdefault(record.kind, []).append(record)
        self._tenant_bytes[record.tenant] = self._tenant_bytes.get(record.tenant, 0) + _size_of(record)
        self._record_bytes += _size_of(record)

    def withdraw(self, record: Record) -> bool:
        """Remove a record and return True, unless its round has ended."""
        records = self._records.get(record.tenant, {}).get(record.kind, [])
        if record not in records:
            return False
        records.remove(record)
        self._tenant_bytes[record.tenant] -= _size_of(record)
        self._record_bytes -= _size_of(record)
        return True

    def _count_dropped(self, tenant: int, kind: int) -> None:
        self._dropped[tenant, kind] = self._dropped.get((tenant, kind), 0) + 1

    def end_round(self, to_ms: int, round_ms: int, *, is_final: bool = False) -> None:
        """Queue the report of the round that has ended at ``to_ms``."""
        records = self._take_records()
        for (tenant, kind), count in self._dropped.items():
            self.add_point(tenant, Point({DROPPED + RecordKind(kind).name.lower(): count}))
        self._number += 1
        from_ms = min(self._from_ms, to_ms - 1)  # The clock may have been set back.
        number = self._number
        span = Span(self._source, self._started_ms, number, number, from_ms, to_ms, round_ms, is_final)
        self.reports.add(encode(Report(span, self._points, records)))
        self._from_ms, self._points, self._dropped, self._step_ms = to_ms + self._step_ms, {}, {}, 0

    def _take_records(self) -> list[Record]:
        """Return the records that fit into a report. Tenants take turns, and so do the kinds of each tenant.

        Successful runs come last, because thousands of tenants may have one in the same round.
        """
        by_tenant = [_in_turns(kinds[kind] for kind in sorted(kinds)) for kinds in self._records.values()]
        self._records, self._tenant_bytes, self._record_bytes = {}, {}, 0
        taken, room = [], HISTORY_RECORD_BYTES
        for record in sorted(_in_turns(by_tenant), key=lambda each: each.kind == RecordKind.RUN):
            if _size_of(record) <= room:
                taken.append(record)
                room -= _size_of(record)
            else:
                self._count_dropped(record.tenant, record.kind)
        return taken


def _in_turns(lists: Iterable[list[Record]]) -> list[Record]:
    return [record for record in chain.from_iterable(zip_longest(*lists)) if record is not None]


def _size_of(record: Record) -> int:
    return RECORD_OVERHEAD_BYTES + len(record.body) + len(record.name) + len(record.key)
