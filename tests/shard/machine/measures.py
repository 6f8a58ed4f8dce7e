"""Measures of a lock machine that are the same in every run: the memory of a tenant, and the work of an entry."""

from __future__ import annotations

import gc
import sys

from holdfast.protocol import limits
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.work import TREE_STEPS


def bytes_of(machine: LockMachine, number: int) -> int:
    """Return the size of all objects that belong to a tenant's rows and indexes."""
    table = machine._lock_table
    pending = [table.tenants.get(number), table.sessions.get(number), *(slot.get(number) for slot in table.tables)]
    seen, size = {id(table.timers), *map(id, table.timers._buckets)}, 0
    while pending:
        item = pending.pop()
        if id(item) not in seen and not isinstance(item, type):
            seen.add(id(item))
            size += sys.getsizeof(item)
            # The collector does not list the keys of a dict that has only strings as keys.
            pending += [*gc.get_referents(item), *(item if isinstance(item, dict) else ())]
    return size


def work_max(operations: int) -> int:
    """Return the most by which ``LockMachine.work_of`` may rise in an entry of level 5 with so many operations.

    A step or a freed row counts up to four times: for example, a lease is marked, its hold is freed, and a waiter is
    examined and dequeued. An operation that goes through a crowded name adds its holders or waiters to this."""
    return 4 * (limits.STEPS_PER_ENTRY_MAX + TREE_STEPS + limits.FREED_PER_ENTRY_MAX + operations)
