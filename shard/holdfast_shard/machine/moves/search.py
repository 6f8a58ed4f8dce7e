"""A leader's search for stragglers that can follow their slots. It changes no replicated state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from holdfast_common.protocol import limits
from holdfast_shard.machine.move_records import ReadySlots
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import tenant_of

from .busy import busy_locks, count_names, key_of_lock, lasting_keys
from .transfer import Transfer

SEARCH_ROWS: Final = 2048
"""The rows after which each of the two parts of a search stops."""
PAUSE_AGAIN_MS: Final = 60_000
"""The time after which a slot is paused again if its last pause has delayed acquires in vain."""
TENANTS_NAMED_MAX: Final = 20
READ_AGAIN_MS: Final = 60_000
"""The time after which the search reads a large slot again."""


class StragglerSearch:
    def __init__(self, lock_table: LockTable, transfer: Transfer) -> None:
        self._lock_table = lock_table
        self._transfer = transfer
        self._last_slot = -1
        self._pause_failed_at: dict[int, int] = {}
        self._read_again_at: dict[int, int] = {}
        self._oversized: dict[int, set[int]] = {}
        """The keys of each slot that were too large for a move at its last reading."""

    def oversized_tenants(self) -> tuple[int, ...]:
        """Return some tenants whose marks stay in this group only because they are too large for a move."""
        ownership = self._lock_table.ownership
        is_drained = ownership.owned.count(1) == 1
        tenants = {
            tenant_of(key)
            for slot, keys in self._oversized.items()
            for key in keys
            if (is_drained if ownership.owned[slot] else key in ownership.stragglers.get(slot, ()))
        }
        return tuple(sorted(tenants)[:TENANTS_NAMED_MAX])

    def note_failed_pause(self, slots: Iterable[int]) -> None:
        self._pause_failed_at.update(dict.fromkeys(slots, self._lock_table.clock))

    def find(self, pause_ms: int, clock: int) -> ReadySlots:
        """Return some slots that a move would change: the group's only slot, or those of its stragglers.

        The search reads the slots in which a lock has become free. It also goes on through all others in turn, because
        a contended lock is never free until it is paused.
        """
        ownership, ready = self._lock_table.ownership, ReadySlots([], [])
        kept = set(ownership.kept_slots())
        if not kept:
            slots = [ownership.owned.index(1)] if ownership.owned.count(1) == 1 else []
        else:
            ownership.freed_slots = {slot: None for slot in ownership.freed_slots if slot in kept}
            in_turn = list(self._within_budget(sorted(kept, key=lambda slot: (slot <= self._last_slot, slot))))
            self._last_slot = in_turn[-1]
            slots = list(dict.fromkeys([*self._within_budget(ownership.freed_slots), *in_turn]))
        for slot in slots:
            ownership.freed_slots.pop(slot, None)
            if clock >= self._read_again_at.get(slot, 0):
                self._examine(slot, pause_ms, clock, ready)
        return ready

    def _within_budget(self, slots: Iterable[int]) -> Iterator[int]:
        rows_left = SEARCH_ROWS
        for slot in slots:
            yield slot
            rows_left -= count_names(self._lock_table, slot) + 1
            if rows_left <= 0:
                return

    def _examine(self, slot: int, pause_ms: int, clock: int, ready: ReadySlots) -> None:
        ownership, names = self._lock_table.ownership, count_names(self._lock_table, slot)
        if names > limits.MOVE_SCANNED_ROWS_MAX:
            return
        locks = busy_locks(self._lock_table, slot)
        busy, lasting = set(map(key_of_lock, locks)), lasting_keys(self._lock_table, locks, pause_ms, clock)
        surplus = self._transfer.surplus_keys(slot, busy)
        # A large tag is usually in use. A pause would only delay its acquires, because it stays even when it is quiet.
        oversized = surplus | self._transfer.oversized_keys(slot, busy) if busy else surplus
        if ownership.owned[slot]:
            is_free, pause_helps = not busy and not surplus, bool(busy) and not lasting and not oversized
        else:
            is_free = len(busy) + len(surplus) < len(ownership.stragglers[slot])
            pause_helps = bool(busy - lasting - oversized)
        can_pause = names <= limits.MOVE_SLOT_ROWS_MAX
        self._oversized.pop(slot, None)
        if not is_free and (oversized or not can_pause):
            self._oversized[slot], self._read_again_at[slot] = oversized, clock + READ_AGAIN_MS
        if pause_helps and can_pause and clock >= self._pause_failed_at.get(slot, -PAUSE_AGAIN_MS) + PAUSE_AGAIN_MS:
            ready.after_pause.append(slot)
        elif is_free:
            ready.now.append(slot)
