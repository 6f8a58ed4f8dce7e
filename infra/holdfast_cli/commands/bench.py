"""``holdfast bench``: measures the throughput and latency of the configured cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

import typer
from rich.console import Console
from rich.table import Column, Table

from holdfast_cli import credentials, durations
from holdfast_cli.bench import BenchFailed, Mode, Report, Spec, measure
from holdfast_cli.bench.bulk import BulkReport, BulkSpec, measure_bulk
from holdfast_cli.bench.report import CpuCost, Quantiles
from holdfast_cli.bench.work import ServerWork
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.output import Json, note, print_json

DEFAULT_SECONDS = "5s"


def bench(
    seconds: Annotated[
        str | None,
        typer.Option(
            help="How long to measure, after one second of warm-up (none in bulk mode).", show_default=DEFAULT_SECONDS
        ),
    ] = None,
    concurrency: Annotated[
        int | None, typer.Option(help="Number of concurrent acquire-release loops.", show_default="256, or 8 for bulk")
    ] = None,
    mode: Annotated[
        Mode,
        typer.Option(
            help="Workload: cycle gives each loop its own locks, contended makes all loops share one, and bulk takes "
            "many locks in each call and checks every grant."
        ),
    ] = Mode.CYCLE,
    processes: Annotated[int, typer.Option(help="Number of client processes, with one connection each.")] = 1,
    operations: Annotated[
        int | None, typer.Option(help="Number of grants and releases after which a bulk run ends, instead of a time.")
    ] = None,
    names: Annotated[
        int | None, typer.Option(help="Largest number of locks in one call of a bulk run.", show_default="1024")
    ] = None,
    as_json: Json = False,
) -> int:
    """Measure lock cycles per second, latencies and CPU time.

    A cycle acquires and releases a lock through the SDK. With the operator key, the report also shows the servers'
    work: operations per log entry, disk syncs and messages.

    A bulk run counts operations instead, and exits with 1 if it finds two holders, a token that does not increase or a
    lost lock.
    """
    if seconds is None and operations is None:
        seconds = DEFAULT_SECONDS
    duration_s = None if seconds is None else durations.parse_seconds(str(seconds), "--seconds")
    given = {name: value for name, value in (("concurrency", concurrency), ("names", names)) if value is not None}
    spec: Spec | BulkSpec
    if mode is Mode.BULK:
        spec = BulkSpec(duration_s, operations, processes=processes, **given)
    elif duration_s is None or operations is not None or names is not None:
        raise typer.BadParameter("--operations and --names need --mode bulk")
    else:
        spec = Spec(mode, duration_s, processes=processes, **given)
    try:
        spec.validate()
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    report = _measure(spec)
    if as_json:
        print_json(report)
    else:
        _print_report(report)
    return Exit.NO if isinstance(report, BulkReport) and report.violations else Exit.OK


def _measure(spec: Spec | BulkSpec) -> Report | BulkReport:
    creds = credentials.find()
    try:
        if isinstance(spec, BulkSpec):
            return measure_bulk(creds.url, str(creds.api_key), spec, note, operator_key=creds.operator_key)
        return measure(creds.url, str(creds.api_key), spec, operator_key=creds.operator_key)
    except BenchFailed as error:
        raise CommandError(Exit.UNAVAILABLE, str(error)) from None


def _print_report(report: Report | BulkReport) -> None:
    table = Table(Column(overflow="fold"), Column(overflow="fold"), box=None, pad_edge=False, show_header=False)
    machine = report.machine
    for row in _bulk_rows(report) if isinstance(report, BulkReport) else _cycle_rows(report):
        table.add_row(*row)
    if report.errors:
        table.add_row("errors", ", ".join(f"{count} {name}" for name, count in sorted(report.errors.items())))
    table.add_row("cluster", f"{report.nodes} nodes, {report.groups} shard groups")
    table.add_row(
        "machine", f"{machine.cores} cores of {machine.processor}, {machine.memory_gib:g} GiB, {machine.system}"
    )
    table.add_row("version", f"commit {report.commit or 'unknown'}, Python {machine.python}")
    Console(highlight=False, markup=False, emoji=False).print(table)


def _cycle_rows(report: Report) -> Iterator[tuple[str, str]]:
    spec = report.spec
    yield "load", f"{spec.mode}, {spec.concurrency} at once from {spec.processes} process(es)"
    yield "cycles", f"{report.cycles_per_s:,.0f}/s ({report.cycles:,} in {spec.seconds:g} s)"
    yield "acquire", _format_quantiles(report.acquire_ms)
    if report.handoff_ms is not None:
        yield "hand-off", _format_quantiles(report.handoff_ms)
    yield "CPU µs/cycle", _format_cpu(report.cpu_us_per_cycle)
    if report.work is not None:
        yield "servers' work", _format_work(report.work)


def _bulk_rows(report: BulkReport) -> Iterator[tuple[str, str]]:
    spec = report.spec
    yield "load", f"bulk, {spec.concurrency} at once from {spec.processes} process(es)"
    yield "names per call", f"{report.names_per_call:,.0f} on average, at most {spec.names:,}"
    yield "operations", f"{report.operations_per_s:,.0f}/s ({report.operations:,} in {report.seconds:.1f} s)"
    yield "not counted", f"{report.skipped:,} tries that found their name held"
    yield "longest pause", f"{report.longest_pause_ms:,.0f} ms, slowest call {report.slowest_call_ms:,.0f} ms"
    yield "CPU µs/operation", _format_cpu(report.cpu_us_per_operation)
    yield "violations", "\n".join([f"{report.violations:,}", *report.examples])


def _format_cpu(cpu: CpuCost) -> str:
    costs = {"client": cpu.client, "router": cpu.router, "nodes": cpu.nodes, "total": cpu.total}
    return ", ".join(f"{name} {'?' if cost is None else f'{cost:.1f}'}" for name, cost in costs.items())


def _format_work(work: ServerWork) -> str:
    parts = ["?" if work.operations_per_entry is None else f"{work.operations_per_entry:.1f}"]
    parts[0] += " operations per entry"
    parts.append(f"per cycle {work.syncs:.3f} syncs, {work.messages:.2f} messages")
    if work.calls is not None:
        parts.append(f"{work.calls:.2f} reads and writes, {work.written_bytes:,.0f} bytes written")
    return ", ".join(parts)


def _format_quantiles(latency: Quantiles | None) -> str:
    return (
        "none" if latency is None else f"p50 {latency.p50:.2f} ms, p99 {latency.p99:.2f} ms, max {latency.max:.2f} ms"
    )
