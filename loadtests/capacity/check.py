"""Predict the CPU time per operation of clusters that the model was not fitted to, and then measure it.

Run ``python -m loadtests.capacity.check`` on the machine and with the build of the saved benchmark ``steady``, as
``make measure MEASURE=steady`` does. The exit code is 1 if a prediction is off by more than a quarter.
"""

from __future__ import annotations

import argparse
import gc
import sys

import uvloop

from holdfast.cluster import Shape
from loadtests.harness.tables import numbers, show, table_of
from loadtests.harness.workers import RunFailed
from loadtests.measure.results import Results, Setup
from loadtests.steady.cases import Case
from loadtests.steady.results import Measured, Turn, is_overloaded
from loadtests.steady.stage import Schedule, stage_of, take_turns

from .fitting import STEADY, model_of

TITLE = "Predicted and measured CPU µs per operation"
PREDICTED = "all servers: predicted"
ERROR_MAX = 0.25
LAYOUTS = {
    Shape(nodes=6, groups=6): Case(500, routers=4),
    Shape(nodes=4, groups=4): Case(6_000, 10, routers=2),
    Shape(nodes=4, groups=8): Case(25_000, 512, routers=2),
}
"""In the first layout, most operations have their own entry. In the second, every tier combines them. The
third has the large calls of ``lock_all``."""
SCHEDULE = Schedule(turns=1, seconds=20.0, warm_up=2.0)


def predict(results: Results, shape: Shape, case: Case) -> tuple[float, float]:
    """Return the CPU µs per operation of the routers and of the nodes."""
    found = model_of(results).on_one_machine(shape, case, results.setup_of(STEADY).machine.cores)
    return 1e6 * found.routers / case.operations_per_s, 1e6 * found.nodes / case.operations_per_s


async def measure(shape: Shape, case: Case) -> list[Turn]:
    async with stage_of(shape, [case], SCHEDULE.held, tls=True) as stage:
        [turns] = await take_turns([stage], [case], SCHEDULE)
    return turns[case]


def check(results: Results) -> list[str]:
    """Show the table, and return a message for each failed check."""
    if differences := results.setup_of(STEADY).differences(Setup.current()):
        raise RunFailed(f"{', and '.join(differences)}: run make measure MEASURE=steady")
    predictions = [predict(results, shape, case) for shape, case in LAYOUTS.items()]
    print("predicted µs:", *(f"{sum(each):.0f}" for each in predictions), flush=True)
    table, failures = table_of(TITLE, []), []
    numbers(table, ("nodes", "groups", "routers", "operations/s", "at once", PREDICTED, "measured", "error"))
    numbers(table, ("routers: predicted", "measured", "nodes: predicted", "measured", "busy cores"))
    for (shape, case), (routers_us, nodes_us) in zip(LAYOUTS.items(), predictions, strict=True):
        turns = uvloop.run(measure(shape, case))
        row = Measured.of(case, shape.groups, turns)
        error = (routers_us + nodes_us) / row.servers_us - 1
        counts = shape.nodes, shape.groups, case.routers, case.operations_per_s, case.at_once
        table.add_row(
            *(f"{each:,.0f}" for each in (*counts, routers_us + nodes_us, row.servers_us)),
            f"{100 * error:+.0f} %",
            *(f"{each:,.0f}" for each in (routers_us, row.routers_us, nodes_us, row.nodes_us)),
            f"{case.operations_per_s * (row.clients_us + row.servers_us) / 1e6:.1f}",
        )
        print(row, flush=True)
        if abs(error) > ERROR_MAX:
            failures.append(f"the error with {shape.nodes} nodes must be at most {ERROR_MAX:.0%}, got {error:+.0%}")
        if is_overloaded(turns):
            failures.append(f"the cluster of {shape.nodes} nodes was overloaded")
    show(table)
    return failures


def main() -> None:
    argparse.ArgumentParser(prog="python -m loadtests.capacity.check", description=__doc__).parse_args()
    gc.disable()  # The collector's pauses would bunch the calls.
    try:
        sys.exit("\n".join(check(Results.load())) or None)
    except RunFailed as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
