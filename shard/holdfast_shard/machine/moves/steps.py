"""Decodes the step of a move, and passes it to its handler unless it is late or repeated."""

from __future__ import annotations

from holdfast_common.protocol.frames import DECODE_ERRORS, Status
from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_shard.machine.handlers.backlog import Backlog
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportNames,
    ImportNames,
    MoveStatus,
    PauseNames,
    decode_move_step,
)
from holdfast_shard.machine.table.lock_table import LockTable

from .search import StragglerSearch
from .splitting import SplittingMoves
from .transfer import Transfer
from .whole_slots import WholeSlotMoves


class Moves:
    def __init__(self, lock_table: LockTable, backlog: Backlog) -> None:
        self._lock_table = lock_table
        transfer = Transfer(lock_table)
        self.search = StragglerSearch(lock_table, transfer)
        self._splitting = SplittingMoves(lock_table, backlog, transfer, self.search)
        self._whole_slots = WholeSlotMoves(lock_table, backlog, transfer)

    def apply(self, payload: bytes) -> Status:
        """Apply an encoded step. Return ``STALE`` if it is ignored because it is late or repeated."""
        try:
            step = decode_move_step(payload)
        except DECODE_ERRORS:
            return Status.INVALID
        if isinstance(step, EndOldClaims):
            return self._whole_slots.end_old_claims(step)
        if isinstance(step, PauseNames | ExportNames | ImportNames) and self._lock_table.level < SPLIT_SLOTS_LEVEL:
            return Status.INVALID
        if step.move <= self._lock_table.moves.last.move:
            return Status.STALE
        if isinstance(step, PauseNames):
            return self._splitting.pause(step)
        if isinstance(step, ExportNames):
            return self._splitting.export(step)
        if isinstance(step, ImportNames):
            return self._splitting.take(step)
        return self._whole_slots.apply(step)

    def status(self, clock: int) -> MoveStatus:
        lock_table, state = self._lock_table, self._lock_table.moves
        pause_left_ms = max(state.pause.until - clock, 0)
        return MoveStatus(
            last=state.last,
            paused=state.pause.move,
            pause_left_ms=pause_left_ms,
            busy=self._splitting.count_busy() + self._whole_slots.count_busy() if pause_left_ms else 0,
            closed_ms=lock_table.closed_ms(),
            old_claims=self._whole_slots.old_claims(),
            claims_to_end=state.claims_to_end,
            stragglers=lock_table.ownership.count_kept(),
            level=lock_table.level,
            oversized=self.search.oversized_tenants(),
        )
