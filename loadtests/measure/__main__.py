"""Run the benchmarks that have no result for this source and machine, and update the tables of the manual.

The results are saved after each benchmark, so the same command continues an interrupted run.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence

from holdfast_common.protocol.installation import uncompiled_advice
from loadtests.capacity.fitting import CHECK, PLANNER_NEEDS, STEADY
from loadtests.harness.workers import RunFailed

from . import pages
from .benchmarks import BENCHMARKS, ROUTINE
from .results import FILE, ROOT, Results, Setup
from .runner import results_for, run_all, unmeasured

LOGS = ROOT / "load-reports" / "measure"


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.measure", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"run only these, even if they have results: {', '.join(BENCHMARKS)}"
    )
    parser.add_argument(
        "--replace", action="store_true", help="discard the saved results if they are of another source or machine"
    )
    parser.add_argument(
        "--busy",
        type=float,
        default=0.25,
        metavar="CORES",
        help="start a benchmark only if other programs use at most this many cores (default: %(default)s)",
    )
    parser.add_argument(
        "--baseline",
        nargs=2,
        metavar=("PACKAGES", "COMMIT"),
        help="pass this option to the benchmark interfaces, whose log then ends with the gain over that build",
    )
    options = parser.parse_args(words)
    if unknown := [name for name in options.names if name not in BENCHMARKS]:
        parser.error(f"NAME must be one of {', '.join(BENCHMARKS)}, got {unknown[0]}")
    return options


def measure(options: argparse.Namespace) -> list[str]:
    """Run the chosen benchmarks, and return a message for each that failed."""
    if uncompiled_advice():
        raise RunFailed("the benchmarks must run compiled modules: use make measure")
    results = results_for(Setup.current(), FILE, replace=options.replace)
    names = options.names or unmeasured(ROUTINE, results)
    names = [*(name for name in PLANNER_NEEDS if name not in results.benchmarks), *names]
    if STEADY in names:
        names = [*(name for name in names if name != CHECK), CHECK]  # A new fit needs a new check.
    chosen = {name: BENCHMARKS[name] for name in names}
    if options.baseline and "interfaces" in chosen:
        chosen["interfaces"] = chosen["interfaces"]._replace(
            minutes=20, more_arguments=("--baseline", *options.baseline)
        )
    try:
        return run_all(chosen, results, FILE, LOGS, options.busy)
    finally:
        pages.update(Results.load())


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    # Turn SIGTERM into SystemExit, so that the benchmark is stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    try:
        sys.exit("\n".join(measure(options)) or None)
    except RunFailed as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("\nInterrupted. The finished benchmarks are saved.")


if __name__ == "__main__":
    main()
