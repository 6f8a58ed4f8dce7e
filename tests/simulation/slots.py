"""Follows each slot from group to group, and checks that a move takes along only a name's marks and key.

A slot belongs to its source until the target has imported it. The other checks follow a name by ``Watch.owners``.

- A group exports only its own slots and imports only exported ones, and the table changes only after the import.
- No name in an exported slot has a waiter, a lock delay, or a holder other than a Redis key.
- Gates, windows and offers arrive with their values and remaining times.
- A key arrives with its value, type, token, revocation and remaining TTL.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from holdfast_common.protocol.frames import MarkKind
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.tenants import DEFAULT_POOL
from holdfast_shard.formation import unpack_slots
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.meta_state.slot_moves import Move
from holdfast_shard.machine.records import LAPSED
from tests.simulation.entries import note_row, row_of
from tests.simulation.watch import TENANT, Watch

if TYPE_CHECKING:
    from holdfast_common.protocol.messages import PoolRecord
    from holdfast_shard.machine.move_records import MoveResult

ONE_OWNER = "a slot has one owner"
QUIET = "only a quiet slot moves"
MARKS = "marks move with their slot"
KEYS = "keys move with their slot"

Marks = dict[int, tuple[int, int | None]]
"""The value of each mark of a name, by kind, with its expiry time or its remaining time. None stands for never."""


class KeyRow(NamedTuple):
    """Everything about a Redis key that a move must keep."""

    token: int
    type: int
    value: bytes
    is_revoked: bool
    until: float
    """The key's deadline or its remaining time, which is infinite if it has no TTL."""


class Before(NamedTuple):
    """The part of a name's row that an export could destroy."""

    marks: Marks
    closed_until: int
    key: KeyRow | None


class Slots:
    """The slots of one pool, which begin with ``owners``.

    ``names`` are those that the tenant has used there. For their moves, ``announce`` receives each of
    ``seeds.MOVE_MOMENTS``, with the group that has taken the step and the other group of the move.
    """

    def __init__(
        self,
        watch: Watch,
        pool: int,
        owners: list[int],
        names: Collection[str],
        announce: Callable[[str, int, int], None],
    ) -> None:
        self._watch = watch
        self._pool = pool
        self.owners, self._in_transit, self._exports = (
            (watch.owners, watch.in_transit, watch.exports) if pool == watch.pool else ([], {}, Counter[int]())
        )
        self.owners[:] = owners
        self._compared: set[int] = set()
        """The groups whose own record of their slots has been compared with ``owners``."""
        self._names = names
        self._announce = announce
        self._last: Counter[int] = Counter()
        """The number of each group's last export or import."""
        self._paused: Counter[int] = Counter()
        self._marks: dict[str, Marks] = {}
        """The marks of the names whose slots are in transit."""
        self._keys: dict[str, KeyRow] = {}
        self._move = Move(0, 0, 0, ())
        self._table = list(owners)
        self._table_version = 0

    def before(self, machine: LockMachine, payload: bytes) -> dict[str, Before]:
        """Return the rows that :meth:`check` needs from before an entry, if that entry may export slots."""
        rows = (row_of(machine, name) for name in self._names) if b"export" in payload else ()
        return {
            lock.name: Before(_marks_of(machine, lock.name, 0), lock.delayed_until, _key_of(machine, lock.name, 0))
            for lock in rows
            if lock
        }

    def check(
        self, group: int, machine: LockMachine, before: dict[str, Before], touched: Collection[str], *, has_step: bool
    ) -> None:
        """Check an entry, which may have a step of a move. ``touched`` are the names of its other operations."""
        if has_step:
            self._check_step(group, machine, before, touched)
        if has_step or group not in self._compared:
            self._compared.add(group)
            found = {slot for slot, is_owned in enumerate(machine._lock_table.ownership.owned) if is_owned}
            expected = {slot for slot, owner in enumerate(self.owners) if owner == group} - self._in_transit.keys()
            if found != expected:
                self._watch.violate(ONE_OWNER, f"group {group} is wrong about slot {min(found ^ expected)}")

    def _check_step(
        self, group: int, machine: LockMachine, before: dict[str, Before], touched: Collection[str]
    ) -> None:
        status = machine.move_status()
        if status.paused > self._paused[group]:
            self._paused[group] = status.paused
            self._step("slots paused", group, self._move.target, self._move.slots)
        last = status.last
        if last.move < self._last[group]:
            self._watch.violate(ONE_OWNER, f"group {group} took move {last.move} after move {self._last[group]}")
        if last.move == self._last[group]:
            return
        self._last[group] = last.move
        for obstacle in sorted(set(last.stayed.values())):
            self._watch.world.count(f"state: slot stayed, {obstacle}")
        if last.slots and self.owners[last.slots[0]] == group and last.slots[0] not in self._in_transit:
            self._exported(group, machine, last, {name: row for name, row in before.items() if name not in touched})
        elif last.slots:
            self._imported(group, machine, last, touched)

    def _names_in(self, slots: Iterable[int]) -> list[str]:
        wanted = set(slots)
        return [name for name in self._names if slot_of(TENANT, name) in wanted]

    def _step(self, moment: str, group: int, other: int, slots: Iterable[int]) -> None:
        if self._names_in(slots):
            self._announce(moment, group, other)

    def _exported(self, group: int, machine: LockMachine, result: MoveResult, before: dict[str, Before]) -> None:
        watch, now = self._watch, machine.clock_ms
        for slot in result.slots:
            if self.owners[slot] != group or slot in self._in_transit:
                watch.violate(ONE_OWNER, f"group {group} has exported slot {slot}, which it did not have")
            self._in_transit[slot] = result.move
            self._exports[slot] += 1
        for name in self._names_in(result.slots):
            text = f"group {group} has exported {name} in move {result.move}"
            watch.world.note(text)
            marks, closed_until, key = before.get(name, Before({}, 0, None))
            if row_of(machine, name) is not None or closed_until > now:
                watch.violate(QUIET, f"{text}, although it has a holder, a waiter or a lock delay")
            if (ask := watch.surely_held(name)) is not None and not ask.terms.is_key:
                watch.unless_excused(name, ask.lock.token, QUIET, f"{text}, although {ask.who} relies on it")
            left = {kind: (value, until and until - now) for kind, (value, until) in marks.items()}
            self._marks[name] = {kind: mark for kind, mark in left.items() if mark[1] is None or mark[1] > 0}
            if key is not None and key.until > now:
                self._keys[name] = key._replace(until=key.until - now)
        self._step("slots exported", group, self._move.target, result.slots)

    def _imported(self, group: int, machine: LockMachine, result: MoveResult, touched: Collection[str]) -> None:
        watch = self._watch
        for slot in result.slots:
            if self._in_transit.pop(slot, None) != result.move:
                watch.violate(ONE_OWNER, f"group {group} has imported slot {slot}, which move {result.move} left alone")
            self.owners[slot] = group
        if self._pool != DEFAULT_POOL:
            watch.world.count("state: slots moved in an added pool")
        for name in self._names_in(result.slots):
            watch.world.count("state: name moved")
            expected, found = self._marks.pop(name, {}), _marks_of(machine, name, machine.clock_ms)
            for kind in expected:
                watch.world.count(f"state: {MarkKind(kind).name.lower()} moved")
            if name not in touched and not expected.items() <= found.items():
                watch.violate(MARKS, f"{name} had {expected}, and has {found} in group {group}")
            key = self._keys.pop(name, None)
            if name not in touched:
                self._check_key(machine, name, key)
        self._step("slots imported", group, self._move.source, result.slots)

    def _check_key(self, machine: LockMachine, name: str, expected: KeyRow | None) -> None:
        watch = self._watch
        note_row(watch, machine, name)
        if expected is None:
            return
        watch.world.count("state: key moved" if expected.until < inf else "state: key without a TTL moved")
        if expected.is_revoked:
            watch.world.count("state: revoked key moved")
        if (found := _key_of(machine, name, machine.clock_ms)) != expected:
            watch.violate(KEYS, f"{name} had {expected}, and has {found}")

    def recorded(self, pool: PoolRecord, open_move: Move | None) -> None:
        """Check the pool's slot table after an entry of the meta group."""
        table, move = pool.table, self._move
        if table.version != self._table_version:
            before, self._table, self._table_version = self._table, list(unpack_slots(table.groups)), table.version
            changed = [slot for slot, group in enumerate(self._table) if group != before[slot]]
            if any(self._table[slot] != self.owners[slot] for slot in changed):
                self._watch.violate(ONE_OWNER, f"table {table.version} gives away slots that have not been imported")
            if not set(pool.groups).issuperset(self._table):
                self._watch.violate(ONE_OWNER, f"table {table.version} of pool {pool.number} names a foreign group")
            self._step("table changed", move.target, move.source, changed)
        if open_move is not None and open_move.number != move.number:
            move = self._move = open_move
            self._step("move recorded", move.source, move.target, move.slots)

    def unsettled(self, wanted: list[int]) -> str | None:
        """Return how the groups' numbers of slots differ from those in the table ``wanted``, or None if they do not."""
        if self._in_transit or self._table != self.owners:
            return f"{self._move} has not ended"
        counts, expected = Counter(self.owners), Counter(wanted)
        if counts.keys() != expected.keys() or sorted(counts.values()) != sorted(expected.values()):
            return f"the groups have {dict(counts)} slots instead of {dict(expected)}"
        return None


def _key_of(machine: LockMachine, name: str, since_ms: int) -> KeyRow | None:
    lock = row_of(machine, name)
    if lock is None or (key := lock.redis_key) is None:
        return None
    until = inf if lock.is_held_forever else key.lease.deadline - since_ms
    return KeyRow(key.token, key.key_type, key.metadata, key.revocation is not None, until)


def _marks_of(machine: LockMachine, name: str, since_ms: int) -> Marks:
    """Return a name's marks, with their times counted from ``since_ms``."""
    lock = row_of(machine, name)
    marks = [mark for mark in lock.all_marks() if mark.kind != LAPSED] if lock is not None and lock.marks else []
    return {mark.kind: (mark.value, mark.expires_at - since_ms if mark.expires_at else None) for mark in marks}
