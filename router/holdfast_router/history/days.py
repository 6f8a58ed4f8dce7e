"""Turns a tenant's usage readings into days.

Readings are cumulative, so repeating one changes nothing, and losing one only moves usage to an earlier day.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from operator import add, sub
from typing import Final

from msgspec.structs import replace

from .readings import DAY_MS, Midnight, Reading, start_of_day

LATE_MS: Final = 60_000
"""The time after midnight from which a reading is late."""
KEPT_MS: Final = 400 * DAY_MS
_NO_USAGE: Final = (0, 0, 0, 0)


@dataclass(slots=True)
class Day:
    from_ms: int
    to_ms: int
    counts: tuple[int, ...] = _NO_USAGE
    flags: set[str] = field(default_factory=set)


def compute_days(
    readings: Sequence[Reading], midnights: Sequence[Midnight], created_ms: int, range_ms: range, *, is_open: bool
) -> dict[int, Day]:
    """Return the days that have usage or flags, in order and by their start.

    ``readings`` must not be empty, and must include the last one before the range, if there is one. ``is_open`` means
    that further readings will follow. The usage between two readings counts on the day of the first.
    """
    days = _Days(range_ms)
    ordered = list(_in_order(readings, created_ms))
    # The first stored reading may have had predecessors, so the midnights before it prove nothing.
    for before, after in pairwise([ordered[0], *_with_midnights(ordered[1:], midnights)]):
        days.add(before, after)
    last = ordered[-1]
    if is_open or not last.is_last:
        days.flag(last.at_ms, "open" if is_open else "gap")
    if is_open:
        days.latest.flags.add("open")
    return {start: day for start, day in sorted(days.by_start.items()) if start in range_ms and _has_content(day)}


def _has_content(day: Day) -> bool:
    # "partial" only qualifies a day's usage, so it is no reason to list an idle day.
    return any(day.counts) or bool(day.flags - {"partial"})


def _in_order(readings: Sequence[Reading], created_ms: int) -> Iterator[Reading]:
    """Yield a reading of zero at the creation, and then the others. No time falls, nor does a count in one cluster."""
    # Sort by cluster first, because the clock of a restored cluster may be behind that of the old one.
    ordered = sorted(readings, key=lambda each: (each.restored_ms, each.at_ms))
    # A tenant that is older than the restore was created in an earlier cluster, so its first interval spans a restore.
    restored_ms = ordered[0].restored_ms if ordered[0].restored_ms <= created_ms else 0
    last = Reading(min(created_ms, ordered[0].at_ms), restored_ms, _NO_USAGE)
    yield last
    for each in ordered:
        # Usage after a dip would otherwise be billed twice. Only a restore really sets the totals back.
        counts = tuple(map(max, each.counts, last.counts)) if each.restored_ms == last.restored_ms else each.counts
        last = replace(each, at_ms=max(each.at_ms, last.at_ms), counts=counts)
        yield last


def _with_midnights(readings: Sequence[Reading], midnights: Sequence[Midnight]) -> Iterator[Reading]:
    """Insert the readings that the courier did not store because they were unchanged."""
    for before, after in pairwise(readings):
        yield before
        first = bisect_left(midnights, start_of_day(before.at_ms) + DAY_MS, key=lambda each: each.at_ms)
        for each in midnights[first : bisect_left(midnights, after.at_ms, key=lambda each: each.at_ms)]:
            if each.restored_ms == before.restored_ms:
                yield replace(before, at_ms=each.at_ms, is_partial=each.is_partial)
    yield readings[-1]


class _Days:
    def __init__(self, range_ms: range) -> None:
        self._range_ms = range_ms
        self.by_start: dict[int, Day] = {}
        self.latest = Day(0, 0)
        """The day on which the last interval has counted."""

    def add(self, before: Reading, after: Reading) -> None:
        """Count the interval between two readings. After a restore, only the usage beyond the old totals is new."""
        used = [max(count, 0) for count in map(sub, after.counts, before.counts)]
        day = self.latest = self._day_of(before.at_ms)
        day.to_ms, day.counts = after.at_ms, tuple(map(add, day.counts, used))
        if before.is_partial or after.is_partial:
            day.flags.add("partial")
        # If the reading at midnight is missing, the usage may belong to any day in between. Idle days are known.
        if any(used) and after.at_ms > start_of_day(before.at_ms) + DAY_MS + LATE_MS:
            self._flag_gap(before.at_ms, after.at_ms)
        if before.restored_ms != after.restored_ms:
            day.flags.add("restored")
            self.flag(min(after.restored_ms, after.at_ms), "restored")

    def _flag_gap(self, from_ms: int, to_ms: int) -> None:
        """Flag every day between two readings, so that an unknown day does not look like an idle one."""
        self.flag(from_ms, "gap")
        self.flag(to_ms, "gap")
        first_ms = max(start_of_day(from_ms), self._range_ms.start, start_of_day(to_ms) - KEPT_MS)
        for start_ms in range(first_ms, min(start_of_day(to_ms), self._range_ms.stop), DAY_MS):
            self.flag(start_ms, "gap")

    def flag(self, at_ms: int, flag: str) -> None:
        self._day_of(at_ms).flags.add(flag)

    def _day_of(self, at_ms: int) -> Day:
        return self.by_start.setdefault(start_of_day(at_ms), Day(at_ms, at_ms))
