"""``holdfast traces``: shows where slow or failed requests spent their time, and for which holders they waited."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from holdfast_cli.durations import Since, Until, parse_range_ms, parse_seconds
from holdfast_cli.exits import Exit
from holdfast_cli.output import Json, format_duration, format_time, note, print_json
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.traces import TRACES_SHOWN_MAX, SpanDetail, TraceDetail, TraceFilter, TraceOrder

from ._parameters import Prefix
from .admin import Tenant, ask
from .records import Name


def traces(
    prefix: Prefix = "",
    tenant: Tenant = "",
    name: Name = "",
    trace_id: Annotated[
        str,
        typer.Option(
            "--id", metavar="ID", help="Show the spans of this request id or trace id (8 digits suffice), of any age."
        ),
    ] = "",
    waited: Annotated[bool, typer.Option("--waited", help="Show only requests that waited for a lock.")] = False,
    failed: Annotated[bool, typer.Option("--failed", help="Show only requests that were rejected.")] = False,
    at_least: Annotated[
        str, typer.Option(metavar="DURATION", help="Show only requests that took at least this long.")
    ] = "",
    longest: Annotated[bool, typer.Option("--longest", help="Show the longest requests first.")] = False,
    since: Since = "",
    until: Until = "",
    limit: Annotated[
        int, typer.Option(min=1, max=TRACES_SHOWN_MAX, help="Show at most this many traces.")
    ] = TRACES_SHOWN_MAX,
    as_json: Json = False,
) -> int:
    """List the traces of slow, failed and sampled requests, with the holder for which each waited.

    By default, the list covers the last 24 hours, newest first.
    """
    if waited and failed:
        raise typer.BadParameter("only one of --waited and --failed may be given")
    since_ms, until_ms = parse_range_ms(since, until)
    min_ms = 1000 * parse_seconds(at_least, "--at-least") if at_least else 0
    only: TraceFilter = "waited" if waited else "failed" if failed else ""
    order: TraceOrder = "longest" if longest else "newest"
    found = ask(
        lambda admin: admin.traces(
            tenant, since_ms=since_ms, until_ms=until_ms, prefix=prefix, name=name, trace_id=trace_id,
            only=only, min_ms=min_ms, order=order, limit=limit,
        ),
        as_tenant=not tenant,
    )  # fmt: skip
    if as_json:
        print_json(found)
    elif not found.traces:
        print(f"No trace matches. {found.note}")
    else:
        _print_traces(found.traces)
        for trace in found.traces if trace_id else ():
            print()
            _print_spans(trace.spans)
    if found.more:
        note("further traces may match: narrow the search, for example with --since, --until or --name")
    return Exit.OK


def _print_traces(found: list[TraceDetail]) -> None:
    columns = ("tenant", "time", "request", "name", "outcome", "took", "trace", "holder")
    ids = {"0" * 32, *(each.trace_id for each in found)}  # A caller's ids may begin with zeros or a time.
    digits = 8 if sys.stdout.isatty() and len({each[:8] for each in ids}) == len(ids) else None
    rows = [
        (
            each.tenant, format_time(each.at_ms), each.name, each.lock or "-", each.outcome or "-",
            format_duration(each.took_ms), each.trace_id[:digits], each.holder or "-",
        )
        for each in found
    ]  # fmt: skip
    first = 0 if len({each.tenant for each in found}) > 1 else 1
    print_fitted(columns[first:], [row[first:] for row in rows], ("request", "time", "outcome"))


def _print_spans(spans: list[SpanDetail]) -> None:
    depths: list[int] = []
    rows = []
    for span in spans:
        depths.append(0 if span.parent is None else depths[span.parent] + 1)
        details = [f"{key.removeprefix('holdfast.')}={value}" for key, value in span.attributes.items()]
        rows.append((
            "  " * depths[-1] + span.name, f"{span.service} {span.instance}".strip(), format_duration(span.start_ms),
            format_duration(span.took_ms), "; ".join(filter(None, (span.error, *details))) or "-",
        ))  # fmt: skip
    print_fitted(("span", "process", "start", "took", "details"), rows, ("details",))
