"""``holdfast locks lost`` and ``holdfast locks timeouts``: list what went wrong with locks in the last two weeks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Final

import typer

from holdfast.admin import Admin
from holdfast_cli.durations import Since, Until, parse_range_ms
from holdfast_cli.exits import Exit
from holdfast_cli.output import Json, format_duration, format_time, note, print_json
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.jobs import RunList
from holdfast_common.protocol.admin.records import RECORDS_PER_PAGE_MAX, LockRecord, LockRecords, Outage

from ._parameters import Prefix
from .admin import Tenant, ask
from .stats import describe_gap

Name = Annotated[str, typer.Option(help="Show only the lock with exactly this name.")]
Limit = Annotated[int, typer.Option(min=1, max=RECORDS_PER_PAGE_MAX, help="Show at most this many records.")]
Cursor = Annotated[str, typer.Option(help="Continue after the page that printed this cursor.")]

_CELLS: Final[dict[str, Callable[[LockRecord], object]]] = {
    "time": lambda record: format_time(record.at_ms),
    "held": lambda record: format_duration(record.took_ms),
    "waited": lambda record: format_duration(record.took_ms),
    "detail": lambda record: _describe_outage(record.outage) if record.outage else record.detail,
}


def lost(
    prefix: Prefix = "",
    tenant: Tenant = "",
    name: Name = "",
    since: Since = "",
    until: Until = "",
    limit: Limit = 100,
    cursor: Cursor = "",
    as_json: Json = False,
) -> int:
    """List the holds that their holders lost, newest first and by default for the last 24 hours.

    If the service was down while a lease expired, the detail says so.
    """
    page = _fetch(Admin.losses, tenant, since, until, prefix=prefix, name=name, limit=limit, cursor=cursor)
    return _print(page, ("time", "name", "reason", "held", "token", "holder", "detail"), "lost locks", as_json=as_json)


def timeouts(
    prefix: Prefix = "",
    tenant: Tenant = "",
    name: Name = "",
    since: Since = "",
    until: Until = "",
    limit: Limit = 100,
    cursor: Cursor = "",
    as_json: Json = False,
) -> int:
    """List the waits that timed out, newest first and by default for the last 24 hours.

    The reason is 'cancelled' if the caller gave up after at least 100 ms, as it does at a deadline of its own.
    """
    page = _fetch(Admin.timeouts, tenant, since, until, prefix=prefix, name=name, limit=limit, cursor=cursor)
    return _print(page, ("time", "name", "reason", "waited", "waiter", "holder"), "timeouts", as_json=as_json)


def _fetch(
    method: Callable[..., Awaitable[LockRecords]], tenant: str, since: str, until: str, **fields: object
) -> LockRecords:
    since_ms, until_ms = parse_range_ms(since, until)
    return ask(
        lambda admin: method(admin, tenant, since_ms=since_ms, until_ms=until_ms, **fields), as_tenant=not tenant
    )


def _print(page: LockRecords, columns: tuple[str, ...], subject: str, *, as_json: bool) -> int:
    if as_json:
        print_json(page)
    elif page.records:
        if len({record.tenant for record in page.records}) > 1:
            columns = ("tenant", *columns)
        rows = [[_cell(record, column) for column in columns] for record in page.records]
        if "detail" in print_fitted(columns, rows, ("token", "waiter", "detail", "held", "waited", "holder")):
            for outage in dict.fromkeys(_describe_outage(each.outage) for each in page.records if each.outage):
                note(outage)
    else:
        print(f"No {subject} are recorded in this range. The history is up to 20 s behind.")
    note_missing(page, subject)
    return Exit.OK


def note_missing(page: LockRecords | RunList, subject: str) -> None:
    """Print which records a page of the history lacks."""
    for gap in page.gaps:
        note(f"warning: {describe_gap(gap)}, so records may be missing")
    if page.dropped:
        note(f"warning: {page.dropped} further {subject} were counted but not recorded, because there were too many")
    if page.cursor:
        note(f"there are older records: add --cursor {page.cursor}")


def _describe_outage(outage: Outage) -> str:
    subject = "the lock's group" if outage.cause == "group" else "the service"
    end = f" to {format_time(outage.to_ms)}" if outage.to_ms else ""
    return f"outage: {subject} was down from {format_time(outage.from_ms)}{end}"


def _cell(record: LockRecord, column: str) -> object:
    return (_CELLS[column](record) if column in _CELLS else getattr(record, column)) or "-"
