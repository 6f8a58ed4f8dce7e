"""Which tree locks stand in each other's way (``docs/locks.md``, Tree locks).

Every request for a tree lock, granted or waiting, has a number in the order of arrival, and is noted in all folders
above its name: these notes are the intention modes of Gray et al. (1975). A request is granted when no earlier one
conflicts with it. So the order is fair, and requests cannot wait for each other in a circle. Requests for the very same
name are left to its queue.

The index follows from the numbers of holds and waiters, so snapshots do not have it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from typing import Final

from holdfast.protocol.names import folders_of

_NONE: Final = 1 << 62
"""Later than every request."""


class _Requests:
    """Numbers of requests, earliest first. Those that have ended stay until they are half of the list: to remove each
    at once would cost as much as the folder has locks."""

    __slots__ = ("count", "head", "orders")

    def __init__(self) -> None:
        self.orders: list[int] = []
        self.head = 0
        """Position of the first that has not ended."""
        self.count = 0


class _Index:
    """Requests by the name or folder at which they are noted."""

    __slots__ = ("_living", "_requests")

    def __init__(self, living: Container[int]) -> None:
        self._living = living
        self._requests: dict[str, _Requests] = {}

    def first(self, name: str) -> int:
        requests = self._requests.get(name)
        return _NONE if requests is None else requests.orders[requests.head]

    def between(self, name: str, low: int, high: int) -> list[int]:
        orders = self._requests[name].orders if name in self._requests else []
        part = orders[bisect_left(orders, low) : bisect_left(orders, high)]
        return [order for order in part if order in self._living]

    def add(self, name: str, order: int) -> None:
        requests = self._requests.get(name)
        if requests is None:
            requests = self._requests[name] = _Requests()
        requests.orders.append(order)
        requests.count += 1

    def note_end(self, name: str) -> None:
        """One of its requests is no longer among the living."""
        requests = self._requests[name]
        requests.count -= 1
        if not requests.count:
            del self._requests[name]
        elif requests.count * 2 < len(requests.orders):
            requests.orders, requests.head = [order for order in requests.orders if order in self._living], 0
        else:
            while requests.orders[requests.head] not in self._living:
                requests.head += 1


class Tree:
    """The tree locks of one tenant."""

    __slots__ = ("_at", "_below", "_exclusive_at", "_exclusive_below", "names")

    def __init__(self) -> None:
        self.names: dict[int, str] = {}
        """Of all requests, by their numbers."""
        self._at, self._exclusive_at = _Index(self.names), _Index(self.names)
        self._below, self._exclusive_below = _Index(self.names), _Index(self.names)

    def blocks(self, name: str, order: int, exclusive: bool) -> bool:
        """Whether an earlier request above or below ``name`` conflicts with this one."""
        at, below = (self._at, self._below) if exclusive else (self._exclusive_at, self._exclusive_below)
        return below.first(name) < order or any(at.first(folder) < order for folder in folders_of(name))

    def add(self, name: str, order: int, exclusive: bool) -> None:
        """``order`` is higher than all before."""
        self.names[order] = name
        for index, place in self._notes(name, folders_of(name), exclusive):
            index.add(place, order)

    def remove(self, order: int, exclusive: bool) -> list[str]:
        """Returns the names whose waiters may be free to go now."""
        name = self.names.pop(order)
        folders = folders_of(name)
        for index, place in self._notes(name, folders, exclusive):
            index.note_end(place)
        # Those that came after another request of its kind stay blocked by that one.
        other = (self._exclusive_at if exclusive else self._at).first(name)
        return folders + [self.names[later] for later in self._below.between(name, order, other)]

    def _notes(self, name: str, folders: list[str], exclusive: bool) -> list[tuple[_Index, str]]:
        notes = [(self._at, name), *[(self._below, folder) for folder in folders]]
        if exclusive:
            notes += [(self._exclusive_at, name), *[(self._exclusive_below, folder) for folder in folders]]
        return notes
