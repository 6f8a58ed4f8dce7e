"""MOVE: the steps in which a group gives up slots or takes them (``docs/internals/locks.md``, Moving slots).

Clients' leases never move. A slot leaves only while it is quiet, so it has nothing but marks, keys and request ids.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from holdfast.protocol import limits
from holdfast.protocol.frames import UNREADABLE, Status, encode
from holdfast.protocol.levels import STAMP_MAX, TOKENS_PER_SECOND_BITS
from holdfast_shard.machine.meta_state.quota_shares import version_after_move
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportSlots,
    ImportSlots,
    MovedCounter,
    MovedKey,
    MovedMark,
    MovedRequest,
    MovedRow,
    MoveResult,
    MoveStatus,
    Obstacle,
    Pause,
    PauseSlots,
    decode_move_step,
)
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.request_ids import PastRequest
from holdfast_shard.machine.table.rows import CACHE, OFFER, Lock, Mark
from holdfast_shard.machine.table.work import END_CLAIMS, SERVE

from .backlog import Backlog
from .redis_keys import Keys
from .responses import wrong_name

OLD_CLAIMS_SHOWN_MAX: Final = 8
_ARRAY_HEAD_BYTES: Final = 4
"""The most bytes by which the header of an empty array grows when items are added."""


class Moves:
    """The handlers for the steps of a move."""

    def __init__(self, lock_table: LockTable, backlog: Backlog) -> None:
        self._lock_table = lock_table
        self._backlog = backlog
        self._keys = Keys(lock_table)

    def apply(self, payload: bytes) -> Status:
        """Apply an encoded step. Return ``STALE`` if it is ignored because it is late or repeated."""
        try:
            step = decode_move_step(payload)
        except UNREADABLE:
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
        left_ms = max(state.pause.until - clock, 0)
        busy = self._pinned(state.pause.slots) if left_ms else ()
        return MoveStatus(
            state.last, state.pause.move, left_ms, len(busy), lock_table.closed_ms(), tuple(sorted(old_claims)),
            state.claims_to_end,
        )  # fmt: skip

    # Choosing slots.

    def _candidates(self, step: PauseSlots | ExportSlots) -> tuple[list[int], dict[int, Obstacle]]:
        """Return the step's slots that may be examined, and the obstacles of the others.

        This bounds the work of a step, because only the first candidate may exceed ``MOVE_ROWS_MAX``.
        """
        lock_table = self._lock_table
        slots = [slot for slot in dict.fromkeys(step.slots) if lock_table.owned[slot]]
        if lock_table.closed_ms():
            return [], dict.fromkeys(slots, "closed")
        if lock_table.moves.old_claimers and not step.end_old_claims:
            return [], dict.fromkeys(slots, "old_claims")
        candidates: list[int] = []
        stayed: dict[int, Obstacle] = {}
        rows_left = limits.MOVE_ROWS_MAX
        for slot in slots:
            room = max(rows_left, 0) if candidates else limits.MOVE_SLOT_ROWS_MAX
            size = self._count_rows(slot, room)
            if size > limits.MOVE_SLOT_ROWS_MAX:
                stayed[slot] = "too_large"
            elif size > room:
                stayed[slot] = "no_room"
            else:
                candidates.append(slot)
                rows_left -= size
        return candidates, stayed

    def _count_rows(self, slot: int, room: int) -> int:
        """Return the rows that moving a slot would handle. The result may be too low if it exceeds ``room``.

        Expired request ids do not count, because they can remain for ever and no operator can remove them.
        """
        lock_table = self._lock_table
        tables = lock_table.tables[slot].values()
        if (names := sum(map(len, tables))) > room:
            return names
        rows = sum(len(lock.marks or ()) + (lock.key is not None) or 1 for table in tables for lock in table.values())
        requests = lock_table.request_index.get(slot, {}).values()
        live = sum(not past.has_expired(lock_table.clock) for past in requests)
        return rows + live // limits.MOVE_REQUEST_IDS_PER_ROW

    def _locks(self, slot: int) -> Iterator[Lock]:
        """Yield the rows of a slot in an order that depends only on the state."""
        for _, names in sorted(self._lock_table.tables[slot].items()):
            for name in sorted(names):
                yield names[name]

    def _pinned(self, slots: Iterable[int]) -> set[int]:
        """Return the slots that are not quiet. A claim that waits for a name is covered too, because that name is
        either not free or has a deferred task."""
        tables, pending = self._lock_table.tables, self._lock_table.work.slots_with_tasks()
        return {
            slot
            for slot in slots
            if slot in pending or any(self._pins(lock) for names in tables[slot].values() for lock in names.values())
        }

    def _pins(self, lock: Lock) -> bool:
        key = lock.key
        if key is not None and lock.queue is None and lock.name not in lock.tenant.wanted:
            return self._lock_table.is_over(key)  # A live key moves with its slot.
        return not self._lock_table.is_free(lock)

    # PAUSE.

    def _pause(self, step: PauseSlots) -> Status:
        lock_table = self._lock_table
        if step.move <= lock_table.moves.pause.move:
            return Status.STALE
        paused: list[int] = []
        cache_recalls_left = limits.MOVE_ROWS_MAX
        for slot in self._candidates(step)[0]:
            taken = [lock for lock in self._locks(slot) if self._pins(lock)]
            if any(self._outlasts(lock, step.pause_ms) for lock in taken):
                continue
            paused.append(slot)
            for lock in taken:
                is_cached = lock.held is not None and lock.holders[0].mode == CACHE
                if is_cached and cache_recalls_left <= 0:
                    continue  # These entries expire by themselves within a second.
                cache_recalls_left -= len(lock.holders) if is_cached else 0
                lock_table.recall_unused(lock)
        lock_table.moves.pause = Pause(step.move, tuple(paused), lock_table.clock + step.pause_ms)
        return Status.OK

    def _outlasts(self, lock: Lock, pause_ms: int) -> bool:
        """Return whether the lock will probably still pin its slot after a pause, which is then not worth its cost."""
        lock_table = self._lock_table
        if lock.closed_until > lock_table.clock + pause_ms:
            return True
        if lock.held is None or lock_table.unsettled(lock) is not None:
            return False
        oldest = lock.holders[0]
        return oldest.mode != CACHE and lock_table.clock - oldest.since > pause_ms and not lock_table.is_over(oldest)

    # EXPORT.

    def _export(self, step: ExportSlots) -> Status:
        state = self._lock_table.moves
        # A name that became free earlier in this entry would otherwise be granted after its slot has left.
        self._backlog.serve()
        candidates, stayed = self._candidates(step)
        stayed.update(dict.fromkeys(sorted(self._pinned(candidates)), "pinned"))
        export = self._pack(step.move, [slot for slot in candidates if slot not in stayed], stayed)
        for slot in export.slots:
            self._give_up(slot)
        held = _held_by_tenant(export.rows)
        self._shift_shares(held, -1, version_after_move(step.move) - 1)
        state.last = MoveResult(step.move, export.slots, held, dict(sorted(stayed.items())))
        state.pause, state.exported = Pause(), encode(export)
        if export.slots and state.old_claimers:
            state.claims_to_end = step.move
        return Status.OK

    def _pack(self, move: int, quiet: list[int], stayed: dict[int, Obstacle]) -> ImportSlots:
        """Build the import of as many quiet slots as fit in ``MOVE_BYTES_MAX``, and add the others to ``stayed``.

        The limit applies to the whole encoded step, because nothing could bring back slots whose import is too large.
        """
        restored, counters = self._lock_table.restored, self._counters()
        empty = ImportSlots(move, (), (), self._stamp(), restored.gate_floor, restored.window_floor)
        room = limits.MOVE_BYTES_MAX - len(encode(replace(empty, slots=tuple(quiet)))) - _ARRAY_HEAD_BYTES
        room = bytes_left = room - len(encode(counters))
        slots: list[int] = []
        marks: list[tuple[int, MovedMark]] = []
        keys: list[MovedKey] = []
        requests: list[MovedRequest] = []
        for slot in quiet:
            its_marks, its_keys, its_requests = self._marks(slot), self._keys_in(slot), self._requests(slot)
            size = len(encode([*(row for _, row in its_marks), *its_keys, *its_requests]))
            if size > bytes_left:
                stayed[slot] = "too_large" if size > room else "no_room"
                continue
            bytes_left -= size
            slots.append(slot)
            marks += its_marks
            keys += its_keys
            requests += its_requests
        marks.sort(key=lambda each: (each[1].tenant, each[0]))
        requests.sort(key=lambda row: (-row.age_ms, row.tenant, row.key))
        rows = (*counters, *(row for _, row in marks), *keys, *requests)
        return replace(empty, slots=tuple(slots), rows=rows) if slots else empty

    def _stamp(self) -> int:
        """Return the timestamp that corresponds to the group clock, or 0 if no leader has written one."""
        lock_table = self._lock_table
        return min(lock_table.wall_ms() // 1000, STAMP_MAX) if lock_table.stamp else 0

    def _counters(self) -> list[MovedCounter]:
        """Return the token counters that the group's timestamp does not cover."""
        floor = self._lock_table.stamp << TOKENS_PER_SECOND_BITS
        return [
            MovedCounter(number, tenant.last_token)
            for number, tenant in sorted(self._lock_table.tenants.items())
            if tenant.last_token > floor and not tenant.is_gone
        ]

    def _marks(self, slot: int) -> list[tuple[int, MovedMark]]:
        """Return the slot's live marks, each with its position among the tenant's offers or 0."""
        clock = self._lock_table.clock
        return [
            (
                mark.order,
                MovedMark(lock.tenant.number, slot, lock.name, kind, mark.value, mark.until and mark.until - clock),
            )
            for lock in self._locks(slot)
            for kind, mark in sorted((lock.marks or {}).items())
            if not 0 < mark.until <= clock and not lock.tenant.is_gone
        ]

    def _keys_in(self, slot: int) -> list[MovedKey]:
        keys = (lock.key for lock in self._locks(slot) if not lock.tenant.is_gone)
        return [self._keys.exported(key) for key in keys if key is not None]

    def _requests(self, slot: int) -> list[MovedRequest]:
        lock_table, clock = self._lock_table, self._lock_table.clock
        return [
            MovedRequest(number, slot, key, clock - past.when, past.is_steal, past.has_robbed, past.token, past.status)
            for (number, key), past in lock_table.request_index.get(slot, {}).items()
            if not past.has_expired(clock) and not lock_table.tenants[number].is_gone
        ]

    def _give_up(self, slot: int) -> None:
        lock_table = self._lock_table
        lock_table.set_owned(slot, is_owned=False)
        # The marks and keys live on in the target, so watchers must not see them disappear.
        observer, lock_table.observer = lock_table.observer, None
        for lock in list(self._locks(slot)):
            if lock.key is not None:
                self._keys.give_up(lock.key)
            for mark in list((lock.marks or {}).values()):
                lock_table.remove_mark(mark)
        lock_table.observer = observer
        for number, key in list(lock_table.request_index.get(slot, ())):
            lock_table.tenants[number].request_ids.remove(key)

    def _shift_shares(self, held: dict[int, int], sign: int, version: int = 0) -> None:
        """Change the tenants' shares by the quota of the moved rows, until the meta group sends new shares.

        Shares up to ``version`` are ignored from now on.
        """
        for number, count in held.items():
            tenant = self._lock_table.tenants[number]
            if tenant.version and not tenant.is_gone:  # Without a version there is no share that a snapshot would keep.
                tenant.held_max = max(tenant.held_max + sign * count, 0)
                tenant.version = max(tenant.version, version)
            self._lock_table.noteworthy.add(number)

    # IMPORT.

    def _import(self, step: ImportSlots) -> Status:
        lock_table = self._lock_table
        if not self._is_sound(step):
            return Status.INVALID
        if step.stamp > lock_table.stamp:
            # The stamp also makes room for delegated ranges above the source's tokens. Never set the time back.
            lock_table.lift(max(step.stamp, self._stamp()))
        self._raise_floors(step)
        for slot in step.slots:
            lock_table.set_owned(slot, is_owned=True)
        for row in step.rows:
            self._take(row)
        self._serve_offers(step.rows)
        held = _held_by_tenant(step.rows)
        self._shift_shares(held, 1)
        lock_table.moves.last, lock_table.moves.pause = MoveResult(step.move, step.slots, held), Pause()
        return Status.OK

    def _is_sound(self, step: ImportSlots) -> bool:
        """Return whether the step can be an export of another group."""
        slots = set(step.slots)
        marks = [row for row in step.rows if isinstance(row, MovedMark)]
        keys = [row for row in step.rows if isinstance(row, MovedKey)]
        return (
            not any(self._lock_table.owned[slot] for slot in slots)
            and all(isinstance(row, MovedCounter) or row.slot in slots for row in step.rows)
            and not any(wrong_name(row.name) for row in marks)
            and not any(wrong_name(row.name) for row in keys)
            and len({(row.tenant, row.name) for row in keys}) == len(keys)
            and len({(row.tenant, row.name, row.kind) for row in marks}) == len(marks)
        )

    def _raise_floors(self, step: ImportSlots) -> None:
        """Adopt the floors of a restore, which a group that was added later has never had."""
        old = self._lock_table.restored
        if step.gate_floor > old.gate_floor or step.window_floor > old.window_floor:
            gate_floor, window_floor = max(old.gate_floor, step.gate_floor), max(old.window_floor, step.window_floor)
            self._lock_table.restored = replace(old, gate_floor=gate_floor, window_floor=window_floor)

    def _take(self, row: MovedRow) -> None:
        lock_table, clock = self._lock_table, self._lock_table.clock
        tenant = lock_table.tenant(row.tenant)
        if tenant.is_gone:
            return
        if isinstance(row, MovedCounter):
            tenant.last_token = max(tenant.last_token, row.last_token)
        elif isinstance(row, MovedRequest):
            when = clock - row.age_ms
            tenant.request_ids.add(
                PastRequest(row.key, when, row.is_steal, row.has_robbed, row.token, row.status, row.slot)
            )
        elif isinstance(row, MovedKey):
            self._keys.take(tenant, row)
        else:
            lock = lock_table.row(tenant, row.slot, row.name)
            lock_table.add_mark(Mark(lock, row.kind, row.value, row.remaining_ms and clock + row.remaining_ms))
            tenant.work += 1

    def _serve_offers(self, rows: Iterable[MovedRow]) -> None:
        """Give the imported offers to waiting claims, or list them. Those beyond one move's rows follow in order."""
        lock_table = self._lock_table
        offers = [row for row in rows if isinstance(row, MovedMark) and row.kind == OFFER]
        for at, row in enumerate(offers):
            lock = lock_table.find(lock_table.tenants[row.tenant], row.slot, row.name)
            if lock is not None and at < limits.MOVE_ROWS_MAX:
                lock_table.wake(lock)
            elif lock is not None:
                lock_table.work.defer(row.tenant, (SERVE, row.slot, row.name))

    # Old claims.

    def _end_old_claims(self, step: EndOldClaims) -> Status:
        lock_table, state = self._lock_table, self._lock_table.moves
        if step.move != state.claims_to_end:
            return Status.STALE
        state.claims_to_end = 0
        for number in sorted({number for number, _ in state.old_claimers}):
            lock_table.work.defer(number, (END_CLAIMS, 0, ""), (0, lock_table.tenants[number].last_order))
        return Status.OK


def _held_by_tenant(rows: Iterable[MovedRow]) -> dict[int, int]:
    """Return the quota of held locks that the rows use."""
    return dict(sorted(Counter(row.tenant for row in rows if isinstance(row, MovedMark | MovedKey)).items()))
