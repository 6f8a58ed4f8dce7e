"""Rows of the lock machine: plain data that ``lock_table`` changes. Times are milliseconds of the group clock."""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from operator import attrgetter
from typing import Any, Final

from holdfast.protocol.frames import GONE, MarkKind, Mode, QuotaShare
from holdfast.protocol.levels import CLIENTS_PER_SECOND_BITS, TOKENS_PER_SECOND_BITS
from holdfast.protocol.limits import CLIENT_IDLE_MS, METADATA_BYTES_MAX, SLOTS, TTL_MS_MAX, WAITERS_PER_LOCK_MAX

from .account import Account
from .name_index import NameIndex
from .request_ids import RequestIds
from .timers import NEVER, Key, Timed, Timers
from .tree import Tree

Answer = tuple[int, int, int, Any]
"""(status, token, deadline relative to the operation's own reading, detail)."""

KIND_LEASE: Final = 0
KIND_WAITER: Final = 1
KIND_HOLD: Final = 2
KIND_CLOSING: Final = 3
KIND_CLIENT: Final = 4
KIND_TENANT: Final = 5
KIND_MARK: Final = 6

POOLS: Final = SLOTS
"""The slot of the rows at which claims wait. No name has it."""
OFFER: Final = int(MarkKind.OFFER)

EXCLUSIVE: Final = int(Mode.EXCLUSIVE)
SHARED: Final = int(Mode.SHARED)
PERMITS: Final = int(Mode.PERMITS)
CACHE: Final = int(Mode.CACHE)

OF_HELD, OF_WAITERS, OF_SESSIONS = 0, 1, 2
"""What a tenant has shares of."""

token_of = attrgetter("token")

FREE: Final = 0
QUEUED: Final = 1
STOLEN: Final = 2
"""How a hold was had (``Hold.why``)."""

TOLD: Final = 2
"""A flag of a hold, beside ``SDK_HELD``: another copy of its request was answered with it, so no copy takes it back.

``SDK_HELD`` (``holdfast.protocol.frames``): an object of its client believes in it, and nobody else ends it before that
has been told, or can believe no more."""


class Tenant(Timed):
    """Exact counts of one tenant in this group, and its quota share: nothing until it is told. What is marked as over
    is not counted, also before its row is gone; cache holds never are. Marks count as held."""

    __slots__ = (
        "account", "awaited", "clients", "crowd_steps", "delegated", "held", "held_max", "is_strained", "last_client",
        "last_order", "last_token", "metadata_max", "number", "offered", "offers", "pools", "refused", "request_ids",
        "seen", "sessions", "sessions_max", "timers", "tree", "ttl_max", "version", "waiters", "waiters_max",
        "waiters_per_lock", "wanted", "work",
    )  # fmt: skip

    def __init__(self, number: int, stamp: int = 0, group_timers: Timers | None = None) -> None:
        self.number = number
        self.timers = Timers(group_timers, number)
        """The deadlines of the tenant's rows, and of the tenant itself once it is deleted."""
        self.is_strained = False
        """Whether in this entry it has deadlines that are not marked yet, or has been charged ``crowd_steps``."""
        self.crowd_steps = 0
        """The cost, in this entry, of the tenant's operations on crowded names."""
        self.work = 0
        """Rows that were marked, freed, dequeued, revoked or examined for it so far. No part of the state."""
        self.last_token = stamp << TOKENS_PER_SECOND_BITS
        """Invariant: never falls, so that tokens rise for every name. The tenant's own, so that no gap tells it of
        others; the same of the next."""
        self.last_client = stamp << CLIENTS_PER_SECOND_BITS
        self.held = self.waiters = self.sessions = 0
        self.delegated: dict[DelegatedHold, None] = {}
        """Those that are not recalled, in the order of their tokens."""
        self.clients = 0
        """Rows of clients. Invariant: when there are none, only marks are left: a client outlives what it had, and a
        lock delay is shorter than that."""
        self.seen = 0
        """Of one that is gone: when it was told so, or had clients last."""
        self.bucket = None
        """Timed only when it is gone."""
        self.version = 0
        self.held_max = self.waiters_max = self.sessions_max = 0
        self.waiters_per_lock = WAITERS_PER_LOCK_MAX
        self.ttl_max = TTL_MS_MAX
        """Milliseconds. Invariant: this and the two beside it never exceed the service's own limits."""
        self.metadata_max = METADATA_BYTES_MAX
        self.refused = [0, 0, 0]
        """Locks, waiters and sessions that found the share used up, since a leader asked last: no part of the state."""
        self.account = Account()
        self.request_ids = RequestIds()
        self.last_order = 0
        """Numbers tree locks, waiting claims and free offers in the order in which they came."""
        # Indexes, which follow from the rows.
        self.tree = Tree()
        self.offers: dict[int, Mark] = {}
        """Offers whose names are free, by their numbers."""
        self.offered = NameIndex()
        """The same by name."""
        self.pools: dict[str, Lock] = {}
        """By a prefix of offers, or by names with a line end before each."""
        self.wanted: dict[str, Lock | dict[Lock, None]] = {}
        """The pools that have a name. Mostly one, and a dict would be several times the size of the name."""
        self.awaited: dict[Lock, None] = {}
        """Rows with a queue."""

    def pools_wanting(self, name: str) -> list[Lock]:
        found = self.wanted.get(name)
        return [] if found is None else [found] if isinstance(found, Lock) else list(found)

    def add_pool(self, pool: Lock) -> None:
        self.pools[pool.name] = pool
        for name in pool.name.split("\n")[1:]:
            found = self.wanted.get(name)
            if isinstance(found, dict):
                found[pool] = None
            else:
                self.wanted[name] = pool if found is None else {found: None, pool: None}

    def remove_pool(self, pool: Lock) -> None:
        del self.pools[pool.name]
        for name in pool.name.split("\n")[1:]:
            found = self.wanted[name]
            if isinstance(found, dict) and len(found) > 1:
                del found[pool]
            else:
                del self.wanted[name]

    def next_order(self) -> int:
        self.last_order += 1
        return self.last_order

    def lift(self, stamp: int) -> None:
        """Above every token and number that the group gave before ``stamp``, also if its state was put back since."""
        self.last_token = max(self.last_token, stamp << TOKENS_PER_SECOND_BITS)
        self.last_client = max(self.last_client, stamp << CLIENTS_PER_SECOND_BITS)

    def allot(self, quota_share: QuotaShare) -> None:
        """Only a higher version counts."""
        if quota_share.version <= self.version:
            return
        self.version = quota_share.version
        self.held_max, self.waiters_max = quota_share.held, quota_share.waiters
        self.sessions_max = quota_share.sessions
        self.waiters_per_lock = min(quota_share.waiters_per_lock, WAITERS_PER_LOCK_MAX)
        self.ttl_max = min(quota_share.ttl_ms, TTL_MS_MAX)
        self.metadata_max = min(quota_share.metadata_bytes, METADATA_BYTES_MAX)

    @property
    def is_gone(self) -> bool:
        """Deleted: it gets nothing any more, and its row goes when nothing is left of it."""
        return self.version == GONE

    def due_key(self) -> Key:
        return (self.seen + CLIENT_IDLE_MS, KIND_TENANT, self.number, 0, 0, "")

    @property
    def quota_share(self) -> QuotaShare:
        return QuotaShare(
            self.number, self.version, self.held_max, self.waiters_max, self.sessions_max, self.waiters_per_lock,
            self.ttl_max, self.metadata_max,
        )  # fmt: skip


class Client(Timed):
    """Known by its tenant and its number. Invariant: ``answers`` holds exactly the answered operations from
    ``watermark`` on; at most 4,096."""

    __slots__ = ("answers", "caller", "ended", "leases", "number", "seen", "tenant", "watermark")

    def __init__(self, number: int, tenant: Tenant, seen: int) -> None:
        self.number = number
        self.tenant = tenant
        self.watermark = 1
        self.answers: dict[int, Answer] = {}
        self.leases: dict[int, Lease] = {}
        self.ended: dict[int, tuple[int, int, str]] = {}
        """Number of a lease, or seq of a ticket, that ended otherwise than its owner said -> (when, reason, text)."""
        self.seen = seen
        """When it last sent an operation or lost its last lease."""
        self.caller = ""
        """Of its last batch, so that its holds share one string. Not part of the state."""
        self.bucket = None

    def due_key(self) -> Key:
        return (self.seen + CLIENT_IDLE_MS, KIND_CLIENT, self.tenant.number, self.number, 0, "")


class Lease(Timed):
    """A plain lease: that of one lock, numbered by its acquire's seq. It goes with the hold or the waiter it has.

    Most leases are plain and live for one hold, so what only a session needs is a constant here.
    """

    __slots__ = ("change", "client", "dead", "deadline", "number", "only")

    session = b""
    revoked = 0
    """Reason once another is ending the session: it is not extended any more, and gets nothing."""
    text = ""
    metadata = b""

    def __init__(self, client: Client, number: int, deadline: int) -> None:
        self.client = client
        self.number = number
        self.deadline = deadline
        self.change = 0
        self.dead = 0
        """Reason once it has ended. Invariant: a dead lease gets nothing and extends nothing."""
        self.only: Hold | Waiter | None = None
        self.bucket = None

    def due_key(self) -> Key:
        return (self.deadline, KIND_LEASE, self.client.tenant.number, self.client.number, self.number, "")

    def holds(self) -> list[Hold]:
        return [self.only] if isinstance(self.only, Hold) else []

    def waiters(self) -> list[Waiter]:
        return [self.only] if isinstance(self.only, Waiter) else []

    def size(self) -> int:
        """Holds and waiters together."""
        return 0 if self.only is None else 1

    def attach(self, item: Hold | Waiter) -> None:
        self.only = item

    def detach(self, item: Hold | Waiter) -> None:
        self.only = None

    def find_seq(self, seq: int) -> Hold | Waiter | None:
        """What the acquire ``seq`` got."""
        return self.only if self.only is not None and self.only.seq == seq else None


class Session(Lease):
    """One lease over any number of holds and waiters; this group's part of it."""

    __slots__ = (
        "forgotten", "held", "held_by_seq", "incarnation", "lost", "metadata", "origins", "over", "revoked", "session",
        "text", "ttl", "uncounted_holds", "uncounted_waiters", "waiting",
    )  # fmt: skip

    def __init__(self, client: Client, number: int, session: bytes, ttl: int, deadline: int) -> None:
        super().__init__(client, number, deadline)
        self.session = session
        self.ttl = ttl
        self.revoked = 0
        self.text = ""
        self.metadata = b""
        self.held: dict[int, Hold] = {}
        """By token, in no order that means anything: rows of a snapshot come by slot."""
        self.held_by_seq: dict[int, Hold] = {}
        """Without what was handed over to it, which is nobody's ticket."""
        self.waiting: dict[int, Waiter] = {}
        """By seq."""
        self.uncounted_holds = self.uncounted_waiters = 0
        """Those that use none of the tenant's quota although the session lives, so that its end need not read all."""
        self.lost: list[tuple[int, str, int, int]] = []
        """(change number, name, token, reason) of holds that it lost while it lived, until its owner has said to know
        that change; at level 1 the first is when it was lost, and the loss is kept for 60 s."""
        self.forgotten = 0
        """The change number of the latest loss that was removed from ``lost``. From level 5 on."""
        self.incarnation = b""
        """Set once, by SEAL."""
        self.origins: dict[int, tuple[int, int]] = {}
        """Token of a hold that was handed over to it -> (client, seq) of the acquire that got it. From level 2 on."""
        self.over: list[int] | None = None
        """The seqs or tokens that :meth:`next_over` has still to return, last first. The list is derived from the state
        and is not part of it. It may name items that have been freed since."""

    def holds(self) -> list[Hold]:
        return [self.held[token] for token in sorted(self.held)]

    def waiters(self) -> list[Waiter]:
        # By seq: the order of arrival would not survive a snapshot.
        return [self.waiting[seq] for seq in sorted(self.waiting)]

    def size(self) -> int:
        return len(self.held) + len(self.waiting)

    def next_over(self) -> Hold | Waiter | None:
        """Return what is to be freed next of a session that is dead or revoked: its waiters by seq, and then, if it is
        dead, its holds by token."""
        if not self.waiting and not (self.dead and self.held):
            return None
        while True:
            if not self.over:
                self.over = sorted(self.waiting, reverse=True) if self.waiting else sorted(self.held, reverse=True)
            item = self.waiting.get(self.over[-1]) if self.waiting else self.held.get(self.over[-1])
            if item is not None:
                return item
            self.over.pop()

    def attach(self, item: Hold | Waiter) -> None:
        if isinstance(item, Hold):
            self.held[item.token] = item
            if item.seq:
                self.held_by_seq[item.seq] = item
        else:
            self.waiting[item.seq] = item

    def detach(self, item: Hold | Waiter) -> None:
        if isinstance(item, Hold):
            del self.held[item.token]
            if item.seq:
                del self.held_by_seq[item.seq]
            else:
                self.origins.pop(item.token, None)
        else:
            del self.waiting[item.seq]
            if not self.waiting:
                self.over = None

    def find_seq(self, seq: int) -> Hold | Waiter | None:
        return self.waiting.get(seq) or self.held_by_seq.get(seq)


class Semaphore:
    """The permits of a lock. Few locks are semaphores, so these fields are not in every row."""

    __slots__ = ("capacity", "used")

    def __init__(self) -> None:
        self.capacity = 0
        """The number of permits. It keeps its last value when the lock stops being a semaphore."""
        self.used = 0
        """The permits of all holders together."""


class LockDelay:
    """The time during which a name is granted to no client."""

    __slots__ = ("is_pending", "until")

    def __init__(self, until: int, is_pending: bool) -> None:
        self.until = until
        self.is_pending = is_pending
        """Whether the end of the delay has not been handled yet."""


class Lock(Timed):
    """A name that is held, awaited, closed or marked; other names have no row."""

    __slots__ = ("delay", "held", "marks", "name", "queue", "requests", "semaphore", "slot", "tenant")

    def __init__(self, tenant: Tenant, slot: int, name: str) -> None:
        self.tenant = tenant
        self.slot = slot
        self.name = name
        self.held: Hold | list[Hold] | None = None
        """None when it is free. Mostly one: a list would be an eighth of what a held lock costs."""
        self.queue: OrderedDict[tuple[int, int], Waiter] | None = None
        """By (client, seq), head first; None when nobody waits."""
        self.semaphore: Semaphore | None = None
        self.delay: LockDelay | None = None
        self.requests: dict[bytes, Hold | Waiter] | None = None
        """Holds and waiters that can be asked for again, by their request ids; None when there was none."""
        self.marks: dict[int, Mark] | None = None
        """By kind; None when it has none."""
        self.bucket = None

    def as_semaphore(self) -> Semaphore:
        if self.semaphore is None:
            self.semaphore = Semaphore()
        return self.semaphore

    @property
    def capacity(self) -> int:
        return 0 if self.semaphore is None else self.semaphore.capacity

    @property
    def used(self) -> int:
        return 0 if self.semaphore is None else self.semaphore.used

    @property
    def closed_until(self) -> int:
        return 0 if self.delay is None else self.delay.until

    @property
    def is_closed(self) -> bool:
        return self.delay is not None and self.delay.is_pending

    def mark(self, kind: int) -> Mark | None:
        return None if self.marks is None else self.marks.get(kind)

    @property
    def holders(self) -> list[Hold]:
        """Invariant: all of one mode, one alone when that is exclusive, in the order of their tokens. Changed by
        :meth:`add` and :meth:`remove` alone."""
        held = self.held
        if isinstance(held, list):
            return held
        return [] if held is None else [held]

    @property
    def crowd(self) -> int:
        """Its holders and waiters together."""
        return len(self.holders) + (0 if self.queue is None else len(self.queue))

    def hold_of(self, token: int) -> Hold | None:
        """A delegated hold has all tokens of its range."""
        held = self.held
        if isinstance(held, list):
            at = bisect_left(held, token, key=token_of)
            return held[at] if at < len(held) and held[at].token == token else None
        if held is None or held.token == token:
            return held
        return held if isinstance(held, DelegatedHold) and held.token < token <= held.last_token else None

    def add(self, hold: Hold) -> None:
        """``hold`` has the highest token."""
        held = self.held
        if held is None:
            self.held = hold
        elif isinstance(held, list):
            held.append(hold)
        else:
            self.held = [held, hold]
        if hold.mode == PERMITS:
            self.as_semaphore().used += hold.permits

    def remove(self, hold: Hold) -> None:
        held = self.held
        if isinstance(held, list):
            del held[bisect_left(held, hold.token, key=token_of)]
            if not held:
                self.held = None
        else:
            self.held = None
        if hold.mode == PERMITS:
            self.as_semaphore().used -= hold.permits

    def note_request(self, item: Hold | Waiter) -> None:
        if item.request:
            if self.requests is None:
                self.requests = {}
            self.requests[item.request] = item

    def forget_request(self, item: Hold | Waiter) -> None:
        # A hold that is being revoked may have been asked for again: then its id is a younger one's.
        if self.requests is not None and self.requests.get(item.request) is item:
            del self.requests[item.request]

    @property
    def is_semaphore(self) -> bool:
        """Whether anybody holds or awaits permits of it."""
        if self.held is not None and self.holders[0].mode == PERMITS:
            return True
        return self.queue is not None and any(waiter.mode == PERMITS for waiter in self.queue.values())

    def due_key(self) -> Key:
        return (self.closed_until, KIND_CLOSING, self.tenant.number, 0, 0, self.name)


class Mark(Timed):
    """See ``MarkKind``. The value of an offer is the last token that was given before it."""

    __slots__ = ("kind", "lock", "order", "until", "value")

    def __init__(self, lock: Lock, kind: int, value: int, until: int) -> None:
        self.lock = lock
        self.kind = kind
        self.value = value
        self.until = until
        """0: for ever. Such a mark is timed too, so that the timers list all marks of a deleted tenant in order."""
        self.order = 0
        """Of an offer, while it stands in ``Tenant.offered``."""
        self.bucket = None

    def due_key(self) -> Key:
        return (self.until or NEVER, KIND_MARK, self.lock.tenant.number, self.kind, 0, self.lock.name)


class Waiter(Timed):
    __slots__ = (
        "asked",
        "caller",
        "capacity",
        "lease",
        "lock",
        "lock_delay",
        "metadata",
        "mode",
        "order",
        "patient",
        "permits",
        "request",
        "sdk_held",
        "seq",
        "steals",
        "until",
    )  # fmt: skip

    def __init__(self, lock: Lock, lease: Lease, seq: int, asked: int, until: int) -> None:
        self.lock = lock
        self.lease = lease
        self.seq = seq
        self.asked = asked
        """Reading of the entry that carried the acquire: deadlines told to the client count from it."""
        self.until = until
        self.mode = 0
        self.permits = 1
        self.capacity = 1
        self.metadata = b""
        self.lock_delay = 0
        self.steals = False
        self.request = b""
        self.sdk_held = False
        """As of the hold that it may become."""
        self.patient = True
        """False for a try: it waits for cachers alone."""
        self.caller = ""
        self.order = 0
        """Of a tree lock or a claim."""
        self.bucket = None

    @property
    def uses_quota(self) -> bool:
        """Whether it is counted in ``Tenant.waiters``: neither it nor its lease is marked as over."""
        return self.bucket is not None and not self.lease.dead and not self.lease.revoked

    def due_key(self) -> Key:
        return (self.until, KIND_WAITER, self.lock.tenant.number, self.lease.client.number, self.seq, "")


class Revocation:
    """That a hold is being revoked, why, and the last deadline its holder was told: then it is over."""

    __slots__ = ("reason", "text", "until")

    def __init__(self, reason: int, until: int, text: str) -> None:
        self.reason = reason
        self.until = until
        self.text = text


class Hold(Timed):
    __slots__ = (
        "asked", "caller", "count", "counted", "flags", "kept", "lease", "lock", "lock_delay", "metadata",
        "mode", "order", "permits", "request", "revocation", "seq", "since", "token", "why",
    )  # fmt: skip

    def __init__(self, lock: Lock, lease: Lease, seq: int, token: int, mode: int, permits: int, since: int) -> None:
        self.lock = lock
        self.lease = lease
        self.seq = seq
        self.token = token
        self.mode = mode
        self.permits = permits
        self.since = self.asked = since
        self.count = 1
        """How often a session holds it (``reentrant``)."""
        self.metadata = b""
        self.lock_delay = 0
        self.request = b""
        """Given by whoever asked, so that the same request through another client finds this hold."""
        self.flags = 0
        """``SDK_HELD`` and ``TOLD``; from level 2 on."""
        self.why = FREE
        self.counted = mode != CACHE
        """Whether it uses the tenant's quota. A claimed name does not, as long as its offer does."""
        self.caller = ""
        self.order = 0
        """Of a tree lock."""
        self.revocation: Revocation | None = None
        self.kept: tuple[int, int] | None = None
        """Of a hold that is ``SDK_HELD``: the number of another client that keeps it alive, and the last deadline that
        anybody else was told. From level 3 on."""
        self.bucket = None
        """Timed only while it is being revoked."""

    @property
    def uses_quota(self) -> bool:
        """Whether it is counted in ``Tenant.held``: neither it nor its lease is marked as over."""
        return self.counted and not self.lease.dead and (self.revocation is None or self.bucket is not None)

    def due_key(self) -> Key:
        until = self.revocation.until if self.revocation is not None else 0
        return (until, KIND_HOLD, self.lock.tenant.number, self.lease.client.number, self.token, "")


class DelegatedHold(Hold):
    """Its client may let one user after the other have the lock, under the tokens from ``token`` to ``last_token``: the
    group does not know who has it, or whether anybody does. When it is settled, an ordinary hold takes its place.

    Always exclusive, and of a plain lease."""

    __slots__ = ("answer_until", "last_token")

    def __init__(self, lock: Lock, lease: Lease, seq: int, token: int, last_token: int, since: int) -> None:
        super().__init__(lock, lease, seq, token, EXCLUSIVE, 1, since)
        self.last_token = last_token
        self.answer_until = 0
        """Until when others wait for what its client says of it; 0 as long as it was not recalled. From the recall on
        its lease is not extended."""
