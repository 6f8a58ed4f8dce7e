"""Which tree locks stand in each other's way (``docs/locks.md``, Tree locks).

Every request for a tree lock, granted or waiting, has a number in the order of arrival, and is noted in all folders
above its name: these notes are the intention modes of Gray et al. (1975). A request is granted when no earlier one
conflicts with it. So the order is fair, and requests cannot wait for each other in a circle. Requests for the very same
name are left to its queue.

The index follows from the numbers of holds and waiters, so snapshots do not have it.
"""

from __future__ import annotations

from bisect import bisect_left

from holdfast.protocol.names import folders_of


class _Requests:
    """Numbers of requests, earliest first."""

    __slots__ = ("all", "exclusive")

    def __init__(self) -> None:
        self.all: list[int] = []
        self.exclusive: list[int] = []

    def add(self, order: int, exclusive: bool) -> None:
        self.all.append(order)
        if exclusive:
            self.exclusive.append(order)

    def remove(self, order: int, exclusive: bool) -> None:
        del self.all[bisect_left(self.all, order)]
        if exclusive:
            del self.exclusive[bisect_left(self.exclusive, order)]

    def block(self, order: int, exclusive: bool) -> bool:
        rivals = self.all if exclusive else self.exclusive
        return bool(rivals) and rivals[0] < order


class Tree:
    """The tree locks of one tenant."""

    __slots__ = ("_at", "_below", "_names")

    def __init__(self) -> None:
        self._at: dict[str, _Requests] = {}
        self._below: dict[str, _Requests] = {}
        self._names: dict[int, str] = {}

    def blocks(self, name: str, order: int, exclusive: bool) -> bool:
        """Whether an earlier request above or below ``name`` conflicts with this one."""
        if name in self._below and self._below[name].block(order, exclusive):
            return True
        return any(folder in self._at and self._at[folder].block(order, exclusive) for folder in folders_of(name))

    def add(self, name: str, order: int, exclusive: bool) -> None:
        """``order`` is higher than all before."""
        self._names[order] = name
        _add(self._at, name, order, exclusive)
        for folder in folders_of(name):
            _add(self._below, folder, order, exclusive)

    def remove(self, name: str, order: int, exclusive: bool) -> list[str]:
        """Returns the names whose waiters may be free to go now."""
        folders = folders_of(name)
        freed = [folder for folder in folders if folder in self._at]
        alike = self._at[name].exclusive if exclusive else self._at[name].all
        if alike[0] == order and name in self._below:
            # Those that came after the next request of its kind stay blocked by that one.
            below = self._below[name].all
            end = bisect_left(below, alike[1]) if len(alike) > 1 else len(below)
            freed += [self._names[later] for later in below[bisect_left(below, order) : end]]
        del self._names[order]
        _remove(self._at, name, order, exclusive)
        for folder in folders:
            _remove(self._below, folder, order, exclusive)
        return freed


def _add(index: dict[str, _Requests], name: str, order: int, exclusive: bool) -> None:
    if name not in index:
        index[name] = _Requests()
    index[name].add(order, exclusive)


def _remove(index: dict[str, _Requests], name: str, order: int, exclusive: bool) -> None:
    index[name].remove(order, exclusive)
    if not index[name].all:
        del index[name]
