"""Checks each tenant's cost to a shard group. Work and memory are counted, so a seed always gives the same results."""

from __future__ import annotations

from collections import Counter

from holdfast.protocol.levels import HARDENED
from holdfast_shard.machine import LockMachine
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


def work_by_tenant(machine: LockMachine) -> dict[int, int]:
    return {tenant: machine.work_of(tenant) for tenant in TENANTS}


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

    def check(self, machine: LockMachine, index: int, operations: list[Operation], before: dict[int, int]) -> None:
        """Check the costs of an entry. ``before`` is the result of :func:`work_by_tenant` before the entry."""
        counts = Counter(each.tenant for each in operations)
        self._operations += counts
        if machine._lock_table.work.deferred:
            self._watch.world.count("state: work deferred")
        for tenant in TENANTS:
            self._units_max[tenant] = max(self._units_max[tenant], sum(machine.usage_of(tenant)))
            work, limit = machine.work_of(tenant) - before[tenant], work_max(counts[tenant])
            if work > limit and machine.level >= HARDENED:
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
