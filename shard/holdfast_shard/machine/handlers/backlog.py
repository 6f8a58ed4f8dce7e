"""Follow-up work that may not fit in the work budget of one log entry: granting tree locks, serving claims and running
deferred tasks.

See "Work per entry" in ``docs/internals/locks.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import nsmallest
from typing import Final

from holdfast_common.protocol.names import has_tag, slot_of
from holdfast_shard.machine.failures import attribute
from holdfast_shard.machine.table.lease_table import CANCELLED, EXPIRED
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Lock, Tenant
from holdfast_shard.machine.table.work import (
    END_CLAIMS,
    END_MOVED_CLAIMS,
    GRANT_NEXT,
    GRANT_TO_CLAIM,
    RECALL,
    SCAN_DESCENDANTS,
    TREE_CHECK_STEPS,
    ArrivalRange,
    Task,
)

STEPS_PER_TURN: Final = 50
"""The number of steps spent on one tenant's tasks before the next tenant gets a turn."""
CLAIMS_PER_TASK: Final = 100
"""The number of claims that are ended after one search of a tenant's waiting claims."""


class Backlog:
    __slots__ = ("_grant_to_claim", "_lock_table")

    def __init__(self, lock_table: LockTable, grant_to_claim: Callable[[Tenant, int, str], None]) -> None:
        """Create a backlog. ``grant_to_claim`` grants a free lock to the oldest claim that waits for it."""
        self._lock_table = lock_table
        self._grant_to_claim = grant_to_claim

    def grant_freed_locks(self) -> None:
        """Grant the locks that became free in this log entry, first to waiting tree lock requests and then to
        claims."""
        lock_table = self._lock_table
        while lock_table.unblocked_ancestors or lock_table.descendant_scans or lock_table.newly_claimable:
            if lock_table.unblocked_ancestors or lock_table.descendant_scans:
                self._grant_tree_waiters()
                continue
            claimable, lock_table.newly_claimable = lock_table.newly_claimable, {}
            for tenant_number, slot, name in claimable:
                # A deleted tenant may have been removed in the meantime.
                tenant = lock_table.tenants.get(tenant_number)
                if tenant is not None:
                    try:
                        self._grant_to_claim(tenant, slot, name)
                    except Exception as error:
                        attribute(error, tenant_number)
                        raise

    def run_deferred(self) -> None:
        """Run deferred tasks, with tenants taking turns.

        The tasks get at least half of a log entry's work budget, so that the operations of a busy group cannot starve
        them.
        """
        work = self._lock_table.work_budget
        steps_left = max(work.steps_left, work.steps_max // 2, 1)
        while work.deferred and steps_left > 0:
            tenant_number = next(iter(work.deferred))
            tasks = work.deferred[tenant_number]
            work.steps_left = turn_steps = min(steps_left, STEPS_PER_TURN)
            while tasks and work.steps_left > 0:
                task, span = tasks.popitem(last=False)
                try:
                    self._run_task(self._lock_table.tenants[tenant_number], task, span)
                except Exception as error:
                    attribute(error, tenant_number)
                    raise
                self.grant_freed_locks()
                work.steps_left -= 1
            steps_left -= turn_steps - work.steps_left
            del work.deferred[tenant_number]
            if tasks:
                work.deferred[tenant_number] = tasks

    def _run_task(self, tenant: Tenant, task: Task, span: ArrivalRange) -> None:
        lock_table = self._lock_table
        kind, slot, name = task
        tenant.rows_processed += 1
        lock_table.changed_tenants.add(tenant.number)
        if kind == GRANT_NEXT:
            lock = lock_table.find(tenant, slot, name)
            if lock is not None and lock.queue is not None:
                lock_table.grant_next(lock)
        elif kind == SCAN_DESCENDANTS:
            lock_table.descendant_scans[tenant.number, slot, name] = span
        elif kind == GRANT_TO_CLAIM:
            self._grant_to_claim(tenant, slot, name)
        elif kind == RECALL:
            lock_table.recall_all(tenant)
        elif kind == END_CLAIMS:
            self._end_legacy_claims(tenant, span)
        elif kind == END_MOVED_CLAIMS:
            self._end_moved_claims(tenant)

    def _end_moved_claims(self, tenant: Tenant) -> None:
        """End the claims that wait under a tag that has left. After ``EXPIRED``, their clients ask again."""
        lock_table = self._lock_table
        moved = {
            waiter.arrival: waiter
            for prefix, pool in tenant.claim_pools.items()
            if pool.queue is not None and self._has_left(tenant.number, prefix)
            for waiter in pool.queue
            if not lock_table.has_wait_ended(waiter)
        }
        searched = len(tenant.claim_pools) + len(moved)
        lock_table.work_budget.steps_left -= min(len(moved), CLAIMS_PER_TASK) + searched // CLAIMS_PER_TASK
        for arrival in nsmallest(CLAIMS_PER_TASK, moved):
            lock_table.end_ticket(moved[arrival], EXPIRED)
            lock_table.drop_if_free(moved[arrival].lock)
        if len(moved) > CLAIMS_PER_TASK:
            lock_table.work_budget.defer(tenant.number, (END_MOVED_CLAIMS, 0, ""))

    def _has_left(self, tenant: int, pool_key: str) -> bool:
        """Return whether a pool's claims wait under a tag that another group has. The key of a list starts a line."""
        is_tag = not pool_key.startswith("\n") and has_tag(pool_key)
        return is_tag and not self._lock_table.ownership.has_name(tenant, slot_of(tenant, pool_key), pool_key)

    def _end_legacy_claims(self, tenant: Tenant, span: ArrivalRange) -> None:
        """Cancel the waiting claims of clients too old to follow moved slots, up to the last arrival in ``span``."""
        lock_table = self._lock_table
        waiting = [waiter for pool in tenant.claim_pools.values() if pool.queue is not None for waiter in pool.queue]
        old_claims = {
            waiter.arrival: waiter
            for waiter in waiting
            if waiter.arrival <= span[1]
            and (tenant.number, waiter.lease.client.number) in lock_table.moves.old_claimers
            and not lock_table.has_wait_ended(waiter)
        }
        lock_table.work_budget.steps_left -= min(len(old_claims), CLAIMS_PER_TASK) + len(waiting) // CLAIMS_PER_TASK
        for arrival in nsmallest(CLAIMS_PER_TASK, old_claims):
            lock_table.end_ticket(old_claims[arrival], CANCELLED)
            lock_table.drop_if_free(old_claims[arrival].lock)
        if len(old_claims) > CLAIMS_PER_TASK:
            lock_table.work_budget.defer(tenant.number, (END_CLAIMS, 0, ""), span)

    def _grant_tree_waiters(self) -> None:
        """Grant the waiting tree lock requests that are no longer blocked, earliest first."""
        lock_table, work = self._lock_table, self._lock_table.work_budget
        folders, lock_table.unblocked_ancestors = lock_table.unblocked_ancestors, {}
        sweeps, lock_table.descendant_scans = lock_table.descendant_scans, {}
        candidates: dict[Lock, None] = {}
        for lock in folders:
            if work.steps_left > 0:
                work.steps_left -= TREE_CHECK_STEPS
                candidates[lock] = None
            elif lock.queue is not None:
                work.defer(lock.tenant.number, (GRANT_NEXT, lock.slot, lock.name))
        for (tenant_number, slot, name), span in sweeps.items():
            tenant = lock_table.tenants.get(tenant_number)
            if tenant is not None:
                try:
                    candidates.update(self._scan_descendants(tenant, slot, name, span))
                except Exception as error:
                    attribute(error, tenant_number)
                    raise
        ready: dict[tuple[int, int], Lock] = {}
        for lock in candidates:
            lock.tenant.rows_processed += 1
            head = None if lock.queue is None else next(iter(lock.queue))
            if head is not None and lock_table.can_grant_tree_lock(head):
                ready[lock.tenant.number, head.arrival] = lock
        for key in sorted(ready):
            try:
                lock_table.grant_next(ready[key])
            except Exception as error:
                attribute(error, key[0])
                raise

    def _scan_descendants(self, tenant: Tenant, slot: int, name: str, span: ArrivalRange) -> dict[Lock, None]:
        """Return the rows of the earliest tree lock requests that wait for a descendant of ``name``. Requests that
        exceed the work budget are deferred."""
        lock_table, work = self._lock_table, self._lock_table.work_budget
        if work.steps_left <= 0:
            work.defer(tenant.number, (SCAN_DESCENDANTS, slot, name), span)
            return {}
        limit = max(work.steps_left // TREE_CHECK_STEPS, 1)
        arrivals = tenant.tree.waiting_descendants(name, span[0], span[1], limit + 1)
        if len(arrivals) > limit:
            arrivals.pop()
            work.defer(tenant.number, (SCAN_DESCENDANTS, slot, name), (arrivals[-1], span[1]))
        work.steps_left -= TREE_CHECK_STEPS * max(len(arrivals), 1)
        rows = [lock_table.find(tenant, slot, tenant.tree.names[arrival]) for arrival in arrivals]
        return {lock: None for lock in rows if lock is not None}
