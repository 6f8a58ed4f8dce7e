"""``holdfast top`` and ``holdfast locks history``: contended locks, and the current and past holders of a lock."""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Sequence
from typing import Annotated

import typer
from rich.cells import cell_len
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from holdfast.admin import Admin
from holdfast.errors import OutcomeUnknown, Overloaded, Throttled, Unavailable
from holdfast_cli.durations import parse_seconds
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.integers import integer
from holdfast_cli.output import (
    Json,
    fit_columns,
    format_duration,
    format_mark,
    format_time,
    note,
    print_json,
    print_rows,
    printable,
    table_width,
)
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.requests import (
    ContendedList,
    ContendedLock,
    HolderDetail,
    PastHoldDetail,
    WaiterDetail,
)
from holdfast_common.protocol.limits import CONTENDED_SHOWN_MAX, HISTORY_MAX
from holdfast_common.protocol.text.metadata import metadata_bytes

from ._parameters import Name, Prefix, tenant_option
from .admin import Tenant, ask, format_owner

INTERVAL_S_MIN = 1.0
"""The shortest refresh interval. Every tenant is allowed at least one administrative request per second."""
TEXT_CELLS_MIN = 24
"""The width that the screen of ``holdfast top`` keeps for a lock's name and holder."""

_CALLER_COLUMNS = ("key", "key name", "address", "client", "process")
_OPTIONAL_COLUMNS = ("client", "key", "address", "key name", "since", "waited", "process", "mode", "held for", "owner")
_TOP_COLUMNS = ("name", "waiters", "waits", "waited", "busy", "held for", "holder")


def history(
    name: Name,
    tenant: Tenant = "",
    limit: Annotated[
        int,
        typer.Option(metavar="N", parser=integer(1, HISTORY_MAX), help="Number of past holders to show, newest first."),
    ] = 20,
    as_json: Json = False,
) -> int:
    """Show the holders, waiters, marks and checkpoint of the lock NAME, and why each of its recent holds ended."""
    result = ask(lambda admin: admin.history(name, tenant, limit=limit), as_tenant=not tenant)
    if as_json:
        print_json(result)
        return Exit.OK
    lock = result.lock
    closed = f", closed for {format_duration(lock.closed_ms)}" if lock.closed_ms else ""
    print(f"{printable(name)} of tenant {result.tenant}: {lock.holder_count} holding, {lock.waiters} waiting{closed}")
    _print_section(
        "Holders",
        ("token", "mode", "since", "held for", *_CALLER_COLUMNS, "owner"),
        [
            (
                each.token,
                _format_mode(each),
                format_time(result.at_ms - each.held_ms),
                format_duration(each.held_ms),
                *_caller_cells(each),
                format_owner(each),
            )
            for each in lock.holders
        ],
    )
    _print_section(
        "Waiters",
        ("mode", "waited", *_CALLER_COLUMNS, "owner"),
        [
            (_format_mode(each), format_duration(each.waited_ms), *_caller_cells(each), format_owner(each))
            for each in result.waiters
        ],
    )
    _print_section(
        "Marks",
        ("mark", "value", "remaining"),
        [
            (
                each.kind,
                format_mark(each.kind, each.value),
                format_duration(each.remaining_ms) if each.remaining_ms else "forever",
            )
            for each in lock.marks
        ],
    )
    if saved := lock.checkpoint:
        data = printable(metadata_bytes(saved.data, saved.data_base64))
        _print_section(
            "Checkpoint", ("token", "restored", "data"), [(saved.token, "yes" if saved.restored else "no", data)]
        )
    _print_section(
        "Last holders",
        ("token", "mode", "ended", "waited", "held for", *_CALLER_COLUMNS, "owner", "reason"),
        [
            (
                each.token, _format_mode(each), format_time(result.at_ms - each.ago_ms),
                format_duration(each.waited_ms),
                format_duration(each.held_ms), *_caller_cells(each), format_owner(each),
                f"{each.reason}: {each.text}" if each.text else each.reason,
            )
            for each in result.past
        ],
    )  # fmt: skip
    if not result.past:
        print("\nNo past holders are recorded.")
        print(
            f"This looks back over at most the tenant's last {HISTORY_MAX} holds of each kind in the lock's group, "
            "whatever their names.\n'holdfast traces' and 'holdfast locks lost' reach back two weeks."
        )
        options = f"--name {shlex.quote(name)} --since 14d{tenant_option(tenant)}"
        note(printable(f"to search those two weeks, run: holdfast locks lost {options}"))
    return Exit.OK


def _print_section(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    if rows:
        print(f"\n{title}")
        print_fitted(columns, rows, _OPTIONAL_COLUMNS)


def _format_mode(detail: HolderDetail | WaiterDetail | PastHoldDetail) -> str:
    """Return the lock mode, followed by the flags that apply: tree lock, delegated hold and revoked (``leaving``)."""
    return ", ".join(
        [detail.mode, *(word for word in ("tree", "delegated", "leaving") if getattr(detail, word, False))]
    )


def _caller_cells(detail: HolderDetail | WaiterDetail | PastHoldDetail) -> tuple[object, ...]:
    return detail.key or "-", detail.key_name or "-", detail.address or "-", detail.client, detail.process or "-"


def top(
    prefix: Prefix = "",
    tenant: Tenant = "",
    limit: Annotated[
        int, typer.Option(metavar="N", parser=integer(1, CONTENDED_SHOWN_MAX), help="Maximum number of locks to show.")
    ] = 20,
    interval: Annotated[str, typer.Option(help="Time between screen updates.")] = "2s",
    as_json: Json = False,
) -> int:
    """Show the most contended locks of the last minute and their holders.

    In a terminal, the view refreshes until you press Ctrl-C. When piped or with --json, it is printed once.
    """
    interval_s = parse_seconds(interval, "--interval")
    if interval_s < INTERVAL_S_MIN:
        raise typer.BadParameter(f"--interval must be at least {INTERVAL_S_MIN:g}s, got {interval}")
    if not as_json and sys.stdout.isatty() and not Console().is_dumb_terminal:
        return ask(lambda admin: _refresh_forever(admin, tenant, prefix, limit, interval_s), as_tenant=not tenant)
    sample = ask(lambda admin: admin.contended(tenant, prefix, limit=limit), as_tenant=not tenant)
    if as_json:
        print_json(sample)
    else:
        print_rows(_TOP_COLUMNS, map(_top_row, sample.locks))
    if sample.missing_groups:
        raise CommandError(Exit.UNAVAILABLE, _missing_groups_warning(sample))
    return Exit.OK


async def _refresh_forever(admin: Admin, tenant: str, prefix: str, limit: int, interval_s: float) -> int:
    """Refresh the screen until interrupted. While the router does not respond, keep showing the last sample."""
    sample, sampled_s, warning = await admin.contended(tenant, prefix, limit=limit), time.time(), ""
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            live.update(_screen(sample, sampled_s, warning or _missing_groups_warning(sample)), refresh=True)
            await asyncio.sleep(interval_s)
            try:
                sample, sampled_s, warning = await admin.contended(tenant, prefix, limit=limit), time.time(), ""
            except (Unavailable, OutcomeUnknown, Overloaded, Throttled) as error:
                warning = f"not up to date: {error}"


def _top_table(locks: Sequence[ContendedLock], width: int) -> Table:
    """Fit the locks into ``width`` without cutting a figure. A holder that has an owner shows only that."""
    rows = [_TOP_COLUMNS, *(tuple(printable(str(cell)) for cell in _top_row(each)) for each in locks)]
    numbers = fit_columns([row[1:-1] for row in rows], ("busy", "waits", "waited", "held for"), width - TEXT_CELLS_MIN)
    text_width = max(width - table_width(numbers), TEXT_CELLS_MIN) - 4  # Two gaps separate it from the numbers.
    name_width = min(max(cell_len(row[0]) for row in rows), text_width * 3 // 5)
    table = Table(box=None, pad_edge=False, header_style="reverse", expand=True)
    table.add_column("name", width=name_width, overflow="fold")
    for heading in numbers[0]:
        table.add_column(heading, no_wrap=True, justify="right")
    table.add_column("holder", ratio=1, overflow="fold")
    for contended, row, cells in zip(locks, rows[1:], numbers[1:], strict=True):
        lock = contended.lock
        owner = format_owner(lock.holders[0]) if lock.holders else ""
        holder = f"{owner} (+{lock.holder_count - 1})" if owner and lock.holder_count > 1 else owner or row[-1]
        table.add_row(*map(Text, (row[0], *cells, holder)), style="" if lock.waiters else "dim")
    return table


def _screen(sample: ContendedList, sampled_s: float, warning: str) -> Group:
    table = _top_table(sample.locks, Console().width)
    title = Text.assemble(
        (sample.tenant, "bold"), f": contention in the last minute, {format_time(int(1000 * sampled_s))}"
    )
    title.append("  Ctrl-C quits", "dim")
    return Group(
        title, Text(printable(warning), "red"), table, "" if sample.locks or warning else "No client had to wait."
    )


def _top_row(contended: ContendedLock) -> tuple[object, ...]:
    """Return a lock's row for ``holdfast top``. ``busy`` counts the acquires that failed without waiting."""
    lock = contended.lock
    held_for = holder = "-"
    if lock.holders:
        first = lock.holders[0]
        more = f"(+{lock.holder_count - 1})" if lock.holder_count > 1 else ""
        held_for = format_duration(first.held_ms)
        words = (first.key_name or first.key, first.address, str(first.process or ""), more, format_owner(first))
        holder = " ".join(filter(None, words))
    return (
        lock.name,
        lock.waiters,
        contended.waits,
        format_duration(contended.waited_ms),
        contended.busy,
        held_for,
        holder,
    )


def _missing_groups_warning(sample: ContendedList) -> str:
    groups = ", ".join(map(str, sample.missing_groups))
    return groups and f"no response from group {groups}, so locks may be missing: see 'holdfast status'"
