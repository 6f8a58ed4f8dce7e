"""Measure each feature against a control: a simpler way to do the same, or an input that is 100 times smaller.

Each probe starts a cluster of one node. A cost is the CPU time of the servers and of Holdfast's own client, without
what the servers use while idle. Most are the median of three samples, which alternate with those of the control. A
ratio near 1 means that the feature or the size costs nothing, and 100 that the cost grows with the input. Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack

from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.limits import HISTORY_BYTES
from loadtests.harness.leaders import DEPLOY_GROUPS
from loadtests.harness.tables import numbers, show, table_of

from .console import console, tenants
from .locks import full_queue, handles, lists, scan, sessions, tasks, waits
from .programs import agent, command, go, java, node, php, ruby, views
from .recipes import job_views, jobs, queue
from .stage import Row, Stage

Probe = Callable[[Stage], AsyncIterator[Row]]
PROBES: dict[str, Probe] = {
    probe.__name__: probe
    for probe in (
        tasks, handles, full_queue, sessions, waits, lists, scan, jobs, job_views, queue, console, tenants, agent,
        command, views, go, java, node, ruby, php,
    )
}  # fmt: skip
NEED_HISTORY = (console, tenants)


async def run(probe: Probe, cluster: LocalCluster, *, quick: bool) -> list[Row]:
    async with AsyncExitStack() as stack:
        return [row async for row in probe(Stage(cluster, stack, quick=quick))]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m loadtests.features", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="probes:\n" + "\n".join(f"  {name:10} {probe.__doc__}" for name, probe in PROBES.items()),
    )  # fmt: skip
    parser.add_argument("names", nargs="*", metavar="NAME", help="the probes to run (default: all)")
    parser.add_argument("--groups", type=int, default=DEPLOY_GROUPS, help="shard groups (default: %(default)s)")
    parser.add_argument("--quick", action="store_true", help="only check that the probes work, on tiny inputs")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in PROBES]:
        parser.error(f"NAME must be one of {', '.join(PROBES)}, got {unknown[0]!r}")
    table = table_of(f"Features on {options.groups} shard groups", ["name", "feature", "control", "unit"])
    numbers(table, ["cost", "control's cost", "ratio"])
    try:
        for name in options.names or PROBES:
            print(f"measuring {name}", file=sys.stderr, flush=True)
            probe, shape = PROBES[name], Shape(1, options.groups, 1)
            with LocalCluster(shape=shape, history_size=HISTORY_BYTES if probe in NEED_HISTORY else 0) as cluster:
                for row in asyncio.run(run(probe, cluster, quick=options.quick)):
                    ratio = f"{row.cost / row.control_cost:,.2f}" if min(row.cost, row.control_cost) > 0 else ""
                    costs = (f"{cost:,.3f}" for cost in (row.cost, row.control_cost))
                    table.add_row(row.name, row.subject, row.control, row.unit, *costs, ratio)
    finally:
        show(table)


if __name__ == "__main__":
    main()
