"""Calculate how many machines a load needs, with the model in docs/operations/capacity.md.

Run ``python -m loadtests.capacity --operations-per-s 5e4 1e6``. The model is fitted to the measurements in
``loadtests/results.json``, or to the results of ``make bench`` that ``--bench`` names.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from loadtests.measure import pages
from loadtests.measure.results import FILE, Results

from . import Plan, bench_results, cost_table, costs_of, fleet_table, points_of

PLAN_HELP = {
    "per_section": "operations in a client's batch",
    "per_frame": "operations in a group request",
    "per_entry": "operations in a log entry",
    "busy": "fraction of a core that a process uses at peak load",
    "cores": "cores per machine",
    "gather_ms": "longest time to fill a group request, in milliseconds",
    "bytes_each": "bytes per operation",
    "process_mb": "megabytes of a node or a router without held locks",
    "hold_s": "mean time for which a lock is held, in seconds",
}


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m loadtests.capacity", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--operations-per-s",
        type=float,
        nargs="+",
        default=[],
        help="the loads to plan for (default: those in the docs)",
    )
    parser.add_argument("--bench", type=Path, help="fit the model to this JSON file from make bench")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="replace all results in loadtests/results.json with these, and update the docs",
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
    figures = [getattr(options, field.name) for field in msgspec.structs.fields(Plan)]
    if min(*options.operations_per_s, *figures) <= 0 or options.busy > 1:
        parser.error("all values must be above 0, and --busy must be at most 1")
    return options


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    try:
        results = bench_results(options.bench) if options.bench else Results.load(FILE)
        points = points_of(results)
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    plan = Plan(**{field.name: getattr(options, field.name) for field in msgspec.structs.fields(Plan)})
    print(cost_table(points))
    print()
    print(fleet_table(costs_of(points), plan, options.operations_per_s))
    if options.keep:
        results.save(FILE)
        pages.update(results)


if __name__ == "__main__":
    main()
