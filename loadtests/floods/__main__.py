"""Flood a local cluster while a quiet tenant holds and reads locks on every interface.

Exit with 1 if the quiet tenant has an error or loses a lock, if one flooder makes the router use too much CPU time
during its reads, or if a flood did not really happen. To measure another build, put it on PYTHONPATH.

The router's mean CPU time during a read must be at most 60 ms, or 100 ms over gRPC. `catalogue` says how many responses
and connections each flood needs. A router delays a throttled Redis command for 2 s, so Redis floods need about 4 s to
show refusals. Errors, losses and the slowest call also cover the time in which the flood's connections open and close.
"""

from __future__ import annotations

import argparse
import itertools
import resource
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing

from holdfast.cluster import LocalCluster
from loadtests.harness.cpu import CpuMeter
from loadtests.harness.tables import show
from loadtests.harness.workers import Child, RunFailed

from .catalogue import INTERFACES, KINDS, TENANTS, Flood
from .flooders import run_flood
from .line import Tally
from .quiet import Report, run_quiet_tenant
from .results import Result, cells_of, failures_table, results_table

SECONDS_MAX = 120
CALM_CORES, CALM_S, RECOVERY_S_MAX = 0.3, 0.3, 10.0
"""A router has recovered from a flood when it uses less than ``CALM_CORES`` for ``CALM_S``."""


def measure(cluster: LocalCluster, quiet: Child, flood: Flood, seconds: float) -> Result:
    with closing(Child(run_flood, cluster, flood)) as flooders:
        flooders.receive()
        began, ended, cores = observe(cluster, seconds)
        flooders.pipe.send("report")
        tally = flooders.receive()
    deadline = time.monotonic() + RECOVERY_S_MAX
    while observe(cluster, CALM_S)[2] > CALM_CORES and time.monotonic() < deadline:
        pass
    return Result(flood, began, ended, tally, cores, report_of(quiet))


def observe(cluster: LocalCluster, seconds: float) -> tuple[float, float, float]:
    """Wait, and return the start and the end of that time, and the number of cores that the router has used."""
    began, meter = time.monotonic(), CpuMeter([cluster.router.pid])
    time.sleep(seconds)
    return began, time.monotonic(), meter.cores()


def report_of(quiet: Child) -> Report:
    quiet.pipe.send("report")
    report: Report = quiet.receive()
    return report


def measure_all(floods: Sequence[Flood], seconds: float) -> Iterator[Result]:
    """Yield the result of each flood, and then of a period without one, which also reveals late losses."""
    with LocalCluster() as cluster, closing(Child(run_quiet_tenant, cluster)) as quiet:
        quiet.receive()
        for flood in floods:
            yield measure(cluster, quiet, flood, seconds)
        began, ended, cores = observe(cluster, seconds)
        yield Result(None, began, ended, Tally(), cores, report_of(quiet))


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.floods", description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="kinds of floods (default: all)")
    parser.add_argument(
        "--interfaces", nargs="+", choices=INTERFACES, default=INTERFACES, help="interfaces to flood (default: all)"
    )
    parser.add_argument(
        "--tenants", nargs="+", type=int, choices=TENANTS, default=TENANTS, help="numbers of flooders (default: both)"
    )
    parser.add_argument("--seconds", type=float, default=6.0, help="duration of each flood (default: %(default)g)")
    parser.add_argument("--repetitions", type=int, default=1, help="number of clusters to flood in turn (default: 1)")
    options = parser.parse_args(words)
    if options.repetitions < 1:
        parser.error(f"--repetitions must be at least 1, got {options.repetitions}")
    if not 0 < options.seconds <= SECONDS_MAX:
        parser.error(f"--seconds must be above 0 and at most {SECONDS_MAX}, got {options.seconds:g}")
    return options


def main(words: Sequence[str] | None = None) -> int:
    options = parse_options(words)
    floods = [Flood(*each) for each in itertools.product(options.kinds, options.interfaces, options.tenants)]
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results = []
    try:
        for _ in range(options.repetitions):
            for result in measure_all(floods, options.seconds):
                print(*cells_of([result]), *result.failures(), sep=" | ", file=sys.stderr, flush=True)
                results.append(result)
    except (RunFailed, BrokenPipeError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    show(results_table(results), failures_table(results))
    return int(any(result.failures() for result in results))


if __name__ == "__main__":
    sys.exit(main())
