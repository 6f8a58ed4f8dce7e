"""The moves of levels 5 to 10, in which a busy name keeps its whole slot in the source.

A pool moves in this way until its slot table allows splits. ``node/control/whole_slots.py`` is the controller's part.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import Status
from holdfast_shard.machine.handlers.backlog import Backlog
from holdfast_shard.machine.move_records import EndOldClaims, ExportSlots, ImportSlots, Obstacle, Pause, PauseSlots
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.work import END_CLAIMS

from .busy import busy_keys, busy_locks, lasting_keys, recall_unused
from .transfer import Transfer, has_valid_rows

OLD_CLAIMS_SHOWN_MAX: Final = 8


class WholeSlotMoves:
    def __init__(self, lock_table: LockTable, backlog: Backlog, transfer: Transfer) -> None:
        self._lock_table = lock_table
        self._backlog = backlog
        self._transfer = transfer

    def apply(self, step: PauseSlots | ExportSlots | ImportSlots) -> Status:
        if self._lock_table.ownership.stragglers:
            return Status.INVALID  # These steps would leave a straggler with no owner, or with two.
        if isinstance(step, PauseSlots):
            return self._pause(step)
        return self._export(step) if isinstance(step, ExportSlots) else self._import(step)

    def count_busy(self) -> int:
        """Return the number of paused slots that are not quiet yet."""
        return sum(map(bool, busy_keys(self._lock_table, self._lock_table.moves.pause.slots).values()))

    def old_claims(self) -> tuple[tuple[int, str], ...]:
        claimers = islice(self._lock_table.moves.old_claimers.items(), OLD_CLAIMS_SHOWN_MAX)
        return tuple(sorted({(tenant, key) for (tenant, _), key in claimers}))

    def _select_candidates(self, step: PauseSlots | ExportSlots) -> tuple[list[int], dict[int, Obstacle]]:
        lock_table = self._lock_table
        slots = [slot for slot in dict.fromkeys(step.slots) if lock_table.ownership.owned[slot]]
        if lock_table.moves.old_claimers and not step.end_old_claims and not lock_table.closed_ms():
            return [], dict.fromkeys(slots, "old_claims")
        return self._transfer.select_candidates(slots, limits.MOVE_SLOT_ROWS_MAX)

    def _pause(self, step: PauseSlots) -> Status:
        """Block new acquires in the slots that may become quiet in time, and recall cached and delegated holds."""
        lock_table = self._lock_table
        if step.move <= lock_table.moves.pause.move:
            return Status.STALE
        busy = {slot: busy_locks(lock_table, slot) for slot in self._select_candidates(step)[0]}
        paused = [slot for slot in busy if not lasting_keys(lock_table, busy[slot], step.pause_ms, lock_table.clock)]
        recall_unused(lock_table, (lock for slot in paused for lock in busy[slot]))
        lock_table.moves.pause = Pause(step.move, tuple(paused), lock_table.clock + step.pause_ms)
        return Status.OK

    def _export(self, step: ExportSlots) -> Status:
        """Give up the step's quiet slots, and store their rows for the target and the reasons why others stay."""
        lock_table = self._lock_table
        # A name that became free earlier in this entry would otherwise be granted after its slot has left.
        self._backlog.grant_freed_locks()
        candidates, obstacles = self._select_candidates(step)
        obstacles.update({slot: "pinned" for slot, keys in busy_keys(lock_table, candidates).items() if keys})
        staying: dict[int, set[int]] = {slot: set() for slot in candidates if slot not in obstacles}
        export = self._transfer.build_export(ImportSlots(step.move, (), ()), staying, {}, obstacles)
        for slot in export.slots:
            lock_table.ownership.set_slot(slot, {}, is_owned=False)
        self._transfer.give_up(export, obstacles)
        if export.slots and lock_table.moves.old_claimers:
            lock_table.moves.claims_to_end = step.move
        return Status.OK

    def _import(self, step: ImportSlots) -> Status:
        ownership = self._lock_table.ownership
        if any(ownership.owned[slot] for slot in step.slots) or not has_valid_rows(step):
            return Status.INVALID
        for slot in step.slots:
            ownership.set_slot(slot, {}, is_owned=True)
        self._transfer.take(step)
        return Status.OK

    def end_old_claims(self, step: EndOldClaims) -> Status:
        """Schedule the cancellation of waiting claims whose clients are too old to follow moved slots."""
        lock_table, state = self._lock_table, self._lock_table.moves
        if step.move != state.claims_to_end:
            return Status.STALE
        state.claims_to_end = 0
        for tenant_number in sorted({tenant_number for tenant_number, _ in state.old_claimers}):
            lock_table.work_budget.defer(
                tenant_number, (END_CLAIMS, 0, ""), (0, lock_table.tenants[tenant_number].last_arrival)
            )
        return Status.OK
