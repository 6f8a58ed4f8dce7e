"""MOVE: the steps in which a group gives up slots or takes them (``docs/internals/locks.md``, Moving slots).

Clients' leases never move. A slot leaves only while it is quiet, so it has nothing but marks, keys and request ids.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import DECODE_ERRORS, Status, encode
from holdfast_common.protocol.levels import JOB_RUNS_LEVEL, RUN_TIMES_LEVEL, STAMP_MAX, TOKENS_PER_SECOND_BITS
from holdfast_shard.machine.meta_state.quota_shares import version_after_move
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportSlots,
    ImportSlots,
    MovedCounter,
    MovedJob,
    MovedKey,
    MovedMark,
    MovedRequest,
    MovedRow,
    MovedTimedJob,
    MoveResult,
    MoveStatus,
    Obstacle,
    Pause,
    PauseSlots,
    decode_move_step,
)
from holdfast_shard.machine.records import LAPSED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.request_ids import PastRequest
from holdfast_shard.machine.table.rows import CACHE, OFFER, WINDOW, Lock, Mark, held_units
from holdfast_shard.machine.table.work import END_CLAIMS, GRANT_TO_CLAIM

from .backlog import Backlog
from .redis_keys import RedisKeys
from .responses import name_error

OLD_CLAIMS_SHOWN_MAX: Final = 8
SCAN_ROWS_MAX: Final = 32_768
"""The most rows that a search for pinned slots reads. Each slot gets an equal part."""
_ARRAY_HEAD_BYTES: Final = 4
"""The most bytes by which the header of an empty array grows when items are added."""


class Moves:
    """The handlers for the steps of a move."""

    def __init__(self, lock_table: LockTable, backlog: Backlog) -> None:
        self._lock_table = lock_table
        self._backlog = backlog
        self._keys = RedisKeys(lock_table)

    def apply(self, payload: bytes) -> Status:
        """Apply an encoded step. Return ``STALE`` if it is ignored because it is late or repeated."""
        try:
            step = decode_move_step(payload)
        except DECODE_ERRORS:
            return Status.INVALID
        if isinstance(step, EndOldClaims):
            return self._end_old_claims(step)
        if not self._is_new(step.move):
            return Status.STALE
        if isinstance(step, PauseSlots):
            return self._pause(step)
        return self._export(step) if isinstance(step, ExportSlots) else self._import(step)

    def _is_new(self, move: int) -> bool:
        return move > self._lock_table.moves.last.move

    def status(self, clock: int) -> MoveStatus:
        lock_table, state = self._lock_table, self._lock_table.moves
        old_claims = {(tenant, key) for (tenant, _), key in islice(state.old_claimers.items(), OLD_CLAIMS_SHOWN_MAX)}
        pause_left_ms = max(state.pause.until - clock, 0)
        busy = self._pinned_slots(state.pause.slots) if pause_left_ms else ()
        return MoveStatus(
            state.last, state.pause.move, pause_left_ms, len(busy), lock_table.closed_ms(), tuple(sorted(old_claims)),
            state.claims_to_end,
        )  # fmt: skip

    def scan_pinned(self, pause_ms: int, clock: int) -> list[int]:
        """Return the slots that a pause would skip. A hold behind many marks may be missed, and is found by a pause."""
        tables, owned = self._lock_table.locks_by_slot, self._lock_table.owned_slots
        used = [slot for slot in range(limits.SLOTS) if tables[slot] and owned[slot]]
        return [slot for slot in used if self._has_lasting_pin(slot, SCAN_ROWS_MAX // len(used), pause_ms, clock)]

    def _has_lasting_pin(self, slot: int, rows_left: int, pause_ms: int, clock: int) -> bool:
        for names in self._lock_table.locks_by_slot[slot].values():
            for lock in names.values():
                if self._pins_slot(lock) and self._outlasts_pause(lock, pause_ms, clock):
                    return True
                rows_left -= 1
                if not rows_left:
                    return False
        return False

    # Choosing slots.

    def _select_candidates(self, step: PauseSlots | ExportSlots) -> tuple[list[int], dict[int, Obstacle]]:
        """Return the step's slots that may be examined, and the obstacles of the others.

        This bounds the work of a step, because only the first candidate may exceed ``MOVE_ROWS_MAX``.
        """
        lock_table = self._lock_table
        slots = [slot for slot in dict.fromkeys(step.slots) if lock_table.owned_slots[slot]]
        if lock_table.closed_ms():
            return [], dict.fromkeys(slots, "closed")
        if lock_table.moves.old_claimers and not step.end_old_claims:
            return [], dict.fromkeys(slots, "old_claims")
        candidates: list[int] = []
        obstacles: dict[int, Obstacle] = {}
        rows_left = limits.MOVE_ROWS_MAX
        for slot in slots:
            rows_max = max(rows_left, 0) if candidates else limits.MOVE_SLOT_ROWS_MAX
            size = self._count_rows(slot, rows_max)
            if size > limits.MOVE_SLOT_ROWS_MAX:
                obstacles[slot] = "too_large"
            elif size > rows_max:
                obstacles[slot] = "no_room"
            else:
                candidates.append(slot)
                rows_left -= size
        return candidates, obstacles

    def _count_rows(self, slot: int, rows_max: int) -> int:
        """Return the rows that moving a slot would handle. The result may be too low if it exceeds ``rows_max``.

        Expired request ids do not count, because they can remain for ever and no operator can remove them.
        """
        lock_table = self._lock_table
        tables = lock_table.locks_by_slot[slot].values()
        if (names := sum(map(len, tables))) > rows_max:
            return names
        rows = sum(
            len(lock.all_marks()) + (lock.redis_key is not None) or 1 for table in tables for lock in table.values()
        )
        requests = lock_table.request_index.get(slot, {}).values()
        live = sum(not past_request.has_expired(lock_table.clock) for past_request in requests)
        return rows + live // limits.MOVE_REQUEST_IDS_PER_ROW

    def _locks_in(self, slot: int) -> Iterator[Lock]:
        """Yield the rows of a slot in an order that depends only on the state."""
        for _, names in sorted(self._lock_table.locks_by_slot[slot].items()):
            for name in sorted(names):
                yield names[name]

    def _pinned_slots(self, slots: Iterable[int]) -> set[int]:
        """Return the slots that are not quiet. A claim that waits for a name is covered too, because that name is
        either not free or has a deferred task."""
        tables, pending = self._lock_table.locks_by_slot, self._lock_table.work_budget.slots_with_tasks()
        return {
            slot
            for slot in slots
            if slot in pending
            or any(self._pins_slot(lock) for names in tables[slot].values() for lock in names.values())
        }

    def _pins_slot(self, lock: Lock) -> bool:
        key = lock.redis_key
        if key is not None and lock.queue is None and lock.name not in lock.tenant.claim_pools_by_name:
            return self._lock_table.has_ended(key)  # A live key moves with its slot.
        return not self._lock_table.is_free(lock)

    # PAUSE.

    def _pause(self, step: PauseSlots) -> Status:
        """Block new acquires in the slots that may become quiet in time, and recall cached and delegated holds."""
        lock_table = self._lock_table
        if step.move <= lock_table.moves.pause.move:
            return Status.STALE
        paused: list[int] = []
        cache_recalls_left = limits.MOVE_ROWS_MAX
        for slot in self._select_candidates(step)[0]:
            pinning_locks = [lock for lock in self._locks_in(slot) if self._pins_slot(lock)]
            if any(self._outlasts_pause(lock, step.pause_ms, lock_table.clock) for lock in pinning_locks):
                continue
            paused.append(slot)
            for lock in pinning_locks:
                is_cached = lock.held is not None and lock.holders[0].mode == CACHE
                if is_cached and cache_recalls_left <= 0:
                    continue  # These entries expire by themselves within a second.
                cache_recalls_left -= len(lock.holders) if is_cached else 0
                lock_table.recall_unused(lock)
        lock_table.moves.pause = Pause(step.move, tuple(paused), lock_table.clock + step.pause_ms)
        return Status.OK

    def _outlasts_pause(self, lock: Lock, pause_ms: int, clock: int) -> bool:
        """Return whether the lock will probably still pin its slot after a pause, which is then not worth its cost."""
        lock_table = self._lock_table
        if lock.delayed_until > clock + pause_ms:
            return True
        if lock.held is None or lock_table.unsettled_hold(lock) is not None:
            return False
        oldest = lock.holders[0]
        return oldest.mode != CACHE and clock - oldest.granted_at > pause_ms and not lock_table.has_ended(oldest)

    # EXPORT.

    def _export(self, step: ExportSlots) -> Status:
        """Give up the step's quiet slots, and store their rows for the target and the reasons why others stay."""
        state = self._lock_table.moves
        # A name that became free earlier in this entry would otherwise be granted after its slot has left.
        self._backlog.grant_freed_locks()
        candidates, obstacles = self._select_candidates(step)
        obstacles.update(dict.fromkeys(sorted(self._pinned_slots(candidates)), "pinned"))
        export = self._build_import(step.move, [slot for slot in candidates if slot not in obstacles], obstacles)
        for slot in export.slots:
            self._drop_slot(slot)
        held = _held_by_tenant(export.rows)
        self._shift_quota_shares(held, -1, version_after_move(step.move) - 1)
        state.last = MoveResult(step.move, export.slots, held, dict(sorted(obstacles.items())))
        state.pause, state.exported = Pause(), encode(export)
        if export.slots and state.old_claimers:
            state.claims_to_end = step.move
        return Status.OK

    def _build_import(self, move: int, quiet_slots: list[int], obstacles: dict[int, Obstacle]) -> ImportSlots:
        """Build the import of as many quiet slots as fit in ``MOVE_BYTES_MAX``, and add the others to ``obstacles``.

        The limit applies to the whole encoded step, because nothing could bring back slots whose import is too large.
        """
        restored, counters = self._lock_table.restore_guards, self._export_counters()
        empty = ImportSlots(move, (), (), self._current_stamp(), restored.gate_floor, restored.window_floor)
        bytes_max = limits.MOVE_BYTES_MAX - len(encode(replace(empty, slots=tuple(quiet_slots)))) - _ARRAY_HEAD_BYTES
        bytes_max = bytes_left = bytes_max - len(encode(counters))
        slots: list[int] = []
        marks: list[tuple[int, MovedMark]] = []
        keys: list[MovedKey] = []
        requests: list[MovedRequest] = []
        for slot in quiet_slots:
            slot_marks, slot_keys, slot_requests = (
                self._export_marks(slot),
                self._export_keys(slot),
                self._export_requests(slot),
            )
            size = len(encode([*(row for _, row in slot_marks), *slot_keys, *slot_requests]))
            if size > bytes_left:
                obstacles[slot] = "too_large" if size > bytes_max else "no_room"
                continue
            bytes_left -= size
            slots.append(slot)
            marks += slot_marks
            keys += slot_keys
            requests += slot_requests
        marks.sort(key=lambda pair: (pair[1].tenant, pair[0]))
        requests.sort(key=lambda row: (-row.age_ms, row.tenant, row.key))
        rows = (*counters, *(row for _, row in marks), *keys, *requests)
        return replace(empty, slots=tuple(slots), rows=rows) if slots else empty

    def _current_stamp(self) -> int:
        """Return the timestamp that corresponds to the group clock, or 0 if no leader has written one."""
        lock_table = self._lock_table
        return min(lock_table.wall_ms() // 1000, STAMP_MAX) if lock_table.stamp else 0

    def _export_counters(self) -> list[MovedCounter]:
        """Return the token counters that the group's timestamp does not cover."""
        floor = self._lock_table.stamp << TOKENS_PER_SECOND_BITS
        return [
            MovedCounter(tenant_number, tenant.last_token)
            for tenant_number, tenant in sorted(self._lock_table.tenants.items())
            if tenant.last_token > floor and not tenant.is_deleted
        ]

    def _export_marks(self, slot: int) -> list[tuple[int, MovedMark]]:
        """Return the slot's live marks, each with its position among the tenant's offers or 0."""
        clock = self._lock_table.clock
        return [
            (mark.arrival, _moved_mark(mark, clock))
            for lock in self._locks_in(slot)
            for mark in lock.all_marks()
            if not 0 < mark.expires_at <= clock and not lock.tenant.is_deleted
        ]

    def _export_keys(self, slot: int) -> list[MovedKey]:
        keys = (lock.redis_key for lock in self._locks_in(slot) if not lock.tenant.is_deleted)
        return [self._keys.export_key(key) for key in keys if key is not None]

    def _export_requests(self, slot: int) -> list[MovedRequest]:
        """Return the slot's unexpired records of request ids, so that the target recognizes retries."""
        lock_table, clock = self._lock_table, self._lock_table.clock
        return [
            MovedRequest(
                tenant=tenant,
                slot=slot,
                key=key,
                age_ms=clock - past_request.when,
                is_steal=past_request.is_steal,
                has_robbed=past_request.has_stolen,
                token=past_request.token,
                status=past_request.status,
            )
            for (tenant, key), past_request in lock_table.request_index.get(slot, {}).items()
            if not past_request.has_expired(clock) and not lock_table.tenants[tenant].is_deleted
        ]

    def _drop_slot(self, slot: int) -> None:
        lock_table = self._lock_table
        lock_table.set_owned(slot, is_owned=False)
        # The marks and keys live on in the target, so watchers must not see them disappear.
        observer, lock_table.observer = lock_table.observer, None
        for lock in list(self._locks_in(slot)):
            if lock.redis_key is not None:
                self._keys.drop_exported(lock.redis_key)
            for mark in lock.all_marks():
                lock_table.remove_mark(mark)
        lock_table.observer = observer
        for tenant_number, key in list(lock_table.request_index.get(slot, ())):
            lock_table.tenants[tenant_number].request_ids.remove(key)

    def _shift_quota_shares(self, held: dict[int, int], sign: int, version: int = 0) -> None:
        """Change the tenants' shares by the quota of the moved rows, until the meta group sends new shares.

        Shares up to ``version`` are ignored from now on.
        """
        for tenant_number, count in held.items():
            tenant = self._lock_table.tenants[tenant_number]
            if (
                tenant.version and not tenant.is_deleted
            ):  # Without a version there is no share that a snapshot would keep.
                tenant.held_max = max(tenant.held_max + sign * count, 0)
                tenant.version = max(tenant.version, version)
            self._lock_table.handover_limits.pop(tenant_number, None)  # Exported rows take their quota with them.
            self._lock_table.report_promptly(tenant_number)

    # IMPORT.

    def _import(self, step: ImportSlots) -> Status:
        lock_table = self._lock_table
        if not self._is_valid_import(step):
            return Status.INVALID
        if step.stamp > lock_table.stamp:
            # The stamp also makes room for delegated ranges above the source's tokens. Never set the time back.
            lock_table.raise_counters(max(step.stamp, self._current_stamp()))
        self._raise_floors(step)
        for slot in step.slots:
            lock_table.set_owned(slot, is_owned=True)
        for row in step.rows:
            self._import_row(row)
        self._serve_offers(step.rows)
        held = _held_by_tenant(step.rows)
        self._shift_quota_shares(held, 1)
        lock_table.moves.last, lock_table.moves.pause = MoveResult(step.move, step.slots, held), Pause()
        return Status.OK

    def _is_valid_import(self, step: ImportSlots) -> bool:
        """Return whether the step can be an export of another group."""
        slots = set(step.slots)
        marks = [row for row in step.rows if isinstance(row, MovedMark)]
        keys = [row for row in step.rows if isinstance(row, MovedKey)]
        return (
            not any(self._lock_table.owned_slots[slot] for slot in slots)
            and all(isinstance(row, MovedCounter) or row.slot in slots for row in step.rows)
            and not any(name_error(row.name) for row in marks)
            and not any(name_error(row.name) for row in keys)
            and len({(row.tenant, row.name) for row in keys}) == len(keys)
            and len({(row.tenant, row.name, WINDOW if row.kind == LAPSED else row.kind) for row in marks}) == len(marks)
        )

    def _raise_floors(self, step: ImportSlots) -> None:
        """Adopt the floors of a restore, which a group that was added later has never had."""
        old = self._lock_table.restore_guards
        if step.gate_floor > old.gate_floor or step.window_floor > old.window_floor:
            gate_floor, window_floor = max(old.gate_floor, step.gate_floor), max(old.window_floor, step.window_floor)
            self._lock_table.restore_guards = replace(old, gate_floor=gate_floor, window_floor=window_floor)

    def _import_row(self, row: MovedRow) -> None:
        """Add a moved token counter, request id, Redis key or mark, with its times on this group's clock."""
        lock_table, clock = self._lock_table, self._lock_table.clock
        tenant = lock_table.tenant(row.tenant)
        if tenant.is_deleted:
            return
        if isinstance(row, MovedCounter):
            tenant.last_token = max(tenant.last_token, row.last_token)
        elif isinstance(row, MovedRequest):
            recorded_at = clock - row.age_ms
            tenant.request_ids.add(
                PastRequest(row.key, recorded_at, row.is_steal, row.has_robbed, row.token, row.status, row.slot)
            )
        elif isinstance(row, MovedKey):
            self._keys.import_key(tenant, row)
        elif row.kind != LAPSED or lock_table.level >= JOB_RUNS_LEVEL:
            lock = lock_table.ensure_lock(tenant, row.slot, row.name)
            mark = Mark(lock, row.kind, row.value, row.remaining_ms and clock + row.remaining_ms)
            # During an upgrade, the source may have reached level 6 or 11 first.
            if isinstance(row, MovedJob) and lock_table.level >= JOB_RUNS_LEVEL:
                mark.job = row.job
            if isinstance(row, MovedTimedJob) and lock_table.level >= RUN_TIMES_LEVEL:
                mark.times = row.times
            lock_table.add_mark(mark)
            tenant.rows_processed += 1

    def _serve_offers(self, rows: Iterable[MovedRow]) -> None:
        """Give the imported offers to waiting claims, or list them. Those beyond one move's rows follow in order."""
        lock_table = self._lock_table
        offers = [row for row in rows if isinstance(row, MovedMark) and row.kind == OFFER]
        for index, row in enumerate(offers):
            lock = lock_table.find(lock_table.tenants[row.tenant], row.slot, row.name)
            if lock is not None and index < limits.MOVE_ROWS_MAX:
                lock_table.wake_claims(lock)
            elif lock is not None:
                lock_table.work_budget.defer(row.tenant, (GRANT_TO_CLAIM, row.slot, row.name))

    # Old claims.

    def _end_old_claims(self, step: EndOldClaims) -> Status:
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


def _moved_mark(mark: Mark, clock: int) -> MovedMark:
    lock, remaining_ms = mark.lock, mark.expires_at and mark.expires_at - clock
    fields = (lock.tenant.number, lock.slot, lock.name, mark.kind, mark.value, remaining_ms)
    if mark.times is not None:
        return MovedTimedJob(*fields, mark.job, mark.times)
    return MovedMark(*fields) if mark.job is None and mark.kind != LAPSED else MovedJob(*fields, mark.job)


def _held_by_tenant(rows: Iterable[MovedRow]) -> dict[int, int]:
    """Return the quota of held locks that the rows use."""
    held: Counter[int] = Counter()
    for row in rows:
        if isinstance(row, MovedKey):
            held[row.tenant] += held_units(row.value)
        elif isinstance(row, MovedMark) and row.kind != LAPSED:
            held[row.tenant] += 1
    return dict(sorted(held.items()))
