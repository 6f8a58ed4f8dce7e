"""Fits the model to the results of the steady load, and scales it to other machines."""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Callable, Collection, Sequence
from importlib.metadata import version
from pathlib import Path

import msgspec

from holdfast.cluster import Shape
from holdfast_cli.bench import Report
from loadtests.bench import CYCLES, cycle_tables
from loadtests.harness.tables import Recorded
from loadtests.measure.results import Result, Results, Setup
from loadtests.steady import results as steady
from loadtests.steady.cases import Interface
from loadtests.steady.results import Measured

from .model import REPLICAS, Model, Prices, Timing, Work, dot, units

BENCH, STEADY, REQUESTS, LINKS, CHECK = "bench", "steady", "requests", "links", "layouts"
"""The benchmarks that belong to the model."""
PLANNER_NEEDS = STEADY, REQUESTS, LINKS
SWEEPS = 2000
LARGE_CALL = 100
ROUTER_UNITS = ("operation", "batch", "request", "second")
REPLICA_UNITS = ("operation", "batch", "entry", "sync", "second")
LEADER_UNITS = ("operation", "batch", "request", "entry")

Sample = tuple[Sequence[float], float]
"""The amounts of work, and the cores that they have needed."""


def least_squares(samples: Sequence[Sample]) -> list[float]:
    """Return the prices, none of them negative, with the least squares of the relative errors."""
    columns = list(zip(*([amount / cores for amount in amounts] for amounts, cores in samples), strict=True))
    products = [[dot(one, other) for other in columns] for one in columns]
    prices, sums = [0.0] * len(columns), [*map(sum, columns)]
    for _ in range(SWEEPS):
        for at, row in enumerate(products):
            if row[at]:
                prices[at] = max(prices[at] + (sums[at] - dot(row, prices)) / row[at], 0.0)
    return prices


def _only(names: Collection[str], amounts: Sequence[float]) -> list[float]:
    return [amount * (name in names) for name, amount in zip(Prices._fields, amounts, strict=True)]


def _work(row: Measured) -> Work:
    operations = row.case.operations_per_s / row.groups
    return Work(operations, *(operations / size for size in (row.per_batch, row.per_request, row.per_entry)))


def _cores(row: Measured, used_us: float) -> float:
    return row.case.operations_per_s * used_us / 1e6


def _node_samples(row: Measured) -> list[Sample]:
    """Return a sample for the leader and one for the followers, or one for all nodes if each of them is both."""

    def sample(nodes: int, leaders: int, used_us: float) -> Sample:
        syncs = row.case.operations_per_s / row.per_sync * nodes / REPLICAS
        replica = _only(REPLICA_UNITS, units(_work(row), nodes * row.groups, syncs, nodes))
        return [*replica, *_only(LEADER_UNITS, units(_work(row), leaders))], _cores(row, used_us)

    if row.leader_us:
        return [sample(1, 1, row.leader_us), sample(REPLICAS - 1, 0, row.nodes_us - row.leader_us)]
    return [sample(REPLICAS, row.groups, row.nodes_us)]


def _router_prices(row: Measured, sdk: Prices) -> Prices:
    """Return the prices of an interface with one operation per message, whose cost replaces that of a batch."""
    shared = sdk._replace(operation=0.0, batch=0.0)
    rest = _cores(row, row.routers_us) - shared.cores(_work(row), row.groups, processes=row.case.routers)
    return shared._replace(operation=rest / row.case.operations_per_s)


def _best(error: Callable[[float], float], low: float, high: float) -> float:
    """Return the value between two bounds with the least error, to within 2 %."""
    while high / low > 1.02:
        lower, higher = low * (high / low) ** 0.45, low * (high / low) ** 0.55
        low, high = (low, higher) if error(lower) < error(higher) else (lower, high)
    return math.sqrt(low * high)


def _timing(model: Model, rows: Sequence[Measured], cores: int) -> Timing:
    """Return the times with which the model best predicts the numbers of requests, entries and syncs."""

    def error(timing: Timing, name: str, value: float) -> float:
        tried, total = model._replace(timing=timing._replace(**{name: value})), 0.0
        for row in rows:
            found, work = tried.on_one_machine(Shape(groups=row.groups), row.case, cores), _work(row)
            syncs = row.case.operations_per_s / row.per_sync / REPLICAS
            ratios = found.work.requests / work.requests, found.work.entries / work.entries, found.syncs / syncs
            total += sum(math.log(ratio) ** 2 for ratio in ratios)
        return total

    timing = model.timing
    for name in 2 * Timing._fields:
        value = getattr(timing, name)
        timing = timing._replace(**{name: _best(functools.partial(error, timing, name), value / 8, value * 8)})
    return timing


def fitted_rows(measured: Sequence[Measured]) -> list[Measured]:
    """Return the loads that give the prices of the SDK's protocol. Without waiters, a router saves work by delaying."""
    rows = (row for row in measured if row.case.interface is Interface.SDK)
    return [row for row in rows if row.case.has_waiters and not row.case.is_split]


@functools.cache
def fit(measured: tuple[Measured, ...], cores: int) -> Model:
    rows = fitted_rows(measured)

    def prices_of(sample: Callable[[Measured], tuple[int, float]]) -> Prices:
        samples = [
            (_only(ROUTER_UNITS, units(_work(row), row.groups, processes=processes)), _cores(row, used_us))
            for row, (processes, used_us) in zip(rows, map(sample, rows), strict=True)
        ]
        return Prices(*least_squares(samples))

    generator = prices_of(lambda row: (1, row.clients_us))
    sdk = prices_of(lambda row: (row.case.routers, row.routers_us))
    routers = dict.fromkeys((Interface.SDK, Interface.AGENT), sdk)
    routers |= {row.case.interface: _router_prices(row, sdk) for row in measured if row.case.interface not in routers}
    # The batches of a split call share a socket's message, so only the nodes pay their usual price for them.
    node_rows = [*rows, *(row for row in measured if row.case.is_split)]
    nodes, count = least_squares([sample for row in node_rows for sample in _node_samples(row)]), len(Prices._fields)
    model = Model(Timing(0.002, 0.3, 0.3), generator, routers, Prices(*nodes[:count]), Prices(*nodes[count:]))
    return model._replace(timing=_timing(model, rows, cores))


def measured_of(results: Results) -> tuple[Measured, ...]:
    return tuple(steady.measured_in(results.benchmarks[STEADY].table(steady.TITLE)))


def model_of(results: Results) -> Model:
    return fit(measured_of(results), results.setup_of(STEADY).machine.cores)


def router_allowance(results: Results) -> Prices:
    """Return the prices that cover the most CPU time that a router of several groups has needed beyond the fit.

    The excess of small calls is charged to their requests. What then remains of large calls is charged to their
    operations, because their few requests would get a price that no small call has.
    """
    fitted = model_of(results).routers[Interface.SDK]
    rows = [row for row in fitted_rows(measured_of(results)) if row.groups > 1]

    def excess(row: Measured, request_s: float = 0.0) -> float:
        prices = fitted._replace(request=fitted.request + request_s)
        return max(_cores(row, row.routers_us) - prices.cores(_work(row), row.groups, processes=row.case.routers), 0.0)

    request_s = max(excess(row) / (row.groups * _work(row).requests) for row in rows if row.case.at_once < LARGE_CALL)
    return Prices(operation=max(excess(row, request_s) / row.case.operations_per_s for row in rows), request=request_s)


def request_prices_s(model: Model, bursts: Recorded) -> tuple[float, float]:
    """Return the CPU time of a further request for a leader and for a follower, without that of further entries."""
    requests, entries, leader_us, followers_us = map(bursts.numbers, steady.BURST_COLUMNS)

    def slope(values: Sequence[float]) -> float:
        return statistics.linear_regression(requests, values).slope

    entry_s = model.replica.entry + model.replica.sync
    return (
        max(slope(leader_us) / 1e6 - slope(entries) * (entry_s + model.leader.entry), 0.0),
        max(slope(followers_us) / 1e6 / (REPLICAS - 1) - slope(entries) * entry_s, 0.0),
    )


def with_request_prices(model: Model, bursts: Recorded) -> Model:
    """Return the model with the nodes' prices of a request from the benchmark ``requests``.

    In the steady load, an entry has about one request, so the fit has found only the sum of their prices.
    """

    def divided(prices: Prices, request_s: float) -> Prices:
        return prices._replace(request=request_s, entry=max(prices.entry + prices.request - request_s, 0.0))

    leader_s, follower_s = request_prices_s(model, bursts)
    leader = divided(model.leader, max(leader_s - follower_s, 0.0))
    return model._replace(replica=divided(model.replica, follower_s), leader=leader)


def priced_model_of(results: Results) -> Model:
    [bursts] = results.benchmarks[REQUESTS].tables
    return with_request_prices(model_of(results), bursts)


def bench_results(path: Path) -> Results:
    """Convert a JSON file from ``make bench`` to results. That file has no digest of the source."""
    reports = msgspec.json.decode(path.read_bytes(), type=list[Report])
    if not reports:
        raise ValueError(f"{path} must have the reports of make bench, got none")
    setup = Setup(version("holdfast-locks"), reports[0].commit, "unknown", reports[0].machine)
    tables = [Recorded.of(table) for table in cycle_tables(reports)]
    return Results(setup, {BENCH: Result("loadtests.bench", 0, tables)})


def slowness(results: Results, other: Results) -> tuple[float, float]:
    """Return the routers' and the nodes' CPU time in the ``bench`` of ``other``, as multiples of the saved ones."""
    ours, steady_on = (results.setup_of(name).machine.processor for name in (BENCH, STEADY))
    if ours != steady_on:
        raise ValueError(
            f"the saved results of bench and steady must be of one processor, got {ours} and {steady_on}: "
            "run make measure MEASURE='bench steady'"
        )

    def levels(each: Results) -> dict[float, list[float]]:
        table = each.benchmarks[BENCH].table(CYCLES)
        rows = zip(*map(table.numbers, ("callers", "processes", "router", "nodes")), strict=True)
        return {callers: costs for callers, processes, *costs in rows if processes == 1}

    saved, new = levels(results), levels(other)
    if not (shared := saved.keys() & new.keys()):
        raise ValueError(f"--bench must have one client process with one of {[*map(int, saved)]} callers, got none")
    router, nodes = (statistics.geometric_mean(new[each][at] / saved[each][at] for each in shared) for at in (0, 1))
    return router, nodes
