"""The state machine of a lock group. It applies batches of operations and produces responses and events."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Any, Final

from holdfast.protocol import limits
from holdfast.protocol.frames import (
    CHOSEN_CLIENT_MIN,
    NONCE_BYTES,
    REGISTRATION,
    Answers,
    Event,
    Kind,
    LockView,
    OperationBatch,
    Options,
    Reason,
    Stamped,
    Status,
    Totals,
    encode,
)
from holdfast.protocol.levels import COORDINATING, DELEGATING, DISTRIBUTED, HARDENED, REVOKING
from holdfast.protocol.limits import (
    CLAIM_NAMES_PER_BATCH_MAX,
    OPERATIONS_PER_BATCH_MAX,
    SLOTS,
    TOKEN_MAX,
)
from holdfast.protocol.usage import FAILED_ACQUIRES, FAILURES, GROUP_REFUSALS, Failures, GroupUsage

from .base import BaseMachine, ReadBudget, all_answered, whole
from .handlers.dispatch import Dispatcher
from .handlers.expiry import Expiry
from .handlers.inspection import Inspection, Place
from .handlers.moves import Moves
from .handlers.responses import PLAIN_OPTIONS, refused
from .meta_state.quota_shares import Amounts, Usage
from .move_records import MoveStatus
from .records import NEVER_RESTORED, Genesis
from .snapshots import reader
from .snapshots.format import VERSION, VERSION_OF_LEVEL_1, Head
from .snapshots.writer import Export, canonical
from .table.account import Account
from .table.callers import describe
from .table.dismantling import dismantle
from .table.lock_table import LockTable
from .table.row_table import Observer
from .table.rows import Answer, Client, Tenant
from .table.work import UNLIMITED

SHOWN_PER_ENTRY_MAX: Final = 1000
"""The maximum number of locks that one log entry reports to the observer as changed because their session was
revoked."""


class LockMachine(BaseMachine):
    def __init__(self, genesis: Genesis) -> None:
        born = encode([genesis.cluster, genesis.group, list(genesis.slots), list(genesis.quota_shares)])
        super().__init__(born + encode(genesis.stamp) if genesis.stamp else born, genesis.level)
        self.stamp = genesis.stamp
        owned = bytearray(SLOTS)
        for slot in genesis.slots:
            owned[slot] = 1
        self._observer: Observer | None = None
        self.noteworthy: set[int] = set()
        """The tenants that exhausted a quota share or received a new one since the last :meth:`take_noteworthy`. Not
        replicated."""
        self.on_discard: Callable[[Iterator[None]], None] | None = None
        """A callback that receives the steps which free a replaced or partly loaded state. Without it, the garbage
        collector must free that state."""
        self._use(LockTable(level=genesis.level, stamp=genesis.stamp))
        self._lock_table.owned = bytes(owned)
        for quota_share in genesis.quota_shares:
            self._lock_table.tenant(quota_share.tenant).allot(quota_share)

    def _use(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table
        lock_table.observer = self._observer
        self.noteworthy.clear()
        lock_table.noteworthy = self.noteworthy
        self.timers = lock_table.timers
        self._expiry = Expiry(lock_table)
        self._inspection = Inspection(lock_table)
        self._dispatcher = Dispatcher(lock_table)
        self._moves = Moves(lock_table, self._dispatcher.claims.backlog)

    # The implementation of BaseMachine.

    def _advance(self, clock_ms: int) -> None:
        lock_table = self._lock_table
        lock_table.clock = clock_ms
        lock_table.budget = limits.FREED_PER_ENTRY_MAX
        work = lock_table.work
        work.begin_entry(limits.STEPS_PER_ENTRY_MAX if self.level >= HARDENED else UNLIMITED)
        if lock_table.timers.quiet_until <= clock_ms:
            due = lock_table.timers.take_of_all(clock_ms, work.steps_max)
            work.steps_left -= len(due)
            self._expiry.expire(due)
            for number in lock_table.timers.tenants_with_due(clock_ms):
                work.strain(lock_table.tenants[number])
        if lock_table.unfreed:
            self._expiry.settle()

    def _raised(self) -> None:
        self._lock_table.rise()

    def _lifted(self) -> None:
        self._lock_table.lift(self.stamp)

    def _finish(self) -> list[Event]:
        lock_table = self._lock_table
        if lock_table.unfreed:
            self._expiry.settle()
        if lock_table.woken or lock_table.unblocked or lock_table.sweeps:
            self._dispatcher.claims.backlog.serve()
        if lock_table.work.deferred:
            self._dispatcher.claims.backlog.resume()
        if lock_table.unshown:
            lock_table.show_unshown(SHOWN_PER_ENTRY_MAX)
        events, lock_table.events = lock_table.events, []
        return events

    @property
    def backlog(self) -> bool:
        lock_table = self._lock_table
        if lock_table.unfreed or lock_table.work.deferred or lock_table.unshown:
            return True
        return lock_table.timers.has_due(lock_table.clock)

    @property
    def is_timing(self) -> bool:
        return self._lock_table.has_deadlines() or self._lock_table.closed_ms() > 0

    def work_of(self, number: int) -> int:
        """Return how many rows this replica has expired, freed, dequeued or examined for a tenant.

        The count is deterministic, so tests can bound an entry's work without timing it.
        """
        tenant = self._lock_table.tenants.get(number)
        return 0 if tenant is None else tenant.work

    def expire_unlogged(self, tenant: int, client: int, lease: int) -> None:
        """Expire a lease as if its deadline had passed. This bypasses the log, so it is safe only without replicas."""
        owner = self._lock_table.client(tenant, client)
        found = owner.leases.get(lease) if owner is not None else None
        if found is not None and not found.dead:
            self._lock_table.end_lease(found, found.revoked or int(Reason.EXPIRED))

    # Batches.

    def _batch(self, stamped: Stamped) -> Answers:
        batch = stamped.batch
        kinds = batch.kinds
        count = len(kinds)
        if not whole(stamped) or count > OPERATIONS_PER_BATCH_MAX or stamped.tenant < 0:
            return all_answered(count, Status.INVALID)
        if stamped.tenant == 0:
            return self._system(batch, memoryview(stamped.slots).cast("H"))
        if batch.client == 0:
            return self._register(stamped.tenant, batch)
        if REGISTRATION in batch.options and self.level >= DISTRIBUTED:
            client = self._register_chosen(stamped.tenant, batch.client, batch.options[REGISTRATION])
        else:
            client = self._lock_table.client(stamped.tenant, batch.client)
        if client is None:
            return all_answered(count, Status.UNREGISTERED)
        self._dispatcher.claims.names_left = CLAIM_NAMES_PER_BATCH_MAX
        return self._dispatcher.apply(client, stamped)

    def _register(self, tenant: int, batch: OperationBatch) -> Answers:
        """Handle a batch without a client number, which may contain only a REGISTER.

        A duplicate REGISTER creates an idle client that later expires.
        """
        if batch.kinds == bytes([Kind.REGISTER]):
            row = self._lock_table.tenant(tenant)
            if not row.is_gone:
                client = self._lock_table.register(row)
                if self.level >= HARDENED:
                    describe(client, batch.options.get(0, PLAIN_OPTIONS).change)
                return Answers(bytes([Status.OK]), [client.number], [0], {})
        return all_answered(len(batch.kinds), Status.UNREGISTERED)

    def _register_chosen(self, tenant: int, number: int, registration: Options) -> Client | None:
        """Return the client that chose ``number``, and create it if it is new. Return None to reject its batch.

        A late copy must not create a forgotten client again, because its operations would be applied twice. A
        registration must therefore be newer than those of all forgotten clients. That holds whatever the clocks show.
        """
        nonce, chosen_ms = registration.request, registration.limit
        if not CHOSEN_CLIENT_MIN <= number <= TOKEN_MAX or len(nonce) != NONCE_BYTES:
            return None
        client = self._lock_table.client(tenant, number)
        if client is not None:
            return client if client.nonce == nonce and client.chosen_ms == chosen_ms else None
        row = self._lock_table.tenant(tenant)
        if row.is_gone or chosen_ms <= row.forgotten_ms:
            return None
        client = self._lock_table.add_client(row, number)
        client.nonce, client.chosen_ms = nonce, chosen_ms
        describe(client, registration.change)
        return client

    def _system(self, batch: OperationBatch, slots: memoryview) -> Answers:
        """Apply a batch from tenant 0, which stands for the service itself."""
        statuses = bytearray()
        for position, kind in enumerate(batch.kinds):
            quota_share = batch.options.get(position, PLAIN_OPTIONS).quota_share
            if kind == Kind.ALLOT and quota_share is not None and quota_share.tenant > 0:
                self._lock_table.allot(quota_share)
                statuses.append(Status.OK)
            elif kind == Kind.RECALL and self.level >= DELEGATING:
                # The ``tokens`` column carries the tenant number.
                self._recall(batch.tokens[position], slots[position], batch.names[position])
                statuses.append(Status.OK)
            elif kind == Kind.MOVE and self.level >= HARDENED:
                statuses.append(self._moves.apply(batch.options.get(position, PLAIN_OPTIONS).change))
                self.stamp = self._lock_table.stamp  # An import may have raised it.
            else:
                statuses.append(Status.INVALID)
        return Answers(bytes(statuses), [0] * len(statuses), [0] * len(statuses), {})

    def _recall(self, number: int, slot: int, name: str) -> None:
        tenant = self._lock_table.tenants.get(number)
        lock = self._lock_table.find(tenant, slot, name) if tenant is not None else None
        hold = self._lock_table.unsettled(lock) if lock is not None else None
        if hold is not None:
            self._lock_table.recall(hold)

    def take_recalls(self) -> list[bytes]:
        """Return group requests that recall delegated holds. They cover the holds that reads have encountered since the
        last call.

        The leader must propose these requests, because a read cannot change the replicated state.
        """
        wanted = list(self._inspection.wanted)
        self._inspection.wanted.clear()
        parts = [wanted[at : at + OPERATIONS_PER_BATCH_MAX] for at in range(0, len(wanted), OPERATIONS_PER_BATCH_MAX)]
        return [encode([_recalling(part)]) for part in parts]

    # Moves.

    def owns(self, slot: int) -> bool:
        return slot < SLOTS and self._lock_table.owned[slot] != 0

    def move_status(self, clock_ms: int = 0) -> MoveStatus:
        """Return the progress of moves. A leader passes the group clock's present reading, which is later than that of
        the last entry."""
        return self._moves.status(max(clock_ms, self.clock_ms))

    @property
    def exported(self) -> bytes:
        """The encoded ``ImportSlots`` of the group's last export, or no bytes if it has made none."""
        return self._lock_table.moves.exported

    # Usage reporting for the leader. The counters used only for it are not replicated.

    def take_noteworthy(self) -> set[int]:
        taken = set(self.noteworthy)
        self.noteworthy.clear()
        return taken

    def last_token_of(self, number: int) -> int:
        return self._lock_table.tenants[number].last_token

    def skip_tokens(self, number: int, last_token: int) -> None:
        """Continue a tenant's tokens above ``last_token``. This bypasses the log, so only the test kit may call it."""
        tenant = self._lock_table.tenants[number]
        tenant.last_token = max(tenant.last_token, last_token)

    def tenant_numbers(self) -> list[int]:
        return list(self._lock_table.tenants)

    def usage_of(self, number: int) -> Amounts:
        """Return the tenant's held locks, waiters and sessions in this group."""
        tenant = self._lock_table.tenants.get(number) or Tenant(number)
        return (tenant.held, tenant.waiters, tenant.sessions)

    def take_usage(self, number: int) -> Usage:
        """Return the tenant's usage and the number of quota rejections since the last call."""
        tenant = self._lock_table.tenants.get(number) or Tenant(number)
        held, waiters, sessions = tenant.refused
        tenant.refused = [0, 0, 0]
        return Usage(number, tenant.version, self.usage_of(number), (held, waiters, sessions))

    def totals_of(self, number: int) -> Totals:
        """Return the tenant's cumulative usage in this group. All totals are 0 below level 4."""
        tenant = self._lock_table.tenants.get(number)
        return (tenant.account if tenant and self.level >= COORDINATING else Account()).totals(self.clock_ms)

    def failures_of(self, number: int) -> Failures:
        """Return the tenant's cumulative failures in this group. All counts are 0 below level 5."""
        tenant = self._lock_table.tenants.get(number)
        failures = tenant.account.copy_failures() if tenant is not None and self.level >= HARDENED else None
        return Failures() if failures is None else failures

    def failure_counts(self, number: int) -> dict[str, int]:
        """Return the tenant's timeouts and its rejections by quota, without the counts that are 0."""
        counts = dict(zip(GROUP_REFUSALS, self.totals_of(number).refusals, strict=True))
        counts.update(zip(FAILURES, self.failures_of(number).counts, strict=True))
        return {name: count for name, count in counts.items() if count and name not in FAILED_ACQUIRES}

    def share_of(self, number: int) -> Amounts:
        """Return the tenant's quota share of held locks, waiters and sessions in this group."""
        tenant = self._lock_table.tenants.get(number) or Tenant(number)
        return (tenant.held_max, tenant.waiters_max, tenant.sessions_max)

    # Watching.

    def observe(self, observer: Observer | None) -> None:
        """Notify ``observer`` of every lock that changes from now on. The observer does not affect the state."""
        self._observer = self._lock_table.observer = observer

    def view(self, tenant: int, slot: int, name: str, budget: ReadBudget) -> LockView:
        """Return the current view of a lock, in the form that reads return."""
        budget.rows_left -= 1
        found = self._lock_table.tenants.get(tenant)  # a read must not create a row
        return self._inspection.look(found, slot, name, budget) if found is not None else LockView(name, 0, 0, [])

    # Reads.

    def knows(self, tenant: int, client: int) -> bool:
        return self._lock_table.client(tenant, client) is not None

    def _read(self, stamped: Stamped, budget: ReadBudget) -> Answers:
        batch = stamped.batch
        count = len(batch.kinds)
        if stamped.tenant == 0 and whole(stamped) and set(batch.kinds) == {Kind.USAGE} and self.level >= COORDINATING:
            usage = [
                GroupUsage(self.totals_of(number), self.usage_of(number), self.failures_of(number))
                for number in batch.tokens
            ]
            return Answers(bytes(count), [0] * count, [0] * count, dict(enumerate(usage)))
        if not whole(stamped) or count > OPERATIONS_PER_BATCH_MAX or stamped.tenant <= 0:
            return all_answered(count, Status.INVALID)
        tenant = self._lock_table.tenants.get(stamped.tenant) or Tenant(stamped.tenant)
        client = self._lock_table.client(stamped.tenant, batch.client)
        slots = memoryview(stamped.slots).cast("H")
        answers = [self._read_one(tenant, client, batch, slots[at], at, budget) for at in range(count)]
        return Answers(
            bytes([answer[0] for answer in answers]),
            [answer[1] for answer in answers],
            [answer[2] for answer in answers],
            {at: answer[3] for at, answer in enumerate(answers) if answer[3] is not None},
        )

    def _read_one(
        self, tenant: Tenant, client: Client | None, batch: OperationBatch, slot: int, at: int, budget: ReadBudget
    ) -> Answer:
        if budget.spent:
            return refused(Status.AGAIN)
        kind = batch.kinds[at]
        # HISTORY is not among these kinds, because the history of a name stays behind when its slot moves.
        if kind in (Kind.GET, Kind.CHECK, Kind.WAITERS) and not self.owns(slot):
            return refused(Status.MOVED)
        given: Options = batch.options.get(at, PLAIN_OPTIONS)
        return self._inspection.answer(
            tenant, client, kind, slot, batch.names[at], batch.leases[at], batch.tokens[at], given,
            budget,
        )  # fmt: skip

    # Snapshots.

    def export(self) -> Iterator[bytes]:
        """Return the chunks of a snapshot of the current state.

        Entries may be applied between chunks. Only one export may be in progress at a time.
        """
        known = (
            self.applied_index, self.term, self.base_ms, self.clock_ms, self.digest, self.digest_index,
            self._lock_table.owned,
        )  # fmt: skip
        if self.level < REVOKING:
            return iter(Export(self._lock_table, (VERSION_OF_LEVEL_1, *known)))
        head: tuple[Any, ...] = (VERSION, *known, self.level, self.stamp, self._lock_table.served)
        if self.level >= DELEGATING:
            head = (*head, self._lock_table.lifted_ms)
        if self._lock_table.restored != NEVER_RESTORED:
            head = (*head, self._lock_table.restored)
        return iter(Export(self._lock_table, head))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot from :meth:`export`.

        Raise ``ValueError`` if the snapshot is malformed and :class:`NewerRelease` if a newer release wrote it. In both
        cases the state is unchanged.
        """
        for _ in self.load(chunks):
            pass

    def load(self, chunks: Iterable[bytes]) -> Iterator[None]:
        return reader.read(chunks, self._adopt, self._discard)

    def _adopt(self, lock_table: LockTable, head: Head) -> None:
        if len(head.owned) != SLOTS:
            raise ValueError(f"the snapshot is corrupt: its header must list {SLOTS} slots, got {len(head.owned)}")
        self.applied_index, self.term, self.base_ms, self.clock_ms = head.index, head.term, head.base_ms, head.clock_ms
        self.digest, self.digest_index = head.digest, head.digest_index
        self.level, self.stamp = head.level, head.stamp
        lock_table.owned = head.owned
        replaced = self._lock_table
        self._use(lock_table)
        self._discard(replaced)

    def _discard(self, lock_table: LockTable) -> None:
        if self.on_discard is not None:
            self.on_discard(dismantle(lock_table))

    def rows_digest(self) -> bytes:
        """Return a digest of all rows, which depends only on the current state. This costs as much as a snapshot."""
        digest = blake2b(digest_size=16)
        for chunk in canonical(self._lock_table):
            digest.update(chunk)
        return digest.digest()

    def counts(self) -> dict[str, int]:
        lock_table = self._lock_table
        closed_ms = lock_table.closed_ms()
        return ({"closed_ms": closed_ms} if closed_ms else {}) | {
            "held": sum(tenant.held for tenant in lock_table.tenants.values()),
            "waiters": sum(tenant.waiters for tenant in lock_table.tenants.values()),
            "sessions": sum(tenant.sessions for tenant in lock_table.tenants.values()),
            "clients": sum(map(len, lock_table.clients)),
            "slots": lock_table.owned.count(1),
        }


def _recalling(locks: list[Place]) -> Stamped:
    count = len(locks)
    none = [0] * count
    slots = b"".join(slot.to_bytes(2, "little") for _, slot, _ in locks)
    names, tenants = [name for _, _, name in locks], [tenant for tenant, _, _ in locks]
    return Stamped(
        0, slots, OperationBatch(0, 0, bytes([Kind.RECALL]) * count, none, names, none, tenants, none, none, {})
    )
