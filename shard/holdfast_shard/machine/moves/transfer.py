"""Takes the rows of quiet names out of one group, and puts them into another."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable
from typing import Final, TypeVar

from msgspec.structs import replace

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import DELETED_VERSION, QuotaShare, encode
from holdfast_common.protocol.levels import (
    ERASURE_LEVEL,
    JOB_RUNS_LEVEL,
    RUN_TIMES_LEVEL,
    STAMP_MAX,
    TOKENS_PER_SECOND_BITS,
)
from holdfast_shard.machine.handlers.redis_keys import RedisKeys
from holdfast_shard.machine.handlers.responses import name_error
from holdfast_shard.machine.meta_state.quota_shares import version_after_move
from holdfast_shard.machine.move_records import (
    ImportNames,
    ImportSlots,
    MovedCheckpoint,
    MovedCounter,
    MovedDeletion,
    MovedHashedRequest,
    MovedJob,
    MovedKey,
    MovedMark,
    MovedRequest,
    MovedRow,
    MovedTimedJob,
    MoveResult,
    Obstacle,
    Pause,
)
from holdfast_shard.machine.records import LAPSED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import HASH_BITS, tenant_of
from holdfast_shard.machine.table.request_ids import PastRequest, place_of
from holdfast_shard.machine.table.rows import OFFER, WINDOW, Lock, Mark, held_units
from holdfast_shard.machine.table.work import GRANT_TO_CLAIM

from .busy import count_names, in_order, key_of_lock, locks_in

_ARRAY_HEAD_BYTES: Final = 4
"""The most bytes by which the header of an empty array grows when items are added."""

Import = TypeVar("Import", bound=ImportSlots)


class Transfer:
    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table
        self._keys = RedisKeys(lock_table)

    # Choosing slots.

    def select_candidates(self, slots: list[int], slot_rows_max: int) -> tuple[list[int], dict[int, Obstacle]]:
        """Return the slots that a step may examine, and the obstacles of the others.

        This bounds the work of a step, because only the first candidate may exceed ``MOVE_ROWS_MAX``. It may have up to
        ``slot_rows_max`` rows.
        """
        if self._lock_table.closed_ms():
            return [], dict.fromkeys(slots, "closed")
        candidates: list[int] = []
        obstacles: dict[int, Obstacle] = {}
        rows_left = limits.MOVE_ROWS_MAX
        for slot in slots:
            rows_max = max(rows_left, 0) if candidates else slot_rows_max
            size = self._count_rows(slot, rows_max)
            if size > slot_rows_max:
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
        if (names := count_names(lock_table, slot)) > rows_max:
            return names
        rows = sum(_rows_of(lock) for table in tables for lock in table.values())
        requests = lock_table.request_index.get(slot, {}).values()
        live = sum(not past_request.has_expired(lock_table.clock) for past_request in requests)
        if live // limits.MOVE_REQUEST_IDS_PER_ROW > limits.MOVE_SLOT_ROWS_MAX:
            return limits.MOVE_SCANNED_ROWS_MAX + 1  # Unlike marks, request ids cannot be left behind to make room.
        # The entries of stragglers that are free or elsewhere have no rows, and cost about as much as request ids.
        entries = len(lock_table.ownership.stragglers.get(slot, ()))
        return max(rows, entries // limits.MOVE_REQUEST_IDS_PER_ROW) + live // limits.MOVE_REQUEST_IDS_PER_ROW

    def surplus_keys(self, slot: int, busy: Container[int]) -> set[int]:
        """Return a slot's quiet keys whose rows do not fit in one move. Those with fewer rows go first."""
        locks_by_key = self._movable_locks(slot)
        rows_left, bytes_left = limits.MOVE_SLOT_ROWS_MAX, limits.MOVE_SLOT_BYTES_MAX
        surplus: set[int] = set()
        sizes = [(sum(map(_rows_of, locks)), key) for key, locks in locks_by_key.items() if key not in busy]
        encodings_left = 2 * rows_left  # This bounds the work on keys that turn out to have too many bytes.
        for rows, key in sorted(sizes):
            size = bytes_left + 1
            if rows <= min(rows_left, encodings_left):
                size = self._encoded_size(locks_by_key[key])
                encodings_left -= rows
            if size > bytes_left:
                surplus.add(key)
            else:
                rows_left, bytes_left = rows_left - rows, bytes_left - size
        return surplus

    def oversized_keys(self, slot: int, keys: Container[int]) -> set[int]:
        """Return those of a slot's ``keys`` whose marks would not fit in a move even if nothing else left the slot."""
        return {
            key
            for key, locks in self._movable_locks(slot).items()
            if key in keys
            if sum(map(_rows_of, locks)) > limits.MOVE_SLOT_ROWS_MAX
            or self._encoded_size(locks) > limits.MOVE_SLOT_BYTES_MAX
        }

    def _movable_locks(self, slot: int) -> dict[int, list[Lock]]:
        """Return a slot's locks that have marks or a Redis key, by their keys."""
        locks_by_key: dict[int, list[Lock]] = {}
        for lock in locks_in(self._lock_table, slot):
            if lock.marks is not None or lock.redis_key is not None:
                locks_by_key.setdefault(key_of_lock(lock), []).append(lock)
        return locks_by_key

    def _encoded_size(self, locks: list[Lock]) -> int:
        return len(encode([*(row for _, row in self._export_marks(locks)), *self._export_keys(locks)]))

    # EXPORT.

    def build_export(
        self, empty: Import, staying: dict[int, set[int]], entry_bytes: dict[int, int], obstacles: dict[int, Obstacle]
    ) -> Import:
        """Fill an import with as many slots as fit in ``MOVE_BYTES_MAX``, and add the others to ``obstacles``.

        ``staying`` has the slots, each with the keys that do not leave. ``entry_bytes`` is what the caller will add for
        each. The limit applies to the whole step, because nothing could bring back names whose import is too large.
        """
        restored, tenants = self._lock_table.restore_guards, self.tenants_in(staying)
        tenant_rows: list[MovedRow] = [*self._export_deletions(tenants), *self._export_counters(tenants)]
        empty = replace(
            empty, stamp=self._current_stamp(), gate_floor=restored.gate_floor, window_floor=restored.window_floor
        )
        bytes_max = limits.MOVE_BYTES_MAX - len(encode(replace(empty, slots=tuple(staying)))) - _ARRAY_HEAD_BYTES
        bytes_max = bytes_left = bytes_max - len(encode(tenant_rows))
        slots: list[int] = []
        marks: list[tuple[int, MovedMark]] = []
        keys: list[MovedKey] = []
        requests: list[MovedRequest] = []
        for slot, staying_keys in staying.items():
            locks = in_order(lock for lock in locks_in(self._lock_table, slot) if key_of_lock(lock) not in staying_keys)
            slot_marks, slot_keys = self._export_marks(locks), self._export_keys(locks)
            slot_requests = self._export_requests(slot, staying_keys, with_hashes=isinstance(empty, ImportNames))
            size = len(encode([*(row for _, row in slot_marks), *slot_keys, *slot_requests])) + entry_bytes.get(slot, 0)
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
        rows = (*tenant_rows, *(row for _, row in marks), *keys, *requests)
        return replace(empty, slots=tuple(slots), rows=rows) if slots else empty

    def tenants_in(self, slots: Iterable[int]) -> Collection[int]:
        """Return the tenants that may have names here in these slots. With a slot of its own, the group has all."""
        ownership, slots = self._lock_table.ownership, list(slots)
        if any(ownership.owned[slot] for slot in slots) or not slots:
            return self._lock_table.tenants.keys()
        return {tenant_of(key) for slot in slots for key in ownership.stragglers[slot]}

    def _current_stamp(self) -> int:
        """Return the timestamp that corresponds to the group clock, or 0 if no leader has written one."""
        lock_table = self._lock_table
        return min(lock_table.wall_ms() // 1000, STAMP_MAX) if lock_table.stamp else 0

    def _export_deletions(self, numbers: Collection[int]) -> list[MovedDeletion]:
        """Return the deleted tenants. Their erased locks look free, and the target may not know of the deletion yet."""
        if self._lock_table.level < ERASURE_LEVEL:
            return []
        deleted = (number for number, tenant in self._lock_table.tenants.items() if tenant.is_deleted)
        return [MovedDeletion(number) for number in sorted(deleted) if number in numbers]

    def _export_counters(self, numbers: Collection[int]) -> list[MovedCounter]:
        """Return the token counters that the group's timestamp does not cover."""
        floor = self._lock_table.stamp << TOKENS_PER_SECOND_BITS
        return [
            MovedCounter(tenant_number, tenant.last_token)
            for tenant_number, tenant in sorted(self._lock_table.tenants.items())
            if tenant.last_token > floor and not tenant.is_deleted and tenant_number in numbers
        ]

    def _export_marks(self, locks: list[Lock]) -> list[tuple[int, MovedMark]]:
        """Return the live marks, each with its position among the tenant's offers or 0."""
        clock = self._lock_table.clock
        return [
            (mark.arrival, _moved_mark(mark, clock))
            for lock in locks
            for mark in lock.all_marks()
            if not 0 < mark.expires_at <= clock and not lock.tenant.is_deleted
        ]

    def _export_keys(self, locks: list[Lock]) -> list[MovedKey]:
        keys = (lock.redis_key for lock in locks if not lock.tenant.is_deleted)
        return [self._keys.export_key(key) for key in keys if key is not None]

    def _export_requests(self, slot: int, staying: set[int], *, with_hashes: bool) -> list[MovedRequest]:
        """Return the unexpired records of request ids of the names that leave, so that the target recognizes retries.

        A record from below level 11 does not tell its name, so each group that has names in the slot gets a copy.
        """
        lock_table, clock = self._lock_table, self._lock_table.clock
        rows: list[MovedRequest] = []
        for (tenant, key), record in lock_table.request_index.get(slot, {}).items():
            if record.has_expired(clock) or lock_table.tenants[tenant].is_deleted or _is_of(tenant, record, staying):
                continue
            age_ms, name_hash = clock - record.when, record.name_hash
            fields = (tenant, slot, key, age_ms, record.is_steal, record.has_stolen, record.token, record.status)
            is_hashed = with_hashes and name_hash is not None
            rows.append(MovedHashedRequest(*fields, name_hash or 0) if is_hashed else MovedRequest(*fields))
        return rows

    def give_up(self, export: ImportSlots, obstacles: dict[int, Obstacle]) -> None:
        """Store an export and remove its rows. The caller has already taken its names from the group's ownership."""
        lock_table = self._lock_table
        for slot in export.slots:
            self._drop_rows(slot)
        if lock_table.observer is not None:
            lock_table.observer.exported(export.slots)
        held = _held_by_tenant(export.rows)
        self._shift_quota_shares(held, -1, version_after_move(export.move) - 1)
        self._finish(MoveResult(export.move, export.slots, held, dict(sorted(obstacles.items()))))
        lock_table.moves.exported = encode(export)

    def _drop_rows(self, slot: int) -> None:
        lock_table = self._lock_table
        has_name = lock_table.ownership.has_name
        for lock in in_order(
            each for each in locks_in(lock_table, slot) if not has_name(each.tenant.number, slot, each.name)
        ):
            if lock.redis_key is not None:
                lock_table.notify_changed(lock)  # The key may end before its watchers have reached its new group.
                self._keys.drop_exported(lock.redis_key)
            for mark in lock.all_marks():
                lock_table.remove_mark(mark)
        kept = lock_table.ownership.stragglers.get(slot, {})
        for (tenant, key), record in list(lock_table.request_index.get(slot, {}).items()):
            if not (kept and (record.name_hash is None or _is_of(tenant, record, kept))):
                lock_table.tenants[tenant].request_ids.remove(key)

    def _finish(self, result: MoveResult) -> None:
        self._lock_table.moves.last, self._lock_table.moves.pause = result, Pause()
        self._lock_table.ownership.paused = {}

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

    def take(self, step: ImportSlots) -> None:
        """Add the rows of a valid import. The caller has already added its names to the group's ownership."""
        lock_table = self._lock_table
        if step.stamp > lock_table.stamp:
            # The stamp also makes room for delegated ranges above the source's tokens. Never set the time back.
            lock_table.raise_counters(max(step.stamp, self._current_stamp()))
        self._raise_floors(step)
        for row in step.rows:
            self._import_row(row)
        self._serve_offers(step.rows)
        held = _held_by_tenant(step.rows)
        self._shift_quota_shares(held, 1)
        self._finish(MoveResult(step.move, step.slots, held))

    def _raise_floors(self, step: ImportSlots) -> None:
        """Adopt the floors of a restore, which a group that was added later has never had."""
        old = self._lock_table.restore_guards
        if step.gate_floor > old.gate_floor or step.window_floor > old.window_floor:
            gate_floor, window_floor = max(old.gate_floor, step.gate_floor), max(old.window_floor, step.window_floor)
            self._lock_table.restore_guards = replace(old, gate_floor=gate_floor, window_floor=window_floor)

    def _import_row(self, row: MovedRow) -> None:
        """Add a moved deletion, token counter, request id, Redis key or mark, with its times on this group's clock."""
        lock_table, clock = self._lock_table, self._lock_table.clock
        tenant = lock_table.tenant(row.tenant)
        if tenant.is_deleted:
            return
        if isinstance(row, MovedDeletion):
            lock_table.apply_allotment(
                QuotaShare(row.tenant, DELETED_VERSION, 0, 0, 0, 0, 0, 0), allows_handovers=False
            )
        elif isinstance(row, MovedCounter):
            tenant.last_token = max(tenant.last_token, row.last_token)
        elif isinstance(row, MovedRequest):
            recorded_at = clock - row.age_ms
            place = place_of(row.slot, row.name_hash if isinstance(row, MovedHashedRequest) else None)
            record = PastRequest(row.key, recorded_at, row.is_steal, row.has_robbed, row.token, row.status, place)
            tenant.request_ids.add_copy(record, clock)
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
            if isinstance(row, MovedCheckpoint):
                mark.data = row.data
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


def has_valid_rows(step: ImportSlots) -> bool:
    """Return whether the rows can be from an export of the step's slots."""
    slots = set(step.slots)
    marks = [row for row in step.rows if isinstance(row, MovedMark)]
    keys = [row for row in step.rows if isinstance(row, MovedKey)]
    return (
        all(isinstance(row, MovedCounter | MovedDeletion) or row.slot in slots for row in step.rows)
        and not any(name_error(row.name) for row in marks)
        and not any(name_error(row.name) for row in keys)
        and len({(row.tenant, row.name) for row in keys}) == len(keys)
        and len({(row.tenant, row.name, WINDOW if row.kind == LAPSED else row.kind) for row in marks}) == len(marks)
    )


def _rows_of(lock: Lock) -> int:
    return len(lock.all_marks()) + (lock.redis_key is not None) or 1


def _is_of(tenant: int, record: PastRequest, keys: Container[int]) -> bool:
    """Return whether a record is known to belong to one of these keys."""
    return record.name_hash is not None and (tenant << HASH_BITS | record.name_hash) in keys


def _moved_mark(mark: Mark, clock: int) -> MovedMark:
    lock, remaining_ms = mark.lock, mark.expires_at and mark.expires_at - clock
    fields = (lock.tenant.number, lock.slot, lock.name, mark.kind, mark.value, remaining_ms)
    if mark.data:
        return MovedCheckpoint(*fields, mark.data)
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
