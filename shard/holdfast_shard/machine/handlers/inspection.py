"""Read operations on locks, leases, tickets and sessions. Nothing in this module changes a row."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice
from typing import Any

from holdfast.protocol.frames import (
    PROCESS_MARK,
    WITHOUT_ROWS,
    Contention,
    HeldRow,
    HolderView,
    HoldsView,
    Kind,
    LockPage,
    LockView,
    MarkView,
    Options,
    PastHold,
    Reason,
    SessionPage,
    SessionView,
    Status,
    TicketRow,
    WaiterView,
)
from holdfast.protocol.levels import HARDENED, REVOKING
from holdfast.protocol.limits import (
    CONTENDED_SHOWN_MAX,
    CONTENTION_MS,
    ENDED_REASON_MS,
    HOLDERS_SHOWN_MAX,
    HOLDS_PAGE_MAX,
    KEY_TTL_MS_MAX,
    LIST_PAGE_MAX,
    READ_ROWS_PER_GROUP_REQUEST_MAX,
    SESSION_ID_BYTES,
    SLOTS,
    WAITERS_SHOWN_MAX,
)
from holdfast.protocol.session_notes import AS_PART, PartView
from holdfast_shard.machine.base import ReadBudget
from holdfast_shard.machine.table.account import TRIED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import (
    CACHE,
    PERMITS,
    POOLS,
    Answer,
    Client,
    DelegatedHold,
    Hold,
    Lease,
    Lock,
    Session,
    Tenant,
    Waiter,
)

from .ranking import ranked_page
from .redis_keys import shown_deadline
from .responses import ASK_AGAIN

WHY = ("free", "queued", "stolen")
SLOTS_PER_ROW = 16
"""The number of empty slots that can be skipped for the cost of reading one row."""
ROW_BYTES = 96
"""An upper bound on the encoded size of a row, excluding its variable-length fields."""


Place = tuple[int, int, str]
"""The (tenant, slot, name) that identifies a lock."""


class Inspection:
    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table
        self.wanted: dict[Place, None] = {}
        """The locks whose delegated holds still have to be recalled because a read has encountered them."""

    def answer(
        self,
        tenant: Tenant,
        client: Client | None,
        kind: int,
        slot: int,
        name: str,
        lease: int,
        token: int,
        options: Options,
        budget: ReadBudget,
    ) -> Answer:
        """Execute one read.

        A read that can scan many rows returns their count in the token field, so that its tenant can be charged.
        """
        before = budget.rows_used
        budget.rows_left -= 1
        match kind:
            case Kind.GET:
                if self._is_unsettled(tenant, slot, name):
                    return ASK_AGAIN
                return (int(Status.OK), 0, 0, self.look(tenant, slot, name, budget))
            case Kind.CHECK:
                return self._check(tenant, slot, name, token)
            case Kind.LIST:
                return _counted(self._list(tenant, name, options, budget), before, budget)
            case Kind.WAITERS:
                return _counted((int(Status.OK), 0, 0, self._waiters(tenant, slot, name, budget)), before, budget)
            case Kind.HISTORY:
                return _counted((int(Status.OK), 0, 0, self._history(tenant, name, options, budget)), before, budget)
            case Kind.CONTENDED:
                return _counted((int(Status.OK), 0, 0, self._contended(tenant, name, options, budget)), before, budget)
            case Kind.SESSIONS:
                return _counted(self._sessions(tenant, options, budget), before, budget)
            case Kind.HOLDS if options.session:
                part = self._lock_table.session(tenant, options.session)
                if part is not None and part.deadline <= self._lock_table.clock:
                    part = None
                if token == AS_PART and self._lock_table.level >= HARDENED:
                    return _counted(_part(part, budget), before, budget)
                is_brief = token == WITHOUT_ROWS
                held = _head(part) if part is not None and is_brief else self._holds(part, _ENDED, budget)
                return _counted((int(Status.OK), 0, 0, held), before, budget)
            case Kind.HOLDS | Kind.TICKETS if client is None:
                return (int(Status.UNREGISTERED), 0, 0, None)
            case Kind.HOLDS if client is not None:
                ended = client.ended.get(lease, _ENDED)
                held = self._holds(client.leases.get(lease), ended, budget)
                return _counted((int(Status.OK), 0, 0, held), before, budget)
            case Kind.TICKETS if client is not None:
                return (int(Status.OK), 0, 0, self._ticket(client, lease, token, name))
        return (int(Status.INVALID), 0, 0, "unknown kind of read operation")

    # Locks.

    def look(self, tenant: Tenant, slot: int, name: str, budget: ReadBudget) -> LockView:
        """Return the view of a lock. A delegated hold is reported as delegated, and a recall is scheduled so that a
        later read can show who is using the lock."""
        lock = self._lock_table.find(tenant, slot, name)
        if lock is None:
            return LockView(name, 0, 0, [])
        self._want(lock)
        return self._view(lock, budget)

    def _is_unsettled(self, tenant: Tenant, slot: int, name: str) -> bool:
        lock = self._lock_table.find(tenant, slot, name)
        if lock is None or self._lock_table.unsettled(lock) is None:
            return False
        self._want(lock)
        return True

    def _want(self, lock: Lock) -> None:
        hold = self._lock_table.unsettled(lock)
        if hold is not None and not hold.answer_until:
            self.wanted[lock.tenant.number, lock.slot, lock.name] = None

    def _view(self, lock: Lock, budget: ReadBudget, shown: int = HOLDERS_SHOWN_MAX) -> LockView:
        clock = self._lock_table.clock
        living = [hold for hold in lock.holders if hold.mode != CACHE and not self._lock_table.is_over(hold)]
        holders = [self._holder(hold) for hold in living[:shown]]
        budget.rows_left -= len(lock.holders)
        capacity = lock.capacity
        if capacity and not (lock.holders and lock.holders[0].mode == PERMITS):
            # This can scan the whole queue, because the only waiter for permits may be the last one.
            budget.rows_left -= len(lock.queue or ())
            capacity = capacity if lock.is_semaphore else 0
        marks = tuple(
            MarkView(kind, mark.value, mark.until and mark.until - clock)
            for kind, mark in sorted((lock.marks or {}).items())
            if not 0 < mark.until <= clock
        )
        budget.bytes_left -= ROW_BYTES + len(lock.name)
        budget.bytes_left -= sum(map(_size_of, holders))
        closed_ms = max(lock.closed_until - clock, 0)
        return LockView(lock.name, capacity, len(lock.queue or ()), holders, closed_ms, len(living), marks)

    def _holder(self, hold: Hold) -> HolderView:
        lease, clock = hold.lease, self._lock_table.clock
        leaving, ends = _end_of(hold)
        caller, _, process = hold.caller.partition(PROCESS_MARK)
        view = HolderView(
            hold.token, hold.mode, hold.permits, lease.client.number, lease.number, lease.session,
            hold.metadata or lease.metadata, clock - hold.since, ends - clock, WHY[hold.why], leaving, hold.count,
            isinstance(hold, DelegatedHold), caller, bool(hold.order), process,
        )  # fmt: skip
        if hold.key_type:
            view.lease, view.key_type, view.deadline = 0, hold.key_type, shown_deadline(hold)
            view.remaining_ms = min(view.remaining_ms, KEY_TTL_MS_MAX)
        return view

    def _waiters(self, tenant: Tenant, slot: int, name: str, budget: ReadBudget) -> list[WaiterView]:
        lock = self._lock_table.find(tenant, slot, name)
        queue = lock.queue.values() if lock is not None and lock.queue is not None else ()
        views = [self._waiter(each) for each in islice(queue, WAITERS_SHOWN_MAX) if not self._lock_table.is_void(each)]
        budget.rows_left -= len(views)
        budget.bytes_left -= sum(map(_size_of, views))
        return views

    def _waiter(self, waiter: Waiter) -> WaiterView:
        lease = waiter.lease
        caller, _, process = waiter.caller.partition(PROCESS_MARK)
        return WaiterView(
            waiter.mode, waiter.permits, lease.client.number, lease.session, waiter.metadata or lease.metadata,
            self._lock_table.clock - waiter.asked, caller, bool(waiter.order), process,
        )  # fmt: skip

    def _history(self, tenant: Tenant, name: str, options: Options, budget: ReadBudget) -> list[PastHold]:
        ended, now = tenant.account.ended_holds(), self._lock_table.wall_ms()
        last = sorted((row for row in ended if row[0] == name), reverse=True)[: _page_of(options)]
        holds = [PastHold(*row[1:7], max(now - row[7], 0), *row[8:]) for row in last]
        for hold in holds:
            hold.caller, _, hold.process = hold.caller.partition(PROCESS_MARK)
        budget.rows_left -= len(holds) + len(ended) // SLOTS_PER_ROW
        budget.bytes_left -= sum(_size_of(hold) + len(hold.text) for hold in holds)
        return holds

    def _contended(self, tenant: Tenant, prefix: str, options: Options, budget: ReadBudget) -> list[Contention]:
        """Return the most contended locks, longest total wait first. This read does not recall delegated holds."""
        clock = self._lock_table.clock
        sample = [row[1:] for row in tenant.account.contention or () if row[0] > clock - CONTENTION_MS]
        waiting = (
            (lock.slot, lock.name, clock - waiter.asked)
            for lock in tenant.awaited
            if lock.queue is not None and lock.slot != POOLS
            for waiter in lock.queue.values()
        )
        # Leave half of the budget for the lock views.
        sample += islice(waiting, max(budget.rows_left // 2, 0))
        budget.rows_left -= len(sample)
        found: dict[tuple[int, str], Contention] = {}
        for slot, name, waited_ms in sample:
            if name.startswith(prefix):
                row = found.get((slot, name)) or Contention(LockView(name, 0, 0, []), 0, 0, 0)
                found[slot, name] = row
                if waited_ms == TRIED:
                    row.busy += 1
                else:
                    row.waits += 1
                    row.waited_ms += waited_ms
        shown: list[Contention] = []
        for (slot, name), row in nsmallest(min(_page_of(options), CONTENDED_SHOWN_MAX), found.items(), key=_rank):
            lock = self._lock_table.find(tenant, slot, name)
            if lock is not None:
                row.lock = self._view(lock, budget)
            shown.append(row)
            budget.bytes_left -= ROW_BYTES + len(name)
            if budget.spent:
                break
        return shown

    def _check(self, tenant: Tenant, slot: int, name: str, token: int) -> Answer:
        lock = self._lock_table.find(tenant, slot, name)
        hold = None if lock is None else lock.hold_of(token)
        if lock is None or hold is None or self._lock_table.is_over(hold):
            return (int(Status.NOT_HELD), 0, 0, None)
        if isinstance(hold, DelegatedHold):
            # Even if the client has long been silent, the group cannot tell which token of the range is in use.
            self._want(lock)
            return ASK_AGAIN
        return (int(Status.OK), token, 0, None)

    def _list(self, tenant: Tenant, prefix: str, options: Options, budget: ReadBudget) -> Answer:
        """Return a page of locks, ordered by slot and name. The cursor is the last position read. A page may be short
        or empty."""
        limit = _page_of(options)
        start, after = 0, ""
        if options.cursor:
            place, _, after = options.cursor.partition(":")
            if not (place.isascii() and place.isdecimal() and len(place) <= 4) or int(place) >= SLOTS:
                return _NO_CURSOR
            start = int(place)
        if options.change:
            page = ranked_page(self._lock_table, tenant, prefix, (start, after), options.change, self._view, budget)
            return _NO_RANKING if page is None else (int(Status.OK), 0, 0, page)
        found: list[LockView] = []
        tables, number = self._lock_table.tables, tenant.number
        # Most tenants use few slots. Skipping the others is cheap, and is the only cost of an empty list.
        used = [slot for slot in range(start, SLOTS) if number in tables[slot]]
        budget.rows_left -= (SLOTS - start) // SLOTS_PER_ROW
        for slot in used:
            if slot > start:
                after = ""
            if budget.spent and slot != used[0]:  # read at least one slot, so that every page advances
                return (int(Status.OK), 0, 0, LockPage(found, f"{slot}:{after}"))
            names = tables[slot][number]
            ordered, scanned = self._lock_table.name_order.starting_at(number, slot, names, max(after, prefix))
            budget.rows_left -= scanned
            rows_end, hidden = budget.rows_left - READ_ROWS_PER_GROUP_REQUEST_MAX, 0
            for name in ordered:
                if not name.startswith(prefix):
                    break
                if name == after:
                    continue
                budget.rows_left -= not scanned
                view = self._view(names[name], budget)
                if view.holders or view.waiters or view.closed_ms or view.marks:
                    found.append(view)
                else:
                    hidden += 1
                is_full = len(found) >= limit or hidden >= LIST_PAGE_MAX
                if is_full or budget.bytes_left <= 0 or budget.rows_left <= rows_end:
                    return (int(Status.OK), 0, 0, LockPage(found, f"{slot}:{name}"))
        return (int(Status.OK), 0, 0, LockPage(found, ""))

    # Leases and tickets.

    def _holds(self, lease: Lease | None, ended: tuple[int, int, str], budget: ReadBudget) -> HoldsView:
        """Return the holds and waiters of a lease. If ``lease`` is None, the lease has ended, and the (time, reason,
        text) in ``ended`` is reported instead."""
        clock = self._lock_table.clock
        if lease is None:
            return HoldsView(0, ended[1], [], [], [], ended[2])
        ended_by = lease.dead or (int(Reason.EXPIRED) if lease.deadline <= clock else 0)
        living = (hold for hold in ([] if ended_by else lease.holds()) if not self._lock_table.is_over(hold))
        held = [_held(hold) for hold in islice(living, HOLDS_PAGE_MAX)]
        lost = [
            (name, token, reason)
            for since, name, token, reason in (lease.lost if isinstance(lease, Session) else ())
            if self._lock_table.level >= REVOKING or since >= clock - ENDED_REASON_MS
        ]
        waiting = [waiter.seq for waiter in lease.waiters()[:HOLDS_PAGE_MAX]]
        budget.rows_left -= lease.size() + len(lost)
        budget.bytes_left -= sum(ROW_BYTES + len(row.name) for row in held) + 9 * len(waiting)
        budget.bytes_left -= sum(ROW_BYTES + len(name) for name, _, _ in lost)
        view = _head(lease)
        view.held, view.waiting, view.lost = held, waiting, lost
        view.ended = view.ended or ended_by
        if isinstance(lease, Session) and self._lock_table.level >= HARDENED:
            view.forgotten = lease.forgotten
        return view

    def _ticket(self, client: Client, number: int, seq: int, name: str) -> TicketRow:
        """Return the state of one acquire. If the group has no record of the acquire, either its lock was released or
        it ended more than 60 s ago."""
        lease = client.leases.get(number or seq)
        has_ended = lease is None or lease.dead or lease.deadline <= self._lock_table.clock
        item = None if lease is None or has_ended else lease.find_seq(seq)
        if isinstance(item, Waiter):
            assert lease is not None
            return TicketRow(seq, int(Status.QUEUED), 0, lease.deadline - item.asked, 0, name, lease.number)
        if isinstance(item, Hold) and not self._lock_table.is_over(item):
            row = _held(item)
            return TicketRow(
                seq, int(Status.OK), row.token, row.deadline_ms, row.leaving, row.name, item.lease.number, row.recalled
            )
        _, reason, _ = client.ended.get(seq) or client.ended.get(number) or (0, int(Reason.NONE), "")
        return TicketRow(seq, int(Status.NOT_HELD), 0, 0, reason, name, number or seq)

    # Sessions.

    def _sessions(self, tenant: Tenant, options: Options, budget: ReadBudget) -> Answer:
        """Return a page of sessions, ordered by id. The cursor is the last id in hexadecimal."""
        limit = _page_of(options)
        try:
            after = bytes.fromhex(options.cursor)
        except ValueError:
            return _NO_CURSOR
        if len(after) not in (0, SESSION_ID_BYTES):
            return _NO_CURSOR
        parts, clock = self._lock_table.sessions.get(tenant.number, {}), self._lock_table.clock
        ordered, scanned = self._lock_table.session_order.starting_at(tenant.number, 0, parts, after)
        views: list[SessionView] = []
        cursor, read = "", 0
        for session in ordered:
            read += 1
            if session == after or parts[session].deadline <= clock:
                continue
            if len(views) == limit:
                cursor = views[-1].session.hex()
                break
            views.append(self._session(parts[session]))
        budget.rows_left -= scanned or read
        budget.bytes_left -= sum(ROW_BYTES + len(view.metadata) + len(view.process) for view in views)
        return (int(Status.OK), 0, 0, SessionPage(views, cursor))

    def _session(self, lease: Session) -> SessionView:
        return SessionView(
            lease.session, lease.client.number, lease.number, lease.ttl, lease.deadline - self._lock_table.clock,
            len(lease.held), len(lease.waiting), lease.metadata, lease.process,
        )  # fmt: skip

    # Counts.

    def tenants(self) -> Iterator[tuple[int, dict[str, Any]]]:
        for number, tenant in self._lock_table.tenants.items():
            yield number, {"held": tenant.held, "waiters": tenant.waiters, "sessions": tenant.sessions}


_ENDED = (0, int(Reason.RELEASED), "")
"""The (time, reason, text) that is reported for an ended lease when the group no longer has a record of it."""
_NO_CURSOR: Answer = (int(Status.INVALID), 0, 0, "cursor must be a value returned by a previous page")
_NO_RANKING: Answer = (int(Status.INVALID), 0, 0, "the ranking is malformed")


def _size_of(view: HolderView | WaiterView | PastHold) -> int:
    return ROW_BYTES + len(view.metadata) + len(view.caller) + len(view.process)


def _counted(answer: Answer, before: int, budget: ReadBudget) -> Answer:
    status, _, deadline, detail = answer
    return (status, budget.rows_used - before, deadline, detail)


def _rank(found: tuple[tuple[int, str], Contention]) -> tuple[int, int, str]:
    (_, name), row = found
    return (-row.waited_ms, -row.waits - row.busy, name)


def _page_of(options: Options) -> int:
    return options.limit if 0 < options.limit <= LIST_PAGE_MAX else LIST_PAGE_MAX


def _end_of(hold: Hold) -> tuple[int, int]:
    """Return the hold's revocation reason (0 if it is not revoked) and the last deadline sent to its holder."""
    if hold.revocation is not None:
        return hold.revocation.reason, hold.revocation.until
    return hold.lease.revoked, hold.lease.deadline


def _part(part: Session | None, budget: ReadBudget) -> Answer:
    if part is None or part.revoked:
        return (int(Status.LEASE_ENDED), 0, 0, [0, ""] if part is None else [part.revoked, part.text])
    budget.bytes_left -= len(part.metadata) + len(part.notes)
    opened_by = (part.client.number, part.number)
    holds = bool(part.held)
    is_announced = holds and part.is_announced
    view = PartView(
        part.change, holds, opened_by, part.incarnation, part.metadata, part.notes, is_announced, part.process
    )
    return (int(Status.OK), 0, 0, view)


def _head(lease: Lease) -> HoldsView:
    opened_by = (lease.client.number, lease.number)
    return HoldsView(lease.change, lease.dead or lease.revoked, [], [], [], lease.text, opened_by)


def _held(hold: Hold) -> HeldRow:
    leaving, ends = _end_of(hold)
    row = HeldRow(hold.lock.name, hold.token, hold.seq, ends - hold.asked, leaving)
    if isinstance(hold, DelegatedHold):
        row.last_token, row.recalled = hold.last_token, bool(hold.answer_until)
    return row
