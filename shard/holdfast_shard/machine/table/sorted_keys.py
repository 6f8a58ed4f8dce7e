"""The keys of large tables in sorted order, so that a page of a list costs the same however large the table is.

The order is derived from the tables. It is not part of the replicated state, and only reads use it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Collection, Iterator
from operator import attrgetter
from typing import Any, Final

SMALL_SIZE: Final = 512
"""The size up to which a table is always cheap enough to sort for each page. A table gets an index at twice this size,
and loses it when it has shrunk to this size."""
_PAGE_MAX: Final = 1024
RUN_SIZE = 4096  # not Final, so that tests can lower it in compiled code
"""The number of rows that a listing sorts in one step."""
CHANGES_MAX = 4096  # not Final either
"""The most changes that a listing keeps for its next read, which applies them all in one step."""

Position = tuple[int, str]
"""A slot and a lock name. An empty name stands for the start of the slot."""
_START_OF: Final = attrgetter("start")
_END_OF: Final = attrgetter("end")


class SortedKeys:
    """A sorted set of comparable keys. It is divided into pages, so that a change moves only a few keys."""

    __slots__ = ("_bounds", "_pages")

    def __init__(self, keys: Collection[Any]) -> None:
        ordered = sorted(keys)
        self._pages: list[list[Any]] = [
            ordered[start : start + SMALL_SIZE] for start in range(0, len(ordered), SMALL_SIZE)
        ]
        """All keys in sorted order. No page is empty."""
        self._bounds: list[Any] = [page[0] for page in self._pages]
        """For each page but the first, a key that is above all earlier pages and not above any key of this page."""

    def add(self, key: Any) -> None:
        page_index = self._find_page(key)
        page = self._pages[page_index]
        insort(page, key)
        if len(page) > _PAGE_MAX:
            self._pages[page_index : page_index + 1] = [page[:SMALL_SIZE], page[SMALL_SIZE:]]
            self._bounds.insert(page_index + 1, page[SMALL_SIZE])

    def remove(self, key: Any) -> None:
        page_index = self._find_page(key)
        page = self._pages[page_index]
        del page[bisect_left(page, key)]
        if not page:
            del self._pages[page_index]
            del self._bounds[page_index]

    def starting_at(self, lowest: Any) -> Iterator[Any]:
        for page_index in range(self._find_page(lowest), len(self._pages)):
            page = self._pages[page_index]
            yield from page[bisect_left(page, lowest) :]

    def _find_page(self, key: Any) -> int:
        return bisect_right(self._bounds, key, 1) - 1


class Run:
    """The sorted rows whose positions are above ``start`` and not above ``end``."""

    def __init__(self, start: Position, end: Position, rows: list[Any]) -> None:
        self.start = start
        self.end = end
        self.rows = rows
        self.first_size = len(rows)


class Listing:
    """A tenant's locks or holds in the order of ``rank_of``, which exists only while callers list them.

    Reads build it one run at a time, and do all the sorting. A write only notes its row, and the release of a lock
    that no read has seen cancels that note. Neither function may change its result for a row.
    """

    def __init__(self, rank_of: Callable[[Any], Any], position_of: Callable[[Any], Position]) -> None:
        self.rank_of = rank_of
        self._position_of = position_of
        self.expires_at = 0
        self.is_churning = False
        """Whether too many rows had changed when the latest list began, so that new runs would not last either."""
        self._runs: list[Run] = []
        """The runs in the order of their positions. They do not overlap, but there may be gaps."""
        self._changes: dict[Any, bool] = {}
        """The rows that have been added (True) or removed (False) since the last read, until there are too many."""

    def note_change(self, row: Any, is_added: bool) -> None:
        if len(self._changes) <= CHANGES_MAX and self._changes.pop(row, None) is None:
            self._changes[row] = is_added
            if len(self._changes) > CHANGES_MAX:
                self._runs.clear()

    def apply_changes(self, *, starts_list: bool) -> int:
        """Bring the runs up to date, and return the number of changes. Drop runs that have grown or shrunk much."""
        changes, self._changes = self._changes, {}
        if starts_list:
            self.is_churning = len(changes) > CHANGES_MAX
        if not self._runs:
            return 0
        for row, is_added in changes.items():
            position = self._position_of(row)
            index = bisect_left(self._runs, position, key=_END_OF)
            if index < len(self._runs) and self._runs[index].start < position:
                run = self._runs[index]
                first = bisect_left(run.rows, self.rank_of(row), key=self.rank_of)
                if is_added:
                    run.rows.insert(first, row)
                else:
                    del run.rows[run.rows.index(row, first)]
                if not run.first_size // 2 <= len(run.rows) <= run.first_size + RUN_SIZE:
                    del self._runs[index]
        return len(changes)

    def run_after(self, position: Position) -> Run | None:
        """Return the run that has the rows just above ``position``, if there is one."""
        index = bisect_right(self._runs, position, key=_END_OF)
        return self._runs[index] if index < len(self._runs) and self._runs[index].start <= position else None

    def add_run(self, start: Position, end: Position, rows: list[Any]) -> Run:
        """Sort the rows into a run that starts in a gap and replaces the runs that it overlaps."""
        rows.sort(key=self.rank_of)
        run = Run(start, end, rows)
        first, last = bisect_right(self._runs, start, key=_END_OF), bisect_left(self._runs, end, key=_START_OF)
        self._runs[first:last] = [run]
        return run


class KeyOrder:
    """The indexes of one kind of table, by tenant number and slot.

    Report every change of a table that has at least ``SMALL_SIZE`` keys afterwards. Smaller tables need no report,
    which keeps the usual acquire and release free of this work.
    """

    __slots__ = ("_indexes",)

    def __init__(self) -> None:
        self._indexes: dict[tuple[int, int], SortedKeys] = {}

    def on_added(self, tenant: int, slot: int, table: Collection[Any], key: Any) -> None:
        index = self._indexes.get((tenant, slot))
        if index is not None:
            index.add(key)
        elif len(table) >= 2 * SMALL_SIZE:
            self._indexes[tenant, slot] = SortedKeys(table)

    def on_removed(self, tenant: int, slot: int, table: Collection[Any], key: Any) -> None:
        if len(table) <= SMALL_SIZE:
            self._indexes.pop((tenant, slot), None)
        elif (tenant, slot) in self._indexes:
            self._indexes[tenant, slot].remove(key)

    def starting_at(self, tenant: int, slot: int, table: Collection[Any], lowest: Any) -> tuple[Iterator[Any], int]:
        """Return the table's keys from ``lowest`` upwards, and the number of keys that were scanned to find them. The
        table must not change while the iterator is in use."""
        index = self._indexes.get((tenant, slot))
        if index is not None:
            return index.starting_at(lowest), 0
        return iter(sorted([key for key in table if key >= lowest])), len(table)
