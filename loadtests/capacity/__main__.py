"""Find the layout that a load needs, with the model in loadtests/METHODS.md.

Run ``python -m loadtests.capacity --operations-per-s 5e4 1e6``. The costs are those of the benchmarks in
``loadtests/results.json``. ``--bench`` scales them to another machine. All results are extrapolated.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from holdfast_common.servers.health import CPU_SHORT
from holdfast_shard.formation import GROUPS_MAX
from loadtests.measure.results import FILE, Results
from loadtests.steady.cases import Interface

from .fitting import PLANNER_NEEDS, bench_results, slowness
from .layouts import GROWTH_MIN, Plan
from .model import Clients
from .tables import AGENTS, layout_table, planner_of

PLAN_HELP = {
    "busy": "fraction of a core that a process uses at peak load. After the loss of a machine, it may use as much, "
    f"or {CPU_SHORT:g} if that is more",
    "cores": "cores per machine",
    "growth": f"groups per node, at least {GROWTH_MIN:g}. Without new groups, the nodes can grow to three per group",
    "pools_max": "most pools. A tenant cannot be larger than its pool, so pass 1 if one tenant has most of the load",
    "bytes_each": "bytes per operation",
    "process_mb": "megabytes of a node or a router without held locks",
    "hold_s": "mean time for which a lock is held, in seconds",
}
BUSY_MAX = 0.99
"""The value that stands in for a whole core, on which a round trip would never end."""


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m loadtests.capacity", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--operations-per-s",
        type=float,
        nargs="+",
        default=[],
        help="the loads to plan for (default: the most for three machines, one million and three million)",
    )
    parser.add_argument(
        "--interface", type=Interface, choices=list(Interface), default=Interface.SDK, help="what the clients call"
    )
    calls = parser.add_mutually_exclusive_group()
    calls.add_argument("--at-once", type=int, default=1, help="operations that a client starts together (default: 1)")
    calls.add_argument(
        "--unbatched", action="store_true", help="plan for clients that send single operations, which is the default"
    )
    parser.add_argument(
        "--client-operations-per-s",
        type=float,
        help=f"rate of one agent (default: {AGENTS.operations_per_s:g}), or of one SDK client with many callers",
    )
    parser.add_argument(
        "--groups", type=int, help="groups of an existing cluster with one pool; replaces --growth and --pools-max"
    )
    parser.add_argument("--bench", type=Path, help="scale the costs to the machine of this JSON file from make bench")
    parser.add_argument(
        "--keep", action="store_true", help="store the results of --bench in loadtests/results.json, and in the docs"
    )
    for field in msgspec.structs.fields(Plan):
        option = f"--{field.name.replace('_', '-')}"
        parser.add_argument(
            option,
            type=type(field.default),
            default=field.default,
            help=f"{PLAN_HELP[field.name]} (default: {field.default:g})",
        )
    options = parser.parse_args(words)
    plan = {field.name: getattr(options, field.name) for field in msgspec.structs.fields(Plan)}
    client_rates = [] if options.client_operations_per_s is None else [options.client_operations_per_s]
    values = [*options.operations_per_s, *client_rates, options.at_once, *plan.values()]
    if not all(0 < value < math.inf for value in values) or options.busy > 1 or options.growth < GROWTH_MIN:
        parser.error(f"all values must be above 0, --busy must be at most 1, and --growth at least {GROWTH_MIN:g}")
    if options.groups is not None and not 1 <= options.groups <= GROUPS_MAX:
        parser.error(f"--groups must be 1 to {GROUPS_MAX}, got {options.groups}")
    if options.interface in (Interface.HTTP, Interface.REDIS) and (options.at_once > 1 or client_rates):
        parser.error(f"the model has only single operations for --interface {options.interface}")
    usual_rate = AGENTS.operations_per_s if options.interface is Interface.AGENT else 0.0
    options.clients = Clients(options.at_once, options.client_operations_per_s or usual_rate, options.interface)
    options.plan = Plan(**plan | {"busy": min(options.busy, BUSY_MAX)})
    return options


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    results = Results.load(FILE)
    planner = planner_of(results)._replace(plan=options.plan, clients=options.clients, groups=options.groups)
    note = f"Extrapolated. {results.label(*PLANNER_NEEDS)}"
    try:
        if options.bench:
            bench = bench_results(options.bench)
            router, node = slowness(results, bench)
            planner = planner.slower(router, node)
            note += f" Scaled to {bench.setup.machine.processor}: routers by {router:.2f}, and nodes by {node:.2f}."
        print(f"{layout_table(planner, options.operations_per_s)}\n\n{note}")
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    if options.keep and options.bench:
        from loadtests.measure import pages  # noqa: PLC0415 - it needs packages that `make up` does not install

        results = results.continued_with(bench.setup)
        results.benchmarks |= bench.benchmarks
        results.save(FILE)
        pages.update(results)


if __name__ == "__main__":
    main()
