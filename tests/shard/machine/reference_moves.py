"""The steps of a move in the reference model (``docs/internals/locks.md``, Moving slots).

The model plays both groups: it puts the state of exported names aside, and takes it from there when they return. It
therefore does not depend on the rows in the machine's export. Its only limit on size is the data that leaves a slot.
Request ids do not move with a splitting move, because a request must be recognized for the same time wherever its name
has been.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from holdfast_common.protocol import limits
from holdfast_common.protocol.frames import DELETED_VERSION, MarkKind, Mode, Reason, Status
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import has_tag, hash_of, slot_of
from holdfast_common.protocol.redirects import SLOT_OWNER, Redirect
from holdfast_shard.machine.meta_state.quota_shares import version_after_move
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportNames,
    ExportSlots,
    ImportNames,
    ImportSlots,
    MoveResult,
    MoveStep,
    PauseNames,
    PauseSlots,
)
from tests.shard.machine.reference_book import Book
from tests.shard.machine.reference_jobs import Record
from tests.shard.machine.reference_rows import Client, Hold, Mark, Name, Waiter, kibibytes

OTHER_GROUP = 2
SLOT_BYTES_MAX = 2040
"""The value of ``MOVE_SLOT_BYTES_MAX`` in the comparison. It has room for all small rows and 1 KiB of data, but not for
2 KiB, so the model need not know how rows are encoded."""
Key = tuple[int, int]
"""A tenant and a hash."""


def key_of(name: Name) -> Key:
    return name[0], hash_of(*name)


@dataclass(slots=True)
class Away:
    """The state of one export. Its times are relative to the moment of the export."""

    jobs: list[tuple[Name, Record | None, int | None]]
    """Each job's name, its record and, if it has lapsed, the time for which it is still kept."""
    marks: list[Mark]
    keys: list[Hold]
    requests: list[dict[tuple[Name, bytes], int]]


class Moving:
    def __init__(self, book: Book, slots: tuple[int, ...]) -> None:
        self._book = book
        self.owned = set(slots)
        self.stragglers: set[Key] = set()
        """The keys that are not where their slot is."""
        self.last = MoveResult()
        self.old_claimers: list[Client] = []
        self.claims_to_end = 0
        self._pause: tuple[int, list[int | Key], int] = (0, [], 0)
        self._away: list[Away] = []
        self._doomed: list[Waiter] = []
        self._has_exported_names = False

    def has(self, name: Name) -> bool:
        return (slot_of(*name) in self.owned) != (key_of(name) in self.stragglers)

    def redirect(self, name: Name) -> Redirect:
        return hash_of(*name), OTHER_GROUP if key_of(name) in self.stragglers else SLOT_OWNER

    def kept(self) -> set[Key]:
        """Return the stragglers that this group serves."""
        return {key for key in self.stragglers if key[1] % SLOTS not in self.owned}

    def is_paused(self, name: Name) -> bool:
        _, paused, until = self._pause
        return (slot_of(*name) in paused or key_of(name) in paused) and self._book.clock < until

    def note_claim(self, client: Client, *, is_old: bool) -> None:
        self.old_claimers = [each for each in self.old_claimers if each is not client] + [client] * is_old

    def _has_old_claimers(self) -> bool:
        return any(client in self._book.clients for client in self.old_claimers)

    def apply(self, step: MoveStep) -> Status:
        match step:
            case EndOldClaims() if step.move == self.claims_to_end:
                tenants = {client.tenant for client in self.old_claimers if client in self._book.clients}
                self.claims_to_end = 0
                self._doomed = [waiter for waiter in self._book.waiters if waiter.wants and waiter.name[0] in tenants]
            case PauseSlots() if step.move > max(self.last.move, self._pause[0]):
                self._pause_slots(step)
            case PauseNames() if step.move > max(self.last.move, self._pause[0]):
                self._pause_names(step)
            case ExportNames() if step.move > self.last.move:
                self._export_names(step)
            case ExportSlots() if step.move > self.last.move:
                self._export(step)
            case ImportSlots() if step.move > self.last.move:
                self._import(step)
            case _:
                return Status.STALE
        return Status.OK

    def finish_entry(self) -> None:
        doomed, self._doomed = self._doomed, []
        for waiter in sorted(doomed, key=lambda waiter: waiter.name[0]):
            is_waiting = waiter in self._book.waiters and not self._book.is_void(waiter)
            if is_waiting and waiter.lease.client in self.old_claimers:
                self._book.end_ticket(waiter, Reason.CANCELLED)
        for waiter in sorted(self._book.waiters, key=lambda waiter: waiter.name[0]) * self._has_exported_names:
            is_tagged = isinstance(waiter.wants, str) and has_tag(waiter.wants)
            if is_tagged and not self.has((waiter.name[0], waiter.wants)) and not self._book.is_void(waiter):
                self._book.end_ticket(waiter, Reason.EXPIRED)
        self._has_exported_names = False

    def _taken(self, slot: int) -> list[Name]:
        book = self._book
        names = {item.name for item in (*book.holds, *(each for each in book.waiters if not each.wants))}
        names -= {
            key.name
            for key in book.holds
            if key.key_type and not book.is_over(key) and not book.queue(key.name)
            if not any(isinstance(claim.wants, frozenset) for claim in book.claims_for(key.name))
        }
        return sorted(name for name in names | book.closed.keys() if slot_of(*name) == slot)

    def _pause_slots(self, step: PauseSlots) -> None:
        may_move = step.end_old_claims or not self._has_old_claimers()
        slots = [slot for slot in step.slots if may_move and slot in self.owned]
        slots = [slot for slot in slots if not any(self._lasts(name, step.pause_ms) for name in self._taken(slot))]
        for slot in slots:
            for name in self._taken(slot):
                self._book.recall_unused(name)
        self._pause = (step.move, slots, self._book.clock + step.pause_ms)

    def _pause_names(self, step: PauseNames) -> None:
        taken = [name for slot in step.slots for name in self._taken(slot)]
        lasting = {key_of(name) for name in taken if self._lasts(name, step.pause_ms)}
        names = [name for name in taken if key_of(name) not in lasting]
        for name in names:
            self._book.recall_unused(name)
        self._pause = (step.move, list(map(key_of, names)), self._book.clock + step.pause_ms)

    def _lasts(self, name: Name, pause_ms: int) -> bool:
        book = self._book
        return book.closed.get(name, 0) - book.clock > pause_ms or any(
            hold.mode != Mode.CACHE and hold.since + pause_ms < book.clock and not book.is_over(hold)
            for hold in book.holders(name)[:1]
            if not book.unsettled(name)
        )

    def _export(self, step: ExportSlots) -> None:
        book = self._book
        book.serve()
        owned = [slot for slot in step.slots if slot in self.owned]
        stayed = {slot: "pinned" for slot in owned if self._taken(slot)}
        if self._has_old_claimers() and not step.end_old_claims:
            stayed = dict.fromkeys(owned, "old_claims")
        slots = tuple(slot for slot in owned if slot not in stayed)
        self.owned.difference_update(slots)
        self._put_aside(step.move, slots, stayed, [self._cut(times, slots) for times in self._request_times()])
        if slots and self._has_old_claimers():
            self.claims_to_end = step.move

    def _export_names(self, step: ExportNames) -> None:
        self._book.serve()
        busy = {key_of(name) for slot in step.slots for name in self._taken(slot)}
        staying = busy.union(*(self._surplus(slot, busy) for slot in step.slots))
        kept = {key for key in self.kept() if key[1] % SLOTS in step.slots}
        changed = self.owned | {key[1] % SLOTS for key in kept - staying}
        slots = tuple(slot for slot in step.slots if slot in changed)
        stayed = {key[1] % SLOTS: "pinned" for key in kept if key[1] % SLOTS not in changed}
        self.stragglers = {key for key in self.stragglers if key[1] % SLOTS not in step.slots} | staying
        self.owned.difference_update(slots)
        self._put_aside(step.move, slots, stayed, [{}, {}])
        self._has_exported_names |= bool(slots)

    def _surplus(self, slot: int, busy: set[Key]) -> set[Key]:
        """Return the quiet keys of a slot for which a move has no room. Those with fewer rows get it first."""
        book = self._book
        rows = [(mark.name, mark.data) for mark in book.marks] + [(name, b"") for name in book.jobs.lapsed]
        rows += [(hold.name, hold.metadata) for hold in book.holds if hold.key_type]
        sizes: dict[Key, list[int]] = {}
        for name, data in rows:
            if slot_of(*name) == slot and key_of(name) not in busy and name[0] not in book.gone:
                sizes.setdefault(key_of(name), []).append(len(data))
        room, surplus = limits.MOVE_SLOT_BYTES_MAX, set()
        for key in sorted(sizes, key=lambda key: (len(sizes[key]), key)):
            if sum(sizes[key]) > room:
                surplus.add(key)
            else:
                room -= sum(sizes[key])
        return surplus

    def _request_times(self) -> tuple[dict[tuple[Name, bytes], int], ...]:
        return self._book.ended_requests, self._book.robberies

    def _put_aside(
        self, move: int, slots: tuple[int, ...], stayed: dict[int, str], requests: list[dict[tuple[Name, bytes], int]]
    ) -> None:
        """Remove the state of the names that the group no longer has."""
        book = self._book
        marks = [mark for mark in book.marks if not self.has(mark.name)]
        book.marks = [mark for mark in book.marks if mark not in marks]
        marks = [replace(mark, until=mark.until - book.clock) for mark in marks if mark.name[0] not in book.gone]
        marks.sort(key=lambda mark: (mark.name[0], book.free_since.get(mark.name, 0)))
        keys = self._cut_keys(slots)
        self._away.append(Away(self._cut_jobs(), marks, keys, requests))
        held = self._shift([*marks, *keys], -1, version_after_move(move) - 1)
        self.last, self._pause = MoveResult(move, slots, held, stayed), (0, [], 0)

    def _cut_jobs(self) -> list[tuple[Name, Record | None, int | None]]:
        book, jobs = self._book, self._book.jobs
        names = [name for name in {*jobs.records, *jobs.lapsed} if not self.has(name)]
        cut = [(name, jobs.records.pop(name, None), jobs.lapsed.pop(name, None)) for name in names]
        return [(name, record, until and until - book.clock) for name, record, until in cut if name[0] not in book.gone]

    def _cut_keys(self, slots: tuple[int, ...]) -> list[Hold]:
        book = self._book
        keys = [hold for hold in book.holds if not self.has(hold.name)]
        for key in keys:
            assert key.key_type, "no lease moves"
            book.holds.remove(key)
            book.leases.remove(key.lease)
            key.since, key.lease.deadline = key.since - book.clock, key.lease.deadline - book.clock
        keys.sort(key=lambda key: (slots.index(slot_of(*key.name)), key.name))
        return [key for key in keys if key.name[0] not in book.gone]

    def _cut(self, times: dict[tuple[Name, bytes], int], slots: tuple[int, ...]) -> dict[tuple[Name, bytes], int]:
        keys = [key for key in times if slot_of(*key[0]) in slots]
        return {key: times.pop(key) - self._book.clock for key in keys}

    def _shift(self, rows: list[Mark | Hold], by: int, version: int = 0) -> dict[int, int]:
        tenants = [row.name[0] for row in rows for _ in range(kibibytes(row.metadata) if isinstance(row, Hold) else 1)]
        for share in map(self._book.quota_share, tenants):
            if 0 < share.version < DELETED_VERSION:
                share.held, share.version = max(share.held + by, 0), max(share.version, version)
        self._book.held_before.update({tenant: self._book.held(tenant) for tenant in tenants})
        return {tenant: tenants.count(tenant) for tenant in tenants}

    def _import(self, step: ImportSlots) -> None:
        book = self._book
        self.owned.update(step.slots)
        if isinstance(step, ImportNames):
            arrived = {divmod(key, 1 << 32) for keys in step.followers.values() for key in keys}
            groups = {divmod(key, 1 << 32): group for keys in step.left_behind.values() for key, group in keys.items()}
            self.stragglers -= arrived | groups.keys()
            self.stragglers |= {key for key, group in groups.items() if group == OTHER_GROUP}
        if step.stamp > book.stamp:
            book.stamp, book.stamped_ms = max(step.stamp, book.wall_ms() // 1000), book.clock
        for row in step.rows:
            book.client_numbers.setdefault(row.tenant, [0])  # The tenant gets a row, but no share.
            if row.tenant not in book.gone:
                book.tokens.setdefault(row.tenant, []).append(getattr(row, "last_token", 0))
        rows = [row for away in self._away for row in self._bring_back(self._take_served(away))]
        self.last, self._pause = MoveResult(step.move, step.slots, self._shift(rows, 1)), (0, [], 0)

    def _take_served(self, away: Away) -> Away:
        """Remove the state of the names that the group has again from an export, and return it."""
        back = Away(
            [job for job in away.jobs if self.has(job[0])],
            [mark for mark in away.marks if self.has(mark.name)],
            [key for key in away.keys if self.has(key.name)],
            [{key: times.pop(key) for key in list(times) if slot_of(*key[0]) in self.owned} for times in away.requests],
        )
        away.jobs = [job for job in away.jobs if not self.has(job[0])]
        away.marks = [mark for mark in away.marks if not self.has(mark.name)]
        away.keys = [key for key in away.keys if not self.has(key.name)]
        return back

    def _bring_back(self, away: Away) -> list[Mark | Hold]:
        book = self._book
        for mark in away.marks:
            if mark.name[0] not in book.gone:
                book.marks.append(replace(mark, until=book.clock + mark.until))
                if mark.kind == MarkKind.OFFER:
                    book.free_since[mark.name] = next(book.turns)
        for name, record, kept_ms in away.jobs:
            if record is not None and name[0] not in book.gone:
                book.jobs.records[name] = record
            if kept_ms is not None and name[0] not in book.gone:
                book.jobs.lapsed[name] = book.clock + kept_ms
        for key in away.keys:
            if key.name[0] not in book.gone:
                key.since += book.clock
                key.lease = book.key_lease(key.name[0], key.lease.deadline + book.clock)
                key.revocation = key.revocation and (key.revocation[0], key.lease.deadline)
                book.holds.append(key)
        for times, moved in zip(self._request_times(), away.requests, strict=True):
            times.update({key: book.clock + when for key, when in moved.items() if key[0][0] not in book.gone})
        return [*away.marks, *away.keys]
