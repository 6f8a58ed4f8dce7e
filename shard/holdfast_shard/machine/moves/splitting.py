"""The moves of level 11 and later, in which a slot leaves at once and only its busy names stay behind.

Only an export takes a key from a group, only the matching import gives it to one, and one move is open at a time. So
at most one group serves each name.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import Status, encode
from holdfast_shard.machine.handlers.backlog import Backlog
from holdfast_shard.machine.move_records import (
    ExportNames,
    ImportNames,
    MovedKey,
    MovedMark,
    Obstacle,
    Pause,
    PauseNames,
)
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import Stragglers, key_of
from holdfast_shard.machine.table.rows import CLAIM_POOL_SLOT
from holdfast_shard.machine.table.work import END_MOVED_CLAIMS

from .busy import busy_keys, busy_locks, key_of_lock, lasting_keys, recall_unused
from .search import StragglerSearch
from .transfer import Transfer, has_valid_rows


class SplittingMoves:
    def __init__(self, lock_table: LockTable, backlog: Backlog, transfer: Transfer, search: StragglerSearch) -> None:
        self._lock_table = lock_table
        self._ownership = lock_table.ownership
        self._backlog = backlog
        self._transfer = transfer
        self._search = search

    def count_busy(self) -> int:
        """Return the number of paused keys that are not quiet yet."""
        paused = self._ownership.paused
        return sum(len(paused.keys() & keys) for keys in busy_keys(self._lock_table, set(paused.values())).values())

    def _select_candidates(self, slots: tuple[int, ...], rows_max: int) -> tuple[list[int], dict[int, Obstacle]]:
        owned, stragglers = self._ownership.owned, self._ownership.stragglers
        return self._transfer.select_candidates(
            [slot for slot in dict.fromkeys(slots) if owned[slot] or slot in stragglers], rows_max
        )

    def pause(self, step: PauseNames) -> Status:
        """Block new acquires of the busy keys that may become quiet in time, and recall cached and delegated holds."""
        lock_table = self._lock_table
        if step.move <= lock_table.moves.pause.move:
            return Status.STALE
        candidates, _ = self._select_candidates(step.slots, limits.MOVE_SLOT_ROWS_MAX)
        busy = [lock for slot in candidates for lock in busy_locks(lock_table, slot)]
        lasting = lasting_keys(lock_table, busy, step.pause_ms, lock_table.clock)
        paused = [lock for lock in busy if key_of_lock(lock) not in lasting]
        self._ownership.paused = {key_of_lock(lock): lock.slot for lock in paused}
        recall_unused(lock_table, paused)
        lock_table.moves.pause = Pause(step.move, (), lock_table.clock + step.pause_ms)
        return Status.OK

    # EXPORT.

    def export(self, step: ExportNames) -> Status:
        """Give up the step's slots and stragglers, except the keys that are busy or too large, and store them."""
        lock_table, ownership = self._lock_table, self._ownership
        # A name that became free earlier in this entry would otherwise be granted after it has left.
        self._backlog.grant_freed_locks()
        candidates, obstacles = self._select_candidates(step.slots, limits.MOVE_SCANNED_ROWS_MAX)
        busy = busy_keys(lock_table, candidates)
        staying = {slot: keys | self._transfer.surplus_keys(slot, keys) for slot, keys in busy.items()}
        unchanged = self._unchanged_slots(staying)
        self._search.note_failed_pause(
            slot for key, slot in ownership.paused.items() if slot in unchanged or key in busy.get(slot, ())
        )
        obstacles.update(dict.fromkeys(unchanged, "pinned"))
        export = self._build_export(
            step, {slot: staying[slot] for slot in candidates if slot not in obstacles}, obstacles
        )
        affected = self._transfer.tenants_in(export.slots) if export.slots else ()
        for slot in export.slots:
            ownership.set_slot(slot, dict.fromkeys(sorted(staying[slot]), step.source), is_owned=False)
        self._transfer.give_up(export, obstacles)
        # Nothing else would tell a claim that waits under a tag that the tag has left.
        for tenant in sorted(lock_table.locks_by_slot[CLAIM_POOL_SLOT].keys() & affected):
            lock_table.work_budget.defer(tenant, (END_MOVED_CLAIMS, 0, ""))
        return Status.OK

    def _unchanged_slots(self, staying: dict[int, set[int]]) -> list[int]:
        """Return the slots of which nothing can leave.

        A group with stragglers keeps one slot, because lists, watches and claims ask only the groups in the slot table.
        """
        owned, stragglers = self._ownership.owned, self._ownership.stragglers
        unchanged = [slot for slot, keys in staying.items() if not owned[slot] and keys == stragglers[slot].keys()]
        leaving = [slot for slot in staying if owned[slot]]
        may_have_stragglers = any(staying.values()) or bool(self._ownership.kept_slots())
        return unchanged + leaving[-1:] if len(leaving) == owned.count(1) and may_have_stragglers else unchanged

    def _build_export(
        self, step: ExportNames, staying: dict[int, set[int]], obstacles: dict[int, Obstacle]
    ) -> ImportNames:
        left_behind: dict[int, Stragglers] = {}
        followers: dict[int, list[int]] = {}
        for slot, keys in staying.items():
            known = self._ownership.stragglers.get(slot, {})
            if self._ownership.owned[slot]:
                # The entries of earlier moves are passed on, so that one redirect reaches each straggler.
                left_behind[slot] = dict(sorted((known | dict.fromkeys(keys, step.source)).items()))
            else:
                followers[slot] = sorted(known.keys() - keys)
        entry_bytes = {slot: len(encode({slot: left_behind.get(slot, followers.get(slot))})) for slot in staying}
        empty = ImportNames(step.move, (), (), source=step.source, target=step.target)
        export = self._transfer.build_export(empty, staying, entry_bytes, obstacles)
        return replace(
            export,
            left_behind={slot: left_behind[slot] for slot in export.slots if slot in left_behind},
            followers={slot: followers[slot] for slot in export.slots if slot in followers},
        )

    # IMPORT.

    def take(self, step: ImportNames) -> Status:
        if not self._is_valid_import(step):
            return Status.INVALID
        for slot, stragglers in step.left_behind.items():
            # This group's own stragglers become ordinary names.
            elsewhere = {key: group for key, group in stragglers.items() if group != step.target}
            self._ownership.set_slot(slot, elsewhere, is_owned=True)
        for slot, keys in step.followers.items():
            arrived, known = set(keys), self._ownership.stragglers.get(slot, {})
            self._ownership.set_slot(slot, {key: known[key] for key in known if key not in arrived}, is_owned=True)
        self._transfer.take(step)
        return Status.OK

    def _is_valid_import(self, step: ImportNames) -> bool:
        """Return whether the step can be an export of another group. It then takes no name from this group, and has
        rows only for the names that it brings."""
        owned, known = self._ownership.owned, self._ownership.stragglers
        followers = {slot: set(keys) for slot, keys in step.followers.items()}

        def brings(slot: int, key: int) -> bool:
            if slot in followers:
                return key in followers[slot]
            return key not in step.left_behind[slot]

        return (
            sorted(step.slots) == sorted([*step.left_behind, *followers])
            and all(
                not owned[slot] and all(stragglers.get(key) == step.target for key in known.get(slot, ()))
                for slot, stragglers in step.left_behind.items()
            )
            and all(
                owned[slot] and all(known.get(slot, {}).get(key) == step.source for key in keys)
                for slot, keys in followers.items()
            )
            and has_valid_rows(step)
            and all(
                brings(row.slot, key_of(row.tenant, row.name))
                for row in step.rows
                if isinstance(row, MovedMark | MovedKey)
            )
        )
