"""Finds the names that cannot leave their group, and frees those whose holders do not need them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from holdfast_common.protocol import limits
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import key_of
from holdfast_shard.machine.table.rows import CACHE, Lock


def key_of_lock(lock: Lock) -> int:
    return key_of(lock.tenant.number, lock.name)


def count_names(lock_table: LockTable, slot: int) -> int:
    return sum(map(len, lock_table.locks_by_slot[slot].values()))


def locks_in(lock_table: LockTable, slot: int) -> Iterator[Lock]:
    """Yield the rows of a slot, in an order that may differ between replicas."""
    for names in lock_table.locks_by_slot[slot].values():
        yield from names.values()


def in_order(locks: Iterable[Lock]) -> list[Lock]:
    """Return the rows in an order that depends only on the state."""
    return sorted(locks, key=lambda lock: (lock.tenant.number, lock.name))


def busy_locks(lock_table: LockTable, slot: int) -> list[Lock]:
    """Return the rows of a slot that are held, awaited or in a lock delay."""
    return in_order(lock for lock in locks_in(lock_table, slot) if _is_busy(lock_table, lock))


def _is_busy(lock_table: LockTable, lock: Lock) -> bool:
    key = lock.redis_key
    if key is not None and lock.queue is None and lock.name not in lock.tenant.claim_pools_by_name:
        return lock_table.has_ended(key)  # A live Redis key can move.
    return not lock_table.is_free(lock)


def busy_keys(lock_table: LockTable, slots: Iterable[int]) -> dict[int, set[int]]:
    """Return the keys that are not quiet in each slot. A claim that waits for a name is covered too, because that name
    is either not free or has a deferred task."""
    busy = {slot: set(map(key_of_lock, busy_locks(lock_table, slot))) for slot in slots}
    for tenant, slot, name in lock_table.work_budget.names_with_tasks():
        # If the group kept a name that it does not have, two groups would serve it.
        if slot in busy and lock_table.ownership.has_name(tenant, slot, name):
            busy[slot].add(key_of(tenant, name))
    return busy


def lasting_keys(lock_table: LockTable, busy: Iterable[Lock], pause_ms: int, clock: int) -> set[int]:
    """Return the keys that will probably still be busy after a pause, which is then not worth its cost."""
    return {key_of_lock(lock) for lock in busy if _outlasts_pause(lock_table, lock, pause_ms, clock)}


def _outlasts_pause(lock_table: LockTable, lock: Lock, pause_ms: int, clock: int) -> bool:
    if lock.delayed_until > clock + pause_ms:
        return True
    if lock.held is None or lock_table.unsettled_hold(lock) is not None:
        return False
    oldest = lock.holders[0]
    return oldest.mode != CACHE and clock - oldest.granted_at > pause_ms and not lock_table.has_ended(oldest)


def recall_unused(lock_table: LockTable, locks: Iterable[Lock]) -> None:
    """Recall the cached and delegated holds of paused locks."""
    cache_recalls_left = limits.MOVE_ROWS_MAX
    for lock in locks:
        is_cached = lock.held is not None and lock.holders[0].mode == CACHE
        if is_cached and cache_recalls_left <= 0:
            continue  # These entries expire by themselves within a second.
        cache_recalls_left -= len(lock.holders) if is_cached else 0
        lock_table.recall_unused(lock)
