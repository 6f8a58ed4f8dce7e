"""The tenants and clients of a group: the first layer of the lock table."""

from __future__ import annotations

from typing import Final, Protocol

from holdfast.protocol.frames import QuotaShare
from holdfast.protocol.levels import DELEGATING
from holdfast.protocol.limits import SESSION_ID_BYTES

from .request_ids import RequestIds
from .rows import (
    Client,
    Lease,
    Lock,
    Session,
    Tenant,
)
from .timers import GroupTimers

CLIENT_BUCKETS: Final = 256


def bucket_of(tenant: int, client: int) -> int:
    """Of the tenant's client. Most tenants have few clients, whose numbers are low: they are not to share a bucket."""
    return (tenant + client) % CLIENT_BUCKETS


class SnapshotObserver(Protocol):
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
        self.snapshot_observer: SnapshotObserver | None = None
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

    # Before a change, for a snapshot under way.

    def touch_client(self, client: Client) -> None:
        if self.snapshot_observer is not None:
            self.snapshot_observer.client(client)

    def touch_lease(self, lease: Lease) -> None:
        """Plain leases are written with their lock, and sessions in rows of their own. A lease that changes may be
        about to leave its client, so that is due too."""
        if self.snapshot_observer is not None:
            self.snapshot_observer.client(lease.client)
            if isinstance(lease, Session):
                self.snapshot_observer.session(lease)
            elif lease.only is not None:
                self.touch(lease.only.lock)

    def touch(self, lock: Lock) -> None:
        if self.snapshot_observer is not None:
            self.snapshot_observer.lock(lock.tenant.number, lock.slot, lock.name)
