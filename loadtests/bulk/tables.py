"""The tables of the benchmark ``bulk``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.table import Table

from loadtests.harness.tables import columns_with_spans, numbers, table_of

from .runs import Run

LONG_TITLE = "One long run, with a leader killed halfway"
SAMPLES_TITLE = "Samples without a fault"
NAMES = "names per call"


def long_table(runs: Mapping[str, Run]) -> Table:
    table = table_of(LONG_TITLE, ["service"])
    numbers(table, (NAMES, "operations", "seconds", "operations/s", "server CPU µs per operation"))
    numbers(table, ("longest pause, ms", "slowest successful call, ms", "failed calls", "violations and lost locks"))
    for service, run in runs.items():
        table.add_row(
            service,
            *(f"{each:,.0f}" for each in (run.names, run.operations, run.seconds, round(run.rate, -2))),
            f"{run.servers_us:.1f}",
            *(f"{each:,.0f}" for each in (1e3 * run.longest_pause_s, 1e3 * run.slowest_call_s, run.failed_calls)),
            "not checked" if run.violations is None else f"{run.violations:,}",
        )
    return table


def samples_table(samples: Sequence[tuple[str, Sequence[Run]]], reference: Sequence[Run]) -> Table:
    """Return a row for each load. A ratio compares a sample with the reference's sample of the same round."""
    table = table_of(SAMPLES_TITLE, ["service"])
    numbers(table, (NAMES, "operations/s", "server CPU µs per operation"))
    numbers(table, ("rate vs etcd", "CPU vs etcd") if reference else ())
    for service, runs in samples:
        cells = columns_with_spans(((round(run.rate, -2), run.servers_us) for run in runs), (0, 1))
        if reference:
            pairs = zip(runs, reference, strict=True)
            cells += columns_with_spans(((a.rate / b.rate, a.servers_us / b.servers_us) for a, b in pairs), (2, 2))
        table.add_row(service, f"{runs[0].names:,}", *cells)
    return table
