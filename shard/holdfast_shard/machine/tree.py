"""Which tree locks stand in each other's way (``docs/internals/locks.md``, Tree locks).

Every request for a tree lock, granted or waiting, has a number in the order of arrival. A request is granted when no
earlier one above or below its name conflicts with it. So the order is fair, and requests cannot wait for each other in
a circle. Requests for the very same name are left to its queue.

The index follows from the numbers of holds and waiters, so snapshots do not have it.
"""

from __future__ import annotations

from holdfast.protocol.names import folders_of

from .name_index import NONE, Entry, NameIndex


class _Requests:
    """Some of the requests, by name."""

    __slots__ = ("earliest", "index")

    def __init__(self) -> None:
        self.index = NameIndex()
        self.earliest: dict[str, int] = {}
        """The first request for each name. The index knows it too, but this is asked for every folder of a path."""

    def add(self, entry: Entry) -> None:
        self.index.add(entry)
        self.earliest.setdefault(entry[0], entry[1])

    def remove(self, entry: Entry) -> None:
        name = entry[0]
        self.index.remove(entry)
        following = self.index.earliest_at(name)
        if following == NONE:
            del self.earliest[name]
        else:
            self.earliest[name] = following


class Tree:
    """The tree locks of one tenant."""

    __slots__ = ("_all", "_exclusive", "_waiting", "names")

    def __init__(self) -> None:
        self.names: dict[int, str] = {}
        """Of all requests, by their numbers."""
        self._all, self._exclusive, self._waiting = _Requests(), _Requests(), _Requests()

    def blocks(self, name: str, order: int, exclusive: bool) -> bool:
        """Return whether an earlier request above or below ``name`` conflicts with this one."""
        rivals = self._all if exclusive else self._exclusive
        if rivals.index.earliest_under(name + "/") < order:
            return True
        return any(rivals.earliest.get(folder, NONE) < order for folder in folders_of(name))

    def add(self, name: str, order: int, exclusive: bool, waits: bool) -> None:
        """Note a request whose ``order`` is higher than all before."""
        self.names[order] = name
        entry = (name, order)
        self._all.add(entry)
        if exclusive:
            self._exclusive.add(entry)
        if waits:
            self._waiting.add(entry)

    def stop_waiting(self, order: int) -> None:
        """Note that a request has left its queue, with or without a grant."""
        self._waiting.remove((self.names[order], order))

    def remove(self, order: int, exclusive: bool) -> int:
        """Forget a request that does not wait. Return the number up to which later requests below its name may be free
        to go now: those that came after another request of its kind stay blocked by that one."""
        name = self.names.pop(order)
        self._all.remove((name, order))
        if exclusive:
            self._exclusive.remove((name, order))
        return (self._exclusive if exclusive else self._all).earliest.get(name, NONE)

    def awaited_above(self, name: str) -> list[str]:
        """Return the folders above ``name`` for which a request waits."""
        awaited = self._waiting.earliest
        return [folder for folder in folders_of(name) if folder in awaited] if awaited else []

    def is_awaited_below(self, name: str) -> bool:
        return self._waiting.index.earliest_under(name + "/") != NONE

    def waiting_below(self, name: str, low: int, high: int, limit: int) -> list[int]:
        """Return the first ``limit`` requests between ``low`` and ``high`` that wait for a name below ``name``."""
        return self._waiting.index.between(name + "/", low, high, limit)
