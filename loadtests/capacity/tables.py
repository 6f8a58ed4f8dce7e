"""The model's tables, as Markdown."""

from __future__ import annotations

import math
from collections.abc import Sequence

from holdfast.cluster import Shape
from loadtests.harness.tables import Recorded
from loadtests.measure.results import Results
from loadtests.steady.cases import Interface

from .fitting import LINKS, STEADY, fitted_rows, measured_of, model_of, request_allowance_s
from .layouts import DEPLOYED, Layout, Links, Plan, Planner
from .model import REPLICAS, Clients, Prices

RATES = (1e6, 3e6)
META_LEADER = "% of a core: meta leader"
AGENTS = Clients(operations_per_s=2000, interface=Interface.AGENT)
CLIENTS = (
    Clients(),
    Clients(at_once=10),
    Clients(at_once=100),
    AGENTS,
    Clients(interface=Interface.REDIS),
    Clients(interface=Interface.HTTP),
)
ALTERNATIVES = {
    "as recommended": Plan(),
    "one pool": Plan(pools_max=1),
    "one group per node": Plan(growth=1),
    "four groups per node": Plan(growth=4),
}


def planner_of(results: Results) -> Planner:
    """Return the planner. Its routers get the allowance for each request, and any node may lead the meta group."""
    [links], model, allowance_s = results.benchmarks[LINKS].tables, model_of(results), request_allowance_s(results)
    routers = {name: prices._replace(request=prices.request + allowance_s) for name, prices in model.routers.items()}
    return Planner(model._replace(routers=routers), Links.of(links, META_LEADER), Links.of(links, "router"))


def _markdown(labels: int, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return Recorded("", labels, list(columns), [*map(list, rows)]).markdown()


def _machines(layout: Layout, clusters: int) -> str:
    return str(layout.machines) if clusters == 1 else f"{clusters} clusters of {layout.machines}"


def layout_table(planner: Planner, rates: Sequence[float] = ()) -> str:
    """Return a layout for each rate. By default, return Deploy's, the best of three machines, and those for RATES."""
    columns = ["clients", "operations/s", "machines", "`processes`: node", "router", "pools", "`--groups` of each"]
    columns += ["routers of each", "per machine: GB", "syncs/s", "Gbit/s"]
    found: list[tuple[float, Layout, int]] = []
    if not rates:
        three_machines, rate = planner.fastest(REPLICAS)
        found += (planner.rate_of(DEPLOYED), DEPLOYED, 1), (rate, three_machines, 1)
    found += ((rate, *planner.smallest(rate)) for rate in rates or RATES)
    rows = []
    for rate, layout, clusters in found:
        needs = planner.needs(layout, rate / clusters)
        counts = *layout[1:], layout.pool_routers, math.ceil(needs.memory_gb), round(needs.syncs_per_s, -2)
        cells = *(f"{each:,.0f}" for each in counts), f"{needs.network_gbit_per_s:.2f}"
        rows.append([str(planner.clients), f"{rate:,.0f}", _machines(layout, clusters), *cells])
    return _markdown(1, columns, rows)


def client_table(planner: Planner) -> str:
    """Return what the same machines carry, and how many the same rates need, with each kind of client."""
    columns = ["clients", "operations/s: Deploy's cluster", "three machines"]
    columns += ["machines for 1,000,000", *(f"for {rate:,.0f}" for rate in RATES[1:])]
    rows = []
    for clients in CLIENTS:
        each = planner._replace(clients=clients)
        machines = [_machines(*each.smallest(rate)) for rate in RATES]
        rows.append([str(clients), f"{each.rate_of(DEPLOYED):,.0f}", f"{each.fastest(REPLICAS)[1]:,.0f}", *machines])
    return _markdown(1, columns, rows)


def alternative_table(planner: Planner) -> str:
    """Return what three machines carry if the search has to follow other rules."""
    clients = Clients(), Clients(at_once=10), AGENTS
    rows = [
        [name, *(f"{planner._replace(plan=plan, clients=each).fastest(REPLICAS)[1]:,.0f}" for each in clients)]
        for name, plan in ALTERNATIVES.items()
    ]
    return _markdown(1, ["operations/s of three machines", *map(str, clients)], rows)


def idle_table(results: Results) -> str:
    """Return the cost of the idle links in the layouts for ``RATES``."""
    [links], planner = results.benchmarks[LINKS].tables, planner_of(results)
    columns = [META_LEADER, "other node", "router"]
    rows = [
        [
            *(f"{each:,.0f}" for each in (rate, layout.machines * layout.nodes, layout.machines * layout.routers)),
            *(f"{100 * Links.of(links, column).cores(layout):.0f}" for column in columns),
        ]
        for rate, (layout, _) in zip(RATES, map(planner.smallest, RATES), strict=True)
    ]
    return _markdown(0, ["operations/s", "nodes", "routers", *columns], rows)


def price_table(results: Results) -> str:
    """Return the fitted prices, and a sentence on how well the model reproduces the loads that it was fitted to."""
    model, cores = model_of(results), results.setup_of(STEADY).machine.cores
    roles = {
        "router, SDK": model.routers[Interface.SDK],
        "router, Redis": model.routers[Interface.REDIS],
        "router, HTTP": model.routers[Interface.HTTP],
        "every replica": model.replica,
        "a leader, in addition": model.leader,
    }
    rows = [
        [name, *(f"{1e6 * each:,.0f}" if round(1e6 * each) else "" for each in prices)]
        for name, prices in roles.items()
    ]
    errors = []
    for row in fitted_rows(measured_of(results)):
        found = model.on_one_machine(Shape(groups=row.groups), row.case, cores)
        errors.append(1e6 * (found.routers + found.nodes) / row.case.operations_per_s / row.servers_us - 1)
    return (
        f"{_markdown(1, ['CPU µs', *(f'per {name}' for name in Prices._fields)], rows)}\n\n"
        f"A round trip takes {1e3 * model.timing.round_trip_s:.1f} ms on idle cores, and "
        f"{1e3 * model.timing.round_trip_at(Plan().busy):.0f} ms at the planned load. The model misses the "
        f"{len(errors)} loads that it was fitted to by {100 * min(errors):+.0f} % to {100 * max(errors):+.0f} %.\n"
        f"The layouts add an allowance of {1e6 * request_allowance_s(results):.0f} µs to a router's price per request."
    )
