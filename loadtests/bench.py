"""Benchmark a local cluster of three nodes, two groups and one router through the SDK.

Run ``make bench``, or for a short run ``python -m loadtests.bench --concurrency 256 --repetitions 1 --seconds 2``. The
command prints the median and the range of the repetitions, and ``--json`` saves each of them. Every repetition runs all
concurrency levels in turn, so that a noisy minute on the machine affects them equally.

One table shows the work per cycle: the disk syncs of the nodes, and the messages, system calls and bytes of the router
and the nodes. ``--flame`` runs py-spy at 256 callers afterwards, which usually requires root.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
from rich.console import Console
from rich.progress import track
from rich.table import Table

from holdfast.cluster import ClusterError, LocalCluster
from holdfast_cli.bench import BenchFailed, Mode, Report, Spec, measure
from holdfast_cli.bench.harness import WARM_UP_S
from holdfast_cli.bench.work import ServerWork
from loadtests.harness.flames import FlameFailed, missing_requirement, record
from loadtests.harness.spread import Spread
from loadtests.harness.tables import figure, integer_median, numbers, show, table_of, with_span

CONCURRENCY = (1, 16, 64, 256, 1024)
CONTENDED = (2, 50)
FLAME_CONCURRENCY = 256
CYCLES = "Cycles of acquire and release on distinct names"
WORK = "Work of the router and the nodes per cycle"
SPARE_S = 3.0
"""Extra time for the load processes and py-spy to start."""


def parse_options(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--concurrency", nargs="*", type=int, default=CONCURRENCY, help="numbers of concurrent callers")
    parser.add_argument(
        "--contended", nargs="*", type=int, default=CONTENDED, help="numbers of clients competing for one lock"
    )
    parser.add_argument("--processes", type=int, default=1, help="number of client processes, at most one per caller")
    parser.add_argument("--seconds", type=float, default=4.0, help="duration of each measurement in seconds")
    parser.add_argument("--repetitions", type=int, default=5, help="number of times to repeat each measurement")
    parser.add_argument("--json", type=Path, help="save the results in this JSON file")
    parser.add_argument("--flame", type=Path, metavar="DIR", help="write an SVG flame graph of each server to DIR")
    options = parser.parse_args(words)
    if min(options.repetitions, options.processes) < 1:
        parser.error(
            f"--repetitions and --processes must be at least 1, got {min(options.repetitions, options.processes)}"
        )
    if options.flame and (missing := missing_requirement()):
        parser.error(f"--flame needs {missing}")
    try:
        for spec in specs(options):
            spec.validate()
    except ValueError as error:
        parser.error(str(error))
    return options


def specs(options: argparse.Namespace) -> list[Spec]:
    """Return the measurements that make up one repetition."""

    def of(mode: Mode, concurrency: int) -> Spec:
        return Spec(mode, options.seconds, concurrency, min(options.processes, concurrency) or 1)

    cycles = [of(Mode.CYCLE, concurrency) for concurrency in options.concurrency]
    return cycles + [of(Mode.CONTENDED, concurrency) for concurrency in options.contended]


def one(cluster: LocalCluster, spec: Spec) -> Report:
    return measure(cluster.url, cluster.api_key, spec, operator_key=cluster.operator_key)


def measured(cluster: LocalCluster, options: argparse.Namespace) -> Iterator[Report]:
    every = [spec for _ in range(options.repetitions) for spec in specs(options)]
    for spec in track(every, "measuring", console=Console(stderr=True), transient=True):
        yield one(cluster, spec)


def draw(cluster: LocalCluster, options: argparse.Namespace) -> None:
    """Record a flame graph of each server while the cluster is under load."""
    seconds = max(round(options.seconds), 1)
    spec = Spec(Mode.CYCLE, WARM_UP_S + seconds + SPARE_S, FLAME_CONCURRENCY)
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(one, cluster, spec)
        time.sleep(2 * WARM_UP_S)  # The harness does not report the end of its warm-up.
        record(cluster.pids, options.flame, seconds)
        load.result()


def by_spec(reports: Sequence[Report], mode: Mode) -> list[list[Report]]:
    found: dict[Spec, list[Report]] = {}
    for report in reports:
        if report.spec.mode == mode:
            found.setdefault(report.spec, []).append(report)
    return list(found.values())


def cycle_tables(reports: Sequence[Report]) -> tuple[Table, Table]:
    """Return the rate and the cost of cycles, and the work that the router and the nodes did for them."""
    table = table_of(CYCLES, [])
    numbers(table, ("callers", "processes", "cycles/s", "acquire p50 ms", "p99 ms"))
    numbers(table, ("CPU µs: client", "router", "nodes", "total", "errors"))
    work_table = table_of(WORK, [])
    numbers(work_table, ("callers", "operations/entry", "syncs", "messages", "reads and writes", "bytes written"))
    for some in by_spec(reports, Mode.CYCLE):

        def of(value: Callable[[Report], float | None], some: list[Report] = some) -> Spread | None:
            return Spread.of(value(report) for report in some)

        def work(value: Callable[[ServerWork], float | None], some: list[Report] = some) -> Spread | None:
            return Spread.of(value(report.work) if report.work is not None else None for report in some)

        rate, total = of(lambda report: report.cycles_per_s), of(lambda report: report.cpu_us_per_cycle.total)
        table.add_row(
            f"{some[0].spec.concurrency:,}",
            str(some[0].spec.processes),
            with_span(rate),
            with_span(of(lambda report: report.acquire_ms.p50 if report.acquire_ms else None), 2),
            with_span(of(lambda report: report.acquire_ms.p99 if report.acquire_ms else None), 2),
            with_span(of(lambda report: report.cpu_us_per_cycle.client), 1),
            with_span(of(lambda report: report.cpu_us_per_cycle.router), 1),
            with_span(of(lambda report: report.cpu_us_per_cycle.nodes), 1),
            with_span(total, 1),
            errors_of(some),
        )
        work_table.add_row(
            f"{some[0].spec.concurrency:,}",
            figure(work(lambda done: done.operations_per_entry), 1),
            figure(work(lambda done: done.syncs), 3),
            figure(work(lambda done: done.messages), 2),
            figure(work(lambda done: done.calls), 2),
            integer_median(work(lambda done: done.written_bytes)),
        )
    return table, work_table


def hand_off_table(reports: Sequence[Report]) -> Table:
    table = table_of("Hand-over of one lock, from the release call to the next grant", [])
    numbers(table, ("clients", "hand-overs/s", "hand-over p50 ms", "p99 ms", "errors"))
    for some in by_spec(reports, Mode.CONTENDED):
        rate = Spread.of(report.cycles_per_s for report in some)
        p50 = Spread.of(report.handoff_ms.p50 if report.handoff_ms else None for report in some)
        p99 = Spread.of(report.handoff_ms.p99 if report.handoff_ms else None for report in some)
        row = (with_span(rate), with_span(p50, 2), with_span(p99, 2), errors_of(some))
        table.add_row(f"{some[0].spec.concurrency:,}", *row)
    return table


def errors_of(reports: Sequence[Report]) -> str:
    return str(sum(sum(report.errors.values()) for report in reports))


def main(words: Sequence[str] | None = None) -> None:
    options = parse_options(words)
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    reports: list[Report] = []
    try:
        with LocalCluster() as cluster:
            for report in measured(cluster, options):
                reports.append(report)
                keep(reports, options.json)
            summarise(reports)
            if options.flame:
                # Profiling comes last, because it would distort the results.
                draw(cluster, options)
    except (BenchFailed, ClusterError, FlameFailed) as error:
        sys.exit(str(error))


def keep(reports: Sequence[Report], path: Path | None) -> None:
    """Save the results so far, so that they survive if a long run is interrupted."""
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(reports), indent=1))


def summarise(reports: Sequence[Report]) -> None:
    show(*cycle_tables(reports), hand_off_table(reports))
    if reports:
        machine = reports[0].machine
        print(
            f"{machine.cores} cores of {machine.processor}, {machine.memory_gib:g} GiB, {machine.system}, Python "
            f"{machine.python}; commit {reports[0].commit or 'unknown'}; costs are per cycle."
        )


if __name__ == "__main__":
    main()
