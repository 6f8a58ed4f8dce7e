"""The budget of work for one log entry, and the work that waits for later entries (``docs/internals/locks.md``, Work
per entry).

Below level 5 the budget has no limit, so nothing ever waits.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from .name_index import NONE
from .rows import Tenant

UNLIMITED: Final = 1 << 60
CROWD_MAX = 32  # no Final: compiled code would have the number in it, and tests could not lower it
"""So many holders, waiters or pools of one name may be read without a charge."""
TREE_STEPS: Final = 4
"""The cost of checking whether a tree lock can be granted, which looks up each of its folders."""

PASS_ON: Final = 0
"""Grant a name to the waiters that fit."""
SWEEP: Final = 1
"""Grant the tree locks below a name that nothing blocks any more."""
SERVE: Final = 2
"""Give a free name to the oldest claim that wants it."""
RECALL: Final = 3
"""Recall the tenant's delegated holds."""

Task = tuple[int, int, str]
"""(one of the four kinds above, slot, name). It names its row, so it does no harm when the row is gone."""
Span = tuple[int, int]
"""The numbers of tree locks between which a sweep looks."""
EVERYTHING: Final = (0, NONE)


def widened(old: Span | None, new: Span) -> Span:
    """Return the smallest span that covers both."""
    return new if old is None else (min(old[0], new[0]), max(old[1], new[1]))


class Work:
    __slots__ = ("_strained", "deferred", "steps_left", "steps_max")

    def __init__(self) -> None:
        self.steps_max = self.steps_left = UNLIMITED
        self.deferred: dict[int, OrderedDict[Task, Span]] = {}
        """By tenant, in the order of their turns. Part of the replicated state."""
        self._strained: list[Tenant] = []

    def begin_entry(self, steps_max: int) -> None:
        self.steps_max = self.steps_left = steps_max
        while self._strained:
            tenant = self._strained.pop()
            tenant.is_strained, tenant.crowd_steps = False, 0

    def defer(self, tenant: int, task: Task, span: Span = EVERYTHING) -> None:
        """Leave a task for the tenant's next turn. A task that already waits keeps its place."""
        tasks = self.deferred.get(tenant)
        if tasks is None:
            tasks = self.deferred[tenant] = OrderedDict()
        tasks[task] = widened(tasks.get(task), span)

    def is_deferred(self, tenant: int, task: Task) -> bool:
        return tenant in self.deferred and task in self.deferred[tenant]

    def strain(self, tenant: Tenant) -> None:
        """Make the tenant's operations take the careful path for the rest of this entry."""
        if not tenant.is_strained:
            tenant.is_strained = True
            self._strained.append(tenant)

    def charge_crowd(self, tenant: Tenant, rows: int, rows_per_step: int) -> None:
        """Charge an operation that cannot be divided for the holders or waiters of one name that it goes through."""
        if rows > CROWD_MAX:
            tenant.crowd_steps += rows // rows_per_step
            tenant.work += rows // rows_per_step
            self.strain(tenant)
