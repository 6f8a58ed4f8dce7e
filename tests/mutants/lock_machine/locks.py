"""Mutants of holds, queues, steals, negative caches and usage counts."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.frames import (
    Answers,
    EventKind,
    Loss,
    OperationBatch,
    Options,
    QuotaShare,
    Reason,
    Status,
)
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.handlers.acquire import Acquire
from holdfast_shard.machine.handlers.leases import Leases
from holdfast_shard.machine.handlers.release import Release
from holdfast_shard.machine.handlers.responses import OK, refused
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import (
    CACHE,
    EXCLUSIVE,
    PERMITS,
    SHARED,
    Answer,
    Client,
    Hold,
    Lease,
    Lock,
    Session,
    Tenant,
    Waiter,
)

from .seeding import Mutants

MUTANTS = Mutants()


# Holds and tokens.


@MUTANTS.add
def token_from_a_per_lock_counter(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.grant
    last: dict[tuple[int, int, str], int] = {}

    def grant(self: LockTable, lock: Lock, lease: Lease, seq: int, mode: int, permits: int) -> Hold:
        tenant, key = lock.tenant, (id(self), lock.tenant.number, lock.name)
        token, tenant.last_token = tenant.last_token, last.get(key, 0)
        hold = real(self, lock, lease, seq, mode, permits)
        last[key], tenant.last_token = tenant.last_token, token
        return hold

    monkeypatch.setattr(LockTable, "grant", grant)


@MUTANTS.add
def tokens_counted_for_all_tenants_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Share one token counter, so that gaps reveal other tenants' activity."""
    real = LockTable.grant

    def grant(self: LockTable, lock: Lock, lease: Lease, seq: int, mode: int, permits: int) -> Hold:
        lock.tenant.last_token = max(tenant.last_token for tenant in self.tenants.values())
        return real(self, lock, lease, seq, mode, permits)

    monkeypatch.setattr(LockTable, "grant", grant)


@MUTANTS.add
def clients_counted_for_all_tenants_together(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.register

    def register(self: LockTable, tenant: Tenant) -> Client:
        tenant.last_client = max(other.last_client for other in self.tenants.values())
        return real(self, tenant)

    monkeypatch.setattr(LockTable, "register", register)


@MUTANTS.add
def permits_overdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.is_compatible

    def fits(self: LockTable, lock: Lock, mode: int, permits: int) -> bool:
        return real(self, lock, mode, permits - 1 if mode == PERMITS else permits)

    monkeypatch.setattr(LockTable, "is_compatible", fits)


@MUTANTS.add
def another_capacity_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lock, "is_semaphore", property(lambda self: False))


@MUTANTS.add
def readers_beside_a_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.is_compatible

    def fits(self: LockTable, lock: Lock, mode: int, permits: int) -> bool:
        return real(self, lock, mode, permits) or (mode == SHARED and lock.holders[0].mode == EXCLUSIVE)

    monkeypatch.setattr(LockTable, "is_compatible", fits)


@MUTANTS.add
def keepalive_shortens_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.extend

    def extend(self: LockTable, lease: Lease, ttl: int) -> None:
        lease.deadline = 0
        real(self, lease, ttl)

    monkeypatch.setattr(LockTable, "extend", extend)


@MUTANTS.add
def one_release_undoes_every_reentry(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Release.release

    def release(
        self: Release, client: Client, slot: int, name: str, token: int, on_behalf: int, loss: Loss | None = None
    ) -> Answer:
        lock = self._lock_table.find(client.tenant, slot, name)
        hold = lock and lock.find_hold(token)
        if hold:
            hold.acquire_count = 1
        return real(self, client, slot, name, token, on_behalf, loss)

    monkeypatch.setattr(Release, "release", release)


# Queues.


@MUTANTS.add
def queue_lifo(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.enqueue

    def enqueue(self: LockTable, lock: Lock, waiter: Waiter) -> None:
        real(self, lock, waiter)
        assert lock.queue is not None
        lock.queue.move_to_end(waiter, last=False)

    monkeypatch.setattr(LockTable, "enqueue", enqueue)


@MUTANTS.add
def writer_starved(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Acquire._acquire_contended

    def contend(self: Acquire, lock: Lock, client: Client, session: Session | None, seq: int, ttl: int, wait: int,
                options: Options, sdk_held: bool) -> Answer:  # fmt: skip
        if options.mode == SHARED and session is None and lock.holders and lock.holders[0].mode == SHARED:
            return self._grant_free(lock, client, session, seq, ttl, options, 0, sdk_held)
        return real(self, lock, client, session, seq, ttl, wait, options, sdk_held)

    monkeypatch.setattr(Acquire, "_acquire_contended", contend)


@MUTANTS.add
def waiter_granted_after_its_lease_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LockTable, "has_wait_ended", lambda self, waiter: waiter.deadline <= self.clock)


@MUTANTS.add
def heavy_waiter_overtaken(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.grant_next

    def pass_on(self: LockTable, lock: Lock) -> None:
        if lock.queue is not None and lock.delayed_until <= self.clock:
            fitting = [waiter for waiter in lock.queue if self.is_compatible(lock, waiter.mode, waiter.permits)]
            if fitting:
                lock.queue.move_to_end(fitting[0], last=False)
        real(self, lock)

    monkeypatch.setattr(LockTable, "grant_next", pass_on)


@MUTANTS.add
def missed_grant_not_found(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.grant_ticket

    def grant_ticket(self: LockTable, lock: Lock, waiter: Waiter) -> Hold:
        hold = real(self, lock, waiter)
        waiter.lease.change_number -= 1
        return hold

    monkeypatch.setattr(LockTable, "grant_ticket", grant_ticket)


# Stealing and breaking.


def without_event(monkeypatch: pytest.MonkeyPatch, kind: EventKind, reason: int | None) -> None:
    real = LockTable._emit

    def tell(self: LockTable, lease: Lease, told: int, seq: int, name: str, token: int, deadline: int, why: int,
             text: str = "") -> None:  # fmt: skip
        if told != kind or reason not in (None, why):
            real(self, lease, told, seq, name, token, deadline, why, text)

    monkeypatch.setattr(LockTable, "_emit", tell)


@MUTANTS.add
def lost_steal_event(monkeypatch: pytest.MonkeyPatch) -> None:
    without_event(monkeypatch, EventKind.LOST, Reason.STOLEN)


@MUTANTS.add
def steal_leaves_the_change_number(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.revoke

    def revoke(self: LockTable, hold: Hold, reason: int, text: str, until: int = 0) -> None:
        change = hold.lease.change_number
        real(self, hold, reason, text, until)
        hold.lease.change_number = change

    monkeypatch.setattr(LockTable, "revoke", revoke)


@MUTANTS.add
def steal_does_not_wait_for_the_victim(monkeypatch: pytest.MonkeyPatch) -> None:
    def revoke(self: LockTable, hold: Hold, reason: int, text: str, until: int = 0) -> None:
        self.break_now(hold, reason, text)

    monkeypatch.setattr(LockTable, "revoke", revoke)


@MUTANTS.add
def ended_session_frees_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def revoke_session(self: LockTable, lease: Session, reason: int, text: str) -> None:
        self.end_lease(lease, reason, text)

    monkeypatch.setattr(LockTable, "revoke_session", revoke_session)


@MUTANTS.add
def stolen_hold_is_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.extend

    def extend(self: LockTable, lease: Lease, ttl: int) -> None:
        real(self, lease, ttl)
        for hold in lease.holds():
            if hold.revocation is not None:
                hold.revocation.until = lease.deadline

    monkeypatch.setattr(LockTable, "extend", extend)


@MUTANTS.add
def ended_session_gets_its_ticket(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_void(self: LockTable, waiter: Waiter) -> bool:
        return waiter.lease.end_reason != 0 or waiter.deadline <= self.clock

    monkeypatch.setattr(LockTable, "has_wait_ended", is_void)


@MUTANTS.add
def reason_of_an_end_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LockTable, "record_end_reason", lambda self, client, number, reason, text="": None)


# Negative cache entries.


@MUTANTS.add
def cache_not_invalidated(monkeypatch: pytest.MonkeyPatch) -> None:
    without_event(monkeypatch, EventKind.RECALL, None)


@MUTANTS.add
def acquired_beside_a_cacher(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.is_compatible

    def fits(self: LockTable, lock: Lock, mode: int, permits: int) -> bool:
        return real(self, lock, mode, permits) or all(hold.mode == CACHE for hold in lock.holders)

    monkeypatch.setattr(LockTable, "is_compatible", fits)


@MUTANTS.add
def cache_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Leases.keepalive

    def keepalive(
        self: Leases, client: Client, lease_number: int, session_id: bytes, known_change: int, ttl: int
    ) -> Answer:
        lease = client.leases.get(lease_number)
        if (
            lease is not None
            and isinstance(lease.sole_item, Hold)
            and lease.sole_item.mode == CACHE
            and not lease.end_reason
        ):
            self._lock_table.extend(lease, ttl)
            return (OK, 0, lease.deadline - self._lock_table.clock, None)
        return real(self, client, lease_number, session_id, known_change, ttl)

    monkeypatch.setattr(Leases, "keepalive", keepalive)


# Counts.


@MUTANTS.add
def count_not_decremented(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.free

    def free(self: LockTable, hold: Hold, reason: int, text: str = "", loss: Loss | None = None) -> None:
        counts = hold.mode != CACHE and not self.has_ended(hold) and reason == Reason.RELEASED
        real(self, hold, reason, text, loss)
        hold.lock.tenant.held += counts

    monkeypatch.setattr(LockTable, "free", free)


@MUTANTS.add
def expired_waiter_counted_out_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    def count_out(self: LockTable, lease: Lease) -> None:
        lease.client.tenant.waiters -= len(lease.waiters())

    monkeypatch.setattr(LockTable, "_release_waiter_quota", count_out)


@MUTANTS.add
def older_share_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Tenant.set_quota_share

    def allot(self: Tenant, quota_share: QuotaShare) -> None:
        self.version = -1
        real(self, quota_share)

    monkeypatch.setattr(Tenant, "set_quota_share", allot)


@MUTANTS.add
def deleted_tenant_leaves_its_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LockTable, "forget_tenant", lambda self, tenant: None)


@MUTANTS.add
def deleted_tenant_registers(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockMachine._register

    def newcomer(self: LockMachine, tenant: int, section: OperationBatch) -> Answers:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Tenant, "is_deleted", False)
            return real(self, tenant, section)

    monkeypatch.setattr(LockMachine, "_register", newcomer)


@MUTANTS.add
def generous_to_strangers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a tenant without a quota share hold a few locks, which adds up across groups."""
    real = Tenant.__init__

    def init(self: Tenant, number: int, *given: object) -> None:
        real(self, number, *given)
        self.held_max = 10

    monkeypatch.setattr(Tenant, "__init__", init)


@MUTANTS.add
def limits_lost_by_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Omit the per-request limits from a tenant's snapshot row."""
    monkeypatch.setattr(
        Tenant,
        "quota_share",
        property(
            lambda self: QuotaShare(self.number, self.version, self.held_max, self.waiters_max, self.sessions_max)
        ),
    )


@MUTANTS.add
def lowered_ttl_ends_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reject a keepalive whose TTL exceeds a lowered quota, so that its lock is lost."""
    real = Leases.keepalive

    def keepalive(
        self: Leases, client: Client, lease_number: int, session_id: bytes, known_change: int, ttl: int
    ) -> Answer:
        if ttl > client.tenant.ttl_max:
            return refused(Status.QUOTA_TTL, client.tenant.ttl_max)
        return real(self, client, lease_number, session_id, known_change, ttl)

    monkeypatch.setattr(Leases, "keepalive", keepalive)
