"""The state of the reference model, kept in plain lists that every query scans (``docs/internals/locks.md``).

Nothing is stored that can be computed, so nothing can become stale. The machine's timers, indexes and counters are
checked against it.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import count
from math import inf

from holdfast_common.protocol.frames import EventKind, MarkKind, Mode, Reason, Status
from holdfast_common.protocol.levels import CLIENTS_PER_SECOND_BITS, TOKENS_PER_SECOND_BITS
from holdfast_common.protocol.limits import (
    CLIENT_IDLE_MS,
    ENDED_REASON_MS,
    HOLDERS_PER_LOCK_MAX,
    REQUEST_ID_MS,
    SETTLE_MS_MAX,
    TTL_MS_MAX,
)
from holdfast_shard.machine.handlers.expiry import FREED_PER_TURN
from tests.shard.machine.reference_jobs import Jobs
from tests.shard.machine.reference_rows import (
    Allotted,
    Client,
    Diary,
    Ended,
    Hold,
    Lease,
    Mark,
    Name,
    Waiter,
    kibibytes,
)

PAUSED_MAX = 2
"""The value of each limit of a paused tenant in the comparison. Short traces would not reach the real ones."""


def _tenant_of(item: Lease | Hold | Waiter) -> int:
    return item.client.tenant if isinstance(item, Lease) else item.name[0]


def are_nested(one: Name, other: Name) -> bool:
    """Return whether one of two tree locks is above the other."""
    return one[0] == other[0] and (one[1].startswith(other[1] + "/") or other[1].startswith(one[1] + "/"))


class Book:
    def __init__(self, freed_max: int) -> None:
        self.level = 1
        self.stamp = self.stamped_ms = 0
        self.freed_max = freed_max
        self.freed_left = 0
        self.served = 0
        self.clock = 0
        self.tokens: dict[int, list[int]] = {}
        """Every token issued to each tenant."""
        self.choosers: dict[int, list[Client]] = {}
        """All clients that ever chose their number, by tenant."""
        self.client_numbers: dict[int, list[int]] = {}
        """Every client number issued to each tenant."""
        self.clients: list[Client] = []
        self.leases: list[Lease] = []
        self.holds: list[Hold] = []
        """All holds. Each tenant's holds are in token order."""
        self.waiters: list[Waiter] = []
        """All waiters. Each name's waiters are in queue order."""
        self.closed: dict[Name, int] = {}
        """The end of each name's lock delay."""
        self.allotted: dict[int, Allotted] = {}
        self.held_before: dict[int, int] = {}
        """Each tenant's held locks when this entry began, or when the entry last changed its share."""
        self.paused: dict[int, bool] = {}
        """The tenants that a PAUSE of this entry has named."""
        self.gone: dict[int, int] = {}
        """For each deleted tenant, the time of its deletion or of the last check for remaining rows. It is negative
        while the tenant is being erased."""
        self.over: list[Lease | Hold | Waiter] = []
        """The expired items, in the order in which they will be freed."""
        self.events: list[tuple[int, int, int, int, int, str, int, int, int, int, str]] = []
        self.marks: list[Mark] = []
        self.jobs = Jobs(self)
        self.turns = count(1)
        self.free_since: dict[Name, int] = {}
        """The sequence number at which each name was last passed on or newly offered."""
        self.diaries: dict[int, Diary] = defaultdict(Diary)
        self.ended_requests: dict[tuple[Name, bytes], int] = {}
        """The time at which the hold of each request id ended."""
        self.robberies: dict[tuple[Name, bytes], int] = {}
        """The time at which each steal that revoked a holder was last accepted."""

    # Queries.

    def client(self, tenant: int, number: int) -> Client | None:
        return next((client for client in self.clients if (client.tenant, client.number) == (tenant, number)), None)

    def lease(self, client: Client, number: int) -> Lease | None:
        return next((lease for lease in self.leases if lease.client is client and lease.number == number), None)

    def session(self, tenant: int, session: bytes) -> Lease | None:
        parts = self.sessions(tenant)
        return next((lease for lease in parts if session in (lease.session, lease.session + lease.incarnation)), None)

    def sessions(self, tenant: int) -> list[Lease]:
        return [lease for lease in self.leases if lease.session and not lease.dead and lease.client.tenant == tenant]

    def counted_sessions(self, tenant: int) -> int:
        return sum(lease.counted for lease in self.sessions(tenant))

    def holders(self, name: Name) -> list[Hold]:
        return [hold for hold in self.holds if hold.name == name]

    def key(self, name: Name) -> Hold | None:
        return next((hold for hold in self.holders(name) if hold.key_type), None)

    def never_ends(self, name: Name) -> bool:
        return any(hold.lease.deadline == inf for hold in self.holders(name))

    def queue(self, name: Name) -> list[Waiter]:
        return [waiter for waiter in self.waiters if waiter.name == name]

    def holds_of(self, lease: Lease) -> list[Hold]:
        return sorted((hold for hold in self.holds if hold.lease is lease), key=lambda hold: hold.token)

    def waiters_of(self, lease: Lease) -> list[Waiter]:
        return sorted((waiter for waiter in self.waiters if waiter.lease is lease), key=lambda waiter: waiter.seq)

    def has(self, lease: Lease) -> int:
        return len(self.holds_of(lease)) + len(self.waiters_of(lease))

    def is_over(self, hold: Hold) -> bool:
        return hold.lease.dead != 0 or (hold.revocation is not None and hold.revocation[1] <= self.clock)

    def is_void(self, waiter: Waiter) -> bool:
        return waiter.lease.dead != 0 or waiter.lease.revoked != 0 or waiter.until <= self.clock

    def is_closed(self, name: Name) -> bool:
        return self.closed.get(name, 0) > self.clock

    def ends(self, hold: Hold) -> int:
        """Return the last deadline sent to the holder."""
        return hold.revocation[1] if hold.revocation is not None else hold.lease.deadline

    def held(self, tenant: int) -> int:
        holds = [hold for hold in self.holds if hold.name[0] == tenant and self.counts(hold)]
        return sum(kibibytes(hold.metadata) for hold in holds) + sum(mark.name[0] == tenant for mark in self.marks)

    def counts(self, hold: Hold) -> bool:
        """Return whether the hold uses quota. A claimed name and its offer use one unit together."""
        return hold.mode != Mode.CACHE and not self.is_over(hold) and hold.offer not in self.marks

    def is_free(self, name: Name) -> bool:
        return not self.holders(name) and not self.queue(name) and not self.is_closed(name)

    def mark(self, name: Name, kind: int) -> Mark | None:
        return next((mark for mark in self.marks if (mark.name, mark.kind) == (name, kind)), None)

    def wall_ms(self) -> int:
        return self.stamp * 1000 + self.clock - self.stamped_ms

    def waiting(self, tenant: int) -> int:
        return sum(waiter.name[0] == tenant and not self.is_void(waiter) for waiter in self.waiters)

    def quota_share(self, tenant: int) -> Allotted:
        return self.allotted.get(tenant, Allotted())

    def is_erasing(self, tenant: int) -> bool:
        return self.gone.get(tenant, 0) < 0

    def is_stranger(self, tenant: int) -> bool:
        return self.level >= 6 and tenant not in self.allotted

    def _forget_stranger(self, tenant: int) -> None:
        """Remove a tenant without a share or clients, unless it has marks or counters that the stamp does not cover."""
        if (
            self.is_stranger(tenant)
            and not any(client.tenant == tenant for client in self.clients)
            and not self.held(tenant)
            and not self.jobs.names(tenant)
            and max(self.tokens.get(tenant, [0])) <= self.stamp << TOKENS_PER_SECOND_BITS
            and max(self.client_numbers.get(tenant, [0])) <= self.stamp << CLIENTS_PER_SECOND_BITS
        ):
            for rows in (self.tokens, self.client_numbers, self.choosers, self.diaries):
                rows.pop(tenant, None)

    def capacity(self, name: Name) -> int:
        """Return the semaphore's capacity, or 0 if no holder or waiter uses permits."""
        items: list[Hold | Waiter] = [*self.holders(name), *self.queue(name)]
        return next((item.capacity for item in items if item.mode == Mode.PERMITS), 0)

    def fits(self, name: Name, mode: int, permits: int) -> bool:
        holders = self.holders(name)
        if not holders:
            return True
        if Mode.EXCLUSIVE in (mode, holders[0].mode) or mode != holders[0].mode or len(holders) >= HOLDERS_PER_LOCK_MAX:
            return False
        return mode != Mode.PERMITS or sum(hold.permits for hold in holders) + permits <= self.capacity(name)

    def due(self) -> int | None:
        """Return the next deadline, if any."""
        times = [client.seen + CLIENT_IDLE_MS for client in self.clients]
        times += [when + CLIENT_IDLE_MS for when in self.gone.values()]
        times += [lease.deadline for lease in self.leases if not lease.dead]
        times += [waiter.until for waiter in self.waiters if waiter.until > self.clock]
        times += [
            hold.revocation[1] for hold in self.holds if hold.revocation is not None and hold.revocation[1] > self.clock
        ]
        times += [until for until in self.closed.values() if until > self.clock]
        times += [int(mark.until) for mark in self.marks if mark.until < inf]
        times += self.jobs.lapsed.values()
        return min((time for time in times if time < inf), default=None)

    def backlog(self) -> bool:
        return any(item in self.leases or item in self.holds or item in self.waiters for item in self.over)

    # Expiry.

    def advance(self, clock: int) -> None:
        """Flag everything that has expired, and then grant the locks that it held."""
        self.held_before = {tenant: self.held(tenant) for tenant in self.allotted}
        for hold in self.holds:
            if hold.mode != Mode.CACHE:
                self.diaries[hold.name[0]].lock_ms += clock - self.clock
        self.clock, self.freed_left = clock, self.freed_max
        for client in [client for client in self.clients if client.seen + CLIENT_IDLE_MS <= clock]:
            if any(lease.client is client for lease in self.leases):
                client.seen = clock
            else:
                self.clients.remove(client)
                self._forget_stranger(client.tenant)
        doomed: list[Lease] = []
        for tenant in [tenant for tenant, when in self.gone.items() if 0 <= when <= clock - CLIENT_IDLE_MS]:
            if any(client.tenant == tenant for client in self.clients):
                self.gone[tenant] = clock
                continue
            for name in self.jobs.names(tenant):
                self.jobs.forget(name)
            self.marks = [mark for mark in self.marks if mark.name[0] != tenant]
            keys = [lease for lease in self.leases if lease.client.tenant == tenant]
            doomed += sorted(keys, key=lambda lease: (lease.deadline, lease.number))
            by_tenant = (self.gone, self.allotted, self.tokens, self.client_numbers, self.choosers, self.diaries)
            for rows in () if keys else by_tenant:
                rows.pop(tenant, None)
        for times in (self.ended_requests, self.robberies):
            for key in [key for key, when in times.items() if when + REQUEST_ID_MS <= clock]:
                del times[key]
        single: list[tuple[tuple[int, int, int, int, int], Hold | Waiter]] = [
            ((waiter.until, 1, waiter.name[0], waiter.lease.client.number, waiter.seq), waiter)
            for waiter in self.waiters
            if waiter.until <= clock and waiter not in self.over
        ]
        single += [
            ((hold.revocation[1], 2, hold.name[0], hold.lease.client.number, hold.token), hold)
            for hold in self.holds
            if hold.revocation is not None and hold.revocation[1] <= clock and hold not in self.over
            if not hold.key_type
        ]
        self.over += [item for _, item in sorted(single, key=lambda pair: pair[0])]
        ended = [lease for lease in self.leases if not lease.dead and lease.deadline <= clock]
        for lease in sorted(ended, key=lambda lease: (lease.deadline, *lease.client.known_as, lease.number)):
            self.end_lease(lease, lease.revoked or Reason.EXPIRED)
        opened = sorted((until, name) for name, until in self.closed.items() if until <= clock)
        for _, name in opened:
            del self.closed[name]
        for _, name in opened:
            self.pass_on(name, may_defer=False)
        self.jobs.expire()
        self.marks = [mark for mark in self.marks if mark.until > clock]
        for lease in doomed:
            self.end_lease(lease, Reason.EXPIRED)
        for tenant in sorted(filter(self.is_erasing, self.gone)):
            self._erase(tenant)
        self.settle()

    def _erase(self, tenant: int) -> None:
        """End all that a deleted tenant has. When nothing is left, forget its history and start its last timer."""
        leases = [lease for lease in self.leases if lease.client.tenant == tenant]
        clients = [client for client in self.clients if client.tenant == tenant]
        delays = sorted((until, name) for name, until in self.closed.items() if name[0] == tenant)
        marks = [mark for mark in self.marks if mark.name[0] == tenant]
        if not (leases or clients or delays or marks or self.jobs.names(tenant)):
            self.diaries[tenant].erased = len(self.diaries[tenant].ended)
            self.gone[tenant] = self.clock + TTL_MS_MAX
        # A lease ends when its own deadline, or that of one of its waiters or revoked holds, has its turn.
        turns = [((lease.deadline, 0, *lease.client.known_as, lease.number), lease) for lease in leases]
        turns += [((each.until, 1, *each.lease.client.known_as, each.seq), each.lease) for each in self.waiters
                  if each not in self.over]  # fmt: skip
        turns += [((each.revocation[1], 2, *each.lease.client.known_as, each.token), each.lease) for each in self.holds
                  if each.revocation is not None and not each.key_type and each not in self.over]  # fmt: skip
        for _, lease in sorted(turns, key=lambda turn: turn[0]):
            if lease.client.tenant == tenant and not lease.dead:
                self.end_lease(lease, lease.revoked or Reason.EXPIRED)
        for client in clients:
            client.seen += TTL_MS_MAX
        for _, name in delays:
            del self.closed[name]
            self.pass_on(name)
        for name in self.jobs.names(tenant):
            self.jobs.forget(name)
        self.marks = [mark for mark in self.marks if mark.name[0] != tenant]
        self.clients = [each for each in self.clients if each not in clients or any(x.client is each for x in leases)]

    def settle(self) -> None:
        """Free expired holds and waiters up to the limit for one entry."""
        while self.over and self.freed_left > 0:
            if self.level == 1:
                self._settle(self.over, 0)
                continue
            # Tenants take turns, starting after the one that was served last.
            numbers = sorted(
                {_tenant_of(item) for item in self.over}, key=lambda number: (number <= self.served, number)
            )
            for number in numbers:
                before = self.freed_left
                self._settle([item for item in self.over if _tenant_of(item) == number], before - FREED_PER_TURN)
                if self.freed_left < before:
                    self.served = number
                if self.freed_left <= 0:
                    return

    def _settle(self, items: list[Lease | Hold | Waiter], left: int) -> None:
        left = max(left, 0)
        for item in list(items):
            if self.freed_left <= left:
                return
            if isinstance(item, Lease):
                if not self._drain(item, left):
                    return
            elif isinstance(item, Hold):
                if item in self.holds:
                    self.freed_left -= 1
                    self.release_dead(item)
            elif item in self.waiters:
                self._drop(item, Reason.TIMED_OUT)
            self.over.remove(item)

    def _drain(self, lease: Lease, left: int) -> bool:
        for waiter in self.waiters_of(lease):
            if self.freed_left <= left:
                return False
            self._drop(waiter, lease.dead or lease.revoked)
        for hold in self.holds_of(lease) if lease.dead else []:
            if self.freed_left <= left:
                return False
            self.freed_left -= 1
            self.release_dead(hold)
        if lease.dead and lease in self.leases:
            self.remove_lease(lease)
        return True

    def _drop(self, waiter: Waiter, reason: int) -> None:
        self.freed_left -= 1
        self.end_ticket(waiter, reason)
        self.pass_on(waiter.name)

    # Ending leases.

    def end_lease(self, lease: Lease, reason: int, text: str = "") -> None:
        """End a lease. It holds nothing from now on, although its holds may be freed later."""
        if lease.dead:
            return
        lease.dead = int(reason)
        self.over.append(lease)
        if not lease.session:
            lease.dead = next((hold.revocation[0] for hold in self.holds_of(lease) if hold.revocation), lease.dead)
        elif reason != Reason.RELEASED:
            lease.text = text or lease.text
            self.remember(lease.client, lease.number, reason, lease.text)
            if not lease.revoked:
                lease.change += 1
                self.tell(EventKind.LOST, lease, reason=reason, text=lease.text)

    def revoke_session(self, lease: Lease, reason: int, text: str) -> None:
        """Notify the session's owner and stop its grants. The session ends at the last deadline sent to its owner."""
        lease.revoked, lease.text = int(reason), text
        lease.change += 1
        self.tell(EventKind.LOST, lease, reason=reason, text=text)
        if self.waiters_of(lease):
            self.over.append(lease)

    def remove_lease(self, lease: Lease) -> None:
        self.leases.remove(lease)
        lease.client.seen = max(lease.client.seen, self.clock)

    def remember(self, client: Client, number: int, reason: int, text: str = "") -> None:
        """Record why a lease ended, for at least 60 seconds. Old records are dropped when a new one is added."""
        has_session = any(lease.session for lease in self.leases if lease.client is client)
        if client.is_restricted and not has_session and reason in (Reason.EXPIRED, Reason.TIMED_OUT):
            return
        kept = [row for row in client.ended if row[1] != number and row[0] >= self.clock - ENDED_REASON_MS]
        client.ended = [*kept, (self.clock, number, int(reason), text)]

    # Ending holds.

    def _record(self, hold: Hold, reason: int, text: str) -> None:
        """Add the hold to the history, with the first reason for which it was revoked or ended."""
        if hold.revocation:
            reason, text = hold.revocation[0], hold.revocation_text
        elif hold.lease.session and (hold.lease.revoked or hold.lease.dead):
            reason, text = hold.lease.revoked or reason, hold.lease.text
        metadata = hold.metadata or hold.lease.metadata if self.level >= 5 else b""
        ended = Ended(hold, self.clock - hold.since, self.wall_ms(), reason, text, metadata)
        self.diaries[hold.name[0]].ended.append(ended)
        self.jobs.freed(hold, reason)

    def free(self, hold: Hold, reason: int, text: str = "") -> None:
        lease = hold.lease
        self.holds.remove(hold)
        if self.level >= 5 and hold.request and reason != Reason.CANCELLED:
            self.ended_requests[hold.name, hold.request] = self.clock
        if self.level >= 4 and hold.mode != Mode.CACHE:
            self._record(hold, reason, text)
        if hold.lock_delay and reason == Reason.EXPIRED:
            self.closed[hold.name] = max(self.closed.get(hold.name, 0), self.clock + hold.lock_delay)
        if not lease.session or (lease.dead and not self.has(lease)):
            self.remove_lease(lease)

    def lose(self, hold: Hold, reason: int, text: str = "") -> None:
        if hold.mode == Mode.CACHE or hold.key_type:
            return
        lease = hold.lease
        lease.change += 1
        if lease.session:
            since = self.clock if self.level == 1 else lease.change
            lease.lost.append((since, hold.name[1], hold.token, int(reason)))
        else:
            self.remember(lease.client, lease.number, reason, text)
        self.tell(EventKind.LOST, lease, hold.seq, hold.name[1], hold.token, reason=reason, text=text)

    def revoke(self, hold: Hold, reason: int, text: str, until: int | None = None) -> None:
        if hold.revocation is None:
            self.lose(hold, reason, text)
            hold.revocation = (int(reason), hold.lease.deadline if until is None else until)
            hold.revocation_text = text
            if self.level >= 5 and hold.request:
                self.ended_requests[hold.name, hold.request] = self.clock

    def break_now(self, hold: Hold, reason: int, text: str) -> None:
        if hold.revocation is None:
            self.lose(hold, reason, text)
        self.free(hold, reason, text)

    def release_dead(self, hold: Hold) -> None:
        reason = hold.revocation[0] if hold.revocation is not None else hold.lease.dead
        if hold.revocation is None and reason != Reason.RELEASED and not hold.lease.session:
            self.lose(hold, reason)
        self.free(hold, reason)
        self.pass_on(hold.name)

    def free_dead(self, name: Name) -> None:
        """Free the name's expired holds before an operation uses it."""
        for hold in [hold for hold in self.holders(name) if self.is_over(hold)]:
            self.release_dead(hold)
        queue = self.queue(name)
        if queue and self.is_void(queue[0]):
            self.pass_on(name)

    # Delegated holds.

    def unsettled(self, name: Name) -> bool:
        """Return whether the name has a delegated hold whose client has yet to report its user."""
        return any(
            hold.last_token and not hold.revocation and (not hold.answer_until or self.clock < hold.answer_until)
            for hold in self.holders(name)
        )

    def recall(self, hold: Hold) -> None:
        if hold.last_token and not hold.answer_until and not self.is_over(hold):
            hold.answer_until = self.clock + SETTLE_MS_MAX
            self.tell(EventKind.RECALL, hold.lease, hold.seq, hold.name[1], hold.token)

    def recall_all(self, tenant: int) -> None:
        """Recall the tenant's delegated holds, so that unused ones free their quota."""
        for hold in self.holds:
            if hold.name[0] == tenant:
                self.recall(hold)

    def recall_unused(self, name: Name) -> None:
        for hold in self.holders(name):
            if hold.mode == Mode.CACHE:
                self.tell(EventKind.RECALL, hold.lease, hold.seq, hold.name[1], hold.token)
            self.recall(hold)

    def refuse(self, tenant: int, status: Status, share: int) -> tuple[int, int, int, object]:
        """Reject a request because one of the tenant's quota shares is used up."""
        if self.level < 10:
            self.diaries[tenant].refusals.append(status)
        if status == Status.QUOTA_HELD:
            self.recall_all(tenant)
        return (status, 0, 0, share)

    def refuse_for_memory(self, tenant: int, status: Status) -> tuple[int, int, int, object]:
        self.diaries[tenant].refusals.append(status)
        return (status, 0, 0, "memory")

    # Tree locks and claims.

    def is_blocked(self, name: Name, mode: int, turn: int) -> bool:
        """Return whether an earlier tree lock request, granted or waiting, conflicts from above or below."""
        requests: list[Hold | Waiter] = [*self.holds, *self.waiters]
        return any(
            0 < other.tree < turn and are_nested(name, other.name) and Mode.EXCLUSIVE in (mode, other.mode)
            for other in requests
        )

    def matches(self, wants: str | frozenset[str] | None, name: Name) -> bool:
        if isinstance(wants, str):
            return name[1].startswith(wants) and self.mark(name, MarkKind.OFFER) is not None
        return wants is not None and name[1] in wants

    def claims_for(self, name: Name) -> list[Waiter]:
        """Return the claims that wait for the name, oldest first."""
        return [waiter for waiter in self.waiters if waiter.name[0] == name[0] and self.matches(waiter.wants, name)]

    def is_claimable(self, name: Name) -> bool:
        return bool(self.mark(name, MarkKind.OFFER) or self.claims_for(name))

    def has_room_for_claim(self, name: Name, *, waits: bool) -> bool:
        if self.mark(name, MarkKind.OFFER):
            return name[0] not in self.gone
        return self.has_room_for_waiter(name[0]) if waits else self.held(name[0]) < self.quota_share(name[0]).held

    def drains_queue(self, name: Name) -> bool:
        """Return whether a paused tenant may claim the name: it is offered, and few offers are in use."""
        offers = [mark.name for mark in self.marks if mark.kind == MarkKind.OFFER and mark.name[0] == name[0]]
        taken = sum(not self.is_free(offer) for offer in offers)
        return name in offers and name[0] not in self.gone and taken < PAUSED_MAX

    def has_room_for_waiter(self, tenant: int) -> bool:
        share = self.quota_share(tenant)
        return self.held(tenant) < max(share.held, self.held_before.get(tenant, 0) if share.hands_over else 0)

    def free_names(self) -> list[Name]:
        """Return all names that have been used and are now free, longest free first."""
        return sorted(filter(self.is_free, self.free_since), key=self.free_since.__getitem__)

    def serve(self) -> None:
        """Check every waiting tree lock and then every free name, so that no wake-up can be missed."""
        while ready := [waiter for waiter in self.waiters if waiter.tree and self._may_go(waiter)]:
            for waiter in sorted(ready, key=lambda waiter: (waiter.name[0], waiter.tree)):
                self.pass_on(waiter.name)
        for name in self.free_names():
            for claim in () if self.is_erasing(name[0]) else self.claims_for(name):
                if self.is_void(claim):
                    self.end_ticket(claim, Reason.TIMED_OUT)
                elif not self.has_room_for_claim(name, waits=True):
                    self._refuse_ticket(claim)
                else:
                    self._grant_ticket(claim, name).offer = self.mark(name, MarkKind.OFFER)
                    break

    def _may_go(self, waiter: Waiter) -> bool:
        name = waiter.name
        if self.queue(name)[0] is not waiter or self.is_void(waiter) or self.is_closed(name):
            return False
        return self.fits(name, waiter.mode, 1) and not self.is_blocked(name, waiter.mode, waiter.tree)

    # Queues.

    def enqueue(self, waiter: Waiter) -> None:
        queue = self.queue(waiter.name)
        if waiter.steals and queue:
            self.waiters.insert(self.waiters.index(queue[0]), waiter)
        else:
            self.waiters.append(waiter)
        if not queue:
            self.recall_unused(waiter.name)

    def dequeue(self, waiter: Waiter) -> None:
        self.waiters.remove(waiter)
        for name in waiter.awaited_names:
            self.diaries[waiter.name[0]].contention.append((self.clock, name, self.clock - waiter.asked))

    def holder_of(self, name: Name) -> str:
        holders = self.holders(name)
        if self.level < 5 or not holders or holders[0].mode == Mode.CACHE:
            return ""
        return f"{holders[0].token} {len(holders)} {holders[0].caller}"

    def end_ticket(self, waiter: Waiter, reason: int) -> None:
        lease = waiter.lease
        reason = lease.dead or reason
        if self.level >= 10 and reason == Reason.TIMED_OUT and not lease.revoked:
            self.diaries[lease.client.tenant].writes += 1
        self.dequeue(waiter)
        if reason != Reason.RELEASED and not (lease.session and (lease.dead or lease.revoked)):
            self.tell_ticket_end(waiter, reason)
        if not lease.session:
            self.remove_lease(lease)

    def tell_ticket_end(self, waiter: Waiter, reason: int) -> None:
        lease = waiter.lease
        lease.change += 1
        self.remember(lease.client, waiter.seq, reason)
        name = "" if waiter.wants else waiter.name[1]
        holder = self.holder_of(waiter.name) if name and reason == Reason.TIMED_OUT else ""
        self.tell(EventKind.ENDED, lease, waiter.seq, name, reason=reason, text=holder)

    def pass_on(self, name: Name, may_defer: bool = True) -> None:
        """Grant the lock to as many live waiters at the head of the queue as fit."""
        self.free_since[name] = next(self.turns)
        while self.queue(name) and not self.is_closed(name):
            waiter = self.queue(name)[0]
            if self.is_void(waiter):
                if self.freed_left <= 0:
                    return
                self.freed_left -= 1
                self.end_ticket(waiter, Reason.TIMED_OUT)
            elif waiter.wants or self.is_blocked(name, waiter.mode, waiter.tree):
                return
            elif not self.fits(name, waiter.mode, waiter.permits):
                if waiter.patient or self.holders(name)[0].mode == Mode.CACHE or self.unsettled(name):
                    return
                self.end_ticket(waiter, Reason.TIMED_OUT)
            elif not self.has_room_for_waiter(name[0]):
                if may_defer and self.is_erasing(name[0]):
                    return  # The next entry ends the waiter.
                self._refuse_ticket(waiter)
            else:
                self._grant_ticket(waiter, name)

    def _refuse_ticket(self, waiter: Waiter) -> None:
        self.refuse(waiter.name[0], Status.QUOTA_HELD, 0)
        self.end_ticket(waiter, Reason.REFUSED)

    def _grant_ticket(self, waiter: Waiter, name: Name) -> Hold:
        lease = waiter.lease
        self.diaries[name[0]].writes += self.level >= 10
        self.dequeue(waiter)
        hold = Hold(
            name, lease, waiter.seq, self.token(name[0]), waiter.mode, waiter.permits, waiter.capacity,
            self.clock, waiter.asked, waiter.metadata, waiter.lock_delay, "stolen" if waiter.steals else "queued",
            b"" if waiter.wants else waiter.request, waiter.believed, caller=waiter.caller, tree=waiter.tree,
        )  # fmt: skip
        self.add_hold(hold)
        lease.change += 1
        deadline = lease.deadline - (self.clock if waiter.request and self.level >= 11 else waiter.asked)
        self.tell(EventKind.GRANTED, lease, waiter.seq, name[1], hold.token, deadline)
        return hold

    def key_lease(self, tenant: int, deadline: float) -> Lease:
        """Open the lease of a key, which belongs to no registered client."""
        self.leases.append(Lease(Client(0, tenant, 0), next(self.turns), deadline))
        return self.leases[-1]

    def add_hold(self, hold: Hold) -> None:
        self.holds.append(hold)
        hold.waited_ms = self.clock - hold.asked
        if hold.mode != Mode.CACHE:
            self.diaries[hold.name[0]].waits.append(hold.waited_ms)

    # Numbers and events.

    def token(self, tenant: int, count: int = 1) -> int:
        """Issue the tenant's next ``count`` tokens and return the first."""
        given = self.tokens.setdefault(tenant, [])
        first = 1 + max([*given, self.stamp << TOKENS_PER_SECOND_BITS])
        given += range(first, first + count)
        return first

    def tell(
        self,
        kind: EventKind,
        lease: Lease,
        seq: int = 0,
        name: str = "",
        token: int = 0,
        deadline: int = 0,
        *,
        reason: int = 0,
        text: str = "",
    ) -> None:
        client = lease.client
        self.events.append(
            (
                client.tenant, client.number, int(kind), seq, lease.number, name, token, deadline, lease.change,
                int(reason), text,
            )
        )  # fmt: skip
