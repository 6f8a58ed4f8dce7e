"""The indexes of a tenant's jobs and queues, which let reads find them among any number of other names.

They are derived from the marks, and are not part of the replicated state.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar

from .sorted_keys import SMALL_SIZE, KeyOrder

T = TypeVar("T")


def queue_of(name: str) -> str:
    """Return the queue of an offered name, which is the name up to its last separator."""
    return name[: max(name.rfind("/"), name.rfind(":")) + 1]


class SortedTable(Generic[T]):
    """A dict by name that can be read in order from any position."""

    __slots__ = ("_order", "rows")

    def __init__(self) -> None:
        self.rows: dict[str, T] = {}
        self._order = KeyOrder()

    def add(self, name: str, row: T) -> None:
        self.rows[name] = row
        if len(self.rows) > SMALL_SIZE:
            self._order.on_added(0, 0, self.rows, name)

    def remove(self, name: str) -> None:
        del self.rows[name]
        self._order.on_removed(0, 0, self.rows, name)

    def under(self, prefix: str, after: str) -> Iterator[tuple[str, T]]:
        """Yield the names that begin with ``prefix`` and follow ``after``, with their rows."""
        for name in self._order.starting_at(0, 0, self.rows, max(prefix, after))[0]:
            if not name.startswith(prefix):
                return
            if name != after:
                yield name, self.rows[name]


class QueueSize:
    __slots__ = ("available", "offered")

    def __init__(self) -> None:
        self.offered = self.available = 0


class RecipeIndex(Generic[T]):
    """The indexes of one tenant. ``T`` is the type of a mark."""

    __slots__ = ("jobs", "lapsed", "queues", "taken")

    def __init__(self) -> None:
        self.jobs: SortedTable[T] = SortedTable()
        """The window mark or lapsed mark of each job."""
        self.lapsed: list[tuple[int, str]] = []
        """The expiry time and name of each lapsed mark, in sorted order."""
        self.queues: SortedTable[QueueSize] = SortedTable()
        self.taken: dict[T, QueueSize] = {}
        """The offers that claims cannot get now, each with its queue."""

    def add_offer(self, offer: T, name: str) -> None:
        """Count a new offer, which is not available yet."""
        queue = queue_of(name)
        size = self.queues.rows.get(queue)
        if size is None:
            size = QueueSize()
            self.queues.add(queue, size)
        size.offered += 1
        self.taken[offer] = size

    def remove_offer(self, offer: T, name: str) -> None:
        """Stop counting an offer that is not available."""
        size = self.taken.pop(offer)
        size.offered -= 1
        if not size.offered:
            self.queues.remove(queue_of(name))

    def note_available(self, offer: T) -> None:
        self.taken.pop(offer).available += 1

    def note_taken(self, offer: T, name: str) -> None:
        size = self.taken[offer] = self.queues.rows[queue_of(name)]
        size.available -= 1
