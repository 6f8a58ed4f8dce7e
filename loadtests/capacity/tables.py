"""The model's tables, as Markdown."""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence

from holdfast.cluster import Shape
from loadtests.harness.tables import Recorded
from loadtests.measure.results import Results
from loadtests.steady.cases import Interface

from .fitting import CHECK, LINKS, STEADY, fitted_rows, measured_of, model_of, priced_model_of, router_allowance
from .layouts import DEPLOYED, GROWTH_MIN, Layout, Links, Plan, Planner
from .model import REPLICAS, Clients, Prices

FLEET, AGENT = "fleet-load", "saturation"
"""The benchmarks that measure what caches and agents serve."""
MILLION = 1e6
RATES, ONE_POOL_RATES = (MILLION, 3e6), (3e5, 5e5)
ONE_POOL, POOLS = Plan(pools_max=1), Plan()
LAYOUT_COLUMNS = (
    "operations/s", "machines", "nodes per machine", "routers per machine", "pools", "`--groups` per pool",
    "routers per pool", "per machine: GB", "syncs/s", "Gbit/s",
)  # fmt: skip
ONE_POOL_COLUMNS = {
    each: each.removesuffix(" per pool") for each in LAYOUT_COLUMNS if each not in ("pools", "routers per pool")
}
BULK_CALLS = (1024, 128)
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
    "one pool, three nodes per group": Plan(pools_max=1, growth=GROWTH_MIN),
    "one pool, two nodes per group": ONE_POOL,
    "one pool, one node per group": Plan(pools_max=1, growth=1),
    "pools, two nodes per group (the default)": POOLS,
    "pools, one node per group": Plan(growth=1),
}
GROUP_COUNTS, MACHINE_COUNTS = (DEPLOYED.groups, 8, 12, 15), (3, 4, 6)


def planner_of(results: Results) -> Planner:
    """Return the planner. Its routers get the allowance, and any node may lead the meta group."""
    [links] = results.benchmarks[LINKS].tables
    model, allowance = priced_model_of(results), router_allowance(results)
    routers = {name: Prices(*map(operator.add, prices, allowance)) for name, prices in model.routers.items()}
    return Planner(model._replace(routers=routers), Links.of(links, META_LEADER), Links.of(links, "router"))


def _markdown(labels: int, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return Recorded("", labels, list(columns), [*map(list, rows)]).markdown()


def _machines(layout: Layout, clusters: int) -> str:
    return str(layout.machines) if clusters == 1 else f"{clusters} clusters of {layout.machines}"


def _layout_cells(planner: Planner, rate: float, layout: Layout, clusters: int) -> dict[str, str]:
    needs = planner.needs(layout, rate / clusters)
    counts = *layout[1:], layout.pool_routers, math.ceil(needs.memory_gb), round(needs.syncs_per_s, -2)
    cells = f"{rate:,.0f}", _machines(layout, clusters), *(f"{each:,.0f}" for each in counts)
    return dict(zip(LAYOUT_COLUMNS, (*cells, f"{max(needs.network_gbit_per_s, 0.01):.2f}"), strict=True))


def layout_table(planner: Planner, rates: Sequence[float] = ()) -> str:
    """Return a layout for each rate. By default, return Deploy's, the best of three machines, and those for RATES."""
    found: list[tuple[float, Layout, int]] = []
    if not rates:
        three_machines, rate = planner.fastest(REPLICAS)
        deployed = DEPLOYED._replace(groups=planner.groups or DEPLOYED.groups)
        found += (planner.rate_of(deployed), deployed, 1), (rate, three_machines, 1)
    found += ((rate, *planner.smallest(rate)) for rate in rates or RATES)
    rows = [[str(planner.clients), *_layout_cells(planner, *each).values()] for each in found]
    return _markdown(1, ["clients", *LAYOUT_COLUMNS], rows)


def _command(planner: Planner, rate: float) -> str:
    plan, interface = planner.plan, planner.clients.interface
    options = (
        f"--groups {planner.groups}" if planner.groups else f"--pools-max {plan.pools_max} --growth {plan.growth:g}"
    )
    options += "" if interface is Interface.SDK else f" --interface {interface}"
    options += f" --at-once {planner.clients.at_once}" if planner.clients.at_once > 1 else ""
    return f".venv/bin/python -m loadtests.capacity --operations-per-s {rate:.0f} {options}"


def _with_commands(loads: Sequence[tuple[str, Planner, float]], label: str, columns: Mapping[str, str]) -> str:
    """Return the layouts of the named loads, and the command that prints each. ``columns`` selects and renames."""
    rows = []
    for name, planner, rate in loads:
        cells = _layout_cells(planner, rate, *planner.smallest(rate))
        rows.append([name, *(cells[column] for column in columns)])
    commands = "\n".join(_command(planner, rate) for _, planner, rate in loads)
    table = _markdown(1, [label, *columns.values()], rows)
    return f"{table}\n\nEach of these commands prints one row:\n\n```\n{commands}\n```"


def growth_table(planner: Planner) -> str:
    """Return the layouts of one pool, from Deploy's cluster upwards."""
    deployed, new = planner._replace(groups=DEPLOYED.groups), planner._replace(plan=ONE_POOL)
    loads = [
        ("Deploy's", deployed, deployed.rate_of(DEPLOYED)),
        ("Deploy's, with more `processes`", deployed, deployed.fastest(REPLICAS)[1]),
        *(("more machines and groups", new, rate) for rate in ONE_POOL_RATES),
    ]
    return _with_commands(loads, "cluster", ONE_POOL_COLUMNS)


def batch_table(planner: Planner) -> str:
    """Return the layouts with which one pool replicates a million operations per second that arrive in large calls."""
    loads = [
        (f"{at_once:,}", planner._replace(plan=ONE_POOL, clients=Clients(at_once)), MILLION) for at_once in BULK_CALLS
    ]
    return _with_commands(loads, "names per call", ONE_POOL_COLUMNS)


def group_table(planner: Planner) -> str:
    """Return what one pool carries, by its groups and its machines."""
    rows = []
    for groups in GROUP_COUNTS:
        founded = planner._replace(groups=groups)
        rates = (
            founded.rate_of(DEPLOYED._replace(groups=groups)),
            *(founded.fastest(each)[1] for each in MACHINE_COUNTS),
        )
        rows.append([str(groups), *(f"{rate:,.0f}" for rate in rates)])
    columns = [f"{machines} machines, all cores" for machines in MACHINE_COUNTS]
    return _markdown(1, ["groups", "operations/s: 3 machines, 2 cores of each", *columns], rows)


def million_table(results: Results) -> str:
    """Return the layouts with which callers complete a million operations per second, and what their agents do."""
    fleet, agent = results.benchmarks[FLEET].table("Operations"), results.benchmarks[AGENT].table("One saturated")
    cached, local, sent = (
        fleet.numbers(each)[0] for each in ("% from the cache", "% from agents", "sent to groups per 100")
    )
    agent_us = dict(zip((row[0] for row in agent.rows), agent.numbers("CPU µs: agent"), strict=True))
    planner = planner_of(results)._replace(plan=ONE_POOL)
    loads = (
        ("SDKs, one call at a time", planner, MILLION),
        ("agents, each lock used once", planner._replace(plan=POOLS, clients=AGENTS), MILLION),
        ("agents and caches, locks reused", planner, MILLION * sent / 100),
    )
    columns = {each: each for each in LAYOUT_COLUMNS[:6]} | {"operations/s": "replicated operations/s"}
    return (
        f"{_with_commands(loads, 'clients', columns)}\n\n"
        f"**The last row's million includes operations that never reach the cluster.** Caches served "
        f"{cached:.0f} % of the measured ones, and agents {local:.0f} %.\n"
        "The agents run on the clients' machines. Together they need at least "
        f"{agent_us['new names']:.0f} cores for the second row, and {agent_us['fleet mix']:.0f} for the third."
    )


def steady_loads(results: Results) -> list[tuple[int, int]]:
    """Return the operations per second and per call of each steady load that was run."""
    loads = [(row.case.operations_per_s, row.case.at_once) for row in measured_of(results)]
    for table in results.benchmarks[STEADY].tables[1:]:
        loads += zip(*(map(int, table.numbers(each)) for each in ("operations/s", "at once")), strict=True)
    return loads


def turn_s(results: Results) -> float:
    """Return the time for which each of those loads ran without a pause."""
    return float(results.benchmarks[STEADY].command.partition("--seconds ")[2].split()[0])


def evidence_text(results: Results) -> str:
    """Return the highest loads that were run, and the errors of the model."""
    rows, loads = measured_of(results), steady_loads(results)
    (highest, at_once), single = max(loads), max(rate for rate, at_once in loads if at_once == 1)
    groups, spread = max((row.groups, row.case.operations_per_s) for row in rows if row.case.at_once == 1)
    [check] = results.benchmarks[CHECK].tables
    *others, last = (row[check.columns.index("error")] for row in check.rows)
    errors = f"{', '.join(others)} and {last}"
    failed = [
        f" **The run of `{name}` failed a check.**" for name in (STEADY, CHECK) if results.benchmarks[name].exit_code
    ]
    return (
        f"**The model's highest measured load is {highest:,} operations per second**, in calls of {at_once:,},\n"
        f"in runs of {turn_s(results):g} s, which do not show that it can be sustained.\n"
        f"With single calls it is {single:,}, and {spread:,} with {groups} groups. The model misses "
        f"the servers' CPU time\nby {_fit_errors(results)} on the loads that it was fitted to, and by {errors} on "
        f"other clusters.{''.join(failed)}"
    )


def client_table(planner: Planner) -> str:
    """Return what Deploy's groups carry with each kind of client."""
    rows = []
    for clients in CLIENTS:
        each = planner._replace(clients=clients, groups=DEPLOYED.groups)
        options = f"--at-once {clients.at_once}" if clients.at_once > 1 else f"--interface {clients.interface}"
        rates = each.rate_of(DEPLOYED), each.fastest(REPLICAS)[1]
        rows.append([str(clients), f"`--groups {each.groups} {options}`", *(f"{rate:,.0f}" for rate in rates)])
    return _markdown(
        2, ["clients", "planner's options", "operations/s: Deploy's cluster", "with more `processes`"], rows
    )


def alternative_table(planner: Planner) -> str:
    """Return what three machines carry if the search has to follow other rules."""
    clients = Clients(), Clients(at_once=10), AGENTS
    rows = [
        [name, *(f"{planner._replace(plan=plan, clients=each).fastest(REPLICAS)[1]:,.0f}" for each in clients)]
        for name, plan in ALTERNATIVES.items()
    ]
    return _markdown(1, ["operations/s of three machines", *map(str, clients)], rows)


def _fit_errors(results: Results) -> str:
    model, cores = model_of(results), results.setup_of(STEADY).machine.cores
    errors = []
    for row in fitted_rows(measured_of(results)):
        found = model.on_one_machine(Shape(groups=row.groups), row.case, cores)
        errors.append(1e6 * (found.routers + found.nodes) / row.case.operations_per_s / row.servers_us - 1)
    return f"{100 * min(errors):+.0f} % to {100 * max(errors):+.0f} %"


def price_table(results: Results) -> str:
    """Return the fitted prices, and a sentence on how well the model reproduces the loads that it was fitted to."""
    model, allowance = priced_model_of(results), router_allowance(results)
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
    return (
        f"{_markdown(1, ['CPU µs', *(f'per {name}' for name in Prices._fields)], rows)}\n\n"
        f"A round trip takes {1e3 * model.timing.round_trip_s:.1f} ms on idle cores, and "
        f"{1e3 * model.timing.round_trip_at(Plan().busy):.0f} ms at the planned load. The model misses the "
        f"loads that it was fitted to by {_fit_errors(results)}.\n"
        f"The layouts add an allowance of {1e6 * allowance.request:.0f} µs to a router's price per request, "
        f"and {1e6 * allowance.operation:.1f} µs to that per operation."
    )
