"""Frees a lock table that is no longer used, in small steps and without the garbage collector.

Rows refer to each other in cycles that the collector does not see: compiled rows are not tracked (``Timed``), and a
node freezes all others (``tune_collector``). A node runs the steps between its other work. Any other table runs them
at once when it is dropped.
"""

from __future__ import annotations

from collections.abc import Iterator

from .lease_table import LeaseTable
from .rows import Client, Hold, Lock, Session, Tenant, Waiter


def dismantle(lock_table: LeaseTable) -> Iterator[None]:
    """Break all cycles among the table's rows, and yield after each piece of work. This makes the table unusable."""
    for tenant in lock_table.tenants.values():
        while tenant.timers.drop_bucket():
            yield
        for index in (
            tenant.delegated_holds,
            tenant.offers,
            tenant.claim_pools,
            tenant.claim_pools_by_name,
            tenant.awaited_locks,
        ):
            index.clear()
        if tenant.has_recipes:
            tenant.recipes.jobs.rows.clear()
            tenant.recipes.taken.clear()
        yield
    lock_table.clear_indexes()
    while lock_table.locks_by_slot:
        for names in lock_table.locks_by_slot.pop().values():
            while names:
                _unlink(names.popitem()[1])
                yield
    while lock_table.clients:
        for client in lock_table.clients.pop().values():
            yield from _drop_leases(client)
    while lock_table.tenants:
        yield from _drop_key_owner(lock_table.tenants.popitem()[1])


def _unlink(lock: Lock) -> None:
    items: list[Hold | Waiter] = [*lock.holders, *(lock.queue or ())]
    for item in items:
        lease = item.lease
        lease.sole_item = None
        if isinstance(lease, Session):
            for index in (lease.held, lease.held_by_seq, lease.waiting):
                index.clear()
    lock.held = lock.queue = lock.requests = lock.marks = None


def _drop_leases(client: Client) -> Iterator[None]:
    while client.leases:
        client.sessions.pop(client.leases.popitem()[0], None)
        yield
    yield


def _drop_key_owner(tenant: Tenant) -> Iterator[None]:
    yield from _drop_leases(tenant.redis_key_client())
    tenant.forget_redis_key_client()
