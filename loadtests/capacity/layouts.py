"""Searches for the layout that carries a load on the fewest machines, or the most load on given machines."""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from holdfast_cli.bench.work import OPERATIONS_PER_CYCLE
from holdfast_common.protocol.limits import GROUP_POOLS_MAX, NODES_MAX, POOL_FIRST_GROUPS_MAX, PROCESSES_MAX
from holdfast_common.servers.health import CPU_SHORT
from holdfast_shard.formation import GROUPS_MAX
from loadtests.harness.tables import Recorded
from loadtests.steady import cases

from .model import REPLICAS, Clients, Model, Work

LOCK_BYTES = 700
"""The memory of a held lock in one replica, which the benchmark ``rows`` measures."""
POOL_COUNTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
POOL_ROUTERS_MIN = 2
SPARE_CORES = 1
"""The cores of a machine that are left to the kernel and the history's recorder."""
MACHINES_MAX = NODES_MAX // 4
"""The most machines of one cluster. More would each run so few nodes that most of their cores were idle."""
MACHINE_STEP = 1.05
"""The factor between the numbers of machines that the search tries, where that is more than one machine."""
CLUSTERS_MAX = 100
GROWTH_MIN = 0.33
"""The groups per node at which each replica has a node to itself."""
WORTH_A_POOL = 1.05
"""The gain in rate from which a layout with more pools is preferred."""
WORTH_A_CLUSTER = 1.2
"""The factor by which a further cluster must lower the number of all machines."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The assumptions about machines, locks and growth. ``python -m loadtests.capacity --help`` describes them."""

    busy: float = CPU_SHORT
    cores: int = 16
    growth: float = 0.5
    pools_max: int = GROUP_POOLS_MAX
    bytes_each: float = 40.0
    process_mb: float = 300.0
    hold_s: float = 10.0

    def limit(self, lost: int) -> float:
        """Return the fraction of a core that a process may use while ``lost`` machines are down."""
        return max(self.busy, CPU_SHORT) if lost else self.busy


class Layout(NamedTuple):
    """A cluster. ``nodes`` and ``routers`` are the processes of each machine, and ``groups`` those of each pool."""

    machines: int
    nodes: int
    routers: int
    pools: int
    groups: int

    @property
    def pool_routers(self) -> int:
        return self.machines * self.routers // self.pools


DEPLOYED = Layout(cases.DEPLOYED.nodes, 1, 1, 1, cases.DEPLOYED.groups)


class Links(NamedTuple):
    """The cores that a process needs for its idle links to each node and to each router."""

    per_node: float = 0.0
    per_router: float = 0.0

    @classmethod
    def of(cls, table: Recorded, column: str) -> Links:
        """Return the slopes of a column of the benchmark ``links``."""
        sizes = list(zip(table.numbers("nodes"), table.numbers("routers"), strict=True))
        (few_nodes, few_routers), (nodes, routers) = min(sizes), max(sizes)
        at = {size: percent / 100 for size, percent in zip(sizes, table.numbers(column), strict=True)}
        per_node = (at[nodes, few_routers] - at[few_nodes, few_routers]) / (nodes - few_nodes)
        per_router = (at[nodes, routers] - at[nodes, few_routers]) / (routers - few_routers)
        return cls(max(per_node, 0.0), max(per_router, 0.0))

    def cores(self, layout: Layout) -> float:
        return layout.machines * (layout.nodes * self.per_node + layout.routers * self.per_router)


class Needs(NamedTuple):
    """The resources that each machine needs besides its cores."""

    memory_gb: float
    syncs_per_s: float
    network_gbit_per_s: float


class Planner(NamedTuple):
    model: Model
    node_links: Links
    router_links: Links
    plan: Plan = Plan()
    clients: Clients = Clients()
    groups: int | None = None
    """The groups of a cluster with one pool that is founded already. They replace the plan's growth and pools."""

    def slower(self, router: float, node: float) -> Planner:
        """Return the planner for a machine on which routers and nodes need these multiples of the CPU time."""
        return self._replace(
            model=self.model.slower(router, node),
            node_links=Links(*(node * each for each in self.node_links)),
            router_links=Links(*(router * each for each in self.router_links)),
        )

    def usage(self, layout: Layout, operations_per_s: float, lost: int = 1) -> tuple[float, float]:
        """Return the cores that the busiest node and the busiest router need while ``lost`` machines are down.

        Their clients go to the pool's other routers, and their groups are led by the other replicas. No follower's
        work moves. The work is that at the plan's limit, so the layout carries the rate if neither is higher.
        """
        groups, nodes = layout.pools * layout.groups, layout.machines * layout.nodes
        routers = layout.pool_routers - lost * math.ceil(layout.pool_routers / layout.machines)
        busy, prices = self.plan.limit(lost), self.model.routers[self.clients.interface]
        work = self._work(layout, operations_per_s, routers, busy)
        replicas, leaders = math.ceil(REPLICAS * groups / nodes), math.ceil(groups / (nodes - lost * layout.nodes))
        return (
            self.model.node_cores(work, replicas, leaders, busy) + self.node_links.cores(layout),
            prices.cores(work, layout.groups / routers, processes=1) + self.router_links.cores(layout),
        )

    def rate_of(self, layout: Layout) -> float:
        """Return the highest rate that the layout carries, rounded down to two significant digits."""
        return _highest(lambda rate: all(self._are_enough(layout, rate)))

    def fastest(self, machines: int) -> tuple[Layout, float]:
        """Return the best layout of these machines, and its rate. Raise ``ValueError`` if they carry nothing."""
        rate = _highest(lambda rate: any(self._layouts(machines, rate)))
        if not rate or (layout := self._best(machines, rate / WORTH_A_POOL)) is None:
            raise ValueError(f"--busy must be more than an idle process needs, got {self.plan.busy:g}")
        rate = _highest(lambda rate: any(self._layouts(machines, rate, [layout.pools])))
        return min(self._layouts(machines, rate, [layout.pools]), key=_effort), rate

    def smallest(self, operations_per_s: float) -> tuple[Layout, int]:
        """Return the layout with the fewest machines for a rate, and the number of such clusters that it needs.

        Raise ``ValueError`` if ``CLUSTERS_MAX`` are not enough.
        """
        best, total_max = None, math.inf
        for clusters in range(1, CLUSTERS_MAX + 1):
            if layout := self._smallest_cluster(operations_per_s / clusters, min(MACHINES_MAX, total_max / clusters)):
                best, total_max = (layout, clusters), clusters * layout.machines / WORTH_A_CLUSTER
            elif best:
                break
        if best:
            return best
        raise ValueError(f"the rate must fit into {CLUSTERS_MAX} clusters, got {operations_per_s:,.0f} operations/s")

    def needs(self, layout: Layout, operations_per_s: float) -> Needs:
        held = operations_per_s / OPERATIONS_PER_CYCLE * self.plan.hold_s
        locks_gb = held * REPLICAS * LOCK_BYTES / 1e9
        replicas = REPLICAS * layout.pools * layout.groups / (layout.machines * layout.nodes)
        work = self._work(layout, operations_per_s, layout.pool_routers, self.plan.busy)
        syncs = self.model.syncs(work, replicas, self.plan.busy)
        # An operation goes to a router, the leader and two followers. Each hop is sent once and received once.
        network_bits = operations_per_s * self.plan.bytes_each * (2 + REPLICAS - 1) * 2 * 8
        return Needs(
            (layout.nodes + layout.routers) * self.plan.process_mb / 1e3 + locks_gb / layout.machines,
            layout.nodes * syncs,
            network_bits / 1e9 / layout.machines,
        )

    def _are_enough(self, layout: Layout, operations_per_s: float) -> tuple[bool, bool]:
        """Return whether the nodes, and whether the routers, stay within the plan's limits."""
        nodes = routers = True
        for lost in (0, 1) if self.plan.limit(0) < self.plan.limit(1) else (1,):
            (node, router), limit = self.usage(layout, operations_per_s, lost), self.plan.limit(lost)
            nodes, routers = nodes and node <= limit, routers and router <= limit
        return nodes, routers

    def _work(self, layout: Layout, operations_per_s: float, routers: int, busy: float) -> Work:
        return self.model.work(self.clients, operations_per_s / layout.pools, layout.groups, routers, busy)

    def _cores_at_least(self, operations_per_s: float) -> float:
        """Return the cores for the operations and batches alone, if every pool had one group."""
        one_group = self.model.work(self.clients, operations_per_s, 1, 1, self.plan.busy)
        work = one_group._replace(requests=0.0, entries=0.0)
        roles = (self.model.replica, REPLICAS), (self.model.leader, 1), (self.model.routers[self.clients.interface], 1)
        return sum(prices.cores(work, count) for prices, count in roles) / self.plan.busy

    def _smallest_cluster(self, operations_per_s: float, machines_max: float) -> Layout | None:
        machines = max(REPLICAS, math.floor(self._cores_at_least(operations_per_s) / self.plan.cores))
        while machines <= machines_max:
            if layout := self._best(machines, operations_per_s):
                return layout
            machines = max(machines + 1, math.floor(machines * MACHINE_STEP))
        return None

    def _best(self, machines: int, operations_per_s: float) -> Layout | None:
        return min(self._layouts(machines, operations_per_s), key=_effort, default=None)

    def _layouts(self, machines: int, operations_per_s: float, pool_counts: Iterable[int] = ()) -> Iterator[Layout]:
        """Yield the layouts of these machines that carry the rate. Each has the fewest routers that are enough."""
        plan, processes = self.plan, max(self.plan.cores - SPARE_CORES, 2)
        pools_max = 1 if self.groups else min(plan.pools_max, GROUP_POOLS_MAX)
        counts = pool_counts or {min(each, pools_max) for each in (*POOL_COUNTS, machines, 2 * machines)}
        with_replicas = math.ceil(REPLICAS * (self.groups or NODES_MAX) / machines)
        node_counts = range(1, min(processes - 1, PROCESSES_MAX, NODES_MAX // machines, with_replicas) + 1)
        for pools, nodes in itertools.product(sorted(counts), node_counts):
            groups = self.groups or math.ceil(plan.growth * machines * nodes / pools)
            if pools * groups > GROUPS_MAX or (pools > 1 and groups > POOL_FIRST_GROUPS_MAX):
                continue
            fewest = math.ceil(POOL_ROUTERS_MIN * pools / machines)
            for routers in range(fewest, min(processes - nodes, PROCESSES_MAX) + 1):
                layout = Layout(machines, nodes, routers, pools, groups)
                has_nodes, has_routers = self._are_enough(layout, operations_per_s)
                if not has_nodes:
                    break  # More routers would send the nodes more requests.
                if has_routers:
                    yield layout
                    break


def _effort(layout: Layout) -> tuple[int, int]:
    return layout.pools, layout.nodes + layout.routers


def _highest(is_carried: Callable[[float], bool]) -> float:
    """Return the highest rate with two significant digits that is carried, or 0."""
    rates = [0, *(digits * 10**zeros for zeros in range(7) for digits in range(10, 100))]
    return rates[bisect.bisect_left(rates, True, lo=1, key=lambda rate: not is_carried(rate)) - 1]
