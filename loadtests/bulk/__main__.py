"""Run ten million checked operations on Deploy's groups, and kill a leader halfway. Compare etcd if it is installed.

Run ``make bulk``. loadtests/METHODS.md describes the method. The exit code is 1 after a violation or a lost lock.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
import time
from collections.abc import Callable, Sequence

import uvloop

from holdfast.cluster import ClusterError, LocalCluster, Shape
from holdfast_cli.bench.bulk import BulkSpec
from loadtests.compare.peers.etcd import Etcd
from loadtests.harness.leaders import BALANCED_S, DEPLOY_GROUPS
from loadtests.harness.servers import PeerFailed
from loadtests.harness.tables import show
from loadtests.harness.workers import RunFailed

from . import on_etcd, on_holdfast
from .runs import Run
from .tables import long_table, samples_table

HOLDFAST = "Holdfast"
ETCD_NAMES, NAMES = 128, 1024
"""The most operations in a transaction of etcd with default settings, and the most names of ``lock_all``."""
ETCD_SHARE = 10
"""The factor by which etcd's long run has fewer operations."""


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m loadtests.bulk", description=__doc__)
    add = parser.add_argument
    add("--operations", type=int, default=10_000_000, help="operations of the long run (default: %(default)s)")
    add("--samples", type=int, default=5, help="short runs of each load before the long one (default: %(default)s)")
    add("--seconds", type=float, default=4.0, help="length of a sample (default: %(default)s)")
    options = parser.parse_args(words)
    try:
        BulkSpec(None, options.operations).validate()
        BulkSpec(options.seconds).validate()
    except ValueError as error:
        parser.error(str(error))
    if options.samples < 0:
        parser.error(f"samples must be at least 0, got {options.samples}")
    return options


def measure(options: argparse.Namespace, cluster: LocalCluster, etcd: Etcd | None) -> int:
    """Show the tables, and return the number of violations."""
    services: dict[str, Callable[[BulkSpec, int | None], Run]] = {
        HOLDFAST: lambda spec, kill_at: on_holdfast.run(cluster, spec, kill_at)
    }
    loads, long_runs = [(HOLDFAST, NAMES), (HOLDFAST, ETCD_NAMES)], {HOLDFAST: (options.operations, NAMES)}
    if etcd:
        name = f"etcd {etcd.version()}"
        services[name] = lambda spec, kill_at: uvloop.run(on_etcd.run(etcd, spec, kill_at))
        loads.append((name, ETCD_NAMES))
        long_runs[name] = max(options.operations // ETCD_SHARE, 2), ETCD_NAMES
    samples: list[tuple[str, list[Run]]] = [(service, []) for service, _ in loads if options.samples]
    for number in range(options.samples):
        print(f"sample {number + 1} of {options.samples}", file=sys.stderr)
        for (service, names), (_, runs) in zip(loads, samples, strict=True):
            runs.append(services[service](BulkSpec(options.seconds, names=names), None))
    long = {}
    for service, (operations, names) in long_runs.items():
        print(f"{operations:,} operations on {service}", file=sys.stderr)
        long[service] = services[service](BulkSpec(None, operations, names), operations // 2)
    show(long_table(long), samples_table(samples, samples[-1][1] if etcd and samples else []))
    return sum(run.violations or 0 for run in (*long.values(), *(run for _, runs in samples for run in runs)))


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    if missing := Etcd.missing():
        print(f"etcd is left out: {missing}", file=sys.stderr)
    try:
        with (
            LocalCluster(shape=Shape(groups=DEPLOY_GROUPS)) as cluster,
            contextlib.nullcontext() if missing else Etcd() as etcd,
        ):
            time.sleep(BALANCED_S)
            violations = measure(options, cluster, etcd)
    except (ClusterError, PeerFailed, RunFailed) as error:
        sys.exit(f"error: {error}")
    if violations:
        sys.exit(f"the runs must have no violation and no lost lock, got {violations}")


if __name__ == "__main__":
    main()
