"""Finds the marks and Redis keys of each slot in a backup, whichever snapshot they are in.

The snapshots of a running cluster contain each slot exactly once. Those from data directories or an earlier backup are
from different times, so a slot that has moved may be in several of them, only in an export, or in none. Memory does not
grow with the number of rows, except for the one slot whose versions are being merged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from math import inf
from typing import Final

from holdfast.protocol.frames import decoder
from holdfast.protocol.levels import CLIENTS_PER_SECOND_BITS, DELEGATING, TOKENS_PER_SECOND_BITS
from holdfast.protocol.limits import SLOTS
from holdfast_shard.machine.snapshots.format import (
    HISTORY,
    LOCKS,
    MOVES,
    GlobalsRow,
    HoldRow,
    LockRow,
    MarkRow,
    TenantRow,
)
from holdfast_shard.machine.snapshots.writer import CHUNK_ROWS
from holdfast_shard.machine.table.rows import OFFER

from ..machine import META_GROUP
from ..machine.move_records import MovedKey, MovedMark, MoveState, decode_import
from .decoding import decode_locks, decode_piece, decoding, read_globals
from .file import Backup, Part
from .keys import live_keys, recency, revoked

_decode_moves: Final = decoder(MoveState)


class Survey:
    """The facts about one snapshot of a lock group, and the places of its chunks in the backup."""

    def __init__(self, backup: Backup, part: Part) -> None:
        self.part = part
        found = read_globals(backup, part)
        self.head, self.clock = found.head, found.clock
        self.tenants: dict[int, TenantRow] = {row.quota_share.tenant: row for row in found.tenants}
        self.stamp = _stamp_of(found)
        """The timestamp that corresponds to the group's highest fencing token or client number, or to the nodes' time
        at its last entry if that is later."""
        self.locks: dict[int, list[int]] = {}
        """The offsets of the chunks with the rows of each slot."""
        self.history: dict[int, int] = {}
        """The offset of the chunk with each tenant's history."""
        self.moves = MoveState()
        for offset, chunk in backup.located_chunks(part):
            kind, number, rows = decode_piece(chunk)
            if kind == LOCKS:
                self.locks.setdefault(number, []).append(offset)
            elif kind == HISTORY:
                self.history[number] = offset
            elif kind == MOVES:
                self.moves = _decode_moves(rows)

    def provides(self, slots: Iterable[int]) -> list[int]:
        """Return those of the slots for which the backup contains this snapshot."""
        return sorted(set(slots).intersection(self.part.slots) if self.part.slots else slots)


def _stamp_of(found: GlobalsRow) -> int:
    stamp = found.head.stamp
    if stamp and found.head.level >= DELEGATING:
        # Only a new leader writes a timestamp, so the last one may be months old.
        stamp += (found.clock - found.head.lifted_ms) // 1000
    for row in found.tenants:
        stamp = max(stamp, row.last_token >> TOKENS_PER_SECOND_BITS, row.last_client >> CLIENTS_PER_SECOND_BITS)
    return stamp


@dataclass(eq=False, slots=True)
class _Source:
    """The slots that a snapshot owns, or those in its last export."""

    survey: Survey
    last_orders: Counter[int]
    """The highest position of an offer of each tenant."""
    exported: list[MovedMark | MovedKey] | None = None


class Contents:
    """The lock groups in a backup. ``owners`` is the slot table of its meta group, which may disagree with them.

    The constructor and the iterators raise :class:`BackupUnusable`.
    """

    def __init__(self, backup: Backup, owners: Sequence[int]) -> None:
        self._backup = backup
        self._owners = owners
        self.surveys: dict[Part, Survey] = {}
        self._sources: list[list[_Source]] = [[] for _ in range(SLOTS)]
        for part in (*backup.parts.values(), *backup.supplements):
            if part.group != META_GROUP:
                with decoding(backup, part.group):
                    self._add_snapshot(Survey(backup, part))
        for survey in self.surveys.values():
            with decoding(backup, survey.part.group):
                self._add_export(survey)

    def _add_snapshot(self, survey: Survey) -> None:
        self.surveys[survey.part] = survey
        source = _Source(survey, Counter({number: row.last_order for number, row in survey.tenants.items()}))
        for slot in survey.provides(compress(range(SLOTS), survey.head.owned)):
            self._sources[slot].append(source)

    def _add_export(self, survey: Survey) -> None:
        if not survey.moves.exported:
            return
        export = decode_import(survey.moves.exported)
        rows = [row for row in export.rows if isinstance(row, MovedMark | MovedKey)]
        source = _Source(survey, Counter(dict.fromkeys((row.tenant for row in rows), len(rows))), rows)
        for slot in survey.provides(export.slots):
            if not self.has_arrived(slot, export.move):
                self._sources[slot].append(source)

    def has_arrived(self, slot: int, move: int) -> bool:
        """Return whether a snapshot owns the slot after this move. Its marks are then newer than those of the export,
        which a group keeps until its next one."""
        return any(each.exported is None and each.survey.moves.last.move >= move for each in self._sources[slot])

    @property
    def missing(self) -> list[int]:
        """The slots that are neither in a snapshot nor in an export that the slot table does not show yet."""

        def is_current(source: _Source, slot: int) -> bool:
            return source.exported is None or source.survey.part.group == self._owners[slot]

        return [slot for slot in range(SLOTS) if not any(is_current(each, slot) for each in self._sources[slot])]

    def parts_with(self, slot: int) -> list[Part]:
        return list(dict.fromkeys(source.survey.part for source in self._sources[slot]))

    def survey_of(self, group: int) -> Survey | None:
        """Return the survey of the group's own snapshot, or None if the backup lacks it."""
        part = self._backup.parts.get(group)
        return None if part is None else self.surveys[part]

    def history_of(self, group: int) -> Iterator[tuple[int, bytes]]:
        """Yield the number and the chunk of each tenant that has a history in the group."""
        survey = self.survey_of(group)
        for tenant, offset in survey.history.items() if survey else ():
            yield tenant, self._backup.chunk_at(offset)

    def marks_of(self, group: int) -> GroupMarks:
        """Return the marks and keys in the slots that the table gives to ``group``."""
        slots = {slot: self._sources[slot] for slot, owner in enumerate(self._owners) if owner == group}
        return GroupMarks(self._backup, self.survey_of(group), slots)


class GroupMarks:
    """The marks and keys that belong to one group, with times on that group's clock.

    The offers from the group's own snapshot keep their positions, and those from elsewhere follow.
    """

    def __init__(self, backup: Backup, own: Survey | None, slots: dict[int, list[_Source]]) -> None:
        self._backup = backup
        self._slots = slots
        self.clock = own.clock if own else 0
        self.last_orders: Counter[int] = Counter()
        """The highest position of an offer of each tenant."""
        self._orders_before: dict[_Source, Counter[int]] = {}
        sources = dict.fromkeys(source for each in slots.values() for source in each)
        for source in sorted(sources, key=lambda each: (each.survey is not own, each.exported is not None)):
            self._orders_before[source] = self.last_orders
            self.last_orders = self.last_orders + source.last_orders

    def __iter__(self) -> Iterator[tuple[int, list[LockRow]]]:
        """Yield a slot and some of its rows that have marks or a key, without anything that belongs to a client."""
        for slot, sources in self._slots.items():
            batches = (rows for source in sources for rows in self._rows(source, slot))
            for rows in batches if len(sources) == 1 else _merged(batches):
                yield slot, rows

    def _rows(self, source: _Source, slot: int) -> Iterator[list[LockRow]]:
        before = self._orders_before[source]
        if source.exported is not None:
            yield from _merged([self._exported(source.exported, slot, before)])
            return
        later_ms = self.clock - source.survey.clock
        for offset in source.survey.locks.get(slot, ()):
            with decoding(self._backup, source.survey.part.group):
                found = decode_locks(decode_piece(self._backup.chunk_at(offset))[2])
            rows = []
            for row in found:
                keys = self._revoked_keys(row, slot, source) if row.holders else []
                if keys or row.marks:
                    rows.append(_kept_row(row.tenant, row.name, row.marks, keys))
            if later_ms or before:
                _shift(rows, later_ms, before)
            yield rows

    def _revoked_keys(self, row: LockRow, slot: int, source: _Source) -> list[HoldRow]:
        return [revoked(key, self.clock) for key in live_keys(row, slot, source.survey.clock)]

    def _exported(self, moved: list[MovedMark | MovedKey], slot: int, before: Counter[int]) -> list[LockRow]:
        rows = []
        for position, row in enumerate(moved, start=1):
            if row.slot != slot:
                continue
            if isinstance(row, MovedKey):
                rows.append(_kept_row(row.tenant, row.name, (), [revoked(row, self.clock)]))
            else:
                until = self.clock + row.remaining_ms if row.remaining_ms else 0
                order = before[row.tenant] + position if row.kind == OFFER else 0
                rows.append(_kept_row(row.tenant, row.name, (MarkRow(row.kind, row.value, until, order),), []))
        return rows


def _kept_row(tenant: int, name: str, marks: tuple[MarkRow, ...], keys: list[HoldRow]) -> LockRow:
    """Return the row of a lock that has nothing but marks and at most one key."""
    return LockRow(tenant, name, 0, 0, keys, [], marks)


def _shift(rows: list[LockRow], later_ms: int, orders_before: Counter[int]) -> None:
    """Convert the marks of another group to this group's clock and queue of offers. 0 means none in both fields."""
    for row in rows:
        for mark in row.marks:
            if mark.until:
                mark.until = max(mark.until + later_ms, 1)
            if mark.order:
                mark.order += orders_before[row.tenant]


def rank(mark: MarkRow) -> tuple[int, float]:
    """Return the key by which two versions of a mark are compared. The higher value rejects more, so it is safer."""
    return mark.value, mark.until or inf


def _merged(batches: Iterable[list[LockRow]]) -> Iterator[list[LockRow]]:
    """Yield one row for each name, with the higher version of each of its marks and the latest version of its key."""
    names: dict[tuple[int, str], dict[int, MarkRow]] = {}
    keys: dict[tuple[int, str], list[HoldRow]] = {}
    for rows in batches:
        for row in rows:
            versions = keys.get((row.tenant, row.name), []) + row.holders
            keys[row.tenant, row.name] = sorted(versions, key=recency)[-1:]
            marks = names.setdefault((row.tenant, row.name), {})
            for mark in row.marks:
                marks[mark.kind] = max(marks.get(mark.kind, mark), mark, key=rank)
    rows = [_kept_row(*name, tuple(marks[kind] for kind in sorted(marks)), keys[name]) for name, marks in names.items()]
    for at in range(0, len(rows), CHUNK_ROWS):
        yield rows[at : at + CHUNK_ROWS]
