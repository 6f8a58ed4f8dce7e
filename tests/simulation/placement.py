"""The checks' own record of the group that serves each name of a pool."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import hash_of


class Key(NamedTuple):
    """The unit of ownership: all names of a tenant with one hash."""

    tenant: int
    hashed: int

    @classmethod
    def of(cls, tenant: int, name: str) -> Key:
        return cls(tenant, hash_of(tenant, name))

    @property
    def slot(self) -> int:
        return self.hashed % SLOTS


class Export(NamedTuple):
    move: int = 0
    source: int = 0
    slots: frozenset[int] = frozenset()
    kept: frozenset[Key] = frozenset()
    """The keys of these slots that the source still serves."""


NO_EXPORT = Export()


class Placement:
    """A name belongs to the source of its move until the target has imported it, but no group serves it meanwhile."""

    def __init__(self, owners: list[int]) -> None:
        self.owners = owners
        """The group of each slot."""
        self.stragglers: dict[Key, int] = {}
        """The group of each key that is not in the group of its slot."""
        self.in_transit = NO_EXPORT
        self.exports: Counter[int] = Counter()
        """The number of exports of each slot."""

    def group_of(self, key: Key) -> int:
        return self.stragglers.get(key) or self.owners[key.slot]

    def is_moving(self, key: Key) -> bool:
        export = self.in_transit
        return key.slot in export.slots and self.group_of(key) == export.source and key not in export.kept

    def serves(self, group: int, key: Key) -> bool:
        return self.group_of(key) == group and not self.is_moving(key)

    def slots_of(self, group: int) -> set[int]:
        gone = self.in_transit.slots if group == self.in_transit.source else frozenset()
        return {slot for slot, owner in enumerate(self.owners) if owner == group} - gone

    def entries_of(self, group: int, slots: Collection[int]) -> dict[Key, int]:
        """Return the stragglers that a group must record: those that it serves, and those of its ``slots``."""
        kept = self.in_transit.kept if group == self.in_transit.source else ()
        known = {key: at for key, at in self.stragglers.items() if key.slot in slots or self.serves(group, key)}
        return known | dict.fromkeys(kept, group)

    def export(self, export: Export) -> None:
        self.in_transit = export
        self.exports.update(export.slots)

    def deliver(self, target: int) -> None:
        """Give the names in transit to the group that has imported them."""
        export, self.in_transit = self.in_transit, NO_EXPORT
        self.stragglers = {
            key: at
            for key, at in self.stragglers.items()
            if key.slot not in export.slots or at not in (export.source, target)
        } | dict.fromkeys(sorted(export.kept), export.source)
        for slot in export.slots:
            self.owners[slot] = target
