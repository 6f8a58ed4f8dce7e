"""``holdfast stats``: shows a tenant's operations, quota use and latencies over time."""

from __future__ import annotations

from typing import Annotated

import typer

from holdfast_cli.durations import Since, Until, parse_range_ms
from holdfast_cli.exits import Exit
from holdfast_cli.output import Json, format_duration, format_time, note, print_json, print_rows
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.history import HistoryGap, Stats, StatsPoint

from .admin import Tenant, ask
from .usage import format_percentiles

_COLUMNS = (
    "time", "operations", "refused", "timeouts", "lost", "held", "waiters", "sessions", "request p50/p99",
    "wait p50/p99", "hold p50/p99",
)  # fmt: skip
_GAP_CAUSES = {
    "router": "reports of a router are missing",
    "node": "reports of a node are missing",
    "all": "no server has reported",
    "size": "the history has reached its size",
    "age": "the history does not reach back that far",
}


def stats(
    tenant: Tenant = "",
    since: Since = "",
    until: Until = "",
    prefix: Annotated[str, typer.Option(help="Show only contended locks whose names start with this.")] = "",
    as_json: Json = False,
) -> int:
    """Show operations, peak quota use, latencies and contended locks over time, by default for the last hour.

    A row covers 10 s within the last hour, 5 min within two days, and otherwise an hour. Rows without activity are
    omitted. The history reaches back two weeks.
    """
    since_ms, until_ms = parse_range_ms(since, until)
    result = ask(
        lambda admin: admin.stats(tenant, since_ms=since_ms, until_ms=until_ms, prefix=prefix), as_tenant=not tenant
    )
    for gap in result.gaps:
        note(f"warning: {describe_gap(gap)}, so the figures may be too low")
    if as_json:
        print_json(result)
    else:
        _print_tables(result)
    return Exit.OK


def describe_gap(gap: HistoryGap) -> str:
    period = f"from {format_time(gap.from_ms)} to {format_time(gap.to_ms)}"
    return f"{period}, {_GAP_CAUSES.get(gap.cause, gap.cause)}"


def _print_tables(result: Stats) -> None:
    rows = [(format_time(point.at_ms), *_cells(point)) for point in result.points if _is_active(point)]
    if rows and result.total is not None:
        optional = ("hold p50/p99", "wait p50/p99", "sessions", "waiters", "held", "request p50/p99")
        print_fitted(_COLUMNS, [*rows, ("all", *_cells(result.total))], optional)
    elif not result.contended:
        print("No activity is recorded in this range. The history is up to 20 s behind.")
    if result.contended:
        print("\nMost contended locks")
        print_rows(
            ("name", "waits", "waited", "busy"),
            [(each.name, each.waits, format_duration(each.waited_ms), each.busy) for each in result.contended],
        )


def _is_active(point: StatsPoint) -> bool:
    return any(cell not in (0, "-") for cell in _cells(point))


def _cells(point: StatsPoint) -> tuple[object, ...]:
    counts = point.operations, sum(point.refusals.values()), point.timeouts, point.losses
    peaks = point.peak.held, point.peak.waiters, point.peak.sessions
    return *counts, *peaks, *map(format_percentiles, (point.request, point.wait, point.hold))
