"""Timers on the group clock: what runs out, and when.

Each tenant has its own timers, so that the deadlines of one tenant never queue behind those of another. No step costs
more than sorting one bucket, however many items are timed or due.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Final

Key = tuple[int, int, int, int, int, str]
"""(due, kind, tenant, …): unique among timed items and made of state alone, so that every replica, restored or not,
takes them in one order. It never falls while an item is timed."""

NEVER: Final = 1 << 62
BUCKET_FULL: Final = 256
"""A bucket of this size takes no item that is due later than all of its own."""
BUCKET_MAX: Final = 2048
"""A bucket of this size is sorted and divided."""
SCANNED_MAX: Final = 64
"""The first bucket is read for every deadline that passes, so it is divided into buckets of this size."""

_key_of: Final = itemgetter(0)


class Timed:
    """A base class, because compiled code looks up the attributes of a protocol by name."""

    __slots__ = ("bucket",)

    bucket: Bucket | None
    """Belongs to :class:`Timers`; None when the item is not timed."""

    @abstractmethod
    def due_key(self) -> Key: ...


class Bucket:
    """The items whose keys lie between ``bound`` and the bound of the next bucket, in no order."""

    __slots__ = ("bound", "first_due", "items", "last_due", "shrink_at")

    def __init__(self, bound: Key) -> None:
        self.bound = bound
        self.first_due = self.last_due = bound[0]
        self.items: dict[Timed, None] = {}
        self.shrink_at = 0
        """A dict keeps the memory that it once needed, so it is copied when only this many items are left."""


class Timers(Timed):
    """Items in the order of their keys, in buckets that are sorted only when they are divided or reached.

    Adding and discarding an item usually take one dict operation each. How the items are divided into buckets differs
    between replicas, and never changes what is taken when."""

    __slots__ = ("_bounds", "_buckets", "_group", "_number", "_soonest", "quiet_until")

    def __init__(self, group: Timers | None = None, number: int = 0) -> None:
        """The timers of the tenant ``number`` are themselves an item of the timers of their ``group``."""
        self._group = group
        self._number = number
        self.bucket = None
        self.quiet_until = NEVER
        """Nothing is due before."""
        self._buckets = [Bucket(_before(-1))]
        self._bounds = [self._buckets[0].bound]
        """The lower bound of each bucket. The first bucket also takes the keys below its bound."""
        self._soonest: Timed | None = None
        """The first item, as long as it is timed and due at ``quiet_until``."""

    def due_key(self) -> Key:
        return (self.quiet_until, 0, self._number, 0, 0, "")

    def add(self, item: Timed, due: int) -> None:
        """Time an item that is not timed yet. ``due`` is the first field of its key."""
        at = len(self._buckets) - 1
        if at and due <= self._buckets[at].first_due:
            at = bisect_right(self._bounds, item.due_key(), 1) - 1
        bucket = self._buckets[at]
        size = len(bucket.items)
        if size >= BUCKET_FULL:
            bucket.shrink_at = size >> 2
            if due > bucket.last_due:
                bucket, size = Bucket(_before(due)), 0
                self._buckets.insert(at + 1, bucket)
                self._bounds.insert(at + 1, bucket.bound)
        bucket.items[item] = None
        item.bucket = bucket
        if due > bucket.last_due:
            bucket.last_due = due
        if size >= BUCKET_MAX:
            self._divide(at, BUCKET_FULL)
        if due < self.quiet_until:
            self._note_soonest(item, due)

    def discard(self, item: Timed) -> None:
        """Stop timing an item, if it is timed."""
        bucket = item.bucket
        if bucket is None:
            return
        item.bucket = None
        del bucket.items[item]
        size = len(bucket.items)
        if size > bucket.shrink_at:
            return
        if not size and len(self._buckets) > 1:
            at = 0 if self._buckets[0] is bucket else bisect_left(self._bounds, bucket.bound, 1)
            del self._buckets[at]
            del self._bounds[at]
        elif bucket.shrink_at:
            bucket.items = dict.fromkeys(list(bucket.items))
            bucket.shrink_at = size >> 2

    def postpone(self, item: Timed, due: int) -> None:
        """Move an item whose deadline has risen to ``due``. Without this call it is moved when its old deadline is
        reached, which only suits items that cannot reach it in large numbers."""
        self.discard(item)
        self.add(item, due)

    def next_due(self) -> int | None:
        """Return the earliest deadline, or None if nothing runs out."""
        soonest = self._soonest
        if soonest is None or soonest.bucket is None or soonest.due_key()[0] != self.quiet_until:
            self.take(-1, 0)
        return self.quiet_until if self.quiet_until < NEVER else None

    def has_due(self, clock: int) -> bool:
        """Return whether an item is due at ``clock``."""
        if self.quiet_until <= clock:
            self.next_due()
        return self.quiet_until <= clock

    def take(self, clock: int, limit: int) -> list[tuple[Key, Timed]]:
        """Remove and return up to ``limit`` items that are due at ``clock``, in the order of their keys."""
        taken: list[tuple[Key, Timed]] = []
        while self._buckets[0].items:
            for row in self._divide(0, SCANNED_MAX):
                due = row[0][0]
                if due > clock or len(taken) >= limit:
                    self._note_soonest(row[1], due)
                    return taken
                self.discard(row[1])
                taken.append(row)
        self._note_soonest(None, NEVER)
        return taken

    def _note_soonest(self, item: Timed | None, due: int) -> None:
        self._soonest = item
        if due == self.quiet_until:
            return
        self.quiet_until = due
        if self._group is not None:
            self._group.discard(self)
            if due < NEVER:
                self._group.add(self, due)

    def _divide(self, at: int, size: int) -> list[tuple[Key, Timed]]:
        """Divide a bucket into buckets of ``size`` items, and return the first one's items in order. Items whose keys
        have risen beyond the bucket move to where they belong."""
        old = self._buckets[at]
        rows = [(item.due_key(), item) for item in old.items]
        rows.sort(key=_key_of)
        end = len(rows) if at + 1 == len(self._bounds) else bisect_left(rows, self._bounds[at + 1], key=_key_of)
        if end == len(rows) <= size:
            return rows
        buckets = [_bucket_of(rows[begin : min(begin + size, end)]) for begin in range(0, end, size)]
        self._buckets[at : at + 1] = buckets
        self._bounds[at : at + 1] = [bucket.bound for bucket in buckets]
        for key, item in rows[end:]:
            self.add(item, key[0])
        return rows[: min(size, end)]


class GroupTimers(Timers):
    """The timers of all tenants. Its items are the :class:`Timers` of each."""

    __slots__ = ()

    def next_due(self) -> int | None:
        while True:
            due, first = super().next_due(), self._soonest
            # What a tenant has discarded since may have been its earliest item.
            if not isinstance(first, Timers) or first.next_due() == due:
                return due

    def take_of_all(self, clock: int, limit: int) -> list[Timed]:
        """Remove and return items that are due at ``clock``, in the order of their keys. The tenants that have any
        share ``limit`` equally, and each gets at least one."""
        tenants = self._with_due(clock)
        rows: list[tuple[Key, Timed]] = []
        for each in tenants:
            rows += each.take(clock, max(limit // len(tenants), 1))
        rows.sort(key=_key_of)
        return [item for _, item in rows]

    def tenants_with_due(self, clock: int) -> list[int]:
        """Return the numbers of the tenants that have an item that is due at ``clock``."""
        return [timers._number for timers in self._with_due(clock)]

    def _with_due(self, clock: int) -> list[Timers]:
        found: list[Timers] = []
        for key, timers in self.take(clock, NEVER):
            assert isinstance(timers, Timers)
            self.add(timers, key[0])
            if timers.has_due(clock):
                found.append(timers)
        return found


def _before(due: int) -> Key:
    """Return a bound below the keys of all items that are due at ``due``."""
    return (due, -1, 0, 0, 0, "")


def _bucket_of(rows: list[tuple[Key, Timed]]) -> Bucket:
    bucket = Bucket(rows[0][0])
    bucket.last_due, bucket.shrink_at = rows[-1][0][0], len(rows) >> 2
    for _, item in rows:
        bucket.items[item] = None
        item.bucket = bucket
    return bucket
