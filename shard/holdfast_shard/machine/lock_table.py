"""Clients, leases, holds and queues, and the few primitives that change them; ``grant`` draws the fencing token.

Every change of a hold, a queue or a lease goes through here, so that counts, timers, events and a snapshot that is
being written stay true. What an operation is answered is the business of ``operations``; what time does, of ``expiry``.
A client's row outlives what it held by ten minutes, a tenant's stays until it is deleted and nothing of it is left.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from itertools import islice
from typing import Final, Protocol

from holdfast.protocol.frames import SDK_HELD, Event, EventKind, QuotaShare, Reason
from holdfast.protocol.levels import COORDINATING, DELEGATING, HARDENED, NEWEST, TOKENS_PER_SECOND_BITS
from holdfast.protocol.limits import ENDED_REASON_MS, HOLDERS_PER_LOCK_MAX, SESSION_ID_BYTES, SETTLE_MS_MAX, SLOTS

from . import work
from .account import Account
from .deadlines import NEVER, GroupTimers
from .request_ids import RequestIds
from .rows import (
    CACHE,
    EXCLUSIVE,
    OF_HELD,
    OFFER,
    PERMITS,
    POOLS,
    QUEUED,
    STOLEN,
    Client,
    DelegatedHold,
    Hold,
    Lease,
    Lock,
    LockDelay,
    Mark,
    Revocation,
    Session,
    Tenant,
    Waiter,
)
from .work import PASS_ON, RECALL, Span, Work, widened

CANCELLED: Final = int(Reason.CANCELLED)
EXPIRED: Final = int(Reason.EXPIRED)
RELEASED: Final = int(Reason.RELEASED)
TIMED_OUT: Final = int(Reason.TIMED_OUT)
REFUSED: Final = int(Reason.REFUSED)

Table = dict[int, dict[str, Lock]]
"""Tenant number -> name -> row."""

_SLOT_NUMBERS: Final = tuple(range(POOLS + 1))
"""One object for each, however many rows have it."""


TOKENS_AHEAD_PER_MS: Final = 1 << TOKENS_PER_SECOND_BITS >> 11
"""So fast, at most, do ranges of delegated holds use up a tenant's tokens: half of what a second has room for."""

NAMES_PER_STEP: Final = 16
"""So many names of a pool are forgotten for the price of freeing one waiter."""

CLIENT_BUCKETS: Final = 256
REMEMBERED_MAX = 1000  # no Final: as FREED_PER_ENTRY_MAX
"""Reasons of lost holds or ended leases kept for one lease or client, whatever their age."""


def bucket_of(tenant: int, client: int) -> int:
    """Of the tenant's client. Most tenants have few clients, whose numbers are low: they are not to share a bucket."""
    return (tenant + client) % CLIENT_BUCKETS


class Keeper(Protocol):
    """A snapshot under way: told of each row just before it is changed, added or removed."""

    def lock(self, tenant: int, slot: int, name: str) -> None: ...
    def client(self, client: Client) -> None: ...
    def session(self, session: Session) -> None: ...


class ClientTable:
    def __init__(self, clock: int, level: int, stamp: int) -> None:
        self.clock = clock
        self.level = level
        """As of the machine."""
        self.stamp = stamp
        self.lifted_ms = 0
        """The clock when the stamp came, or later; at level 2 not known."""
        self.timers = GroupTimers()
        self.tenants: dict[int, Tenant] = {}
        self.clients: list[dict[tuple[int, int], Client]] = [{} for _ in range(CLIENT_BUCKETS)]
        """By tenant and number."""
        self.sessions: dict[int, dict[bytes, Session]] = {}
        """Tenant number -> session id -> its part here. Invariant: living leases only."""
        self.keeper: Keeper | None = None
        self.noteworthy: set[int] = set()
        """The machine's."""

    # Tenants.

    def tenant(self, number: int) -> Tenant:
        found = self.tenants.get(number)
        if found is None:
            found = self.tenants[number] = Tenant(number, self.stamp, self.timers)
        return found

    def lift(self, stamp: int) -> None:
        """Tokens and client numbers go on above ``stamp``, those of later tenants too."""
        self.stamp = stamp
        if self.level >= DELEGATING:
            self.lifted_ms = self.clock
        for tenant in self.tenants.values():
            tenant.lift(stamp)

    def allot(self, quota_share: QuotaShare) -> None:
        tenant = self.tenant(quota_share.tenant)
        tenant.allot(quota_share)
        self.noteworthy.add(tenant.number)
        if tenant.is_gone and tenant.bucket is None:
            # Kept for as long as a late word of it may come, so that none finds counters that begin anew.
            self.watch_gone(tenant, self.clock)

    def watch_gone(self, tenant: Tenant, seen: int) -> None:
        tenant.seen = seen
        tenant.timers.add(tenant, tenant.due_key()[0])

    def forget_tenant(self, tenant: Tenant) -> None:
        """It is gone, and nothing of it is left."""
        del self.tenants[tenant.number]
        self.sessions.pop(tenant.number, None)
        self.noteworthy.discard(tenant.number)

    def note_refusal(self, tenant: Tenant, resource: int) -> None:
        """The tenant's share of ``resource`` is used up here: more of it may lie unused in another group."""
        tenant.refused[resource] += 1
        tenant.account.refusals[resource] += 1
        self.noteworthy.add(tenant.number)

    # Clients.

    def client(self, tenant: int, number: int) -> Client | None:
        return self.clients[bucket_of(tenant, number)].get((tenant, number))

    def session(self, tenant: Tenant, session: bytes) -> Session | None:
        """Find the living part of a session, whichever client opened it.

        ``session`` is its id, followed by its incarnation if the operation is meant for no other session of that id."""
        part = self.sessions.get(tenant.number, {}).get(session[:SESSION_ID_BYTES])
        if part is None or session[SESSION_ID_BYTES:] not in (b"", part.incarnation):
            return None
        return part

    def register(self, tenant: Tenant) -> Client:
        tenant.last_client += 1
        client = Client(tenant.last_client, tenant, self.clock)
        self.touch_client(client)
        self.put_client(client)
        return client

    def put_client(self, client: Client) -> None:
        tenant = client.tenant.number
        self.clients[bucket_of(tenant, client.number)][(tenant, client.number)] = client
        client.tenant.clients += 1
        client.tenant.timers.add(client, client.due_key()[0])

    def forget_client(self, client: Client) -> None:
        """It has no lease, and has not been heard of for long."""
        self.touch_client(client)
        tenant = client.tenant.number
        del self.clients[bucket_of(tenant, client.number)][(tenant, client.number)]
        client.tenant.clients -= 1
        if not client.tenant.clients:
            # All records have expired: a client is remembered for at least as long as its requests.
            client.tenant.request_ids = RequestIds()

    def remember(self, client: Client, number: int, reason: int, text: str = "") -> None:
        """Why the lease or ticket ``number`` ended otherwise than its owner said."""
        self.touch_client(client)
        ended = client.ended
        ended.pop(number, None)
        ended[number] = (self.clock, reason, text)
        while len(ended) > REMEMBERED_MAX or next(iter(ended.values()))[0] < self.clock - ENDED_REASON_MS:
            del ended[next(iter(ended))]

    # Before a change, for a snapshot under way.

    def touch_client(self, client: Client) -> None:
        if self.keeper is not None:
            self.keeper.client(client)

    def touch_lease(self, lease: Lease) -> None:
        """Plain leases are written with their lock, and sessions in rows of their own. A lease that changes may be
        about to leave its client, so that is due too."""
        if self.keeper is not None:
            self.keeper.client(lease.client)
            if isinstance(lease, Session):
                self.keeper.session(lease)
            elif lease.only is not None:
                self.touch(lease.only.lock)

    def touch(self, lock: Lock) -> None:
        if self.keeper is not None:
            self.keeper.lock(lock.tenant.number, lock.slot, lock.name)


class Observer(Protocol):
    """Somebody outside who is told of locks that look different now. No part of the state, and none of its business."""

    def touched(self, lock: Lock) -> None: ...


class LockTable(ClientTable):
    def __init__(self, clock: int = 0, level: int = NEWEST, stamp: int = 0) -> None:
        super().__init__(clock, level, stamp)
        self.tables: list[Table] = [{} for _ in _SLOT_NUMBERS]
        self.unfreed: dict[int, deque[Lease | Hold | Waiter]] = {}
        """Over, and still to be freed, by tenant (at level 1 all under 0): dead leases, holds and waiters whose
        deadline has passed, and sessions that are being ended, for their waiters. What was freed meanwhile may still
        stand here, which decides nothing."""
        self.handed_over: dict[tuple[int, int, int], Hold] = {}
        """What sessions hold that others acquired for them, by (tenant, client, seq) of that acquire; as their
        ``origins`` say."""
        self.served = 0
        """The tenant of which something was freed last: the next one is next."""
        self.budget = 0
        """Holds and waiters whose time is over that this entry may still free; the rest waits for the next."""
        self.work = Work()
        self.unshown: deque[list[Hold]] = deque()
        """Holds of revoked sessions of which the observer has not been told yet. No part of the state."""
        self.events: list[Event] = []
        self.observer: Observer | None = None
        self.caller = ""
        """Of the operation that is being applied."""
        # All three are empty between entries. To serve them at once would remove rows that an operation still uses.
        self.woken: dict[tuple[int, int, str], None] = {}
        """(tenant, slot, name) that a claim may get, in the order in which they became free."""
        self.unblocked: dict[Lock, None] = {}
        """Folders whose first waiter may have waited for a tree lock below them that has ended."""
        self.sweeps: dict[tuple[int, int, str], Span] = {}
        """(tenant, slot, name) of tree locks that have ended while others waited below them."""

    def wall_ms(self) -> int:
        """Roughly the time since ``levels.EPOCH_S``. Unlike the clock it goes on while the group is down."""
        return self.stamp * 1000 + self.clock - self.lifted_ms

    def wake(self, lock: Lock) -> None:
        place = (lock.tenant.number, lock.slot, lock.name)
        self.woken.pop(place, None)
        self.woken[place] = None

    def show(self, lock: Lock) -> None:
        """The lock looks different now, or is about to. What runs by itself (ages, remaining times) is not told."""
        if self.observer is not None and lock.slot != POOLS:
            self.observer.touched(lock)

    def show_unshown(self, count: int) -> None:
        while self.unshown and count > 0:
            holds = self.unshown[0]
            count -= 1
            self.show(holds.pop().lock)
            if not holds:
                self.unshown.popleft()

    def rise(self) -> None:
        """The state is one level higher now."""
        self.level += 1
        if self.level == DELEGATING:
            self.lifted_ms = self.clock
        if self.level == COORDINATING:
            for tenant in self.tenants.values():
                tenant.account = Account(tenant.account.holding, self.clock)
        if self.level == HARDENED:
            for sessions in self.sessions.values():
                for lease in sessions.values():
                    self.touch_lease(lease)
                    lease.forgotten = lease.lost[0][0] - 1 if lease.lost else lease.change
        if self.level != 2:
            return
        over, self.unfreed = self.unfreed, {}
        for queue in over.values():
            for item in queue:
                self.over(item)
        for sessions in self.sessions.values():
            for lease in sessions.values():
                if lease.lost:
                    self.touch_lease(lease)
                    # Of each it is not known any more which change it was.
                    lease.lost = [(lease.change, name, token, reason) for _, name, token, reason in lease.lost]

    def over(self, item: Lease | Hold | Waiter) -> None:
        """To be freed when it is its tenant's turn."""
        number = 0
        if self.level >= 2:
            number = item.client.tenant.number if isinstance(item, Lease) else item.lock.tenant.number
        queue = self.unfreed.get(number)
        if queue is None:
            queue = self.unfreed[number] = deque()
        queue.append(item)

    # Quotas: delegated holds that nobody uses make room.

    def allot(self, quota_share: QuotaShare) -> None:
        super().allot(quota_share)
        tenant = self.tenant(quota_share.tenant)
        if tenant.held > tenant.held_max:
            self.recall_all(tenant)

    def note_refusal(self, tenant: Tenant, resource: int) -> None:
        super().note_refusal(tenant, resource)
        if resource == OF_HELD:
            self.recall_all(tenant)

    def recall_all(self, tenant: Tenant) -> None:
        if not tenant.delegated:
            return
        for hold in list(islice(tenant.delegated, max(self.work.steps_left, 0))):
            self.work.steps_left -= 1
            self.recall(hold)
        # Holds that are over stay in the list until they are freed, so the task may have to wait for that.
        if tenant.delegated and self.work.steps_left <= 0:
            self.work.defer(tenant.number, (RECALL, 0, ""))

    def forget_tenant(self, tenant: Tenant) -> None:
        super().forget_tenant(tenant)
        self.work.deferred.pop(tenant.number, None)

    # Leases.

    def open_lease(self, client: Client, seq: int, ttl: int) -> Lease:
        """A plain lease; its client's piece has been touched by the batch."""
        lease = Lease(client, seq, self.clock + ttl)
        client.leases[seq] = lease
        client.tenant.timers.add(lease, lease.deadline)
        return lease

    def open_session(self, client: Client, number: int, session: bytes, ttl: int, metadata: bytes) -> None:
        lease = Session(client, number, session, ttl, self.clock + ttl)
        lease.metadata = metadata
        client.leases[number] = lease
        client.tenant.sessions += 1
        self.sessions.setdefault(client.tenant.number, {})[session] = lease
        client.tenant.timers.add(lease, lease.deadline)

    def note_keeper(self, hold: Hold, client: Client) -> None:
        """``client`` is about to extend the lease of the hold, by its token."""
        if hold.lease.client is client:
            hold.kept = None
        elif hold.flags & SDK_HELD:
            kept = hold.kept
            until = kept[1] if kept is not None and kept[0] == client.number else hold.lease.deadline
            hold.kept = (client.number, until)

    def extend(self, lease: Lease, ttl: int) -> None:
        self.touch_lease(lease)
        if isinstance(lease, Session):
            lease.ttl = ttl
        self._postpone(lease, self.clock + ttl)

    def _postpone(self, lease: Lease, deadline: int) -> None:
        if deadline > lease.deadline:
            lease.deadline = deadline
            lease.client.tenant.timers.postpone(lease, deadline)

    def revoke_session(self, lease: Session, reason: int, text: str) -> None:
        """Another ends the session: it is told, and ends at the last deadline it was told. It awaits nothing more."""
        self.touch_lease(lease)
        self._count_out_waiters(lease)
        lease.revoked, lease.text = reason, text
        if self.observer is not None and lease.held:
            self.unshown.append(list(lease.held.values()))
        lease.change += 1
        self._tell(lease, EventKind.LOST, 0, "", 0, 0, reason, text)
        if lease.waiting:
            self.over(lease)

    def end_lease(self, lease: Lease, reason: int, text: str = "") -> None:
        """Mark: from here on the lease holds nothing. What it held is freed by ``Expiry.settle``."""
        assert not lease.dead, "a lease ends once"
        self.touch_lease(lease)
        tenant = lease.client.tenant
        tenant.work += 1
        if isinstance(lease, Session):
            tenant.held -= len(lease.held) - lease.uncounted_holds
        elif isinstance(lease.only, Hold) and lease.only.uses_quota:
            tenant.held -= 1
        if not lease.revoked:
            self._count_out_waiters(lease)
        lease.dead = reason
        tenant.timers.discard(lease)
        if isinstance(lease, Session):
            self._remove_session(lease, reason, text)
        elif isinstance(lease.only, Hold) and lease.only.revocation is not None:
            lease.dead = lease.only.revocation.reason
        self.over(lease)

    def end_if_due(self, lease: Lease) -> None:
        """Mark a lease whose deadline has passed, if the budget of deadlines has not reached it yet."""
        if lease.deadline <= self.clock and not lease.dead:
            self.end_lease(lease, lease.revoked or EXPIRED)

    def _count_out_waiters(self, lease: Lease) -> None:
        if isinstance(lease, Session):
            lease.client.tenant.waiters -= len(lease.waiting) - lease.uncounted_waiters
        elif isinstance(lease.only, Waiter) and lease.only.uses_quota:
            lease.client.tenant.waiters -= 1

    def _remove_session(self, lease: Session, reason: int, text: str) -> None:
        lease.client.tenant.sessions -= 1
        del self.sessions[lease.client.tenant.number][lease.session]
        if reason == RELEASED:
            return
        told, lease.text = lease.revoked, text or lease.text
        self.remember(lease.client, lease.number, reason, lease.text)
        if not told:
            lease.change += 1
            self._tell(lease, EventKind.LOST, 0, "", 0, 0, reason, lease.text)

    def remove_lease(self, lease: Lease) -> None:
        """The lease has nothing left: its row goes."""
        client = lease.client
        self.touch_lease(lease)
        client.tenant.timers.discard(lease)
        del client.leases[lease.number]
        client.seen = self.clock

    # Rows.

    def find(self, tenant: Tenant, slot: int, name: str) -> Lock | None:
        if slot >= SLOTS:
            return None
        names = self.tables[slot].get(tenant.number)
        return None if names is None else names.get(name)

    def row(self, tenant: Tenant, slot: int, name: str) -> Lock:
        """The name's row, made when there is none. The caller may change it."""
        if self.keeper is not None:
            self.keeper.lock(tenant.number, slot, name)
        table = self.tables[slot]
        names = table.get(tenant.number)
        if names is None:
            names = table[tenant.number] = {}
        lock = names.get(name)
        if lock is None:
            lock = names[name] = Lock(tenant, _SLOT_NUMBERS[slot], name)
        return lock

    def pool(self, tenant: Tenant, key: str) -> Lock:
        """The row at which claims wait, made when there is none."""
        pool = self.row(tenant, POOLS, key)
        if key not in tenant.pools:
            tenant.add_pool(pool)
        return pool

    def is_free(self, lock: Lock) -> bool:
        return lock.held is None and lock.queue is None and not lock.is_closed

    def is_claimable(self, lock: Lock) -> bool:
        """Whether the name is offered, or a claim waits for it."""
        return lock.name in lock.tenant.wanted or (lock.marks is not None and OFFER in lock.marks)

    def drop_if_free(self, lock: Lock) -> None:
        """A free lock without marks leaves no row."""
        if not self.is_free(lock):
            return
        if lock.slot == POOLS:
            lock.tenant.remove_pool(lock)
            if self.level >= HARDENED:
                self.budget -= lock.name.count("\n") // NAMES_PER_STEP
        if lock.marks is not None:
            return
        table = self.tables[lock.slot]
        names = table[lock.tenant.number]
        del names[lock.name]
        if not names:
            del table[lock.tenant.number]

    # Marks.

    def add_mark(self, mark: Mark) -> None:
        lock = mark.lock
        if lock.marks is None:
            lock.marks = {}
        lock.marks[mark.kind] = mark
        lock.tenant.held += 1
        lock.tenant.timers.add(mark, mark.until or NEVER)
        self.show(lock)

    def raise_mark(self, mark: Mark, value: int, until: int) -> None:
        """Its life never gets shorter: an earlier caller relies on it."""
        self.touch(mark.lock)
        if value != mark.value:
            self.show(mark.lock)
        mark.value = value
        if mark.until and (until > mark.until or not until):
            mark.until = until
            mark.lock.tenant.timers.postpone(mark, until or NEVER)

    def remove_mark(self, mark: Mark) -> None:
        lock = mark.lock
        assert lock.marks is not None
        self.touch(lock)
        lock.tenant.timers.discard(mark)
        self._unlist(mark)
        del lock.marks[mark.kind]
        lock.marks = lock.marks or None
        lock.tenant.work += 1
        lock.tenant.held -= 1
        # Only a claim's hold relies on its offer, and that is exclusive.
        for hold in lock.holders[:1] if mark.kind == OFFER else []:
            if not hold.counted and hold.mode != CACHE:
                hold.counted = True
                if hold.uses_quota:
                    lock.tenant.held += 1
                    if isinstance(hold.lease, Session):
                        hold.lease.uncounted_holds -= 1
        self.show(lock)
        self.drop_if_free(lock)

    def enlist(self, offer: Mark, order: int) -> None:
        """Claims get the name after those that were free before."""
        self.touch(offer.lock)
        offer.order = order
        offer.lock.tenant.offers[order] = offer
        offer.lock.tenant.offered.add((offer.lock.name, order))

    def _unlist(self, offer: Mark | None) -> None:
        if offer is None or not offer.order:
            return
        self.touch(offer.lock)
        del offer.lock.tenant.offers[offer.order]
        offer.lock.tenant.offered.remove((offer.lock.name, offer.order))
        offer.order = 0

    # Holds.

    def hold_of(self, lock: Lock, token: int) -> Hold | None:
        return lock.hold_of(token)

    def grant(self, lock: Lock, lease: Lease, seq: int, mode: int, permits: int) -> Hold:
        tenant = lock.tenant
        tenant.last_token = token = tenant.last_token + 1
        hold = Hold(lock, lease, seq, token, mode, permits, self.clock)
        lock.add(hold)
        lease.attach(hold)
        if lock.marks is not None:
            self._unlist(lock.mark(OFFER))
        if mode != CACHE:
            tenant.held += 1
            hold.caller = self.caller
            account = tenant.account
            account.grants += 1
            account.holding += 1
            account.lock_ms -= self.clock
        if self.observer is not None:
            self.show(lock)
        return hold

    def delegate(self, lock: Lock, lease: Lease, seq: int, tokens: int) -> DelegatedHold:
        """Grant a free lock with as many tokens, or as there is room for before the next second."""
        tenant = lock.tenant
        first = tenant.last_token + 1
        room = (self.stamp + 1 << TOKENS_PER_SECOND_BITS) + (self.clock - self.lifted_ms) * TOKENS_AHEAD_PER_MS
        tenant.last_token = max(min(tenant.last_token + tokens, room), first)
        hold = DelegatedHold(lock, lease, seq, first, tenant.last_token, self.clock)
        lock.add(hold)
        lease.attach(hold)
        tenant.held += 1
        tenant.delegated[hold] = None
        hold.caller = self.caller
        account = tenant.account
        account.grants += 1
        account.holding += 1
        account.lock_ms -= self.clock
        if self.observer is not None:
            self.show(lock)
        return hold

    def recall(self, hold: DelegatedHold) -> None:
        """Somebody needs to know who has it. Its client is told, once, and answers by releasing or settling it."""
        if hold.answer_until or self.is_over(hold):
            return
        lock, lease = hold.lock, hold.lease
        self.touch(lock)
        hold.answer_until = self.clock + SETTLE_MS_MAX
        del lock.tenant.delegated[hold]
        lock.tenant.work += 1
        self._tell(lease, EventKind.RECALL, hold.seq, lock.name, hold.token, 0, 0)

    def unsettled(self, lock: Lock) -> DelegatedHold | None:
        """What has the lock, if its client is still to say who uses it: until then nobody is told anything of it."""
        held = lock.held
        if not isinstance(held, DelegatedHold) or held.revocation is not None:
            return None
        return held if not held.answer_until or self.clock < held.answer_until else None

    def settle(self, hold: DelegatedHold, token: int, since: int, metadata: bytes) -> Hold:
        """An ordinary hold takes its place, under the token that its user has. Those who only tried have not got it."""
        lock, lease = hold.lock, hold.lease
        self.touch(lock)
        self.touch_lease(lease)
        settled = Hold(lock, lease, hold.seq, token, EXCLUSIVE, 1, since)
        settled.asked, settled.flags, settled.metadata = hold.asked, hold.flags, metadata
        settled.caller = hold.caller
        lock.remove(hold)
        lock.tenant.delegated.pop(hold, None)
        lock.add(settled)
        lease.attach(settled)
        self.show(lock)
        self.work.charge_crowd(lock.tenant, lock.crowd, 1)
        for waiter in list(lock.queue.values()) if lock.queue is not None else ():
            if not waiter.patient:
                self.end_ticket(waiter, TIMED_OUT)
        return settled

    def hand_over(self, hold: Hold, session: Session) -> None:
        """The hold of a plain lease becomes the session's, and is no ticket any more. It ends no sooner than before:
        somebody may count on it."""
        lease = hold.lease
        self.touch_lease(lease)
        self.touch_lease(session)
        lease.detach(hold)
        self.remove_lease(lease)
        if self.level >= 2:
            self.note_origin(session, hold, (lease.client.number, hold.seq))
        hold.lease, hold.seq, hold.kept = session, 0, None
        self._postpone(session, lease.deadline)
        if not hold.counted:
            session.uncounted_holds += 1
        session.attach(hold)
        session.change += 1
        self.show(hold.lock)

    def note_origin(self, session: Session, hold: Hold, origin: tuple[int, int]) -> None:
        """``origin``: (client, seq) of the acquire that got what the session holds now."""
        session.origins[hold.token] = origin
        self.handed_over[(hold.lock.tenant.number, *origin)] = hold

    def free(self, hold: Hold, reason: int, text: str = "") -> None:
        """End a hold; the lock is not yet passed on."""
        lock, lease = hold.lock, hold.lease
        self.touch(lock)
        self.touch_lease(lease)
        lock.forget_request(hold)
        if hold.request and reason != CANCELLED:  # no caller has heard of a cancelled hold, so it may try again
            self._remember_request(hold)
        lock.remove(hold)
        if isinstance(hold, DelegatedHold):
            lock.tenant.delegated.pop(hold, None)
        if hold.uses_quota:
            lock.tenant.held -= 1
        elif isinstance(lease, Session):
            lease.uncounted_holds -= 1
        if hold.bucket is not None:
            lock.tenant.timers.discard(hold)
        if hold.mode != CACHE:
            self._note_end(hold, reason, text)
        if hold.order:
            self._leave_tree(lock, hold.order, hold.mode)
        self.show(lock)
        if hold.lock_delay and reason == EXPIRED:
            self._close(lock, hold.lock_delay)
        if not hold.seq and isinstance(lease, Session) and hold.token in lease.origins:
            del self.handed_over[(lock.tenant.number, *lease.origins[hold.token])]
        lease.detach(hold)
        if not isinstance(lease, Session) or (lease.dead and lease.size() == 0):
            self.remove_lease(lease)

    def _remember_request(self, hold: Hold) -> None:
        """Make later copies of the hold's request end as NOT_HELD."""
        if self.level >= HARDENED:
            hold.lock.tenant.request_ids.note_end(hold.request, hold.lock.name, self.clock, hold.token)

    def _note_end(self, hold: Hold, reason: int, text: str) -> None:
        lease, account = hold.lease, hold.lock.tenant.account
        account.holding -= 1
        account.lock_ms += self.clock
        if self.level < COORDINATING:
            return
        # A holder that was told to let go did not release of its own accord.
        if hold.revocation is not None:
            reason, text = hold.revocation.reason, hold.revocation.text
        elif isinstance(lease, Session) and (lease.revoked or lease.dead):
            reason, text = lease.revoked or reason, lease.text
        waited_ms = hold.since - hold.asked if hold.why else 0
        ended = (
            hold.lock.name, hold.token, hold.mode, lease.client.number, hold.caller, waited_ms, self.clock - hold.since,
            self.wall_ms(), int(reason), text, isinstance(hold, DelegatedHold),
        )  # fmt: skip
        account.note_end(ended)

    def _leave_tree(self, lock: Lock, order: int, mode: int) -> None:
        tenant = lock.tenant
        blocked_from = tenant.tree.remove(order, mode == EXCLUSIVE)
        for name in tenant.tree.awaited_above(lock.name):
            folder = self.find(tenant, lock.slot, name)
            if folder is not None:
                self.unblocked[folder] = None
        if order < blocked_from and tenant.tree.is_awaited_below(lock.name):
            place = (tenant.number, lock.slot, lock.name)
            self.sweeps[place] = widened(self.sweeps.get(place), (order, blocked_from))

    def _close(self, lock: Lock, delay: int) -> None:
        """Nobody gets the name for ``delay`` milliseconds (lock delay: Chubby, OSDI'06, 2.4)."""
        lock.delay = LockDelay(max(lock.closed_until, self.clock + delay), is_pending=True)
        lock.tenant.timers.postpone(lock, lock.closed_until)

    def reopen(self, lock: Lock) -> None:
        """End a lock delay before its time."""
        lock.delay = None
        lock.tenant.timers.discard(lock)

    def lose(self, hold: Hold, reason: int, text: str = "") -> None:
        """Tell a holder that its hold is gone or going. A cacher is not told: what it has ends within a second."""
        if hold.mode == CACHE:
            return
        lease = hold.lease
        self.touch_lease(lease)
        lease.change += 1
        if isinstance(lease, Session):
            lost = lease.lost
            lost.append((lease.change if self.level >= 2 else self.clock, hold.lock.name, hold.token, reason))
            if len(lost) > REMEMBERED_MAX or (self.level < 2 and lost[0][0] < self.clock - ENDED_REASON_MS):
                self._forget_losses(lease, 1)
        else:
            self.remember(lease.client, lease.number, reason, text)
        self._tell(lease, EventKind.LOST, hold.seq, hold.lock.name, hold.token, 0, reason, text)

    def acknowledge(self, lease: Session, change: int) -> None:
        """Its owner knows of all that it lost up to ``change``; its row has been touched."""
        lost = lease.lost
        if lost and lost[0][0] <= change:
            self._forget_losses(lease, sum(row[0] <= change for row in lost))

    def _forget_losses(self, lease: Session, count: int) -> None:
        if self.level >= HARDENED:
            lease.forgotten = max(lease.forgotten, lease.lost[count - 1][0])
        del lease.lost[:count]

    def revoke(self, hold: Hold, reason: int, text: str, until: int = 0) -> None:
        """The hold is not extended any more and ends at the last deadline its holder was told, ``until`` if that was
        before its lease ends."""
        if hold.revocation is not None or self.is_over(hold):
            return
        self.touch(hold.lock)
        self.show(hold.lock)
        self.lose(hold, reason, text)
        hold.revocation = Revocation(reason, until or hold.lease.deadline, text)
        hold.lock.tenant.timers.add(hold, hold.revocation.until)
        if hold.request:
            self._remember_request(hold)

    def break_now(self, hold: Hold, reason: int, text: str) -> None:
        """The hold ends at once, whatever its holder believes."""
        if hold.revocation is None:
            self.lose(hold, reason, text)
        self.free(hold, reason, text)

    def is_over(self, hold: Hold) -> bool:
        """Return whether the hold has ended, whether or not it is marked or freed yet."""
        if hold.lease.dead != 0 or hold.lease.deadline <= self.clock:
            return True
        return hold.revocation is not None and hold.revocation.until <= self.clock

    def release_dead(self, hold: Hold) -> None:
        """Free a hold that is over, and pass the lock on. The owner of a session is told of its end as a whole."""
        lock, lease = hold.lock, hold.lease
        self.end_if_due(lease)
        lock.tenant.work += 1
        reason = hold.revocation.reason if hold.revocation is not None else lease.dead
        if hold.revocation is None and reason != RELEASED and not lease.session:
            self.lose(hold, reason)
        self.free(hold, reason)
        self.pass_on(lock)

    def free_dead(self, lock: Lock) -> None:
        """Free the holds of a name that are over, before an operation meets them. The row may go with them. What the
        budget does not cover stands in the operation's way until its turn comes."""
        if not self.unfreed and not lock.tenant.is_strained:
            return
        holders = lock.holders[: work.CROWD_MAX] if self.level >= HARDENED else lock.holders
        for hold in [hold for hold in holders if self.is_over(hold)][: max(self.work.steps_left, 1)]:
            self.work.steps_left -= 1
            self.release_dead(hold)
        if lock.queue is not None and self.is_void(next(iter(lock.queue.values()))):
            self.pass_on(lock)

    # Queues.

    def enqueue(self, lock: Lock, waiter: Waiter) -> None:
        queue = lock.queue
        if queue is None:
            queue = lock.queue = OrderedDict()
            lock.tenant.awaited[lock] = None
            self._unlist(lock.mark(OFFER))
        waiter.caller = self.caller
        lock.note_request(waiter)
        key = (waiter.lease.client.number, waiter.seq)
        queue[key] = waiter
        if waiter.steals:
            queue.move_to_end(key, last=False)
        waiter.lease.attach(waiter)
        lock.tenant.waiters += 1
        lock.tenant.timers.add(waiter, waiter.until)
        self.show(lock)
        if len(queue) == 1:
            self.recall_unused(lock)

    def recall_unused(self, lock: Lock) -> None:
        """Somebody wants the name: ask it back from negative caches, or from the agent that has it."""
        for hold in lock.holders:
            if hold.mode != CACHE:
                if isinstance(hold, DelegatedHold):
                    self.recall(hold)
                return
            self._tell(hold.lease, EventKind.RECALL, hold.seq, lock.name, hold.token, 0, 0)
        self.work.charge_crowd(lock.tenant, len(lock.holders), 1)

    def is_void(self, waiter: Waiter) -> bool:
        """Whether the waiter is to get nothing any more."""
        lease = waiter.lease
        return lease.dead != 0 or lease.revoked != 0 or waiter.until <= self.clock or lease.deadline <= self.clock

    def dequeue(self, waiter: Waiter) -> None:
        """Take a waiter from its queue; the lock is not yet passed on, nor the lease removed."""
        lock, lease = waiter.lock, waiter.lease
        self.touch(lock)
        self.touch_lease(lease)
        queue = lock.queue
        assert queue is not None
        del queue[(lease.client.number, waiter.seq)]
        lock.forget_request(waiter)
        if not queue:
            lock.queue = None
            del lock.tenant.awaited[lock]
        if lock.slot != POOLS:
            lock.tenant.account.note_contention(self.clock, lock.slot, lock.name, self.clock - waiter.asked)
            if waiter.order:
                lock.tenant.tree.stop_waiting(waiter.order)
                self._leave_tree(lock, waiter.order, waiter.mode)
        self.show(lock)
        if waiter.uses_quota:
            lock.tenant.waiters -= 1
        elif isinstance(lease, Session):
            lease.uncounted_waiters -= 1
        lock.tenant.timers.discard(waiter)
        lock.tenant.work += 1
        lease.detach(waiter)

    def end_ticket(self, waiter: Waiter, reason: int) -> None:
        """A waiter leaves without a grant, and is told, unless its owner said so or is told of the session's end."""
        lease = waiter.lease
        self.end_if_due(lease)
        reason = lease.dead or reason
        self.dequeue(waiter)
        if reason != RELEASED and not (lease.session and (lease.dead or lease.revoked)):
            lease.change += 1
            self.remember(lease.client, waiter.seq, reason)
            name = waiter.lock.name if waiter.lock.slot != POOLS else ""
            self._tell(lease, EventKind.ENDED, waiter.seq, name, 0, 0, reason)
        if not lease.session:
            self.remove_lease(lease)

    def pass_on(self, lock: Lock) -> None:
        """Grant to the living at the head of the queue, as far as it fits; then drop the row if it is free."""
        if lock.queue is not None and lock.closed_until <= self.clock:
            self._serve_queue(lock)
        if lock.queue is None and lock.held is None:
            lock.semaphore = None
            if lock.slot != POOLS and self.is_claimable(lock):
                self.wake(lock)
        self.drop_if_free(lock)

    def _serve_queue(self, lock: Lock) -> None:
        """Grant or refuse waiters until one has to wait. The first costs no step, so that one tenant's backlog never
        delays the plain handover of another tenant's lock."""
        tenant, is_first = lock.tenant, True
        while lock.queue is not None:
            waiter = next(iter(lock.queue.values()))
            if self.is_void(waiter):
                if self.budget <= 0:
                    # It stands among the unfreed, or soon will: the entry that frees it passes on from there.
                    return
                self.budget -= 1
                self.end_ticket(waiter, TIMED_OUT)
                continue
            if waiter.order and self._is_blocked(waiter):
                return
            fits = self.fits(lock, waiter.mode, waiter.permits)
            if not fits and (waiter.patient or lock.holders[0].mode == CACHE or self.unsettled(lock) is not None):
                return
            is_full = fits and tenant.held >= tenant.held_max
            # Deadlines that are not marked yet may be about to make room.
            if (not is_first and self.work.steps_left <= 0) or (is_full and tenant.timers.has_due(self.clock)):
                self.work.defer(tenant.number, (PASS_ON, lock.slot, lock.name))
                return
            if not is_first:
                self.work.steps_left -= work.TREE_STEPS if waiter.order else 1
            is_first = False
            if not fits:
                self.end_ticket(waiter, TIMED_OUT)
            elif is_full:
                self.note_refusal(tenant, OF_HELD)
                self.end_ticket(waiter, REFUSED)
            else:
                self.grant_ticket(lock, waiter)

    def may_go_in_tree(self, waiter: Waiter) -> bool:
        """Return whether the first waiter of a queue is a tree lock that can be granted now."""
        if not waiter.order or self.is_void(waiter) or self._is_blocked(waiter):
            return False
        return self.fits(waiter.lock, waiter.mode, waiter.permits)

    def _is_blocked(self, waiter: Waiter) -> bool:
        """Whether it waits for another name than that of its row: a claim, or a tree lock."""
        lock = waiter.lock
        return lock.slot == POOLS or lock.tenant.tree.blocks(lock.name, waiter.order, waiter.mode == EXCLUSIVE)

    def fits(self, lock: Lock, mode: int, permits: int) -> bool:
        """Whether such a hold can stand beside those there are."""
        if lock.held is None:
            return True
        holders = lock.holders
        if mode == EXCLUSIVE or holders[0].mode != mode or len(holders) >= HOLDERS_PER_LOCK_MAX:
            return False
        return mode != PERMITS or lock.used + permits <= lock.capacity

    def grant_ticket(self, lock: Lock, waiter: Waiter) -> Hold:
        lease = waiter.lease
        order = 0
        if waiter.order and waiter.lock is lock:
            # The hold takes over its place in the tree.
            self.touch(lock)
            order, waiter.order = waiter.order, 0
            lock.tenant.tree.stop_waiting(order)
        self.dequeue(waiter)
        hold = self.grant(lock, lease, waiter.seq, waiter.mode, waiter.permits)
        hold.asked, hold.caller, hold.order = waiter.asked, waiter.caller, order
        lock.tenant.account.note_wait(self.clock - waiter.asked)
        hold.metadata, hold.lock_delay = waiter.metadata, waiter.lock_delay
        hold.why, hold.request = STOLEN if waiter.steals else QUEUED, waiter.request
        hold.flags = SDK_HELD if waiter.believed else 0
        lock.note_request(hold)
        lease.change += 1
        deadline = lease.deadline - waiter.asked
        self._tell(lease, EventKind.GRANTED, waiter.seq, lock.name, hold.token, deadline, 0)
        return hold

    def _tell(
        self, lease: Lease, kind: int, seq: int, name: str, token: int, deadline: int, reason: int, text: str = ""
    ) -> None:
        client = lease.client
        event = Event(
            client.tenant.number, client.number, int(kind), seq, lease.number, name, token, deadline, lease.change,
            int(reason), text,
        )  # fmt: skip
        self.events.append(event)
