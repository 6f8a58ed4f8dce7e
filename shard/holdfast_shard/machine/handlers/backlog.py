"""Follow-up work that may not fit in the work budget of one log entry: granting tree locks, serving claims and running
deferred tasks.

See "Work per entry" in ``docs/internals/locks.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import nsmallest
from typing import Final

from holdfast_shard.machine.table.lease_table import CANCELLED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Lock, Tenant
from holdfast_shard.machine.table.work import END_CLAIMS, GRANT_NEXT, RECALL, SERVE, SWEEP, TREE_STEPS, Span, Task

STEPS_PER_TURN: Final = 50
"""The number of steps spent on one tenant's tasks before the next tenant gets a turn."""
CLAIMS_PER_TASK: Final = 100
"""The number of old claims that are cancelled after one search of a tenant's waiting claims."""


class Backlog:
    __slots__ = ("_grant_to_claim", "_lock_table")

    def __init__(self, lock_table: LockTable, grant_to_claim: Callable[[Tenant, int, str], None]) -> None:
        """Create a backlog. ``grant_to_claim`` grants a free lock to the oldest claim that waits for it."""
        self._lock_table = lock_table
        self._grant_to_claim = grant_to_claim

    def serve(self) -> None:
        """Grant the locks that became free in this log entry, first to waiting tree lock requests and then to
        claims."""
        lock_table = self._lock_table
        while lock_table.unblocked or lock_table.sweeps or lock_table.newly_claimable:
            if lock_table.unblocked or lock_table.sweeps:
                self._grant_tree_waiters()
                continue
            claimable, lock_table.newly_claimable = lock_table.newly_claimable, {}
            for tenant_number, slot, name in claimable:
                # A deleted tenant may have been removed in the meantime.
                tenant = lock_table.tenants.get(tenant_number)
                if tenant is not None:
                    self._grant_to_claim(tenant, slot, name)

    def resume(self) -> None:
        """Run deferred tasks, with tenants taking turns.

        The tasks get at least half of a log entry's work budget, so that the operations of a busy group cannot starve
        them.
        """
        work = self._lock_table.work
        steps_left = max(work.steps_left, work.steps_max // 2, 1)
        while work.deferred and steps_left > 0:
            tenant_number = next(iter(work.deferred))
            tasks = work.deferred[tenant_number]
            work.steps_left = turn_steps = min(steps_left, STEPS_PER_TURN)
            while tasks and work.steps_left > 0:
                task, span = tasks.popitem(last=False)
                self._run_task(self._lock_table.tenants[tenant_number], task, span)
                self.serve()
                work.steps_left -= 1
            steps_left -= turn_steps - work.steps_left
            del work.deferred[tenant_number]
            if tasks:
                work.deferred[tenant_number] = tasks

    def _run_task(self, tenant: Tenant, task: Task, span: Span) -> None:
        lock_table = self._lock_table
        kind, slot, name = task
        tenant.work += 1
        if kind == GRANT_NEXT:
            lock = lock_table.find(tenant, slot, name)
            if lock is not None and lock.queue is not None:
                lock_table.grant_next(lock)
        elif kind == SWEEP:
            lock_table.sweeps[tenant.number, slot, name] = span
        elif kind == SERVE:
            self._grant_to_claim(tenant, slot, name)
        elif kind == RECALL:
            lock_table.recall_all(tenant)
        elif kind == END_CLAIMS:
            self._end_old_claims(tenant, span)

    def _end_old_claims(self, tenant: Tenant, span: Span) -> None:
        lock_table = self._lock_table
        waiting = [waiter for pool in tenant.pools.values() if pool.queue is not None for waiter in pool.queue.values()]
        old_claims = {
            waiter.order: waiter
            for waiter in waiting
            if waiter.order <= span[1]
            and (tenant.number, waiter.lease.client.number) in lock_table.moves.old_claimers
            and not lock_table.has_wait_ended(waiter)
        }
        lock_table.work.steps_left -= min(len(old_claims), CLAIMS_PER_TASK) + len(waiting) // CLAIMS_PER_TASK
        for order in nsmallest(CLAIMS_PER_TASK, old_claims):
            lock_table.end_ticket(old_claims[order], CANCELLED)
            lock_table.drop_if_free(old_claims[order].lock)
        if len(old_claims) > CLAIMS_PER_TASK:
            lock_table.work.defer(tenant.number, (END_CLAIMS, 0, ""), span)

    def _grant_tree_waiters(self) -> None:
        """Grant the waiting tree lock requests that are no longer blocked, earliest first."""
        lock_table, work = self._lock_table, self._lock_table.work
        folders, lock_table.unblocked = lock_table.unblocked, {}
        sweeps, lock_table.sweeps = lock_table.sweeps, {}
        candidates: dict[Lock, None] = {}
        for lock in folders:
            if work.steps_left > 0:
                work.steps_left -= TREE_STEPS
                candidates[lock] = None
            elif lock.queue is not None:
                work.defer(lock.tenant.number, (GRANT_NEXT, lock.slot, lock.name))
        for (tenant_number, slot, name), span in sweeps.items():
            tenant = lock_table.tenants.get(tenant_number)
            if tenant is not None:
                candidates.update(self._scan_descendants(tenant, slot, name, span))
        ready: dict[tuple[int, int], Lock] = {}
        for lock in candidates:
            lock.tenant.work += 1
            head = None if lock.queue is None else next(iter(lock.queue.values()))
            if head is not None and lock_table.can_grant_tree_lock(head):
                ready[lock.tenant.number, head.order] = lock
        for key in sorted(ready):
            lock_table.grant_next(ready[key])

    def _scan_descendants(self, tenant: Tenant, slot: int, name: str, span: Span) -> dict[Lock, None]:
        """Return the rows of the earliest tree lock requests that wait for a descendant of ``name``. Requests that
        exceed the work budget are deferred."""
        lock_table, work = self._lock_table, self._lock_table.work
        if work.steps_left <= 0:
            work.defer(tenant.number, (SWEEP, slot, name), span)
            return {}
        limit = max(work.steps_left // TREE_STEPS, 1)
        orders = tenant.tree.waiting_below(name, span[0], span[1], limit + 1)
        if len(orders) > limit:
            orders.pop()
            work.defer(tenant.number, (SWEEP, slot, name), (orders[-1], span[1]))
        work.steps_left -= TREE_STEPS * max(len(orders), 1)
        rows = [lock_table.find(tenant, slot, tenant.tree.names[order]) for order in orders]
        return {lock: None for lock in rows if lock is not None}
