"""Snapshots of the lock table: the row formats, writing a snapshot while entries are applied, and reading one.

A snapshot contains the globals, the items still to be freed, 256 buckets of clients with their sessions, 4,096 slots,
the claim pools, and each tenant's history and request ids. Chunks are split by size, because a hash tag can put any
number of names in one slot and a client can have any number of sessions.

A row that is about to change is encoded first (see ``SnapshotObserver``), so the snapshot shows the state at a single
log index. Plain leases are written with their lock. Counts, indexes and timers are rebuilt from the rows.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Final

import msgspec

from holdfast.protocol.frames import SDK_HELD, UNREADABLE, QuotaShare, Totals, decoder, encode
from holdfast.protocol.levels import COORDINATING, HARDENED, NEWEST, REVOKING
from holdfast.protocol.usage import Failures

from .account import EndedHold
from .base import LogPosition, NewerRelease
from .client_table import bucket_of
from .lock_table import LockTable
from .records import NEVER_RESTORED, Restored
from .request_ids import PastRequest
from .rows import (
    CACHE,
    EXCLUSIVE,
    POOLS,
    TOLD,
    Answer,
    Client,
    DelegatedHold,
    Hold,
    Lease,
    Lock,
    LockDelay,
    Mark,
    Revocation,
    Session,
    Waiter,
    token_of,
)
from .work import Span, Task

VERSION: Final = 4
VERSION_OF_LEVEL_1: Final = 3

GLOBALS, CLIENTS, LOCKS, SESSIONS, HISTORY, REQUEST_IDS, UNFREED = 0, 1, 2, 3, 4, 5, 6
"""The kinds of chunk."""


class Row(msgspec.Struct, array_like=True, gc=False):
    pass


class Head(Row):
    """The header of a snapshot. The version must always remain the first field."""

    version: int
    index: LogPosition
    term: LogPosition
    base_ms: int
    clock_ms: int
    digest: bytes
    digest_index: int
    owned: bytes
    # From level 2 on:
    level: int = 1
    stamp: int = 0
    served: int = 0
    # From level 3 on:
    lifted_ms: int = 0
    # From level 5 on, and only in a restored cluster:
    restored: Restored = NEVER_RESTORED


class TenantRow(Row):
    quota_share: QuotaShare
    last_token: int
    last_client: int
    seen: int
    # From level 4 on:
    last_order: int = 0
    totals: Totals | None = None
    # From level 5 on:
    failures: Failures | None = None


class UnfreedRow(Row):
    """A reference to an item that has ended but is not freed yet.

    The item is the lease if ``name`` is empty, and otherwise the lease's hold (by token) or waiter (by seq) for that
    name. With the slot ``POOLS`` it is the lease's waiting claim. The pool's name is omitted because it can be long.
    """

    tenant: int
    client: int
    lease: int
    slot: int = 0
    name: str = ""
    token: int = 0
    seq: int = 0


class GlobalsRow(Row):
    head: Head
    clock: int
    tenants: list[TenantRow]
    unfreed: list[UnfreedRow]
    """The ended items that are still to be freed. From level 5 on this list is empty, because the items are stored in
    chunks of their own."""
    # From level 5 on:
    deferred: list[tuple[int, list[tuple[Task, Span]]]] = []


class SessionRow(Row):
    tenant: int
    client: int
    number: int
    session: bytes
    ttl: int
    deadline: int
    change: int
    dead: int
    revoked: int
    text: str
    metadata: bytes
    lost: list[tuple[int, str, int, int]]
    # From level 5 on:
    forgotten: int = 0
    incarnation: bytes = b""
    notes: bytes = b""
    is_announced: bool = False
    process: str = ""


class ClientRow(Row):
    number: int
    tenant: int
    watermark: int
    seen: int
    answers: list[tuple[int, Answer]]
    ended: list[tuple[int, int, int, str]]
    # From level 5 on:
    process: str = ""
    processes: list[tuple[int, str]] = []


class HistoryRow(Row):
    """The fields of an ``EndedHold``."""

    name: str
    token: int
    mode: int
    client: int
    caller: str
    waited_ms: int
    held_ms: int
    ended_ms: int
    reason: int
    text: str
    delegated: bool
    # From level 5 on:
    metadata: bytes = b""


class LeaseRow(Row):
    """A reference from a lock's row to one of its tenant's leases.

    ``plain`` is the (deadline, change, dead) of a plain lease. It is None for a session, which has its own row.
    """

    client: int
    number: int
    plain: tuple[int, int, int] | None


class HoldRow(Row):
    lease: LeaseRow
    seq: int
    token: int
    mode: int
    permits: int
    since: int
    asked: int
    count: int
    metadata: bytes
    lock_delay: int
    why: int
    revocation: tuple[int, int, str] | None
    request: bytes
    # From level 2 on:
    sdk_held: bool = False
    told: bool = False
    origin: tuple[int, int] | None = None
    # For a delegated hold:
    last_token: int = 0
    answer_until: int = 0
    # For a hold that another client renews:
    kept: tuple[int, int] | None = None
    # From level 4 on:
    caller: str = ""
    order: int = 0
    counted: bool = True


class WaiterRow(Row):
    lease: LeaseRow
    seq: int
    asked: int
    until: int
    mode: int
    permits: int
    capacity: int
    metadata: bytes
    lock_delay: int
    steals: bool
    patient: bool
    request: bytes
    # From level 2 on:
    sdk_held: bool = False
    # From level 4 on:
    caller: str = ""
    order: int = 0


class MarkRow(Row):
    kind: int
    value: int
    until: int
    order: int


class LockRow(Row):
    tenant: int
    name: str
    capacity: int
    closed_until: int
    holders: list[HoldRow]
    queue: list[WaiterRow]
    # From level 4 on:
    marks: tuple[MarkRow, ...] = ()
    # From level 5 on:
    is_closed: bool = False


CHUNK_BYTES: Final = 1 << 20
"""The size at which a chunk is closed. The largest possible row (10,000 holders and 10,000 waiters) can take a chunk 30
MiB over this size."""
CHUNK_ROWS = 2000  # not Final, so that tests can lower it
"""A chunk is closed once this many rows, holds, waiters and responses have been examined for it."""

_Fields = tuple[Any, ...]
"""The fields of a row as a plain tuple, which has the same encoding as the row's struct."""

_number_of = attrgetter("number")


class _Chunks:
    """An encoder that groups rows into chunks. All rows in a chunk have the same kind and number."""

    def __init__(self) -> None:
        self.ready: deque[bytes] = deque()
        self._piece = (GLOBALS, 0)
        self._rows: list[msgspec.Raw] = []
        self._size = self._count = 0

    def add(self, kind: int, number: int, row: Row | _Fields | None, count: int = 1) -> None:
        """Add a row that took ``count`` units of work. ``row`` is None if that work found nothing to write."""
        if self._piece != (kind, number):
            self.cut()
            self._piece = (kind, number)
        if row is not None:
            self._rows.append(msgspec.Raw(encode(row)))
            self._size += len(self._rows[-1])
        self._count += count
        if self._size >= CHUNK_BYTES or self._count >= CHUNK_ROWS:
            # Close the chunk even if it is empty, because the node serves requests only between chunks.
            self._finish()

    def cut(self) -> None:
        if self._rows:
            self._finish()

    def take(self) -> Iterator[bytes]:
        while self.ready:
            yield self.ready.popleft()

    def _finish(self) -> None:
        self.ready.append(encode((*self._piece, self._rows)))
        self._rows, self._size, self._count = [], 0, 0


class Export:
    """A snapshot in progress, which yields its chunks when iterated. It is the table's snapshot observer until it ends.

    When a slot, bucket or client is first written or changed, the references to its rows are copied. Each row is
    removed from that copy when it is encoded, so rows added later are omitted and no row is written twice.
    """

    def __init__(self, lock_table: LockTable, head: _Fields) -> None:
        """Start a snapshot. ``head`` contains the fields of a :class:`Head`."""
        self._lock_table = lock_table
        self._level = lock_table.level
        """The level when the snapshot started. The table may be upgraded while the snapshot is written."""
        self._buckets: list[dict[tuple[int, int], Client] | None] = [None if b else {} for b in lock_table.clients]
        self._slots: list[dict[int, dict[str, Lock]] | None] = [None if table else {} for table in lock_table.tables]
        """The rows of each slot that have not been written yet, or None if the slot's row references have not been
        copied yet. ``_buckets`` works the same way."""
        self._leases: dict[Client, dict[int, Lease]] = {}
        """The leases of each client whose row has been written. They may include sessions that still have to be
        written."""
        self._unfreed: list[Lease | Hold | Waiter] = []
        self._were_there: set[Lease | Hold | Waiter] = set()
        """The items that changed while ``_unfreed`` was being written, and so may have been freed since the snapshot
        started."""
        self._chunks = _Chunks()
        row: _Fields = (head, lock_table.clock, _tenant_rows(lock_table))
        if self._level >= HARDENED:
            self._unfreed = _unfreed(lock_table)
            row = (*row, [], _deferred_rows(lock_table))
        else:
            row = (*row, _unfreed_rows(lock_table))
        self._chunks.ready.append(encode((GLOBALS, 0, row)))
        self._history = _history_rows(lock_table)
        self._request_ids = _request_id_rows(lock_table)
        lock_table.snapshot_observer = self

    # The SnapshotObserver methods. Each writes a row unless it has already been written.

    def client(self, client: Client) -> None:
        number = bucket_of(client.tenant.number, client.number)
        if self._bucket(number).pop((client.tenant.number, client.number), None) is not None:
            row = _client_row(client, list(client.answers.items()))
            weight = 1 + len(client.answers) + len(client.ended) + len(client.processes or ())
            self._chunks.add(CLIENTS, number, row, weight)
            if client.leases:
                self._leases[client] = client.leases.copy()

    def session(self, session: Session) -> None:
        client = session.client
        leases = self._leases.get(client)
        if leases is not None and leases.get(session.number) is session:
            del leases[session.number]
            number = bucket_of(client.tenant.number, client.number)
            self._chunks.add(SESSIONS, number, _session_row(session, self._level), 1 + len(session.lost))
            if self._unfreed:
                self._were_there.add(session)

    def lock(self, tenant: int, slot: int, name: str) -> None:
        names = self._slot(slot).get(tenant)
        lock = None if names is None else names.pop(name, None)
        if lock is None:
            return
        self._chunks.add(LOCKS, slot, _lock_row(lock, self._level), 1 + lock.crowd)
        if self._unfreed:
            items: list[Hold | Waiter] = [*lock.holders, *(lock.queue or {}).values()]
            self._were_there.update(items, [item.lease for item in items if not item.lease.session])

    def _bucket(self, number: int) -> dict[tuple[int, int], Client]:
        rows = self._buckets[number]
        if rows is None:
            rows = self._buckets[number] = self._lock_table.clients[number].copy()
        return rows

    def _slot(self, slot: int) -> dict[int, dict[str, Lock]]:
        rows = self._slots[slot]
        if rows is None:
            table = self._lock_table.tables[slot]
            rows = self._slots[slot] = {tenant: names.copy() for tenant, names in table.items()}
        return rows

    def __iter__(self) -> Iterator[bytes]:
        chunks = self._chunks
        try:
            yield from chunks.take()
            for _ in chain(self._write_unfreed(), self._write_clients(), self._write_locks()):
                if chunks.ready:
                    yield from chunks.take()
            chunks.cut()
            yield from chunks.take()
            for tenant, ended in self._history:
                yield encode((HISTORY, tenant, ended))
            for tenant, records in self._request_ids:
                yield encode((REQUEST_IDS, tenant, records))
        finally:
            if self._lock_table.snapshot_observer is self:
                self._lock_table.snapshot_observer = None

    # These generators yield after every row, so that entries can be applied in between.

    def _write_unfreed(self) -> Iterator[None]:
        """Write the ended items that are still to be freed. They must come first, because once any other row has been
        written, the snapshot is no longer notified of every change."""
        for at, item in enumerate(self._unfreed):
            was_there = item in self._were_there or _is_there(self._lock_table, item)
            self._chunks.add(UNFREED, 0, (at, _unfreed_row(item)) if was_there else None)
            yield
        self._unfreed, self._were_there = [], set()

    def _write_clients(self) -> Iterator[None]:
        for number in range(len(self._buckets)):
            for client in list(self._bucket(number).values()):
                self.client(client)
                yield
            # This includes the sessions of clients in other buckets that were written early.
            while self._leases:
                for client in list(self._leases):
                    for lease in list(self._leases[client].values()):
                        if isinstance(lease, Session):
                            self.session(lease)
                        else:
                            self._chunks.add(SESSIONS, number, None)
                        yield
                    del self._leases[client]

    def _write_locks(self) -> Iterator[None]:
        for slot in range(len(self._slots)):
            for tenant, names in self._slot(slot).items():
                for name in list(names):
                    self.lock(tenant, slot, name)
                    yield
            self._slots[slot] = {}


def _tenant_rows(lock_table: LockTable) -> list[_Fields]:
    rows: list[_Fields] = []
    for _, tenant in sorted(lock_table.tenants.items()):
        row: _Fields = (tenant.quota_share, tenant.last_token, tenant.last_client, tenant.seen)
        if lock_table.level >= COORDINATING:
            row = (*row, tenant.last_order, tenant.account.totals(lock_table.clock))
        if lock_table.level >= HARDENED:
            row = (*row, tenant.account.copy_failures())
        rows.append(row)
    return rows


def _history_rows(lock_table: LockTable) -> list[tuple[int, Sequence[_Fields]]]:
    """Return each tenant's history. The records are immutable, so these copied lists can be encoded later."""
    tenants = sorted(lock_table.tenants.items())
    rows = [(number, tenant.account.ended_holds()) for number, tenant in tenants if tenant.account.history]
    return [(number, ended if lock_table.level >= HARDENED else [row[:-1] for row in ended]) for number, ended in rows]


def _request_id_rows(lock_table: LockTable) -> list[tuple[int, list[PastRequest]]]:
    rows = ((number, tenant.request_ids.records()) for number, tenant in sorted(lock_table.tenants.items()))
    return [(number, records) for number, records in rows if records]


def _deferred_rows(lock_table: LockTable) -> list[_Fields]:
    return [(number, list(tasks.items())) for number, tasks in lock_table.work.deferred.items()]


def _unfreed(lock_table: LockTable) -> list[Lease | Hold | Waiter]:
    return list(chain.from_iterable(queue for _, queue in sorted(lock_table.unfreed.items())))


def _unfreed_rows(lock_table: LockTable) -> list[UnfreedRow]:
    return [_unfreed_row(item) for item in _unfreed(lock_table) if _is_there(lock_table, item)]


def _is_there(lock_table: LockTable, item: Lease | Hold | Waiter) -> bool:
    """Return whether an ended item has not been freed yet. A freed item never reappears."""
    if isinstance(item, Lease):
        return item.client.leases.get(item.number) is item
    if isinstance(item, Hold):
        return item.lock.hold_of(item.token) is item
    return item.lock.queue is not None and item.lock.queue.get((item.lease.client.number, item.seq)) is item


def _unfreed_row(item: Lease | Hold | Waiter) -> UnfreedRow:
    lease = item if isinstance(item, Lease) else item.lease
    row = UnfreedRow(lease.client.tenant.number, lease.client.number, lease.number)
    if not isinstance(item, Lease):
        row.slot, row.name = item.lock.slot, item.lock.name if item.lock.slot != POOLS else ""
        row.token, row.seq = (item.token, 0) if isinstance(item, Hold) else (0, item.seq)
    return row


def _client_row(client: Client, answers: list[tuple[int, Answer]]) -> _Fields:
    ended = [(number, *entry) for number, entry in client.ended.items()]
    row = (client.number, client.tenant.number, client.watermark, client.seen, answers, ended)
    return (*row, client.process, list((client.processes or {}).items())) if client.process or client.processes else row


def _sessions(client: Client) -> Iterator[Session]:
    return (lease for lease in client.leases.values() if isinstance(lease, Session))


def _session_row(lease: Session, level: int) -> _Fields:
    row = (
        lease.client.tenant.number, lease.client.number, lease.number, lease.session, lease.ttl, lease.deadline,
        lease.change, lease.dead, lease.revoked, lease.text, lease.metadata, lease.lost,
    )  # fmt: skip
    if level < HARDENED:
        return row
    return (*row, lease.forgotten, lease.incarnation, lease.notes, lease.is_announced, lease.process)


def _lock_row(lock: Lock, level: int) -> _Fields:
    """Return the fields of a :class:`LockRow`. Tuples are used because holds and waiters dominate a snapshot and have
    fewer fields at level 1."""
    queue = lock.queue.values() if lock.queue is not None else ()
    row = (
        lock.tenant.number,
        lock.name,
        lock.capacity,
        lock.closed_until,
        [_hold_row(hold, level) for hold in lock.holders],
        [_waiter_row(waiter, level) for waiter in queue],
    )
    is_closed = lock.is_closed and level >= HARDENED
    if lock.marks is None and not is_closed:
        return row
    marks = [MarkRow(kind, mark.value, mark.until, mark.order) for kind, mark in sorted((lock.marks or {}).items())]
    return (*row, marks, True) if is_closed else (*row, marks)


def _lease_row(lease: Lease) -> _Fields:
    plain = None if lease.session else (lease.deadline, lease.change, lease.dead)
    return (lease.client.number, lease.number, plain)


def _hold_row(hold: Hold, level: int) -> _Fields:
    revocation = hold.revocation
    row: _Fields = (
        _lease_row(hold.lease), hold.seq, hold.token, hold.mode, hold.permits, hold.since, hold.asked, hold.count,
        hold.metadata, hold.lock_delay, hold.why,
        (revocation.reason, revocation.until, revocation.text) if revocation else None, hold.request,
    )  # fmt: skip
    if level < REVOKING:
        return row
    origin = hold.lease.origins.get(hold.token) if isinstance(hold.lease, Session) else None
    row = (*row, bool(hold.flags & SDK_HELD), bool(hold.flags & TOLD), origin)
    if level >= COORDINATING:
        delegation = (hold.last_token, hold.answer_until) if isinstance(hold, DelegatedHold) else (0, 0)
        return (*row, *delegation, hold.kept, hold.caller, hold.order, hold.counted)
    if isinstance(hold, DelegatedHold):
        return (*row, hold.last_token, hold.answer_until)
    return (*row, 0, 0, hold.kept) if hold.kept is not None else row


def _waiter_row(waiter: Waiter, level: int) -> _Fields:
    row = (
        _lease_row(waiter.lease), waiter.seq, waiter.asked, waiter.until, waiter.mode, waiter.permits, waiter.capacity,
        waiter.metadata, waiter.lock_delay, waiter.steals, waiter.patient, waiter.request,
    )  # fmt: skip
    if level >= COORDINATING:
        return (*row, waiter.sdk_held, waiter.caller, waiter.order)
    return (*row, waiter.sdk_held) if level >= REVOKING else row


def canonical(lock_table: LockTable) -> Iterator[bytes]:
    """Yield every encoded row, in an order that depends only on the state."""
    yield encode([lock_table.clock, _tenant_rows(lock_table), _unfreed_rows(lock_table)])
    if lock_table.restored != NEVER_RESTORED:
        yield encode(lock_table.restored)
    yield from map(encode, _deferred_rows(lock_table))
    for bucket in lock_table.clients:
        for _, client in sorted(bucket.items()):
            yield encode(_client_row(client, sorted(client.answers.items())))
            for lease in sorted(_sessions(client), key=_number_of):
                yield encode(_session_row(lease, lock_table.level))
    for table in lock_table.tables:
        for _, names in sorted(table.items()):
            for _, lock in sorted(names.items()):
                yield encode(_lock_row(lock, lock_table.level))
    yield from map(encode, _history_rows(lock_table))
    yield from map(encode, _request_id_rows(lock_table))


_decode_piece = decoder(tuple[int, int, msgspec.Raw])
_decode_fields = decoder(list[msgspec.Raw])
_decode_number = decoder(int)
_decode_globals = decoder(GlobalsRow)
_decode_clients = decoder(list[ClientRow])
_decode_sessions = decoder(list[SessionRow])
_decode_locks = decoder(list[LockRow])
_decode_unfreed = decoder(list[tuple[int, UnfreedRow]])
_decode_history = decoder(list[HistoryRow])
_decode_request_ids = decoder(list[PastRequest])


def read(chunks: Iterable[bytes], adopt: Callable[[LockTable, Head], None]) -> Iterator[None]:
    """Read a snapshot, yielding after each chunk and row. Then pass its lock table and header to ``adopt``.

    Raise :class:`NewerRelease` if a newer release wrote the snapshot, and ``ValueError`` if it is malformed.
    """
    try:
        lock_table, head = yield from _Import().run(chunks)
    except (*UNREADABLE, LookupError) as error:
        raise ValueError(f"the data is not a valid snapshot of a lock machine: {error!r}") from error
    adopt(lock_table, head)


def check_version(head: bytes | msgspec.Raw, *known: int) -> None:
    """Check the version in an encoded snapshot header. It is the first field in every format, so the rest is not
    decoded."""
    version = _decode_number(_decode_fields(head)[0])
    if version > max(known):
        raise NewerRelease(f"the snapshot has version {version}, but this release supports up to {max(known)}")
    if version not in known:
        raise ValueError(f"the snapshot has version {version}, but this release supports only {known}")


def check_level(level: int) -> None:
    """Reject a snapshot with an unsupported level. Checking the format version is not enough, because a newer level may
    use a version that this release knows."""
    if level > NEWEST:
        raise NewerRelease(f"the snapshot has level {level}, but this release supports up to {NEWEST}")


class _Import:
    """The reader of one snapshot. It buffers all rows first, because a lock can arrive before the clients it refers
    to."""

    def __init__(self) -> None:
        self._lock_table = LockTable()
        self._locks: deque[tuple[int, LockRow]] = deque()
        self._clients: list[ClientRow] = []
        self._sessions: list[SessionRow] = []
        self._history: dict[int, list[EndedHold]] = {}
        self._request_ids: dict[int, list[PastRequest]] = {}
        self._unfreed: dict[int, UnfreedRow] = {}
        """The items still to be freed, by their position in the freeing order."""
        self._unfreed_keys: set[tuple[int, int, int, int]] = set()
        """The (tenant, client, token, seq) of the items still to be freed. Items whose deadline has passed but has not
        been processed yet are not included."""
        self._callers: dict[str, str] = {}
        """One string object for each caller, which all its rows share."""
        self._delegated: list[DelegatedHold] = []
        self._ordered: list[Hold | Waiter | Mark] = []
        """The tree locks and free offers, which must be added to their indexes in arrival order."""

    def run(self, chunks: Iterable[bytes]) -> Generator[None, None, tuple[LockTable, Head]]:
        found: GlobalsRow | None = None
        for chunk in chunks:
            kind, number, rows = _decode_piece(chunk)
            if kind == GLOBALS:
                check_version(_decode_fields(rows)[0], VERSION_OF_LEVEL_1, VERSION)
                found = _decode_globals(rows)
                check_level(found.head.level)
            elif kind == CLIENTS:
                self._clients += _decode_clients(rows)
            elif kind == SESSIONS:
                self._sessions += _decode_sessions(rows)
            elif kind == LOCKS:
                self._locks += [(number, row) for row in _decode_locks(rows)]
            elif kind == UNFREED:
                self._unfreed.update(_decode_unfreed(rows))
            elif kind == HISTORY:
                self._history[number] = [self._ended_hold(row) for row in _decode_history(rows)]
            elif kind == REQUEST_IDS:
                self._request_ids[number] = _decode_request_ids(rows)
            else:
                raise ValueError(f"the snapshot has a chunk of unknown kind {kind}")
            yield
        if found is None:
            raise ValueError("the snapshot is incomplete: its header chunk is missing")
        self._globals(found)
        unfreed = found.unfreed + [self._unfreed[at] for at in sorted(self._unfreed)]
        self._unfreed_keys = {(row.tenant, row.client, row.token, row.seq) for row in unfreed}
        for client in self._clients:
            self._client(client)
            yield
        for session in self._sessions:
            self._session(session)
            yield
        while self._locks:  # Each row is freed at once, because freeing them together would take long.
            self._lock(*self._locks.popleft())
            yield
        for row in unfreed:
            self._lock_table.over(self._find_unfreed(row))
            yield
        yield from self._fill_indexes()
        for tenant in found.tenants:
            self._account(tenant)
            yield
        for number, records in self._request_ids.items():
            for past in records:
                self._lock_table.tenants[number].request_ids.add(past)
            yield
        return self._lock_table, found.head

    def _shared(self, caller: str) -> str:
        return self._callers.setdefault(caller, caller)

    def _ended_hold(self, row: HistoryRow) -> EndedHold:
        row.caller = self._shared(row.caller)
        return msgspec.structs.astuple(row)

    def _fill_indexes(self) -> Iterator[None]:
        for hold in sorted(self._delegated, key=token_of):
            hold.lock.tenant.delegated[hold] = None
        for item in sorted(self._ordered, key=attrgetter("order")):
            if isinstance(item, Mark):
                self._lock_table.enlist(item, item.order)
            else:
                item.lock.tenant.tree.add(item.lock.name, item.order, item.mode == EXCLUSIVE, isinstance(item, Waiter))
            yield

    def _account(self, row: TenantRow) -> None:
        account = self._lock_table.tenant(row.quota_share.tenant).account
        if row.totals is not None:
            account.restore(row.totals, self._lock_table.clock)
        if row.failures is not None:
            account.restore_failures(row.failures)
        for ended in self._history.get(row.quota_share.tenant, ()):
            account.remember(ended)

    def _globals(self, row: GlobalsRow) -> None:
        lock_table = self._lock_table = LockTable(row.clock, row.head.level, row.head.stamp)
        lock_table.served, lock_table.lifted_ms = row.head.served, row.head.lifted_ms
        lock_table.restored = row.head.restored
        for saved in row.tenants:
            tenant = lock_table.tenant(saved.quota_share.tenant)
            tenant.allot(saved.quota_share)
            tenant.last_token, tenant.last_client = saved.last_token, saved.last_client
            tenant.last_order = saved.last_order
            if tenant.is_gone:
                lock_table.watch_gone(tenant, saved.seen)
        for number, tasks in row.deferred:
            lock_table.work.deferred[lock_table.tenants[number].number] = OrderedDict(tasks)

    def _client(self, row: ClientRow) -> None:
        client = Client(row.number, self._lock_table.tenant(row.tenant), row.seen)
        client.watermark = row.watermark
        client.answers = dict(row.answers)
        client.process, client.processes = row.process, dict(row.processes) or None
        client.ended = {number: (when, reason, text) for number, when, reason, text in row.ended}
        self._lock_table.put_client(client)

    def _session(self, row: SessionRow) -> None:
        client = self._client_of(row.tenant, row.client)
        lease = Session(client, row.number, row.session, row.ttl, row.deadline)
        lease.change, lease.dead, lease.revoked, lease.text = row.change, row.dead, row.revoked, row.text
        lease.metadata, lease.lost = row.metadata, row.lost
        lease.forgotten, lease.incarnation = row.forgotten, row.incarnation
        lease.notes, lease.is_announced, lease.process = row.notes, row.is_announced, row.process
        client.leases[lease.number] = lease
        if not lease.dead:
            self._lock_table.put_session(lease)

    def _client_of(self, tenant: int, number: int) -> Client:
        client = self._lock_table.client(tenant, number)
        if client is None:
            raise ValueError(f"the snapshot refers to client {number} of tenant {tenant}, but has no row for it")
        return client

    def _lease(self, tenant: int, row: LeaseRow) -> Lease:
        client = self._client_of(tenant, row.client)
        if row.plain is None:
            return client.leases[row.number]
        deadline, change, dead = row.plain
        lease = client.leases[row.number] = Lease(client, row.number, deadline)
        lease.change, lease.dead = change, dead
        if not dead:
            client.tenant.timers.add(lease, deadline)
        return lease

    def _lock(self, slot: int, row: LockRow) -> None:
        lock_table = self._lock_table
        tenant = lock_table.tenant(row.tenant)
        lock = lock_table.pool(tenant, row.name) if slot == POOLS else lock_table.row(tenant, slot, row.name)
        for saved in row.marks:
            mark = Mark(lock, saved.kind, saved.value, saved.until)
            mark.order = saved.order
            lock_table.add_mark(mark)
            if mark.order:
                self._ordered.append(mark)
        if row.capacity:
            lock.as_semaphore().capacity = row.capacity
        if row.closed_until:
            lock.delay = LockDelay(row.closed_until, row.is_closed or row.closed_until > lock_table.clock)
        if lock.is_closed:
            tenant.timers.add(lock, lock.closed_until)
        for hold in row.holders:
            self._hold(lock, hold)
        if row.queue:
            lock.queue = OrderedDict()
            tenant.awaited[lock] = None
        for waiter in row.queue:
            self._waiter(lock, waiter)

    def _hold(self, lock: Lock, row: HoldRow) -> None:
        lease = self._lease(lock.tenant.number, row.lease)
        hold: Hold
        if row.last_token:
            hold = DelegatedHold(lock, lease, row.seq, row.token, row.last_token, row.since)
            hold.answer_until = row.answer_until
            if hold.answer_until:
                lease.client.note_recall(lease.number)
            else:
                self._delegated.append(hold)
        else:
            hold = Hold(lock, lease, row.seq, row.token, row.mode, row.permits, row.since)
        hold.asked, hold.count, hold.metadata = row.asked, row.count, row.metadata
        hold.lock_delay, hold.why, hold.request = row.lock_delay, row.why, row.request
        hold.kept, hold.caller, hold.order = row.kept, self._shared(row.caller), row.order
        if hold.order:
            self._ordered.append(hold)
        if hold.mode != CACHE:
            hold.counted = row.counted
            lock.tenant.account.holding += 1
        hold.flags = (SDK_HELD if row.sdk_held else 0) | (TOLD if row.told else 0)
        if row.origin is not None and isinstance(lease, Session):
            self._lock_table.note_origin(lease, hold, row.origin)
        lock.add(hold)
        lock.note_request(hold)
        lease.attach(hold)
        if row.revocation is not None:
            hold.revocation = Revocation(*row.revocation)
            if (lock.tenant.number, lease.client.number, hold.token, 0) not in self._unfreed_keys:
                lock.tenant.timers.add(hold, hold.revocation.until)
        if hold.uses_quota:
            lock.tenant.held += 1
        elif isinstance(lease, Session):
            lease.uncounted_holds += 1

    def _waiter(self, lock: Lock, row: WaiterRow) -> None:
        lease = self._lease(lock.tenant.number, row.lease)
        waiter = Waiter(lock, lease, row.seq, row.asked, row.until)
        waiter.mode, waiter.permits, waiter.capacity = row.mode, row.permits, row.capacity
        waiter.metadata, waiter.lock_delay = row.metadata, row.lock_delay
        waiter.steals, waiter.patient, waiter.request = row.steals, row.patient, row.request
        waiter.sdk_held, waiter.caller, waiter.order = row.sdk_held, self._shared(row.caller), row.order
        if waiter.order and lock.slot != POOLS:
            self._ordered.append(waiter)
        if not self._lock_table.is_void(waiter):
            # Skip ended waiters, so that they do not replace a newer copy of the request that is ahead in the queue.
            lock.note_request(waiter)
        assert lock.queue is not None
        lock.queue[(lease.client.number, waiter.seq)] = waiter
        lease.attach(waiter)
        if (lock.tenant.number, lease.client.number, 0, waiter.seq) not in self._unfreed_keys:
            lock.tenant.timers.add(waiter, waiter.until)
        if waiter.uses_quota:
            lock.tenant.waiters += 1
        elif isinstance(lease, Session):
            lease.uncounted_waiters += 1

    def _find_unfreed(self, row: UnfreedRow) -> Lease | Hold | Waiter:
        client = self._client_of(row.tenant, row.client)
        if row.slot == POOLS:
            return client.leases[row.lease].waiters()[0]
        if not row.name:
            return client.leases[row.lease]
        lock = self._lock_table.tables[row.slot][client.tenant.number][row.name]
        found: Hold | Waiter | None = None
        if row.token:
            found = lock.hold_of(row.token)
        elif lock.queue is not None:
            found = lock.queue.get((row.client, row.seq))
        if found is None:
            raise ValueError(f"the snapshot refers to a hold or waiter that it does not contain: {row}")
        return found
