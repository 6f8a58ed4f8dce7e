"""The operations of clients: what each is answered and does to the lock table (``docs/internals/protocol.md``).

Acquire comes first: granted at once, queued, busy or refused; and stealing (``docs/internals/locks.md``, Queues).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from msgspec.structs import replace

from holdfast.protocol.errors import InvalidName
from holdfast.protocol.frames import (
    BY_HOLDER,
    EACH_CALLER,
    FOR_OTHER,
    LEFT,
    SDK_HELD,
    Answers,
    Attributed,
    Kind,
    Mode,
    Options,
    Reason,
    Stamped,
    Status,
)
from holdfast.protocol.levels import COORDINATING, DELEGATING, HARDENED
from holdfast.protocol.limits import (
    ANSWERS_PER_CLIENT_MAX,
    CACHE_TTL_MS_MAX,
    CALLER_CHARS_MAX,
    DELEGATED_HOLDS_MAX,
    DELEGATED_TOKENS_MAX,
    DELEGATED_TTL_MS_MAX,
    HOLDERS_PER_LOCK_MAX,
    INCARNATION_BYTES,
    LEASES_PER_CLIENT_MAX,
    LOCK_DELAY_MS_MAX,
    LOCKS_PER_SESSION_MAX,
    METADATA_BYTES_MAX,
    NAME_BYTES_MAX,
    PERMITS_MAX,
    REASON_BYTES_MAX,
    REENTRANCY_MAX,
    REQUEST_ID_BYTES,
    SESSION_ID_BYTES,
    SLOTS,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WAIT_MS_MAX,
)
from holdfast.protocol.names import check_name, check_tree_name

from . import work
from .account import REFUSED_BY_LIMIT, TRIED
from .expiry import Expiry
from .lock_table import RELEASED, LockTable
from .rows import (
    CACHE,
    EXCLUSIVE,
    FREE,
    OF_HELD,
    OF_SESSIONS,
    OF_WAITERS,
    PERMITS,
    SHARED,
    STOLEN,
    TOLD,
    Answer,
    Client,
    DelegatedHold,
    Hold,
    Lease,
    Lock,
    Revocation,
    Session,
    Tenant,
    Waiter,
    token_of,
)

Handler = Callable[[Client, int, int, str, int, int, int, int, Options], Answer]
"""(client, seq, slot, name, lease, token, ttl, wait, options) -> (status, token, deadline, detail). The deadline counts
from this entry's reading. A refusal changes nothing."""

PLAIN_OPTIONS: Final = Options()
TREE: Final = int(Mode.TREE)
TREE_SHARED: Final = int(Mode.TREE_SHARED)
OK: Final = int(Status.OK)
QUEUED: Final = int(Status.QUEUED)
BUSY: Final = int(Status.BUSY)
CHANGED: Final = int(Status.CHANGED)
DONE: Final[Answer] = (OK, 0, 0, None)
NOT_HELD: Final[Answer] = (int(Status.NOT_HELD), 0, 0, None)
CANCELLED: Final[Answer] = (int(Status.CANCELLED), 0, 0, None)
ASK_AGAIN: Final[Answer] = (int(Status.MOVED), 0, 0, None)
"""Whoever has a delegated hold is to say first who uses it. Every SDK repeats what is answered so."""


def refused(status: Status, detail: object = None) -> Answer:
    return (int(status), 0, 0, detail)


def invalid(what: str) -> Answer:
    return (int(Status.INVALID), 0, 0, what)


def wrong_name(name: str) -> Answer | None:
    """Asked only where no row has the name: rows have good names alone."""
    if 0 < len(name) * 4 <= NAME_BYTES_MAX and name.isprintable():
        return None  # most names, without a call out of compiled code
    try:
        check_name(name)
    except InvalidName as error:
        return invalid(str(error))
    return None


def wrong_ttl(ttl: int, tenant: Tenant) -> Answer | None:
    if TTL_MS_MIN <= ttl <= tenant.ttl_max:
        return None
    if TTL_MS_MIN <= ttl <= TTL_MS_MAX:
        return refused(Status.QUOTA_TTL, tenant.ttl_max)
    return invalid(f"ttl is {TTL_MS_MIN} to {TTL_MS_MAX} ms")


def wrong_texts(options: Options, tenant: Tenant) -> Answer | None:
    if len(options.metadata) > METADATA_BYTES_MAX:
        return invalid(f"metadata has at most {METADATA_BYTES_MAX} bytes")
    if len(options.reason) * 4 > REASON_BYTES_MAX and len(options.reason.encode()) > REASON_BYTES_MAX:
        return invalid(f"a reason has at most {REASON_BYTES_MAX} bytes")
    if len(options.metadata) > tenant.metadata_max:
        return refused(Status.QUOTA_METADATA, tenant.metadata_max)
    return None


def lease_ended(client: Client, number: int, lease: Lease | None) -> Answer:
    """``LEASE_ENDED`` with [reason, text]; the reason is NONE when it is not known, or not any more."""
    if lease is not None:
        return refused(Status.LEASE_ENDED, [lease.dead or lease.revoked, lease.text])
    _, reason, text = client.ended.get(number, (0, int(Reason.NONE), ""))
    return refused(Status.LEASE_ENDED, [reason, text])


TRY_WAIT_MS = 2 * CACHE_TTL_MS_MAX
"""A try waits for cachers, who are gone before that."""
READ_PER_STEP: Final = 32
"""Holders or waiters that an operation reads for the price of changing one."""
LOOKED_AT_MAX = 16
"""Holders looked at to say how long the first of them still has: an estimate for whoever is turned away."""


class Acquire:
    __slots__ = ("_lock_table",)

    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table

    def __call__(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        lock_table = self._lock_table
        session: Session | None = None
        if number:
            lease = client.leases.get(number)
            if not isinstance(lease, Session) or lease.dead or lease.revoked:
                return lease_ended(client, number, lease)
            session = lease
        tokens = token - SDK_HELD if lock_table.level >= DELEGATING else 0
        believed = token == SDK_HELD and lock_table.level >= 2
        if tokens > 0:
            if tokens > DELEGATED_TOKENS_MAX:
                return invalid(f"a delegated hold has 1 to {DELEGATED_TOKENS_MAX} tokens")
            believed = True
        wrong = self.check(client, session, seq, ttl, wait, options)
        if wrong is not None:
            return wrong
        if options is not PLAIN_OPTIONS and options.session and session is None:
            # On behalf of a session that another client may have opened: what is got is handed over to it later.
            part = lock_table.session(client.tenant, options.session)
            if part is None or part.revoked:
                return lease_ended(client, 0, part)
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            wrong = wrong_name(name)
            if wrong is not None:
                return wrong
        else:
            lock_table.free_dead(lock)
            again = self._again(lock, options.request) if lock.requests else None
            if again is not None:
                return again
        if options is not PLAIN_OPTIONS and options.request and lock_table.level >= HARDENED:
            past = client.tenant.request_ids.find(options.request, name, lock_table.clock)
            if past is not None and past.token:
                return NOT_HELD
            if past is not None and past.has_robbed:
                lock_table.work.charge_crowd(client.tenant, 0 if lock is None else len(lock.holders), READ_PER_STEP)
                # It may keep its place behind holders that are already leaving, but it robs no other.
                steals = options.steal and (lock is None or not _has_holder_to_rob(lock))
                options = replace(options, steal=steals, now=False)
        # Freeing may have tidied the row away, and a refusal leaves none.
        lock = lock_table.row(client.tenant, slot, name)
        if options is not PLAIN_OPTIONS and options.mode >= TREE:
            answer = self._in_tree(lock, client, session, seq, ttl, wait, options, believed)
            lock_table.drop_if_free(lock)
            return answer
        if (lock.marks is not None or client.tenant.wanted) and lock_table.is_claimable(lock):
            # Claims would pass over a name that an agent or a negative cache keeps unused.
            tokens = 0
            if options.mode == CACHE:
                lock_table.drop_if_free(lock)
                return (BUSY, 0, 0, self._obstacle(lock))
        if lock.held is not None or lock.queue is not None or lock.closed_until > lock_table.clock:
            return self._contend(lock, client, session, seq, ttl, wait, options, believed)
        if tokens > 0 and session is None and _may_be_delegated(client.tenant, ttl, options):
            answer = self._delegate(lock, client, seq, ttl, tokens)
        else:
            answer = self._grant_free(lock, client, session, seq, ttl, options, FREE, believed)
        if answer[0] != OK:
            lock_table.drop_if_free(lock)
        return answer

    def check(
        self, client: Client, session: Session | None, seq: int, ttl: int, wait: int, options: Options
    ) -> Answer | None:
        if session is None:
            wrong = wrong_ttl(ttl, client.tenant)
            if wrong is not None:
                return wrong
            if seq in client.leases:
                return invalid("this seq names a lease already")
            if len(client.leases) >= LEASES_PER_CLIENT_MAX:
                return refused(Status.TOO_MANY_LEASES, LEASES_PER_CLIENT_MAX)
        if wait < 0 or wait > WAIT_MS_MAX:
            return invalid(f"wait is 0 to {WAIT_MS_MAX} ms")
        if options is PLAIN_OPTIONS:
            return None
        return _check_options(options, session, ttl, client.tenant, self._lock_table.level)

    def _in_tree(
        self,
        lock: Lock,
        client: Client,
        session: Session | None,
        seq: int,
        ttl: int,
        wait: int,
        options: Options,
        believed: bool,
    ) -> Answer:
        """An exclusive or shared acquire that also waits for earlier tree locks above and below its name."""
        try:
            check_tree_name(lock.name)
        except InvalidName as error:
            return invalid(str(error))
        tenant, exclusive = client.tenant, options.mode == TREE
        options = replace(options, mode=EXCLUSIVE if exclusive else SHARED)
        if tenant.tree.blocks(lock.name, tenant.last_order + 1, exclusive):
            mine = self._mine(lock, session, options)
            if mine is not None:
                return mine
            if not wait:
                return self._busy(lock)
            answer = self.queue(lock, client, session, seq, ttl, wait, options, believed)
        elif self._lock_table.is_free(lock):
            answer = self._grant_free(lock, client, session, seq, ttl, options, FREE, believed)
        else:
            answer = self._contend(lock, client, session, seq, ttl, wait, options, believed)
        if answer[0] == OK:
            lock.holders[-1].order = tenant.next_order()
        elif answer[0] == QUEUED:
            assert lock.queue is not None
            lock.queue[client.number, seq].order = tenant.next_order()
        else:
            return answer
        tenant.tree.add(lock.name, tenant.last_order, exclusive, answer[0] == QUEUED)
        return answer

    def _busy(self, lock: Lock) -> Answer:
        lock.tenant.account.note_contention(self._lock_table.clock, lock.slot, lock.name, TRIED)
        return (BUSY, 0, 0, self._obstacle(lock))

    def _contend(
        self,
        lock: Lock,
        client: Client,
        session: Session | None,
        seq: int,
        ttl: int,
        wait: int,
        options: Options,
        believed: bool,
    ) -> Answer:
        """Acquire of a name that is held, awaited or closed."""
        lock_table = self._lock_table
        mode = options.mode
        if mode == PERMITS and lock.capacity != options.capacity:
            lock_table.work.charge_crowd(lock.tenant, len(lock.queue or ()), READ_PER_STEP)
            if lock.is_semaphore:
                return refused(Status.CAPACITY_MISMATCH, [lock.capacity, options.capacity])
        mine = self._mine(lock, session, options)
        if mine is not None:
            return mine
        delegated = lock_table.unsettled(lock)
        if delegated is not None:
            # Whether anybody uses the lock is not known here: to refuse a try would be to refuse a free one.
            if mode != CACHE and not options.steal:
                answer = self.queue(lock, client, session, seq, ttl, wait, options, believed)
                if answer[0] == QUEUED:
                    return answer
            lock_table.recall(delegated)
            # From whom to steal is known when it is settled, and so is whether anybody may remember that it is free, or
            # has to wait for it without a place in the queue.
            return ASK_AGAIN if mode != CACHE else (BUSY, 0, 0, self._obstacle(lock))
        holders = lock.holders
        # What fits beside the holders takes nothing from anybody, also when it steals; it only passes the queue.
        if lock.closed_until <= lock_table.clock and (lock.queue is None or options.steal):
            if lock_table.fits(lock, mode, options.permits):
                return self._grant_free(lock, client, session, seq, ttl, options, FREE, believed)
            if mode != EXCLUSIVE and len(holders) >= HOLDERS_PER_LOCK_MAX and holders[0].mode == mode:
                return refused(Status.TOO_MANY_HOLDERS, HOLDERS_PER_LOCK_MAX)
            if mode != CACHE and holders[0].mode == CACHE:
                return self.queue(lock, client, session, seq, ttl, wait, options, believed)
        if options.steal and not (holders and holders[0].mode == CACHE):
            return self._steal(lock, client, session, seq, ttl, wait, options, believed)
        if mode == CACHE:
            return (BUSY, 0, 0, self._obstacle(lock))
        if wait == 0:
            return self._busy(lock)
        return self.queue(lock, client, session, seq, ttl, wait, options, believed)

    def _again(self, lock: Lock, request: bytes) -> Answer | None:
        """The answer when this very request holds the name already. One that waits leaves the queue: whoever asks again
        awaits nothing of the first copy any more."""
        lock_table = self._lock_table
        item = lock.requests.get(request) if lock.requests else None
        if isinstance(item, Hold):
            if item.revocation is not None:
                return None
            if lock_table.is_over(item):
                lock_table.release_dead(item)
                return None
            if lock_table.level >= 2:
                lock_table.touch(lock)
                item.flags |= TOLD
            if lock_table.level >= HARDENED:
                item.kept = None  # the copy's caller relies on the present deadline
            return (OK, item.token, item.lease.deadline - lock_table.clock, None)
        if item is not None and not lock_table.is_void(item):
            lock_table.end_ticket(item, Reason.CANCELLED)
            lock_table.pass_on(lock)
        return None

    def _mine(self, lock: Lock, session: Session | None, options: Options) -> Answer | None:
        """The answer when the session, or the one on whose behalf it is asked, holds or awaits the name already."""
        if session is None:
            part = self._lock_table.session(lock.tenant, options.session) if options.session else None
            theirs = [] if part is None else self._holds_of(part, lock)
            return refused(Status.ALREADY_HELD, min(theirs, key=token_of).token) if theirs else None
        mine = self._holds_of(session, lock)
        if mine:
            # Several when one was handed over to it; a session's holds are in no order that survives a snapshot.
            hold = min(mine, key=token_of)
            if not options.reentrant or hold.mode != options.mode or hold.count >= REENTRANCY_MAX:
                return refused(Status.ALREADY_HELD, hold.token)
            hold.count += 1
            self._lock_table.show(lock)
            return (OK, hold.token, session.deadline - self._lock_table.clock, None)
        if lock.queue is None or not session.waiting:
            return None
        waiters: Iterable[Waiter] = session.waiting.values()
        if len(lock.queue) < len(session.waiting):
            waiters = lock.queue.values()
        self._lock_table.work.charge_crowd(lock.tenant, min(len(lock.queue), len(session.waiting)), READ_PER_STEP)
        if any(waiter.lease is session and waiter.lock is lock for waiter in waiters):
            return refused(Status.ALREADY_HELD, 0)
        return None

    def _holds_of(self, session: Session, lock: Lock) -> list[Hold]:
        """Return the session's holds of the name that are not being revoked."""
        holds: Iterable[Hold] = lock.holders
        if len(session.held) < len(lock.holders):
            holds = session.held.values()
        self._lock_table.work.charge_crowd(lock.tenant, min(len(session.held), len(lock.holders)), READ_PER_STEP)
        return [hold for hold in holds if hold.lease is session and hold.lock is lock and hold.revocation is None]

    def _grant_free(
        self,
        lock: Lock,
        client: Client,
        session: Session | None,
        seq: int,
        ttl: int,
        options: Options,
        why: int,
        believed: bool,
    ) -> Answer:
        lock_table = self._lock_table
        tenant = client.tenant
        mode = EXCLUSIVE if options is PLAIN_OPTIONS else options.mode
        if tenant.held >= tenant.held_max and mode != CACHE:
            return self._out_of_share(tenant)
        lease: Lease
        if session is None:
            lease = lock_table.open_lease(client, seq, ttl)
        elif session.size() >= LOCKS_PER_SESSION_MAX:
            return refused(Status.TOO_MANY_LOCKS, LOCKS_PER_SESSION_MAX)
        else:
            lease = session
        if options is PLAIN_OPTIONS:
            hold = lock_table.grant(lock, lease, seq, EXCLUSIVE, 1)
        else:
            hold = lock_table.grant(lock, lease, seq, mode, options.permits if mode == PERMITS else 1)
            hold.metadata, hold.lock_delay, hold.why = options.metadata, options.lock_delay_ms, why
            hold.request = options.request
            lock.note_request(hold)
            self._note_steal(lock, options, has_robbed=False)
            if mode == PERMITS:
                lock.as_semaphore().capacity = options.capacity
        if believed:
            hold.flags = SDK_HELD
        return (OK, hold.token, lease.deadline - lock_table.clock, None)

    def _delegate(self, lock: Lock, client: Client, seq: int, ttl: int, tokens: int) -> Answer:
        """What the first of its users says of itself is as good as unknown: it comes when the hold is settled."""
        lock_table = self._lock_table
        tenant = client.tenant
        if tenant.held >= tenant.held_max:
            return self._out_of_share(tenant)
        lease = lock_table.open_lease(client, seq, ttl)
        hold = lock_table.delegate(lock, lease, seq, tokens)
        hold.flags = SDK_HELD
        return (OK, hold.token, ttl, hold.last_token)

    def _out_of_share(self, tenant: Tenant) -> Answer:
        self._lock_table.note_refusal(tenant, OF_HELD)
        return refused(Status.QUOTA_HELD, tenant.held_max)

    def queue(
        self,
        lock: Lock,
        client: Client,
        session: Session | None,
        seq: int,
        ttl: int,
        wait: int,
        options: Options,
        believed: bool,
    ) -> Answer:
        lock_table = self._lock_table
        tenant = client.tenant
        if session is not None and session.size() >= LOCKS_PER_SESSION_MAX:
            return refused(Status.TOO_MANY_LOCKS, LOCKS_PER_SESSION_MAX)
        if len(lock.queue or ()) >= tenant.waiters_per_lock:
            return refused(Status.TOO_MANY_WAITERS, tenant.waiters_per_lock)
        if tenant.waiters >= tenant.waiters_max:
            lock_table.note_refusal(tenant, OF_WAITERS)
            return refused(Status.QUOTA_WAITERS, tenant.waiters_max)
        obstacle = self._obstacle(lock)
        if options.steal:
            # It passes those who wait.
            obstacle[0] = 0
        lease = session if session is not None else lock_table.open_lease(client, seq, ttl)
        waiter = Waiter(lock, lease, seq, lock_table.clock, lock_table.clock + (wait or TRY_WAIT_MS))
        waiter.mode = options.mode
        if options.mode == PERMITS:
            waiter.permits, waiter.capacity = options.permits, options.capacity
            lock.as_semaphore().capacity = options.capacity
        waiter.metadata, waiter.lock_delay = options.metadata, options.lock_delay_ms
        waiter.steals, waiter.patient, waiter.request = options.steal, wait > 0, options.request
        waiter.believed = believed
        lock_table.enqueue(lock, waiter)
        self._note_steal(lock, options, has_robbed=False)
        return (QUEUED, 0, lease.deadline - lock_table.clock, obstacle)

    def _obstacle(self, lock: Lock) -> list[int]:
        """[waiters ahead, ms until the first holder's lease would end, ms of lock delay]."""
        clock = self._lock_table.clock
        first = min(
            (
                hold.revocation.until if hold.revocation else hold.lease.deadline
                for hold in lock.holders[:LOOKED_AT_MAX]
            ),
            default=clock,
        )
        return [len(lock.queue or ()), max(first - clock, 0), max(lock.closed_until - clock, 0)]

    def _steal(
        self,
        lock: Lock,
        client: Client,
        session: Session | None,
        seq: int,
        ttl: int,
        wait: int,
        options: Options,
        believed: bool,
    ) -> Answer:
        lock_table = self._lock_table
        lock_table.work.charge_crowd(client.tenant, len(lock.holders), 1)
        if not options.now:
            answer = self.queue(lock, client, session, seq, ttl, wait or WAIT_MS_MAX, options, believed)
            if answer[0] == QUEUED:
                self._note_steal(lock, options, has_robbed=_has_holder_to_rob(lock))
                for hold in lock.holders:
                    lock_table.revoke(hold, Reason.STOLEN, options.reason)
            return answer
        if client.tenant.held - sum(hold.uses_quota for hold in lock.holders) >= client.tenant.held_max:
            return self._out_of_share(client.tenant)
        if session is not None and session.size() >= LOCKS_PER_SESSION_MAX:
            return refused(Status.TOO_MANY_LOCKS, LOCKS_PER_SESSION_MAX)
        self._note_steal(lock, options, has_robbed=lock.held is not None)
        for hold in list(lock.holders):
            lock_table.break_now(hold, Reason.STOLEN, options.reason)
        lock_table.reopen(lock)
        answer = self._grant_free(lock, client, session, seq, ttl, options, STOLEN, believed)
        lock_table.pass_on(lock)
        return answer

    def _note_steal(self, lock: Lock, options: Options, *, has_robbed: bool) -> None:
        """Remember a steal that has a request id, so that its copies rob no further holder."""
        if options.steal and options.request and self._lock_table.level >= HARDENED:
            lock.tenant.request_ids.note_steal(options.request, lock.name, self._lock_table.clock, has_robbed)


def _has_holder_to_rob(lock: Lock) -> bool:
    return any(hold.revocation is None for hold in lock.holders)


def _may_be_delegated(tenant: Tenant, ttl: int, options: Options) -> bool:
    """Only plain exclusive locks, which are all alike to whoever hands them on."""
    if ttl > DELEGATED_TTL_MS_MAX or len(tenant.delegated) >= DELEGATED_HOLDS_MAX:
        return False
    return options is PLAIN_OPTIONS or (
        options.mode == EXCLUSIVE
        and not (options.lock_delay_ms or options.session or options.request or options.steal or options.reentrant)
    )


def _check_options(options: Options, session: Session | None, ttl: int, tenant: Tenant, level: int) -> Answer | None:
    mode, last_mode = options.mode, TREE_SHARED if level >= COORDINATING else CACHE
    if not 0 <= mode <= last_mode:
        return invalid(f"mode is 0 to {last_mode}")
    if mode >= TREE and (options.steal or options.reentrant or options.lock_delay_ms):
        return invalid("a tree lock does not steal, is not reentrant and has no lock delay")
    if mode == PERMITS and not 1 <= options.permits <= options.capacity <= PERMITS_MAX:
        return invalid(f"permits is 1 to capacity, capacity at most {PERMITS_MAX}")
    if len(options.request) not in (0, REQUEST_ID_BYTES):
        return invalid(f"a request id has {REQUEST_ID_BYTES} bytes")
    if mode == CACHE:
        takes = options.steal or options.reentrant or options.lock_delay_ms or options.request
        if session is not None or ttl > CACHE_TTL_MS_MAX or takes:
            return invalid(f"a cached 'not held' has its own lease of at most {CACHE_TTL_MS_MAX} ms, and takes nothing")
    if not 0 <= options.lock_delay_ms <= LOCK_DELAY_MS_MAX:
        return invalid(f"lock delay is 0 to {LOCK_DELAY_MS_MAX} ms")
    return wrong_texts(options, tenant)


_ACQUIRE: Final = int(Kind.ACQUIRE)
_RELEASE: Final = int(Kind.RELEASE)
NAMED: Final = frozenset(
    int(kind)
    for kind in (
        Kind.ACQUIRE, Kind.RELEASE, Kind.FORCE, Kind.RENEW, Kind.SETTLE, Kind.MARK, Kind.WITHDRAW, Kind.UNMARK,
        Kind.PROCLAIM, Kind.FINISH,
    )
)  # fmt: skip
"""Kinds that need a slot of this group."""
_CLAIM: Final = int(Kind.CLAIM)
_MEETS_CROWDS: Final = frozenset(int(kind) for kind in (Kind.ACQUIRE, Kind.FORCE, Kind.SETTLE, Kind.MARK))
"""Kinds that may go through all holders or waiters of their name."""
_OVERWRITING: Final = frozenset(int(kind) for kind in (Kind.MARK, Kind.WITHDRAW, Kind.UNMARK, Kind.FORCE))
"""Kinds that a client may send for one name in one batch, and that must take effect in that order."""
_FULL: Final = (int(Status.QUOTA_HELD), int(Status.QUOTA_WAITERS))


class Operations:
    __slots__ = ("_acquire", "_expiry", "_lock_table", "_owned", "_put_off", "handlers")

    def __init__(self, lock_table: LockTable, owned: bytes) -> None:
        """``owned``: by slot, whether this group has it."""
        self._lock_table = lock_table
        self._owned = owned
        self._acquire = Acquire(lock_table)
        self._expiry = Expiry(lock_table)
        self._put_off: set[str] = set()
        """Names of which an operation of an ``_OVERWRITING`` kind in this batch has to be sent again."""
        self.handlers: dict[int, Handler] = {
            int(Kind.OPEN): self._open,
            int(Kind.ACQUIRE): self._acquire,
            int(Kind.RELEASE): self._release,
            int(Kind.KEEPALIVE): self._keepalive,
            int(Kind.CANCEL): self._cancel,
            int(Kind.FORCE): self._force,
            int(Kind.END): self._end,
            int(Kind.RENEW): self._renew,
        }
        if lock_table.level >= DELEGATING:
            self.handlers[int(Kind.SETTLE)] = self._settle
        if lock_table.level >= COORDINATING:
            self.handlers[int(Kind.PROCLAIM)] = self._proclaim
        if lock_table.level >= HARDENED:
            self.handlers[int(Kind.SEAL)] = self._seal

    def apply(self, client: Client, stamped: Stamped) -> Answers:
        """Apply each operation of a whole batch once. This is the inner loop of a node, so it is compiled."""
        lock_table, batch, slots = self._lock_table, stamped.batch, stamped.slots
        if lock_table.keeper is not None:
            lock_table.touch_client(client)
        client.seen = lock_table.clock
        if batch.watermark > client.watermark:
            _raise_watermark(client, batch.watermark)
        caller = stamped.caller if isinstance(stamped, Attributed) else ""
        if caller != client.caller:
            client.caller = caller[:CALLER_CHARS_MAX]
        lock_table.caller = client.caller
        relays, applied = client.caller == EACH_CALLER, 0
        answered, watermark = client.answers, client.watermark
        ceiling = watermark + ANSWERS_PER_CLIENT_MAX
        kinds, options = batch.kinds, batch.options
        names, leases, asked, ttls, waits = batch.names, batch.leases, batch.tokens, batch.ttls, batch.waits
        statuses: list[int] = []
        tokens: list[int] = []
        deadlines: list[int] = []
        details: dict[int, Any] = {}
        for at, seq in enumerate(batch.seqs):
            answer: Answer
            if seq in answered:
                answer = answered[seq]
            elif not watermark <= seq < ceiling:
                answer = refused(Status.STALE if seq < watermark else Status.TOO_FAR)
            else:
                kind, slot = kinds[at], slots[2 * at] | slots[2 * at + 1] << 8
                handler = self.handlers.get(kind)
                if handler is None:
                    answer = invalid(f"kind {kind} is no operation of a client")
                elif (slot >= SLOTS or not self._owned[slot]) and kind in NAMED:
                    answer = refused(Status.MOVED)
                else:
                    given = options.get(at, PLAIN_OPTIONS) if options else PLAIN_OPTIONS
                    if relays:
                        lock_table.caller = given.change[:CALLER_CHARS_MAX].decode("utf-8", "replace")
                    name, lease, token, ttl, wait = names[at], leases[at], asked[at], ttls[at], waits[at]
                    if client.tenant.is_strained:
                        answer = self._apply_strained(kind, client, seq, slot, name, lease, token, ttl, wait, given)
                    # Compiled code calls these two directly, which saves boxing their arguments and answers.
                    elif kind == _ACQUIRE:
                        answer = self._acquire.__call__(client, seq, slot, name, lease, token, ttl, wait, given)
                    elif kind == _RELEASE:
                        answer = self._release(client, seq, slot, name, lease, token, ttl, wait, given)
                    else:
                        answer = handler(client, seq, slot, name, lease, token, ttl, wait, given)
                    answered[seq] = answer
                    applied += 1
                    if answer[0] != OK and answer[0] in REFUSED_BY_LIMIT:
                        client.tenant.account.refusals[REFUSED_BY_LIMIT[answer[0]]] += 1
            statuses.append(answer[0])
            tokens.append(answer[1])
            deadlines.append(answer[2])
            if answer[3] is not None:
                details[at] = answer[3]
        client.tenant.account.writes += applied
        if self._put_off:
            self._put_off.clear()
        return Answers(bytes(statuses), tokens, deadlines, details)

    def _apply_strained(
        self, kind: int, client: Client, seq: int, slot: int, name: str, number: int, token: int, ttl: int, wait: int,
        options: Options,
    ) -> Answer:  # fmt: skip
        """Apply an operation of a tenant that has unmarked deadlines, or has worked on crowded names in this entry."""
        if kind in _OVERWRITING and name in self._put_off:
            return ASK_AGAIN
        answer = self._apply_or_put_off(kind, client, seq, slot, name, number, token, ttl, wait, options)
        if kind in _OVERWRITING and answer[0] == ASK_AGAIN[0]:
            self._put_off.add(name)
        return answer

    def _apply_or_put_off(
        self, kind: int, client: Client, seq: int, slot: int, name: str, number: int, token: int, ttl: int, wait: int,
        options: Options,
    ) -> Answer:  # fmt: skip
        lock_table, tenant = self._lock_table, client.tenant
        self._expiry.mark_what_is_met(client, slot, name, number, options.session)
        if tenant.crowd_steps >= lock_table.work.steps_max:
            lock = lock_table.find(tenant, slot, name) if kind in _MEETS_CROWDS else None
            if (lock is not None and lock.crowd > work.CROWD_MAX) or (kind == _CLAIM and options.cursor):
                return ASK_AGAIN
        answer = self.handlers[kind](client, seq, slot, name, number, token, ttl, wait, options)
        # What has run out must not use up the quota, and it is counted until it is marked.
        return ASK_AGAIN if answer[0] in _FULL and tenant.timers.has_due(lock_table.clock) else answer

    # Leases.

    def _open(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        lock_table = self._lock_table
        tenant = client.tenant
        number = number or seq
        if len(options.session) != SESSION_ID_BYTES:
            return invalid(f"a session id has {SESSION_ID_BYTES} bytes")
        wrong = wrong_ttl(ttl, tenant) or wrong_texts(options, tenant)
        if wrong is not None:
            return wrong
        if number in client.leases or options.session in lock_table.sessions.get(tenant.number, ()):
            return invalid("this session is open already")
        if len(client.leases) >= LEASES_PER_CLIENT_MAX:
            return refused(Status.TOO_MANY_LEASES, LEASES_PER_CLIENT_MAX)
        if tenant.sessions >= tenant.sessions_max:
            lock_table.note_refusal(tenant, OF_SESSIONS)
            return refused(Status.QUOTA_SESSIONS, tenant.sessions_max)
        lock_table.open_session(client, number, options.session, ttl, options.metadata)
        return (OK, 0, ttl, None)

    def _seal(
        self, client: Client, seq: int, slot: int, name: str, number: int, token: int, ttl: int, wait: int,
        options: Options,
    ) -> Answer:  # fmt: skip
        """Give the part that client ``token`` opened as its lease ``number`` an incarnation, and extend it."""
        if len(options.session) != SESSION_ID_BYTES + INCARNATION_BYTES:
            return invalid(
                f"session must have {SESSION_ID_BYTES + INCARNATION_BYTES} bytes, got {len(options.session)}"
            )
        part = self._lock_table.session(client.tenant, options.session[:SESSION_ID_BYTES])
        if part is not None and not part.incarnation and part.client.number == token and part.number == number:
            self._lock_table.touch_lease(part)
            part.incarnation = options.session[SESSION_ID_BYTES:]
        return self._keepalive(client, seq, slot, name, 0, 0, ttl, wait, options)

    def _keepalive(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        by_id = options.session
        lease = self._lock_table.session(client.tenant, by_id) if by_id else client.leases.get(number)
        if lease is None or lease.dead or lease.revoked:
            return lease_ended(client, number, lease)
        wrong = wrong_ttl(ttl, client.tenant)
        if wrong is not None:
            if wrong[0] != Status.QUOTA_TTL:
                return wrong
            # A limit that was lowered takes nothing away: the lease goes on in shorter steps.
            ttl = client.tenant.ttl_max
        only = lease.only
        if isinstance(only, Hold):
            # A plain lease is its one hold: nothing of it may outlive what the holder was told.
            if only.revocation is not None:
                return (CHANGED, 0, lease.deadline - self._lock_table.clock, None)
            if only.mode == CACHE:
                return invalid("a cached 'not held' is not extended")
            if isinstance(only, DelegatedHold) and only.answer_until:
                # Its client may not have heard that others wait for its answer: now it looks.
                return (CHANGED, 0, lease.deadline - self._lock_table.clock, None)
            if only.kept is not None:
                self._lock_table.touch_lease(lease)
                only.kept = None
        self._lock_table.extend(lease, ttl)
        if isinstance(lease, Session) and self._lock_table.level >= 2:
            self._lock_table.acknowledge(lease, token)
        status = OK if token == lease.change else CHANGED
        return (status, 0, lease.deadline - self._lock_table.clock, None)

    def _end(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        lock_table = self._lock_table
        if not options.session:
            lease = client.leases.get(number)
            if lease is None or lease.dead:
                return lease_ended(client, number, lease)
            if type(lease.only) is not Hold or not lease.only.flags & TOLD:
                lock_table.end_lease(lease, Reason.RELEASED)
            return DONE
        wrong = wrong_texts(options, client.tenant)
        if wrong is not None:
            return wrong
        session = lock_table.session(client.tenant, options.session)
        if session is None:
            return lease_ended(client, 0, None)
        if options.now:
            lock_table.end_lease(session, Reason.SESSION_ENDED, options.reason)
        elif not session.revoked:
            lock_table.revoke_session(session, Reason.SESSION_ENDED, options.reason)
        return DONE

    def _renew(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        """Extend a plain lease by what it holds, whoever's it is; or hand what it holds over to a session."""
        lock_table = self._lock_table
        wrong = None if options.session else wrong_ttl(ttl, client.tenant)
        if wrong is not None:
            if wrong[0] != Status.QUOTA_TTL:
                return wrong
            # As with a keepalive.
            ttl = client.tenant.ttl_max
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            return wrong_name(name) or NOT_HELD
        hold = lock_table.hold_of(lock, token)
        if hold is None:
            return NOT_HELD
        if lock_table.is_over(hold):
            lock_table.release_dead(hold)
            return NOT_HELD
        lease = hold.lease
        if hold.mode == CACHE:
            return invalid("a cached 'not held' is neither extended nor handed over")
        if isinstance(hold, DelegatedHold) and hold.revocation is None:
            lock_table.recall(hold)
            return ASK_AGAIN
        if options.session:
            return self._hand_over(client, hold, options.session)
        if lease.session:
            return invalid("a session holds it: keep the session alive instead")
        if hold.revocation is not None:
            return _being_revoked(hold.revocation, lock_table.clock)
        if lock_table.level >= DELEGATING:
            lock_table.touch(lock)
            lock_table.note_keeper(hold, client)
        lock_table.extend(lease, ttl)
        return (OK, token, lease.deadline - lock_table.clock, None)

    def _hand_over(self, client: Client, hold: Hold, session_id: bytes) -> Answer:
        lock_table = self._lock_table
        session = lock_table.session(client.tenant, session_id)
        if session is None or session.revoked:
            return lease_ended(client, 0, session)
        mine = hold.lease is session
        if hold.lease.session and not mine:
            return invalid("another session holds it")
        if hold.flags & SDK_HELD and not mine and hold.lease.client is not client:
            return invalid("an SDK's lock object holds it")
        if hold.revocation is not None:
            return _being_revoked(hold.revocation, lock_table.clock)
        if not mine:
            if session.size() >= LOCKS_PER_SESSION_MAX:
                return refused(Status.TOO_MANY_LOCKS, LOCKS_PER_SESSION_MAX)
            lock_table.hand_over(hold, session)
        return (OK, hold.token, session.deadline - lock_table.clock, None)

    def _proclaim(
        self, client: Client, seq: int, slot: int, name: str, number: int, token: int, ttl: int, wait: int,
        options: Options,
    ) -> Answer:  # fmt: skip
        """Change the metadata of the hold with this token."""
        lock_table = self._lock_table
        wrong = wrong_name(name) or wrong_texts(options, client.tenant)
        if wrong is not None:
            return wrong
        lock = lock_table.find(client.tenant, slot, name)
        hold = None if lock is None else lock.hold_of(token)
        if hold is None or hold.mode == CACHE or lock_table.is_over(hold):
            return NOT_HELD
        if hold.revocation is not None or hold.lease.revoked:
            return NOT_HELD
        if isinstance(hold, DelegatedHold):
            lock_table.recall(hold)
            return ASK_AGAIN
        lock_table.touch(hold.lock)
        hold.metadata = options.metadata
        lock_table.show(hold.lock)
        return DONE

    # Letting go.

    def _release(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        lock_table = self._lock_table
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            return wrong_name(name) or NOT_HELD
        hold = lock_table.hold_of(lock, token)
        if hold is None:
            return NOT_HELD
        if lock_table.is_over(hold):
            lock_table.release_dead(hold)
            return NOT_HELD
        behalf = number if lock_table.level >= HARDENED else 0
        is_own = hold.lease.client is client and behalf != FOR_OTHER
        if isinstance(hold, DelegatedHold) and not is_own and hold.revocation is None:
            # Whether this very token has it is not known, however long its client is silent.
            lock_table.recall(hold)
            return ASK_AGAIN
        if behalf == FOR_OTHER:
            until = hold.lease.deadline if hold.flags & SDK_HELD else 0
        else:
            until = 0 if behalf == BY_HOLDER else _relied_on_until(hold, client)
        if until > lock_table.clock:
            lock_table.revoke(hold, Reason.RELEASED, "", until)
            return (OK, 0, 0, (hold.revocation.until if hold.revocation else lock_table.clock) - lock_table.clock)
        if hold.count > 1:
            lock_table.touch(lock)
            hold.count -= 1
            lock_table.show(lock)
            return DONE
        if hold.lease.client is not client or not hold.seq:
            # Also what was handed over to a session: whoever opened it may act for many.
            lock_table.lose(hold, Reason.RELEASED)
        lock_table.free(hold, RELEASED)
        lock_table.pass_on(lock)
        return DONE

    def _force(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        lock_table = self._lock_table
        wrong = wrong_texts(options, client.tenant)
        if wrong is not None:
            return wrong
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            return wrong_name(name) or NOT_HELD
        lock_table.free_dead(lock)
        if token:
            named = lock.hold_of(token)
            victims = [] if named is None or named.mode == CACHE else [named]
        else:
            lock_table.work.charge_crowd(client.tenant, len(lock.holders), 1)
            victims = [hold for hold in lock.holders if hold.mode != CACHE]
        victims = [hold for hold in victims if not lock_table.is_over(hold)]
        if not victims:
            return NOT_HELD
        delegated = lock_table.unsettled(lock)
        if delegated is not None:
            lock_table.recall(delegated)
            return ASK_AGAIN
        take = lock_table.break_now if options.now else lock_table.revoke
        for hold in victims:
            take(hold, Reason.FORCED, options.reason)
        lock_table.pass_on(lock)
        return DONE

    def _settle(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        """The user of a delegated hold has ``token``, and has had it for ``ttl`` milliseconds. Any client may say so,
        because that of the hold may be gone.

        ``number``: ``SDK_HELD`` if an object of the client goes on relying on it, ``LEFT`` if its user does so who will
        say it through another client, and 0 if the hold is left to whoever has the token. All may be said later, too;
        the last two count when nobody else relies on it."""
        lock_table = self._lock_table
        if len(options.metadata) > METADATA_BYTES_MAX:
            return invalid(f"metadata has at most {METADATA_BYTES_MAX} bytes")
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            return wrong_name(name) or NOT_HELD
        hold = lock.hold_of(token)
        if hold is None or hold.mode == CACHE:
            return NOT_HELD
        if lock_table.is_over(hold):
            lock_table.release_dead(hold)
            return NOT_HELD
        if hold.revocation is not None:
            return _being_revoked(hold.revocation, lock_table.clock)
        if isinstance(hold, DelegatedHold):
            # Who uses it is not to lose it because of what it says of itself.
            fits = len(options.metadata) <= client.tenant.metadata_max
            since = max(lock_table.clock - max(ttl, 0), hold.since)
            hold = lock_table.settle(hold, token, since, options.metadata if fits else b"")
        if number == SDK_HELD:
            if hold.kept == _BY_NOBODY:
                lock_table.touch(lock)
                hold.kept = (client.number, 0)
        elif _relied_on_until(hold, client) <= lock_table.clock:
            lock_table.touch(lock)
            if number != LEFT:
                hold.flags &= ~SDK_HELD
            elif hold.flags & SDK_HELD:
                hold.kept = _BY_NOBODY
        return (OK, token, hold.lease.deadline - lock_table.clock, None)

    def _cancel(
        self,
        client: Client,
        seq: int,
        slot: int,
        name: str,
        number: int,
        token: int,
        ttl: int,
        wait: int,
        options: Options,
    ) -> Answer:
        """Void the acquire whose seq is ``token``: free what it got, or make a later copy of it come to nothing."""
        lock_table = self._lock_table
        if not 0 < token < seq:
            return invalid("a cancel names an acquire with a lower seq")
        given: Answer | None = None
        if token >= client.watermark:
            given = client.answers.get(token)
            client.answers[token] = CANCELLED
            if given is None or given[0] not in (OK, QUEUED):
                return DONE
        lease = client.leases.get(number or token)
        item = None if lease is None else self._find(lease, token, given, slot, name)
        if item is None:
            item = self._handed_over(client, token, slot, name)
        if item is None or (isinstance(item, Hold) and item.flags & TOLD):
            return DONE
        lock = item.lock
        lock_table.touch(lock)
        if isinstance(item, Waiter):
            lock_table.dequeue(item)
            if not item.lease.session:
                lock_table.remove_lease(item.lease)
        elif item.count > 1:
            item.count -= 1
            lock_table.show(lock)
            return DONE
        else:
            if isinstance(item.lease, Session) and item.token in item.lease.origins:
                lock_table.lose(item, Reason.CANCELLED)
            lock_table.free(item, Reason.CANCELLED)
        lock_table.pass_on(lock)
        return DONE

    def _handed_over(self, client: Client, seq: int, slot: int, name: str) -> Hold | None:
        """What the acquire ``seq`` got, if a session has it now."""
        hold = self._lock_table.handed_over.get((client.tenant.number, client.number, seq))
        return hold if hold is not None and hold.lock is self._lock_table.find(client.tenant, slot, name) else None

    def _find(self, lease: Lease, seq: int, given: Answer | None, slot: int, name: str) -> Hold | Waiter | None:
        """What the acquire ``seq`` got through ``lease``; by its name where that finds it, for leases may be large."""
        lock = self._lock_table.find(lease.client.tenant, slot, name)
        if lock is not None:
            waiter = lock.queue.get((lease.client.number, seq)) if lock.queue is not None else None
            if waiter is not None:
                return waiter if waiter.lease is lease else None
            # An acquire that found the lock held by its own session, ``reentrant``, was answered that hold's token.
            hold = None if given is None else lock.hold_of(given[1])
            if given is not None and hold is not None and hold.lease is lease and hold.token == given[1]:
                return hold
        return lease.find_seq(seq)


def _raise_watermark(client: Client, watermark: int) -> None:
    answers = client.answers
    if watermark - client.watermark <= len(answers):
        for seq in range(client.watermark, watermark):
            if seq in answers:  # compiled code would look up pop by its name
                del answers[seq]
    else:
        client.answers = {seq: answer for seq, answer in answers.items() if seq >= watermark}
    client.watermark = watermark


_BY_NOBODY: Final = (0, 0)
"""As ``kept`` of a hold: whoever takes it over keeps it alive, and nobody else relies on it."""


def _relied_on_until(hold: Hold, client: Client) -> int:
    """Until when anybody may rely on the hold that ``client`` lets go of; 0 if nobody else does."""
    if not hold.flags & SDK_HELD or hold.lease.client is client:
        return 0
    return hold.kept[1] if hold.kept is not None and hold.kept[0] == client.number else hold.lease.deadline


def _being_revoked(revocation: Revocation, clock: int) -> Answer:
    """To whoever would renew the hold."""
    return (CHANGED, 0, revocation.until - clock, [revocation.reason, revocation.text])
