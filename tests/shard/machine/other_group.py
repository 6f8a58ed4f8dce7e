"""The group to which the machine of the lockstep test exports. It serves no client, and only gives names back."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_common.protocol.limits import REQUEST_ID_MS, SLOTS
from holdfast_shard.machine.move_records import (
    ImportNames,
    ImportSlots,
    MovedCounter,
    MovedDeletion,
    MovedRequest,
    MovedRow,
)
from holdfast_shard.machine.table.ownership import key_of
from tests.shard.machine.reference_moves import OTHER_GROUP

MACHINE = 1


class OtherGroup:
    def __init__(self) -> None:
        self.exports: list[tuple[ImportSlots, int]] = []
        """The exports with the rows that have not returned yet, each with its time on the machine's clock."""
        self.deleted: set[int] = set()
        """The tenants of whose deletion this group knows. It learns of that only from an export."""
        self._slots: set[int] = set()
        self._stragglers: set[int] = set()

    def has(self, slot: int, key: int) -> bool:
        return (slot in self._slots) != (key in self._stragglers)

    def take(self, export: ImportSlots, clock: int) -> None:
        self.exports.append((export, clock))
        self.deleted.update(row.tenant for row in export.rows if isinstance(row, MovedDeletion))
        self._slots.update(export.slots)
        if isinstance(export, ImportNames):
            groups = {key: group for keys in export.left_behind.values() for key, group in keys.items()}
            self._stragglers.difference_update(groups, *export.followers.values())
            self._stragglers.update(key for key, group in groups.items() if group == MACHINE)

    def return_slots(self, number: int, ahead: int) -> ImportSlots:
        """Give back the oldest export, after issuing ``ahead`` tokens."""
        export, _ = self.exports.pop(0)
        self._slots.difference_update(export.slots)
        return _ahead_by(replace(export, move=number), ahead)

    def return_names(self, number: int, ahead: int, staying: set[int], clock: int) -> ImportSlots:
        """Give back all slots and stragglers, except the keys in ``staying``, after issuing ``ahead`` tokens."""
        staying = {key for key in staying if self.has(key % SLOTS, key)}
        left_behind: dict[int, dict[int, int]] = {slot: {} for slot in self._slots}
        followers: dict[int, list[int]] = {}
        for key in sorted(self._stragglers | staying):
            if key % SLOTS in left_behind:
                left_behind[key % SLOTS][key] = OTHER_GROUP if key in staying else MACHINE
            elif key not in staying:
                followers.setdefault(key % SLOTS, []).append(key)
        self._slots, self._stragglers = set(), staying
        rows = [row for export, since in self.exports for row in _aged(export, clock - since) if self._leaves(row)]
        rows.sort(key=lambda row: not isinstance(row, MovedDeletion))  # An export begins with its deletions.
        stamp = max((export.stamp for export, _ in self.exports), default=0)
        remaining = ((each, [row for row in each.rows if not self._leaves(row)], at) for each, at in self.exports)
        self.exports = [(replace(export, rows=tuple(kept)), since) for export, kept, since in remaining if kept]
        step = ImportNames(number, (*left_behind, *followers), tuple(rows), stamp, source=OTHER_GROUP, target=MACHINE)
        return _ahead_by(replace(step, left_behind=left_behind, followers=followers), ahead)

    def _leaves(self, row: MovedRow) -> bool:
        is_nameless = isinstance(row, MovedCounter | MovedDeletion | MovedRequest)
        return is_nameless or key_of(row.tenant, row.name) not in self._stragglers


def _aged(export: ImportSlots, elapsed_ms: int) -> list[MovedRow]:
    """Return the rows, with the request ids of a splitting move as old as the copies that the machine may have kept."""
    if not isinstance(export, ImportNames):
        return list(export.rows)
    return [
        replace(row, age_ms=row.age_ms + elapsed_ms) if isinstance(row, MovedRequest) else row
        for row in export.rows
        if not isinstance(row, MovedRequest) or row.age_ms + elapsed_ms < REQUEST_ID_MS
    ]


def _ahead_by(step: ImportSlots, ahead: int) -> ImportSlots:
    rows = [
        replace(row, last_token=row.last_token + ahead) if isinstance(row, MovedCounter) else row for row in step.rows
    ]
    return replace(step, rows=tuple(rows), stamp=step.stamp + ahead // 1000)
