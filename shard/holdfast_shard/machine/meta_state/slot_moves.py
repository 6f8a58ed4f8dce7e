"""The meta group's side of moving slots: the open move and the slot table (level 5 and later).

The cluster makes one move at a time. Each move has the next number, so the records of a deposed controller are void.

Log entries or snapshots store the structs of this module by position. Any change to their fields needs a new level.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

import msgspec

from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.layout import Number
from holdfast_common.protocol.messages import SlotTable, slot_owners
from holdfast_shard.machine.move_records import MoveNumber, Slots, TenantNumber

_OWNER: Final = struct.Struct("<H")


class Move(msgspec.Struct, array_like=True, frozen=True, tag="begin"):
    """The record that opens a move. The source may keep any of the slots."""

    number: MoveNumber
    source: Number
    target: Number
    slots: Slots


class SplittingMove(Move, frozen=True, tag="begin_splitting"):
    """The record that opens a move in which busy names stay behind (level 11 and later).

    In a slot that the target has already, the source's stragglers follow.
    """

    pauses: bool = True


class MoveEnd(msgspec.Struct, array_like=True, frozen=True, tag="end"):
    """The record that ends a move, when the target has imported these slots or the source has exported none."""

    number: MoveNumber
    slots: Slots = ()
    held: dict[TenantNumber, Number] = {}
    """The quota of held locks that has moved with the slots, by tenant."""


class MoveLog(msgspec.Struct, array_like=True, frozen=True):
    last: Number = 0
    """The number of the latest move, which may be open."""
    open: Move | SplittingMove | None = None


decode_move_record: Callable[[bytes], Move | MoveEnd] = decoder(Move | SplittingMove | MoveEnd)  # type: ignore[arg-type]  # msgspec accepts unions
decode_move_log: Final = decoder(MoveLog)


def may_begin(log: MoveLog, move: Move) -> bool:
    return log.open is None and move.number == log.last + 1


def is_valid_move(move: Move, table: SlotTable, lock_groups: tuple[int, ...]) -> bool:
    """Return whether the move is of the table's kind, and takes names of its source to another of ``lock_groups``,
    which are one pool's."""
    if isinstance(move, SplittingMove) != table.splits:
        return False
    owners, allowed = slot_owners(table), (move.source, move.target) if table.splits else (move.source,)
    is_owned = all(slot < len(owners) and owners[slot] in allowed for slot in move.slots)
    return is_owned and move.source != move.target and {move.source, move.target}.issubset(lock_groups)


def table_after(table: SlotTable, slots: tuple[int, ...], target: int) -> SlotTable:
    groups = bytearray(table.groups)
    for slot in slots:
        _OWNER.pack_into(groups, _OWNER.size * slot, target)
    return table if groups == table.groups else SlotTable(table.version + 1, bytes(groups), table.splits)
