"""The tenants and clients of a group: the first layer of the lock table."""

from __future__ import annotations

from typing import Any, Final, Protocol

from holdfast_common.protocol.frames import DELETED_VERSION, QuotaShare, decoder, encode
from holdfast_common.protocol.levels import (
    CALL_COUNTS_LEVEL,
    CLIENTS_PER_SECOND_BITS,
    ERASURE_LEVEL,
    FOREIGN_TENANTS_LEVEL,
    STAMP_CLOCK_LEVEL,
    TOKENS_PER_SECOND_BITS,
)
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, SESSION_ID_BYTES

from .request_ids import RequestIndex
from .retention import Retention
from .rows import (
    Client,
    Lease,
    Lock,
    Session,
    Tenant,
    within_service_limits,
)
from .timers import NEVER, GroupTimers

CLIENT_BUCKETS: Final = 256
ERASING: Final = -CLIENT_IDLE_MS
"""The ``last_active`` of a deleted tenant whose rows are being removed. It makes its timer due in every entry."""

_decode_share: Final = decoder(QuotaShare)


def bucket_of(tenant: int, client: int) -> int:
    """Return the bucket of a client. The bucket also depends on the tenant number, because most tenants have the same
    low client numbers."""
    return (tenant + client) % CLIENT_BUCKETS


class SnapshotObserver(Protocol):
    """A snapshot in progress. The table notifies it just before a row is changed, added or removed."""

    def lock(self, tenant: int, slot: int, name: str) -> None: ...
    def client(self, client: Client) -> None: ...
    def session(self, session: Session) -> None: ...


class ClientTable:
    """The tenants and clients of a group. The ``before_lock_change`` methods must be called before a row changes."""

    def __init__(self, clock: int, level: int, stamp: int) -> None:
        self.clock = clock
        self.level = level
        """The machine's current level."""
        self.stamp = stamp
        self.stamped_at = 0
        """The value of the group clock when the leader's latest timestamp (``stamp``) was applied. The value may be
        later than that, because level 2 does not record it."""
        self.timers = GroupTimers()
        self.tenants: dict[int, Tenant] = {}
        """The rows of the tenants that have used this group."""
        self.unused_tenants: dict[int, bytes] = {}
        """The encoded quota shares of the other tenants. Replicas may differ in which rows they have built, so that
        must never affect a result or a snapshot."""
        self.retention = Retention(self.tenants)
        self.clients: list[dict[tuple[int, int], Client]] = [{} for _ in range(CLIENT_BUCKETS)]
        """The clients in each bucket, keyed by (tenant number, client number)."""
        self.sessions: dict[int, dict[bytes, Session]] = {}
        """The state that this group keeps for each live session, by tenant number and session id."""
        self.request_index: RequestIndex = {}
        self.snapshot_observer: SnapshotObserver | None = None
        self.tenants_to_report: set[int] = set()
        """The tenants whose quota usage must be reported promptly. This is the same set object as
        ``LockMachine.tenants_to_report``."""
        self.changed_tenants: set[int] = set()
        """The tenants whose usage or quota share may have changed. Not replicated."""
        self.handover_limits: dict[int, int] = {}
        """The held locks of each tenant that exceeded its share when it began to release some in the current entry."""
        self.paused: dict[int, bool] = {}
        """The tenants that must not grow during the current entry, each with whether it is also restricted."""
        self.restricts_batch = False
        """Whether the batch that is being applied is from a restricted tenant's SDK."""

    # Tenants.

    def tenant(self, number: int) -> Tenant:
        """Return the row of a tenant, building it at its first use."""
        tenant = self.tenants.get(number)
        if tenant is None:
            tenant = self.tenants[number] = Tenant(number, self.stamp, self.timers, self.request_index)
            if number in self.unused_tenants:
                tenant.set_quota_share(_decode_share(self.unused_tenants.pop(number)))
        return tenant

    def quota_share(self, number: int) -> QuotaShare:
        """Return a tenant's quota share without building its row. The version is 0 if it has none."""
        if number in self.unused_tenants:
            return _decode_share(self.unused_tenants[number])
        return self.tenants[number].quota_share if number in self.tenants else QuotaShare(number, 0, 0, 0, 0)

    def serves(self, number: int) -> bool:
        """Return whether the group's slots are this tenant's too.

        From level 6 on, each pool has its own owner of every slot, and only the groups of its pool have a tenant's
        quota share.
        """
        tenant = self.tenants.get(number)
        has_share = number in self.unused_tenants if tenant is None else tenant.version != 0
        return has_share or self.level < FOREIGN_TENANTS_LEVEL

    def raise_counters(self, stamp: int) -> None:
        """Raise the token and client counters of all current and future tenants to the minimum values derived from the
        timestamp ``stamp``."""
        self.stamp = stamp
        if self.level >= STAMP_CLOCK_LEVEL:
            self.stamped_at = self.clock
        for tenant in self.tenants.values():
            tenant.raise_counters(stamp)

    def set_quota_share(self, quota_share: QuotaShare) -> None:
        """Apply a quota share, unless the tenant already has the same or a newer version."""
        number = quota_share.tenant
        if number not in self.tenants and 0 < quota_share.version != DELETED_VERSION:
            if number not in self.unused_tenants or quota_share.version > self.quota_share(number).version:
                self.unused_tenants[number] = encode(within_service_limits(quota_share))
            return
        tenant = self.tenant(number)
        tenant.set_quota_share(quota_share)
        if tenant.is_deleted and tenant.timer_bucket is None:
            # Keep the deleted tenant's row while delayed messages can still arrive, so that they do not restart its
            # counters.
            self.schedule_removal(tenant, ERASING if self.level >= ERASURE_LEVEL else self.clock)

    def return_held_quota(self, tenant: Tenant, count: int) -> None:
        if tenant.allows_handovers and tenant.held > tenant.held_max:
            self.handover_limits.setdefault(tenant.number, tenant.held)
        tenant.held -= count

    def has_quota_for_waiter(self, tenant: Tenant) -> bool:
        """Return whether the tenant's quota allows a grant to a waiter.

        In a hand-over, the waiter gets quota that the same log entry has freed. Usage then does not rise from one entry
        to the next, so it stays within what the meta group has reserved, even if it exceeds a lowered share.
        """
        return tenant.held < tenant.held_max or tenant.held < self.handover_limits.get(tenant.number, 0)

    def report_promptly(self, number: int) -> None:
        self.tenants_to_report.add(number)
        self.changed_tenants.add(number)

    def schedule_removal(self, tenant: Tenant, last_active: int) -> None:
        tenant.last_active = last_active
        tenant.timers.add(tenant, tenant.timer_key()[0])

    def forget_tenant(self, tenant: Tenant) -> None:
        """Remove a tenant that has no rows left, and is either deleted or not served here."""
        tenant.request_ids.remove_expired(NEVER)
        tenant.forget_redis_key_client()
        self.retention.forget(tenant.stats)
        del self.tenants[tenant.number]
        self.sessions.pop(tenant.number, None)
        self.tenants_to_report.discard(tenant.number)

    def has_deadlines(self) -> bool:
        """Return whether a tenant that still exists has any deadline other than the removal of an idle client."""
        for tenant in self.tenants.values():
            timers = tenant.timers
            if timers.earliest_deadline < NEVER and not tenant.is_deleted and timers.count() > tenant.client_count:
                return True
        return False

    def count_quota_refusal(self, tenant: Tenant, resource: int) -> None:
        """Count a request that exceeded the tenant's share of ``resource``, so that the balancer can move quota
        here."""
        tenant.refusal_counts[resource] += 1
        if self.level < CALL_COUNTS_LEVEL:  # From then on, the caller reports the rejection if it gives up.
            tenant.stats.refusals[resource] += 1
        self.report_promptly(tenant.number)

    # Clients.

    def client(self, tenant: int, number: int) -> Client | None:
        return self.clients[bucket_of(tenant, number)].get((tenant, number))

    def session(self, tenant: Tenant, session: bytes) -> Session | None:
        """Return this group's state of a live session, regardless of which client opened the session.

        ``session`` is the session id. If an incarnation follows the id, only a session with that incarnation matches.
        """
        part = self.sessions.get(tenant.number, {}).get(session[:SESSION_ID_BYTES])
        if part is None or session[SESSION_ID_BYTES:] not in (b"", part.incarnation):
            return None
        return part

    def register(self, tenant: Tenant) -> Client:
        tenant.last_client += 1
        return self.add_client(tenant, tenant.last_client)

    def add_client(self, tenant: Tenant, number: int) -> Client:
        client = Client(number, tenant, self.clock)
        self.before_client_change(client)
        self.put_client(client)
        return client

    def put_client(self, client: Client) -> None:
        tenant = client.tenant.number
        self.clients[bucket_of(tenant, client.number)][(tenant, client.number)] = client
        client.tenant.client_count += 1
        client.count_records()
        client.tenant.timers.add(client, client.timer_key()[0])

    def forget_client(self, client: Client) -> None:
        """Remove a client that has no leases and has been idle for a long time."""
        self.before_client_change(client)
        tenant = client.tenant.number
        del self.clients[bucket_of(tenant, client.number)][(tenant, client.number)]
        client.tenant.client_count -= 1
        client.tenant.record_bytes -= client.record_bytes
        client.tenant.registration_floor_ms = max(client.tenant.registration_floor_ms, client.registration_ms)
        if not client.tenant.client_count:
            # Only imported records can remain, because a client is retained at least as long as its request ids.
            client.tenant.request_ids.remove_expired(self.clock)
            self._shrink_empty_indexes(client.tenant)
            if not self.serves(tenant) and not self._has_lasting_state(client.tenant):
                self.forget_tenant(client.tenant)

    def _shrink_empty_indexes(self, tenant: Tenant) -> None:
        """Free the memory of the tenant's empty dicts, which would otherwise keep the size of their busiest time."""
        indexes: list[dict[Any, Any]] = [
            tenant.delegated_holds, tenant.offers, tenant.claim_pools, tenant.claim_pools_by_name, tenant.awaited_locks,
            self.sessions.get(tenant.number, {}),
        ]  # fmt: skip
        for index in indexes:
            if not index:
                index.clear()

    def _has_lasting_state(self, tenant: Tenant) -> bool:
        """Return whether a tenant without clients has anything that must outlast them. Without a quota share, that can
        come only from a slot move or an earlier level."""
        return (
            bool(tenant.held or tenant.redis_key_client().leases or tenant.request_ids.records())
            or (tenant.has_recipes and bool(tenant.recipes.lapsed))
            or tenant.last_token > self.stamp << TOKENS_PER_SECOND_BITS
            or tenant.last_client > self.stamp << CLIENTS_PER_SECOND_BITS
        )

    # Notifying a snapshot in progress before a row changes.

    def before_client_change(self, client: Client) -> None:
        if self.snapshot_observer is not None:
            self.snapshot_observer.client(client)

    def before_lease_change(self, lease: Lease) -> None:
        """Notify the snapshot in progress that a lease is about to change.

        A plain lease is written with its lock, and a session is written in its own row. The client's row is written
        too, because the change may remove the lease from that row.
        """
        if self.snapshot_observer is not None:
            self.snapshot_observer.client(lease.client)
            if isinstance(lease, Session):
                self.snapshot_observer.session(lease)
            elif lease.sole_item is not None:
                self.before_lock_change(lease.sole_item.lock)

    def before_lock_change(self, lock: Lock) -> None:
        if self.snapshot_observer is not None:
            self.snapshot_observer.lock(lock.tenant.number, lock.slot, lock.name)
