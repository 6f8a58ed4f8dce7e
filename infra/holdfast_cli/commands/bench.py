"""``holdfast bench``: measures the throughput and latency of the configured cluster."""

from __future__ import annotations

from typing import Annotated

import typer
from rich.console import Console
from rich.table import Column, Table

from holdfast_cli import credentials, durations
from holdfast_cli.bench import BenchFailed, Mode, Report, Spec, measure
from holdfast_cli.bench.report import Quantiles
from holdfast_cli.bench.work import ServerWork
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.output import Json, print_json


def bench(
    seconds: Annotated[str, typer.Option(help="How long to measure, after one second of warm-up.")] = "5s",
    concurrency: Annotated[int, typer.Option(help="Number of concurrent acquire-release loops.")] = 256,
    mode: Annotated[
        Mode, typer.Option(help="Workload: cycle gives each loop its own locks, contended makes all loops share one.")
    ] = Mode.CYCLE,
    processes: Annotated[int, typer.Option(help="Number of client processes, with one connection each.")] = 1,
    as_json: Json = False,
) -> int:
    """Measure lock cycles per second, latencies and CPU time.

    A cycle acquires and releases a lock through the SDK. With the operator key, the report also shows the servers'
    work: operations per log entry, disk syncs and messages.
    """
    spec = Spec(mode, durations.parse_seconds(str(seconds), "--seconds"), concurrency, processes)
    try:
        spec.validate()
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    creds = credentials.find()
    try:
        report = measure(creds.url, str(creds.api_key), spec, operator_key=creds.operator_key)
    except BenchFailed as error:
        raise CommandError(Exit.UNAVAILABLE, str(error)) from None
    if as_json:
        print_json(report)
    else:
        _print_report(report)
    return Exit.OK


def _print_report(report: Report) -> None:
    table = Table(Column(overflow="fold"), Column(overflow="fold"), box=None, pad_edge=False, show_header=False)
    spec, cpu, machine = report.spec, report.cpu_us_per_cycle, report.machine
    table.add_row("load", f"{spec.mode}, {spec.concurrency} at once from {spec.processes} process(es)")
    table.add_row("cycles", f"{report.cycles_per_s:,.0f}/s ({report.cycles:,} in {spec.seconds:g} s)")
    table.add_row("acquire", _format_quantiles(report.acquire_ms))
    if report.handoff_ms is not None:
        table.add_row("hand-off", _format_quantiles(report.handoff_ms))
    costs = {"client": cpu.client, "router": cpu.router, "nodes": cpu.nodes, "total": cpu.total}
    parts = ", ".join(f"{name} {'?' if cost is None else f'{cost:.1f}'}" for name, cost in costs.items())
    table.add_row("CPU µs/cycle", parts)
    if report.work is not None:
        table.add_row("servers' work", _format_work(report.work))
    if report.errors:
        table.add_row("errors", ", ".join(f"{count} {name}" for name, count in sorted(report.errors.items())))
    table.add_row("cluster", f"{report.nodes} nodes, {report.groups} shard groups")
    table.add_row(
        "machine", f"{machine.cores} cores of {machine.processor}, {machine.memory_gib:g} GiB, {machine.system}"
    )
    table.add_row("version", f"commit {report.commit or 'unknown'}, Python {machine.python}")
    Console(highlight=False, markup=False, emoji=False).print(table)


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
