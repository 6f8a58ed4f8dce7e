"""The operations on checkpoints (``docs/internals/locks.md``, Checkpoints)."""

from __future__ import annotations

from holdfast_common.protocol.frames import CHECKPOINT, Options
from holdfast_common.protocol.limits import TOKEN_MAX
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import EXCLUSIVE, RESOURCE_HELD, Answer, DelegatedHold, Hold, Mark, Tenant

from .marks import mark_quota_error
from .responses import (
    DONE,
    HELD_BY_REDIS_KEY,
    NOT_HELD,
    RETRY,
    being_revoked,
    busy,
    invalid,
    length_error,
    name_error,
    refused_for_memory,
)


class Checkpoints:
    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table

    def save(self, tenant: Tenant, slot: int, name: str, token: int, options: Options) -> Answer:
        """Replace the name's checkpoint, or delete it if the data is empty. Only its exclusive holder may do this."""
        lock_table, sequence = self._lock_table, options.limit
        refusal = name_error(name) or length_error(options, tenant)
        if refusal is not None:
            return refusal
        if not 0 < sequence <= TOKEN_MAX:
            return invalid(f"the sequence number of a checkpoint must be 1 to {TOKEN_MAX}, got {sequence}")
        lock = lock_table.find(tenant, slot, name)
        hold = None if lock is None else lock.find_hold(token)
        if hold is None or lock_table.has_ended(hold):
            return NOT_HELD
        if hold.key_type:
            return HELD_BY_REDIS_KEY
        if hold.revocation is not None:
            return being_revoked(hold.revocation, lock_table.clock)
        if hold.lease.revoke_reason:
            return NOT_HELD
        if hold.mode != EXCLUSIVE:
            return invalid("a shared lock or a semaphore cannot save a checkpoint: acquire the name exclusively")
        if isinstance(hold, DelegatedHold):
            lock_table.recall(hold)  # Only the agent knows which token of the range is in use.
            return RETRY
        return self._store(hold, sequence, options.metadata)

    def _store(self, hold: Hold, sequence: int, data: bytes) -> Answer:
        """Apply a holder's save, unless it is late. A late one gets ``BUSY`` and the hold's highest number."""
        lock_table, lock, tenant = self._lock_table, hold.lock, hold.lock.tenant
        mark = lock.mark(CHECKPOINT)
        stored = b"" if mark is None else mark.data
        if sequence <= hold.last_save:
            return DONE if sequence == hold.last_save and data == stored else busy(token=hold.last_save)
        if len(data) > len(stored) and tenant.number in lock_table.paused:
            return refused_for_memory(tenant, RESOURCE_HELD)
        refusal = mark_quota_error(lock_table, tenant) if data and mark is None else None
        if refusal is not None:
            return refusal
        lock_table.before_lock_change(lock)
        hold.last_save = sequence
        if mark is not None and data:
            tenant.other_bytes += len(data) - len(stored)
            mark.value, mark.data = hold.token, data
            lock_table.notify_changed(lock)
        elif mark is not None:
            lock_table.remove_mark(mark)
        elif data:
            mark = Mark(lock, CHECKPOINT, hold.token, 0)
            mark.data = data
            lock_table.add_mark(mark)
        return DONE

    def delete(self, tenant: Tenant, slot: int, name: str) -> Answer:
        """Delete a checkpoint for an administrator. Respond with ``BUSY`` unless the name is free."""
        lock_table = self._lock_table
        lock = lock_table.find(tenant, slot, name)
        mark = None if lock is None else lock.mark(CHECKPOINT)
        if mark is None:
            return name_error(name) or NOT_HELD
        lock_table.free_ended_holds(mark.lock)
        if not lock_table.is_free(mark.lock):
            return busy()
        lock_table.remove_mark(mark)
        return DONE
