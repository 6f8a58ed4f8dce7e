"""The work budget of a log entry, and the tasks deferred to later entries.

Below level 5 the budget is unlimited, so nothing is deferred. See "Work per entry" in ``docs/internals/locks.md``.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from .name_index import NOT_FOUND
from .rows import Tenant

UNLIMITED: Final = 1 << 60
CROWD_MAX = 32  # not Final, so that tests can lower it in compiled code
"""The number of holders, waiters or pools of one lock that an operation may read without being charged to the work
budget."""
TREE_CHECK_STEPS: Final = 4
"""The work that it costs to check whether a tree lock can be granted. The check looks up each ancestor of the lock's
name."""

# Snapshots store the numbers of these tasks. Never change or reuse one. A new task needs a new level.
GRANT_NEXT: Final = 0
"""The task that grants a lock to the waiters at the head of its queue."""
SCAN_DESCENDANTS: Final = 1
"""The task that grants the tree locks on a name's descendants once they are no longer blocked."""
GRANT_TO_CLAIM: Final = 2
"""The task that grants a free lock to the oldest claim that waits for it."""
RECALL: Final = 3
"""The task that recalls a tenant's delegated holds."""
END_CLAIMS: Final = 4
"""The task that cancels a tenant's waiting claims that do not follow the slot table, up to an arrival number."""
END_MOVED_CLAIMS: Final = 5
"""The task that ends a tenant's claims that wait under a tag that has left the group (level 11 and later)."""

# Stored by position. Any change to the fields needs a new level.
Task = tuple[int, int, str]
"""A deferred task: (kind, slot, name). It refers to its row by name, so it is harmless if the row has been removed."""
# Stored by position. Any change to the fields needs a new level.
ArrivalRange = tuple[int, int]
"""The range of arrival numbers that a task examines."""
ALL_ARRIVALS: Final = (0, NOT_FOUND)


def merge_spans(old: ArrivalRange | None, new: ArrivalRange) -> ArrivalRange:
    """Return the smallest span that covers both of the given spans."""
    return new if old is None else (min(old[0], new[0]), max(old[1], new[1]))


class WorkBudget:
    __slots__ = ("_slow_path_tenants", "deferred", "steps_left", "steps_max")

    def __init__(self) -> None:
        self.steps_max = self.steps_left = UNLIMITED
        self.deferred: dict[int, OrderedDict[Task, ArrivalRange]] = {}
        """The deferred tasks of each tenant, with the tenants in turn order. This is part of the replicated state."""
        self._slow_path_tenants: list[Tenant] = []

    def begin_entry(self, steps_max: int) -> None:
        self.steps_max = self.steps_left = steps_max
        while self._slow_path_tenants:
            tenant = self._slow_path_tenants.pop()
            tenant.needs_slow_path, tenant.scan_steps = False, 0

    def defer(self, tenant: int, task: Task, span: ArrivalRange = ALL_ARRIVALS) -> None:
        """Defer a task to the tenant's next turn. A task that is already deferred keeps its position."""
        tasks = self.deferred.get(tenant)
        if tasks is None:
            tasks = self.deferred[tenant] = OrderedDict()
        tasks[task] = merge_spans(tasks.get(task), span)

    def is_deferred(self, tenant: int, task: Task) -> bool:
        return tenant in self.deferred and task in self.deferred[tenant]

    def names_with_tasks(self) -> list[tuple[int, int, str]]:
        """Return the (tenant, slot, name) of each lock that a deferred task may still grant."""
        return [(tenant, slot, name) for tenant, tasks in self.deferred.items() for _, slot, name in tasks if name]

    def require_slow_path(self, tenant: Tenant) -> None:
        """Make the tenant's remaining operations in this log entry take the slow path, which checks deadlines and the
        budget."""
        if not tenant.needs_slow_path:
            tenant.needs_slow_path = True
            self._slow_path_tenants.append(tenant)

    def charge_scan(self, tenant: Tenant, rows: int, rows_per_step: int) -> None:
        """Charge the tenant for the holders or waiters that one indivisible operation iterates over."""
        if rows > CROWD_MAX:
            tenant.scan_steps += rows // rows_per_step
            tenant.rows_processed += rows // rows_per_step
            self.require_slow_path(tenant)
