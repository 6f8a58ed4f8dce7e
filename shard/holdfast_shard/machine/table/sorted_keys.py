"""The keys of large tables in sorted order, so that a page of a list costs the same however large the table is.

The order is derived from the tables. It is not part of the replicated state, and only reads use it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Collection, Iterator
from typing import Any, Final

SMALL_SIZE: Final = 512
"""The size up to which a table is always cheap enough to sort for each page. A table gets an index at twice this size,
and loses it when it has shrunk to this size."""
_PAGE_MAX: Final = 1024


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


class Listing:
    """The (name, slot) pairs of a tenant's locks in sorted order. Reads build it in steps, in the order of slots."""

    def __init__(self) -> None:
        self.keys = SortedKeys([("", 0)])  # This key matches no lock, and keeps the set from becoming empty.
        self.missing_from = (0, "")
        """The first (slot, name) that the keys do not cover yet."""
        self.expires_at = 0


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
