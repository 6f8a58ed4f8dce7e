"""The names that a group serves: its slots, and the stragglers (``docs/internals/locks.md``, Moving slots).

A *straggler* is a tenant's hash that has stayed in a group when its slot left. That group and the slot's owner each
have an entry for it.
"""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import hash_of
from holdfast_common.protocol.redirects import SLOT_OWNER, Redirect

HASH_BITS: Final = 32
STRAGGLER_BYTES: Final = 96
"""The estimated size of the entry for a straggler."""

Stragglers = dict[int, int]
"""The group of each straggler in one slot, by key."""


def key_of(tenant: int, name: str) -> int:
    """Return the number that stands for a tenant and a hash. All names with one key are in one group."""
    return tenant << HASH_BITS | hash_of(tenant, name)


def tenant_of(key: int) -> int:
    return key >> HASH_BITS


class Ownership:
    def __init__(self) -> None:
        self.owned = bytes(SLOTS)
        """One byte for each slot, which is 1 if this group owns the slot."""
        self.whole = self.owned
        """The same for the slots in which this group serves every name, so that it need not compute a hash."""
        self.stragglers: dict[int, Stragglers] = {}
        """The stragglers by slot. In an owned slot they are elsewhere, and in any other slot they are here. The inner
        dicts are replaced but never changed, so that a snapshot in progress can share them."""
        self.paused: dict[int, int] = {}
        """The keys whose acquires the last pause has postponed, each with its slot."""
        self.entries_by_tenant: dict[int, int] = {}
        self.freed_slots: dict[int, None] = {}
        """The slots in which a straggler may have become free. Not replicated."""

    def set_slots(self, owned: bytes) -> None:
        """Set the owned slots of a new table, after its stragglers."""
        whole = bytearray(owned)
        for slot in self.stragglers:
            whole[slot] = 0
        self.owned, self.whole = owned, bytes(whole)

    def set_slot(self, slot: int, stragglers: Stragglers, *, is_owned: bool) -> None:
        self._count(self.stragglers.pop(slot, {}), -1)
        self._count(stragglers, 1)
        if stragglers:
            self.stragglers[slot] = stragglers
        self.owned = self.owned[:slot] + bytes([is_owned]) + self.owned[slot + 1 :]
        self.whole = self.whole[:slot] + bytes([is_owned and not stragglers]) + self.whole[slot + 1 :]

    def _count(self, stragglers: Stragglers, change: int) -> None:
        entries = self.entries_by_tenant
        for key in stragglers:
            tenant = tenant_of(key)
            entries[tenant] = entries.get(tenant, 0) + change
            if not entries[tenant]:
                del entries[tenant]

    def has_name(self, tenant: int, slot: int, name: str) -> bool:
        """Return whether this group is the one that serves a name, if it serves the tenant at all."""
        stragglers = self.stragglers.get(slot)
        if stragglers is None:
            return slot < SLOTS and self.owned[slot] != 0
        return (key_of(tenant, name) in stragglers) != (self.owned[slot] != 0)

    def redirect(self, tenant: int, slot: int, name: str) -> Redirect:
        """Return where a client should ask for a name that this group does not have."""
        return hash_of(tenant, name), self.stragglers.get(slot, {}).get(key_of(tenant, name), SLOT_OWNER)

    def kept_slots(self) -> list[int]:
        """Return the slots of other groups in which this group serves stragglers."""
        return [slot for slot in self.stragglers if not self.owned[slot]]

    def count_kept(self) -> int:
        """Return the number of stragglers that this group serves."""
        return sum(len(self.stragglers[slot]) for slot in self.kept_slots())
