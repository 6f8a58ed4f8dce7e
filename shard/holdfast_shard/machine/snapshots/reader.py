"""Reads a snapshot of the lock table. Counts, indexes and timers are rebuilt from the rows."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import Final, TypeVar

import msgspec

from holdfast_common.protocol.frames import DECODE_ERRORS, DELETED_VERSION, decoder
from holdfast_common.protocol.levels import (
    CLIENTS_PER_SECOND_BITS,
    TOKENS_PER_SECOND_BITS,
    UNUSED_TENANTS_LEVEL,
    USAGE_LEVEL,
)
from holdfast_shard.machine.move_records import MoveState
from holdfast_shard.machine.table.account import Account, EndedHold
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import Ownership
from holdfast_shard.machine.table.request_ids import PastRequest
from holdfast_shard.machine.table.rows import (
    token_of,
)

from .format import (
    CLIENTS,
    GLOBALS,
    HISTORY,
    LOCKS,
    MOVES,
    PAUSED_KEYS,
    REQUEST_IDS,
    SESSIONS,
    STRAGGLERS,
    UNFREED,
    VERSION,
    VERSION_OF_LEVEL_1,
    ClientRow,
    GlobalsRow,
    Head,
    HistoryRow,
    LockRow,
    SessionRow,
    TenantRow,
    UnfreedRow,
    check_level,
    check_version,
)
from .row_loader import RowLoader

T = TypeVar("T")

ROWS_PER_STEP: Final = 32
"""The number of locks, timers or index entries that are added in one step."""

_decode_chunk = decoder(tuple[int, int, msgspec.Raw])
_decode_fields = decoder(list[msgspec.Raw])
_decode_globals = decoder(GlobalsRow)
_decode_clients = decoder(list[ClientRow])
_decode_sessions = decoder(list[SessionRow])
_decode_locks = decoder(list[LockRow])
_decode_unfreed = decoder(list[tuple[int, UnfreedRow]])
_decode_history = decoder(list[HistoryRow])
_decode_moves = decoder(MoveState)
_decode_keys = decoder(dict[int, int])
_decode_request_ids = decoder(list[PastRequest])


def read(
    chunks: Iterable[bytes], install: Callable[[LockTable, Head], None], discard: Callable[[LockTable], None]
) -> Iterator[None]:
    """Read a snapshot, yielding after each small piece. Then pass its lock table and header to ``install``.

    If reading fails or is abandoned, pass the incomplete table to ``discard`` instead.
    Raise :class:`NewerRelease` if a newer release wrote the snapshot, and ``ValueError`` if it is malformed.
    """
    try:
        lock_table, head = yield from _SnapshotReader().run(chunks, discard)
    except (*DECODE_ERRORS, LookupError) as error:
        raise ValueError(f"the data is not a valid snapshot of a lock machine: {error!r}") from error
    install(lock_table, head)


def _in_steps(add: Callable[[list[T]], None], items: list[T]) -> Iterator[None]:
    for start in range(0, len(items), ROWS_PER_STEP):
        add(items[start : start + ROWS_PER_STEP])
        yield


class _SnapshotReader:
    """The reader of one snapshot. It buffers all rows first, because a lock can arrive before the clients it refers
    to."""

    def __init__(self) -> None:
        self._lock_table = LockTable()
        self._rows = RowLoader(self._lock_table)
        self._locks: deque[tuple[int, msgspec.Raw]] = deque()
        """The slot and the undecoded rows of each chunk of locks. Decoded rows would take ten times the memory. Freeing
        them would also hide the table's growth from the garbage collector, which would then scan all of it at once."""
        self._used_tenants: dict[int, TenantRow] = {}
        self._clients: list[ClientRow] = []
        self._sessions: list[SessionRow] = []
        self._history: dict[int, list[EndedHold]] = {}
        self._request_ids: dict[int, list[PastRequest]] = {}
        self._moves = MoveState()
        self._ownership = Ownership()
        self._unfreed: dict[int, UnfreedRow] = {}
        """The items still to be freed, by their position in the freeing order."""

    def run(
        self, chunks: Iterable[bytes], discard: Callable[[LockTable], None]
    ) -> Generator[None, None, tuple[LockTable, Head]]:
        try:
            return (yield from self._build(chunks))
        except BaseException:  # This includes the GeneratorExit of an abandoned load.
            discard(self._lock_table)
            raise

    def _build(self, chunks: Iterable[bytes]) -> Generator[None, None, tuple[LockTable, Head]]:
        globals_row: GlobalsRow | None = None
        for chunk in chunks:
            kind, number, rows = _decode_chunk(chunk)
            if kind == GLOBALS:
                check_version(_decode_fields(rows)[0], VERSION_OF_LEVEL_1, VERSION)
                globals_row = _decode_globals(rows)
                check_level(globals_row.head.level)
                yield from self._load_globals(globals_row)
            elif kind == CLIENTS:
                self._clients += _decode_clients(rows)
            elif kind == SESSIONS:
                self._sessions += _decode_sessions(rows)
            elif kind == LOCKS:
                self._locks.append((number, rows))
            elif kind == UNFREED:
                self._unfreed.update(_decode_unfreed(rows))
            elif kind == HISTORY:
                self._history[number] = [self._ended_hold(row) for row in _decode_history(rows)]
            elif kind == REQUEST_IDS:
                self._request_ids[number] = _decode_request_ids(rows)
            elif kind == MOVES:
                self._moves = _decode_moves(rows)
            elif kind == STRAGGLERS:
                self._ownership.set_slot(number, _decode_keys(rows), is_owned=False)  # The header has the owned slots.
            elif kind == PAUSED_KEYS:
                self._ownership.paused = _decode_keys(rows)
            else:
                raise ValueError(f"the snapshot has a chunk of unknown kind {kind}")
            yield
        if globals_row is None:
            raise ValueError("the snapshot is incomplete: its header chunk is missing")
        self._lock_table.moves, self._lock_table.ownership = self._moves, self._ownership
        unfreed = globals_row.unfreed + [self._unfreed[index] for index in sorted(self._unfreed)]
        self._rows.unfreed_keys = {(row.tenant, row.client, row.token, row.seq) for row in unfreed}
        for client in self._clients:
            self._rows.load_client(client)
            yield
        for session in self._sessions:
            self._rows.load_session(session)
            yield
        yield from self._fill_slots()
        yield from self._fill_timers()
        for row in unfreed:
            self._lock_table.schedule_free(self._rows.find_unfreed(row))
            yield
        yield from self._fill_indexes()
        for tenant in self._lock_table.tenants.values():
            self._load_account(tenant.stats, self._used_tenants.get(tenant.number))
            yield
        for number, history in self._history.items():
            account = self._rows.get_tenant(number).stats
            for ended in history:
                account.add_to_history(ended)
            yield
        for number, records in self._request_ids.items():
            request_ids = self._rows.get_tenant(number).request_ids
            for record in records:
                request_ids.add(record)
            yield
        return self._lock_table, globals_row.head

    def _ended_hold(self, row: HistoryRow) -> EndedHold:
        row.caller = self._rows.intern(row.caller)
        return msgspec.structs.astuple(row)

    def _fill_slots(self) -> Iterator[None]:
        while self._locks:
            slot, encoded = self._locks.popleft()
            yield from _in_steps(partial(self._rows.load_locks, slot), _decode_locks(encoded))

    def _fill_timers(self) -> Iterator[None]:
        runs = self._rows.deadline_runs
        for run in sorted(runs):
            yield from _in_steps(self._rows.add_timers, runs.pop(run))

    def _fill_indexes(self) -> Iterator[None]:
        for hold in sorted(self._rows.delegated, key=token_of):
            hold.lock.tenant.delegated_holds[hold] = None
        runs = self._rows.arrival_runs
        for run in sorted(runs):
            yield from _in_steps(self._rows.add_to_indexes, sorted(runs.pop(run), key=attrgetter("arrival")))

    def _load_account(self, account: Account, row: TenantRow | None) -> None:
        """Restore a tenant's totals. ``row`` is None if they are all 0, although the tenant has clients or locks."""
        totals = Account().totals(0) if row is None else row.totals
        if totals is not None:
            account.restore(totals, self._lock_table.clock)
        if row is not None and row.failures is not None:
            account.restore_failures(row.failures)

    def _load_globals(self, row: GlobalsRow) -> Iterator[None]:
        """Create the lock table from the snapshot's first chunk: its header, tenants and deferred tasks."""
        lock_table = self._lock_table = LockTable(row.clock, row.head.level, row.head.stamp)
        self._rows = RowLoader(lock_table)
        lock_table.last_freed_tenant, lock_table.stamped_at = row.head.served, row.head.lifted_ms
        lock_table.restore_guards = row.head.restored
        token_floor, client_floor = row.head.stamp << TOKENS_PER_SECOND_BITS, row.head.stamp << CLIENTS_PER_SECOND_BITS
        totals = Account().totals(0) if USAGE_LEVEL <= row.head.level < UNUSED_TENANTS_LEVEL else None
        for saved in row.tenants:
            share = saved.quota_share
            is_unused = saved == TenantRow(share, token_floor, client_floor, 0, totals=totals)
            if is_unused and share.version != DELETED_VERSION:
                lock_table.set_quota_share(share)
            else:
                self._load_tenant(saved)
            yield
        row.tenants.clear()
        for number, tasks in row.deferred:
            lock_table.work_budget.deferred[self._rows.get_tenant(number).number] = OrderedDict(tasks)

    def _load_tenant(self, row: TenantRow) -> None:
        tenant = self._lock_table.tenant(row.quota_share.tenant)
        self._used_tenants[tenant.number] = row
        tenant.set_quota_share(row.quota_share)
        tenant.last_token, tenant.last_client = row.last_token, row.last_client
        tenant.last_arrival, tenant.registration_floor_ms = row.last_order, row.forgotten_ms
        tenant.allows_handovers = row.allows_handovers
        if tenant.is_deleted:
            self._lock_table.schedule_removal(tenant, row.seen)
