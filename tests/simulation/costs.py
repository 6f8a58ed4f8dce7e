"""Checks each tenant's cost to a shard group. Work and memory are counted, so a seed always gives the same results.

- The rows that a log entry processes for a tenant stay within the budget, apart from the marks that a slot move exports
  or imports.
- A tenant's rows take a fixed amount of memory for each hold, mark, waiter and session, plus an allowance for its
  records.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from holdfast_common.protocol.frames import Kind, Status
from holdfast_common.protocol.limits import MOVE_SLOT_ROWS_MAX
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.move_records import ExportNames, ExportSlots, ImportSlots, MovedRequest, decode_move_step
from tests.shard.machine.measures import bytes_of, work_max
from tests.simulation.entries import Operation
from tests.simulation.watch import NEIGHBOUR, TENANT, Watch

TENANTS = (TENANT, NEIGHBOUR)
WEIGHED_EVERY = 128
"""The number of entries between two memory measurements, each of which walks all rows of a tenant."""
TENANT_BYTES = 20_000
UNIT_BYTES = 2_500
"""The memory allowed for each hold, mark, waiter and session, regardless of the depth of its name."""
OPERATION_BYTES = 400
"""The memory allowed for an operation's records in the bounded lists of responses, request ids and past holds."""


class Reading(NamedTuple):
    """A tenant's counters before an entry."""

    work: int
    held: int


def read_counters(machine: LockMachine) -> dict[int, Reading]:
    return {tenant: Reading(machine.work_of(tenant), machine.usage_of(tenant)[0]) for tenant in TENANTS}


class Costs:
    """The cost checks for one group, which see each entry once."""

    def __init__(self, watch: Watch, group: int) -> None:
        self._watch = watch
        self._group = group
        self._operations: Counter[int] = Counter()
        self._units_max: Counter[int] = Counter()
        """The peak usage of each tenant, because tables do not shrink when rows are deleted."""

    def inherit(self, earlier: Costs) -> None:
        """Allow for the history that a restored group has kept of the operations in ``earlier``."""
        self._operations += earlier._operations

    def check(self, machine: LockMachine, index: int, operations: list[Operation], before: dict[int, Reading]) -> None:
        """Check the costs of an entry. ``before`` is the result of :func:`read_counters` before the entry."""
        counts = Counter(each.tenant for each in operations)
        self._operations += counts
        taken = (each for each in operations if each.kind == Kind.MOVE and each.status == Status.OK)
        steps = [decode_move_step(each.options.change) for each in taken]
        imported = (row for step in steps if isinstance(step, ImportSlots) for row in step.rows)
        self._operations.update(row.tenant for row in imported if isinstance(row, MovedRequest))
        has_moved = any(isinstance(step, ExportNames | ExportSlots | ImportSlots) for step in steps)
        if machine._lock_table.work_budget.deferred:
            self._watch.world.count("state: work deferred")
        for tenant in TENANTS:
            self._units_max[tenant] = max(self._units_max[tenant], sum(machine.usage_of(tenant)))
            # A move has its own limit. Each mark that leaves or arrives within that limit counts as an operation.
            marks = abs(machine.usage_of(tenant)[0] - before[tenant].held) if has_moved else 0
            work = machine.work_of(tenant) - before[tenant].work
            limit = work_max(counts[tenant] + min(marks, MOVE_SLOT_ROWS_MAX))
            if work > limit:
                text = f"group {self._group}, entry {index}: tenant {tenant} took {work} steps of {limit}"
                self._watch.violate("an entry's work is bounded", text)
        if index % WEIGHED_EVERY == 0:
            self.check_memory(machine)

    def check_memory(self, machine: LockMachine) -> None:
        for tenant in TENANTS:
            size, units = bytes_of(machine, tenant), self._units_max[tenant]
            limit = TENANT_BYTES + UNIT_BYTES * units + OPERATION_BYTES * self._operations[tenant]
            if size > limit:
                text = f"group {self._group}: tenant {tenant} takes {size} bytes of {limit} for {units} units"
                self._watch.violate("memory follows the quota", text)
