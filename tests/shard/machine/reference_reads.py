"""The read operations of the reference model (``docs/internals/protocol.md``, Views)."""

from __future__ import annotations

import re
from math import inf

from holdfast_common.protocol.frames import (
    CHECKPOINT,
    DURATION_BUCKETS,
    Kind,
    MarkKind,
    Mode,
    OperationBatch,
    Reason,
    Status,
    Totals,
)
from holdfast_common.protocol.limits import (
    CONTENTION_MS,
    CONTENTION_STEP_MS,
    ENDED_REASON_MS,
    KEY_TTL_MS_MAX,
    LIST_PAGE_MAX,
)
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.redis_keys import FOREVER
from tests.shard.machine.reference import ASK_AGAIN, LIMITS, Answer, Reference
from tests.shard.machine.reference_requests import Asked, operations_of
from tests.shard.machine.reference_rows import Client, Diary, Hold, Lease, Name

NO_SUCH: Answer = (Status.INVALID, 0, 0, None)


class Reads:
    def __init__(self, book: Reference) -> None:
        self._book = book

    def read(self, tenant: int, section: OperationBatch) -> list[Answer]:
        client = self._book.client(tenant, section.client)
        return [self._answer(tenant, client, asked) for asked in operations_of(section)]

    def _answer(self, tenant: int, client: Client | None, asked: Asked) -> Answer:
        name = (tenant, asked.name)
        if asked.kind in (Kind.GET, Kind.CHECK, Kind.WAITERS) and not self._book.owns(name):
            return self._book.moved(tenant, [asked.name])
        if asked.kind not in (Kind.HOLDS, Kind.TICKETS) and self._book.is_stranger(tenant):
            return (Status.MOVED, 0, 0, None)
        match asked.kind:
            case Kind.GET if self._book.unsettled(name):
                return ASK_AGAIN
            case Kind.GET:
                return (Status.OK, self._book.jobs.period(name), 0, self._view(name, 1 if asked.token == 1 else None))
            case Kind.CHECK:
                held = [hold for hold in self._holders(name) if hold.has(asked.token) and not self._book.is_over(hold)]
                if held and held[0].last_token:
                    return ASK_AGAIN
                return (Status.OK, asked.token, 0, None) if held else (Status.NOT_HELD, 0, 0, None)
            case Kind.LIST:
                return self._list(tenant, asked)
            case Kind.WAITERS:
                return (Status.OK, 0, 0, self._waiters(name))
            case Kind.HISTORY:
                return (Status.OK, 0, 0, self._history(name)[: page_of(asked)])
            case Kind.CONTENDED:
                return (Status.OK, 0, 0, self._contended(tenant, asked.name)[: page_of(asked)])
            case Kind.JOBS:
                return (Status.OK, 0, 0, self._jobs(tenant))
            case Kind.QUEUES:
                return (Status.OK, 0, 0, self._queues(tenant))
            case Kind.SESSIONS:
                return self._sessions(tenant, asked)
            case Kind.HOLDS if asked.options.session:
                part = self._book.session(tenant, asked.options.session)
                view = self._held(part, [])
                if asked.token == 1:
                    view[2:5], view[7] = ([], [], []), None
                return (Status.OK, 0, 0 if part is None else int(part.deadline - self._book.clock), view)
        if client is None:
            return (Status.UNREGISTERED, 0, 0, None)
        if asked.kind == Kind.TICKETS:
            return (Status.OK, 0, 0, self._ticket(client, asked))
        known = [row for row in client.ended if row[1] == asked.lease]
        return (Status.OK, 0, 0, self._held(self._book.lease(client, asked.lease), known))

    def _holders(self, name: Name) -> list[Hold]:
        return self._book.holders(name)

    def _view(self, name: Name, holders_max: int | None = None) -> list[object]:
        book = self._book
        living = [hold for hold in self._holders(name) if hold.mode != Mode.CACHE and not book.is_over(hold)]
        closed = max(book.closed.get(name, 0) - book.clock, 0)
        holders = [self._holder(hold) for hold in living[:holders_max]]
        marks = sorted(
            [mark.kind, mark.value, mark.until - book.clock if mark.until < inf else 0]
            for mark in book.marks
            if mark.name == name and mark.kind != CHECKPOINT
        )
        saved = book.mark(name, CHECKPOINT)
        checkpoint = saved and [saved.data, saved.value, False]
        waiters, claims = len(book.queue(name)), sum(name[1] in each.awaited_names for each in book.claims_for(name))
        return [name[1], book.capacity(name), waiters, holders, closed, len(living), marks, checkpoint, claims]

    def _jobs(self, tenant: int) -> list[object]:
        jobs = self._book.jobs
        rows = [[self._view(name, holders_max=1), *jobs.state(name)] for name in jobs.names(tenant)]
        outcomes, running, overdue = ([row[column] for row in rows] for column in (1, 2, 3))
        return [rows, [outcomes.count(outcome) for outcome in range(5)], running.count(True), overdue.count(True), ""]

    def _queues(self, tenant: int) -> list[object]:
        book = self._book
        queues: dict[str, list[Name]] = {}
        for mark in book.marks:
            if mark.kind == MarkKind.OFFER and mark.name[0] == tenant:
                queues.setdefault(re.sub(r"[^/:]*$", "", mark.name[1]), []).append(mark.name)
        rows = []
        for queue, names in sorted(queues.items()):
            available = sum(map(book.is_free, names))
            ages = [book.clock - hold.since for name in names for hold in self._holders(name)[:1]]
            rows.append((queue, available, len(names) - available, max(ages, default=0)))
        return [rows, sum(row[1] for row in rows), sum(row[2] for row in rows)]

    def _waiters(self, name: Name) -> list[object]:
        return [
            [
                each.mode, each.permits, each.lease.client.number, each.lease.session,
                each.metadata or each.lease.metadata, self._book.clock - each.asked, each.caller, each.tree != 0, "",
            ]
            for each in self._book.queue(name)
            if not self._book.is_void(each)
        ]  # fmt: skip

    def _history(self, name: Name) -> list[object]:
        diary = self._book.diaries[name[0]]
        return [
            [
                end.hold.token, end.hold.mode, end.hold.lease.client.number, end.hold.caller, end.hold.waited_ms,
                end.held_ms, max(self._book.wall_ms() - end.wall_ms, 0), end.reason, end.text, end.hold.last_token != 0,
                end.metadata, "",
            ]
            for end in sorted(diary.ended[diary.erased :], key=lambda end: -end.hold.token)
            if end.hold.name == name
        ]  # fmt: skip

    def _contended(self, tenant: int, prefix: str) -> list[object]:
        book = self._book
        first_step = (book.clock - CONTENTION_MS) // CONTENTION_STEP_MS
        sample = [row[1:] for row in book.diaries[tenant].contention if row[0] // CONTENTION_STEP_MS >= first_step]
        waiters = [waiter for waiter in book.waiters if waiter.name[0] == tenant]
        sample += [(name, book.clock - waiter.asked) for waiter in waiters for name in waiter.awaited_names]
        rows = []
        for name in sorted({name for name, _ in sample if name.startswith(prefix)}):
            waits = [wait for other, wait in sample if other == name and wait is not None]
            rows.append((self._view((tenant, name)), len(waits), sum(waits), sample.count((name, None))))
        return [*sorted(rows, key=lambda row: (-row[2], -row[1] - row[3]))]

    def totals(self, tenant: int) -> Totals:
        diary = self._book.diaries[tenant] if self._book.level >= 4 else Diary()
        lengths, reasons = [end.held_ms for end in diary.ended], [end.reason for end in diary.ended]
        shares = (Status.QUOTA_HELD, Status.QUOTA_WAITERS, Status.QUOTA_SESSIONS)
        return Totals(
            diary.writes, len(diary.waits), diary.lock_ms, histogram(diary.waits), sum(diary.waits), histogram(lengths),
            sum(lengths), list(map(reasons.count, Reason)), list(map(diary.refusals.count, shares + LIMITS)),
        )  # fmt: skip

    def _holder(self, hold: Hold) -> list[object]:
        lease, clock = hold.lease, self._book.clock
        leaving = hold.revocation[0] if hold.revocation else lease.revoked
        return [
            hold.token, hold.mode, hold.permits, lease.client.number, lease.number * (not hold.key_type), lease.session,
            hold.metadata or lease.metadata, clock - hold.since, min(self._book.ends(hold) - clock, KEY_TTL_MS_MAX),
            hold.why, leaving, hold.count, hold.last_token != 0, hold.caller, hold.tree != 0, "", hold.key_type,
            min(lease.deadline, FOREVER) if hold.key_type else 0,
        ]  # fmt: skip

    def _list(self, tenant: int, asked: Asked) -> Answer:
        book, start, after = self._book, 0, ""
        if asked.options.cursor:
            number, _, after = asked.options.cursor.partition(":")
            start = int(number)
        names = {hold.name for hold in book.holds} | {waiter.name for waiter in book.waiters if not waiter.wants}
        names |= {mark.name for mark in book.marks} | set(book.closed)
        places = sorted(
            (slot_of(*name), name[1]) for name in names if name[0] == tenant and name[1].startswith(asked.name)
        )
        views = [(slot, self._view((tenant, name))) for slot, name in places if (slot, name) > (start, after)]
        shown = [(slot, view) for slot, view in views if view[2] or view[3] or view[4] or view[6] or view[7]]
        limit = page_of(asked)
        cursor = f"{shown[limit - 1][0]}:{shown[limit - 1][1][0]}" if len(shown) >= limit else ""
        return (Status.OK, 0, 0, [[view for _, view in shown[:limit]], cursor])

    def _sessions(self, tenant: int, asked: Asked) -> Answer:
        book, after = self._book, bytes.fromhex(asked.options.cursor)
        leases = sorted(book.sessions(tenant), key=lambda lease: lease.session)
        found = [lease for lease in leases if lease.session > after]
        limit = page_of(asked)
        rows = [
            [
                lease.session, lease.client.number, lease.number, lease.ttl, lease.deadline - book.clock,
                len(book.holds_of(lease)), len(book.waiters_of(lease)), lease.metadata, "", int(lease.revoked),
            ]
            for lease in found[:limit]
        ]  # fmt: skip
        return (Status.OK, 0, 0, [rows, found[limit - 1].session.hex() if len(found) > limit else ""])

    def _held(self, lease: Lease | None, known: list[tuple[int, int, int, str]]) -> list[object]:
        """Return the view of a lease's holds. If the lease has ended, ``known`` has the reason."""
        book = self._book
        if lease is None:
            reason, text = (int(known[0][2]), known[0][3]) if known else (int(Reason.RELEASED), "")
            return [0, reason, [], [], [], text, None, None]
        held = [
            [
                hold.name[1],
                hold.token,
                hold.seq,
                self._deadline(hold),
                self._holder(hold)[10],
                hold.last_token,
                hold.answer_until != 0,
            ]
            for hold in book.holds_of(lease)
            if not book.is_over(hold)
        ]
        waiting = [waiter.seq for waiter in book.waiters_of(lease)]
        lost = [
            [name, token, reason]
            for when, name, token, reason in lease.lost
            if book.level >= 2 or book.clock - when <= ENDED_REASON_MS
        ]
        opened_by = [lease.client.number, lease.number]
        forgotten = lease.forgotten if lease.session and book.level >= 5 else None
        return [lease.change, lease.dead or lease.revoked, held, waiting, lost, lease.text, opened_by, forgotten]

    def _deadline(self, hold: Hold) -> int:
        book = self._book
        return book.ends(hold) - (book.clock if hold.why != "free" and book.level >= 11 else hold.asked)

    def _ticket(self, client: Client, asked: Asked) -> list[object]:
        book, seq = self._book, asked.token
        lease = book.lease(client, asked.lease or seq)
        if lease is not None and not lease.dead:
            for waiter in book.waiters_of(lease):
                if waiter.seq == seq:
                    deadline = lease.deadline - (book.clock if waiter.request and book.level >= 11 else waiter.asked)
                    return [seq, int(Status.QUEUED), 0, deadline, 0, asked.name, lease.number, False]
            for hold in book.holds_of(lease):
                if hold.seq == seq and not book.is_over(hold):
                    deadline, leaving = self._deadline(hold), self._holder(hold)[10]
                    recalled = hold.answer_until != 0
                    return [seq, int(Status.OK), hold.token, deadline, leaving, hold.name[1], lease.number, recalled]
        known = [row for number in (seq, asked.lease) for row in client.ended if row[1] == number]
        return [seq, int(Status.NOT_HELD), 0, 0, known[0][2] if known else 0, asked.name, asked.lease or seq, False]


def histogram(durations_ms: list[int]) -> list[int]:
    counts = [0] * DURATION_BUCKETS
    for ms in durations_ms:
        counts[next((bucket for bucket in range(DURATION_BUCKETS) if ms < 2**bucket), -1)] += 1
    return counts


def page_of(asked: Asked) -> int:
    return asked.options.limit if 0 < asked.options.limit <= LIST_PAGE_MAX else LIST_PAGE_MAX
