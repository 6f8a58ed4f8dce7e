"""The capacity model of docs/operations/capacity.md, and its tables."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from importlib.metadata import version
from pathlib import Path

import msgspec

from holdfast.bench import Report
from holdfast.bench.work import OPERATIONS_PER_CYCLE
from holdfast.protocol.limits import GROUP_POOLS_MAX
from loadtests.bench import CYCLES, WORK, cycle_tables
from loadtests.harness.tables import Recorded
from loadtests.measure.results import Result, Results, Setup

BENCHMARK = "bench"
"""The name under which the result file has the measurements."""
LARGE_BATCH = 200
REPLICAS = 3
RATES = (1e6, 2e6)
LOCK_BYTES = 700
"""The memory of a held lock in one replica, which the benchmark ``rows`` measures."""


class Point(msgspec.Struct, frozen=True):
    """The medians of one concurrency level of ``make bench``. CPU time is per lock cycle."""

    operations_per_entry: float
    client_us: float
    router_us: float
    nodes_us: float


class Cost(msgspec.Struct, frozen=True):
    """The CPU cost of a tier in microseconds: ``each`` per operation, plus ``batch`` per message or log entry."""

    each: float
    batch: float

    def of(self, operations: float) -> float:
        """Return the cost of one operation in a batch of ``operations``."""
        return self.each + self.batch / operations


class Costs(msgspec.Struct, frozen=True):
    """The CPU cost of each tier. ``nodes`` covers all replicas of a group together."""

    client: Cost
    router: Cost
    nodes: Cost


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The assumed batch sizes and machine. ``busy`` is the fraction of a core that a process uses at peak load."""

    per_section: float = 10.0
    per_frame: float = 50.0
    per_entry: float = 100.0
    busy: float = 0.5
    cores: int = 16
    gather_ms: float = 10.0
    """The longest time for which a router may collect operations for one group request. This limits a pool's size."""
    bytes_each: float = 40.0
    """The size of one operation in a batch, assuming a name of 20 bytes."""
    process_mb: float = 300.0
    """The memory of a node or a router that serves 10,000 tenants, without held locks."""
    hold_s: float = 10.0


USUAL_PLAN = Plan()


class Fleet(msgspec.Struct, frozen=True):
    operations_per_s: float
    pools: int
    groups: int
    nodes: int
    routers: int
    machines: int
    client_cores: float
    memory_gb_per_machine: float
    syncs_per_machine_s: float
    network_gbit_per_machine_s: float


def fitted(points: Sequence[Point], of: Callable[[Point], float]) -> Cost:
    """Fit ``cost = each + batch / operations`` by least squares of the relative error. Neither term is negative."""
    rows = [(1 / point.operations_per_entry, of(point) / OPERATIONS_PER_CYCLE) for point in points]
    weighted = [(1 / cost, share / cost) for share, cost in rows]
    aa, ab, bb = (sum(x * y for x, y in pairs) for pairs in (
        [(one, one) for one, _ in weighted], [(one, other) for one, other in weighted],
        [(other, other) for _, other in weighted],
    ))  # fmt: skip
    a, b = sum(one for one, _ in weighted), sum(other for _, other in weighted)
    determinant = aa * bb - ab * ab
    return Cost(max((a * bb - b * ab) / determinant, 0.0), max((b * aa - a * ab) / determinant, 0.0))


def costs_of(points: Sequence[Point]) -> Costs:
    return Costs(
        fitted(points, lambda point: point.client_us),
        fitted(points, lambda point: point.router_us),
        fitted(points, lambda point: point.nodes_us),
    )


def largest_pool(costs: Costs, plan: Plan) -> float:
    """Return the most operations per second that one pool can serve within ``plan.gather_ms``.

    Each of the pool's routers collects a separate request for each of its groups. With more routers and groups, a
    request takes longer to fill.
    """
    routers, groups = costs.router.of(plan.per_frame) / plan.busy, costs.nodes.of(plan.per_entry) / plan.busy
    # gather_s = routers * groups * per_frame / operations; routers and groups grow with the operations.
    return plan.gather_ms / 1e3 * 1e12 / (routers * groups * plan.per_frame)


def fleet(costs: Costs, plan: Plan, operations_per_s: float) -> Fleet:
    """Return a layout of equal pools, each with its own routers."""
    pools = math.ceil(operations_per_s / largest_pool(costs, plan))
    share = operations_per_s / pools
    groups = pools * math.ceil(share * costs.nodes.of(plan.per_entry) / 1e6 / plan.busy)
    routers = pools * max(2, math.ceil(share * costs.router.of(plan.per_frame) / 1e6 / plan.busy))
    nodes = max(REPLICAS, groups)  # Each node process leads one group and follows two.
    machines = max(REPLICAS, math.ceil((nodes + routers) / plan.cores))
    held = operations_per_s / OPERATIONS_PER_CYCLE * plan.hold_s
    # An operation goes to a router, the leader and two followers. Each hop is sent once and received once.
    network_bits = operations_per_s * plan.bytes_each * (2 + REPLICAS - 1) * 2 * 8
    return Fleet(
        operations_per_s,
        pools,
        groups,
        nodes,
        routers,
        machines,
        operations_per_s * costs.client.of(plan.per_section) / 1e6,
        ((nodes + routers) * plan.process_mb / 1e3 + held * REPLICAS * LOCK_BYTES / 1e9) / machines,
        operations_per_s / plan.per_entry * REPLICAS / machines,
        network_bits / 1e9 / machines,
    )


def rate_of_three_machines(costs: Costs, plan: Plan) -> float:
    """Return the highest rate, with two significant digits, for which three machines are enough."""
    rates = (digits * 10**zeros for zeros in range(6) for digits in range(10, 100))
    return max(rate for rate in rates if fleet(costs, plan, rate).machines == REPLICAS)


def points_of(results: Results) -> list[Point]:
    """Return the medians of each concurrency level that was measured with one client process.

    With one process, a client's batch, a group request and a log entry all have the same size.
    """
    cycles, work = map(results.benchmarks[BENCHMARK].table, (CYCLES, WORK))
    columns = [work.numbers("operations/entry"), *map(cycles.numbers, ("CPU µs: client", "router", "nodes"))]
    points = [
        Point(*row) for processes, *row in zip(cycles.numbers("processes"), *columns, strict=True) if processes == 1
    ]
    if len(points) < 2:
        raise ValueError(f"there must be at least 2 concurrency levels with one client process, got {len(points)}")
    return points


def bench_results(path: Path) -> Results:
    """Convert a JSON file from ``make bench`` to results. That file has no digest of the source."""
    reports = msgspec.json.decode(path.read_bytes(), type=list[Report])
    if not reports:
        raise ValueError(f"{path} must have the reports of make bench, got none")
    setup = Setup(version("holdfast-locks"), reports[0].commit, "unknown", reports[0].machine)
    tables = [Recorded.of(table) for table in cycle_tables(reports)]
    return Results(setup, {BENCHMARK: Result("loadtests.bench", 0, tables)})


def cost_table(points: Sequence[Point]) -> str:
    costs = costs_of(points)
    tiers: list[tuple[str, Cost, Callable[[Point], float]]] = [
        ("client", costs.client, lambda point: point.client_us),
        ("router", costs.router, lambda point: point.router_us),
        ("three nodes", costs.nodes, lambda point: point.nodes_us),
    ]
    at = " | ".join(f"batch of {point.operations_per_entry:,.0f}" for point in points)
    lines = [f"| CPU µs | per operation | per message or entry | {at} |"]
    lines.append("|---|" + "---:|" * (2 + len(points)))
    for name, cost, of in tiers:
        seen = " | ".join(
            f"{of(point) / OPERATIONS_PER_CYCLE:.1f} ({cost.of(point.operations_per_entry):.1f})" for point in points
        )
        lines.append(f"| {name} | {cost.each:.2f} | {cost.batch:.0f} | {seen} |")
    return "\n".join(lines)


def core_table(points: Sequence[Point]) -> str:
    """Return the rates that one core can serve in large batches. A leader has a third of the cost of three nodes."""
    costs = costs_of(points)
    parts = {"client": (costs.client, 1), "router": (costs.router, 1), "leader of one group": (costs.nodes, REPLICAS)}
    rows = [[part, f"{round(1e6 * cores / cost.of(LARGE_BATCH), -4):,.0f}"] for part, (cost, cores) in parts.items()]
    return Recorded("", 1, ["one core as", f"operations/s in batches of {LARGE_BATCH}"], rows).markdown()


COLUMNS = [
    "operations/s", "pools", "groups", "node processes", "routers", "machines", "GB per machine",
    "syncs/s per machine", "Gbit/s per machine", "client cores",
]  # fmt: skip


def fleet_table(costs: Costs, plan: Plan = USUAL_PLAN, rates: Sequence[float] | None = None) -> str:
    """Return a layout for each rate. The default rates are the most that three machines carry, and ``RATES``."""
    rows = []
    for rate in rates or (rate_of_three_machines(costs, plan), *RATES):
        of = fleet(costs, plan, rate)
        clusters = math.ceil(of.pools / GROUP_POOLS_MAX)
        pools = f"{of.pools:,} in {clusters:,} clusters" if clusters > 1 else str(of.pools)
        counts = (
            of.groups,
            of.nodes,
            of.routers,
            of.machines,
            of.memory_gb_per_machine,
            round(of.syncs_per_machine_s, -2),
        )
        rest = f"{of.network_gbit_per_machine_s:.2f}", f"{of.client_cores:,.0f}"
        rows.append([f"{rate:,.0f}", pools, *(f"{each:,.0f}" for each in counts), *rest])
    return Recorded("", 0, COLUMNS, rows).markdown()


def unbatched_table(results: Results) -> str:
    """Return the layouts for the costs and batch sizes of one pool whose callers each have their own connection."""
    [table] = results.benchmarks["pools"].tables
    at = [row[0] for row in table.rows].index("unbatched")
    costs = Costs(*(Cost(table.numbers(f"CPU µs: {tier}")[at], 0.0) for tier in ("clients", "routers", "nodes")))
    per_frame, per_entry = (1000 / table.numbers(f"{what} per 1,000")[at] for what in ("group requests", "entries"))
    return fleet_table(costs, Plan(per_frame=per_frame, per_entry=per_entry))


def idle_table(results: Results) -> str:
    """Extend the measured idle costs to the layouts of ``RATES``, linearly in the numbers of nodes and of routers."""
    [table] = results.benchmarks["links"].tables
    columns = ["% of a core: meta leader", "other node", "router"]
    sizes = list(zip(table.numbers("nodes"), table.numbers("routers"), strict=True))
    (few_nodes, few_routers), (nodes, routers) = min(sizes), max(sizes)

    def extended(column: str, to: Fleet) -> float:
        at = dict(zip(sizes, table.numbers(column), strict=True))
        per_node = (at[nodes, few_routers] - at[few_nodes, few_routers]) / (nodes - few_nodes)
        per_router = (at[nodes, routers] - at[nodes, few_routers]) / (routers - few_routers)
        return at[nodes, routers] + (to.nodes - nodes) * per_node + (to.routers - routers) * per_router

    rows = [
        [
            f"{of.operations_per_s:,.0f}",
            str(of.nodes),
            str(of.routers),
            *(f"{extended(each, of):.0f}" for each in columns),
        ]
        for of in (fleet(costs_of(points_of(results)), USUAL_PLAN, rate) for rate in RATES)
    ]
    return Recorded("", 0, ["operations/s", "nodes", "routers", *columns], rows).markdown()
