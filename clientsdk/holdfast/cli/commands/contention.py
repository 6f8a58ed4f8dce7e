"""``holdfast top`` and ``holdfast locks history``: contended locks, and the current and past holders of a lock."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from typing import Annotated

import typer
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from holdfast.admin import Admin
from holdfast.cli.durations import seconds
from holdfast.cli.exits import Exit, Stop
from holdfast.cli.integers import integer
from holdfast.cli.output import Json, day, duration, print_json, print_rows, printable
from holdfast.errors import OutcomeUnknown, Overloaded, Throttled, Unavailable
from holdfast.protocol.admin.requests import ContendedList, ContendedLock, HolderDetail, PastHoldDetail, WaiterDetail
from holdfast.protocol.limits import CONTENDED_SHOWN_MAX, HISTORY_MAX

from .admin import Tenant, ask, owner_of
from .inspect import Name, Prefix

INTERVAL_S_MIN = 1.0
"""The shortest refresh interval. Every tenant is allowed at least one administrative request per second."""

_CALLER = ("key", "key name", "address", "client", "process")
_TOP = ("name", "waiters", "waits", "waited", "busy", "held for", "holder")


def history(
    name: Name,
    tenant: Tenant = "",
    limit: Annotated[
        int,
        typer.Option(metavar="N", parser=integer(1, HISTORY_MAX), help="Number of past holders to show, newest first."),
    ] = 20,
    as_json: Json = False,
) -> int:
    """Show the holders, waiters and marks of the lock NAME, and its recent holders with the reason each hold ended."""
    found = ask(lambda admin: admin.history(name, tenant, limit=limit), as_tenant=not tenant)
    if as_json:
        print_json(found)
        return Exit.OK
    lock = found.lock
    closed = f", closed for {duration(lock.closed_ms)}" if lock.closed_ms else ""
    print(f"{printable(name)} of tenant {found.tenant}: {lock.holder_count} holding, {lock.waiters} waiting{closed}")
    _section(
        "Holders",
        ("token", "mode", "since", "held for", *_CALLER, "owner"),
        [
            (
                each.token,
                _mode(each),
                day(found.at_ms - each.held_ms),
                duration(each.held_ms),
                *_caller(each),
                owner_of(each),
            )
            for each in lock.holders
        ],
    )
    _section(
        "Waiters",
        ("mode", "waited", *_CALLER, "owner"),
        [(_mode(each), duration(each.waited_ms), *_caller(each), owner_of(each)) for each in found.waiters],
    )
    _section(
        "Marks",
        ("mark", "value", "remaining"),
        [
            (each.kind, each.value, duration(each.remaining_ms) if each.remaining_ms else "forever")
            for each in lock.marks
        ],
    )
    _section(
        "Last holders",
        ("token", "mode", "ended", "waited", "held for", *_CALLER, "owner", "reason"),
        [
            (
                each.token, _mode(each), day(found.at_ms - each.ago_ms), duration(each.waited_ms),
                duration(each.held_ms), *_caller(each), owner_of(each),
                f"{each.reason}: {each.text}" if each.text else each.reason,
            )
            for each in found.past
        ],
    )  # fmt: skip
    if not found.past:
        print("\nNo past holders are recorded.")
    return Exit.OK


def _section(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    if rows:
        print(f"\n{title}")
        print_rows(columns, rows)


def _mode(each: HolderDetail | WaiterDetail | PastHoldDetail) -> str:
    return ", ".join([each.mode, *(word for word in ("tree", "delegated", "leaving") if getattr(each, word, False))])


def _caller(each: HolderDetail | WaiterDetail | PastHoldDetail) -> tuple[object, ...]:
    return each.key or "-", each.key_name or "-", each.address or "-", each.client, each.process or "-"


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
    interval_s = seconds(interval, "--interval")
    if interval_s < INTERVAL_S_MIN:
        raise typer.BadParameter(f"--interval must be at least {INTERVAL_S_MIN:g}s, got {interval}")
    if not as_json and sys.stdout.isatty() and not Console().is_dumb_terminal:
        return ask(lambda admin: _follow(admin, tenant, prefix, limit, interval_s), as_tenant=not tenant)
    found = ask(lambda admin: admin.contended(tenant, prefix, limit=limit), as_tenant=not tenant)
    if as_json:
        print_json(found)
    else:
        print_rows(_TOP, map(_row, found.locks))
    if found.missing_groups:
        raise Stop(Exit.UNAVAILABLE, _missing(found))
    return Exit.OK


async def _follow(admin: Admin, tenant: str, prefix: str, limit: int, interval_s: float) -> int:
    """Refresh the screen until interrupted. While the router does not respond, keep showing the last sample."""
    found, at_s, trouble = await admin.contended(tenant, prefix, limit=limit), time.time(), ""
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            live.update(_screen(found, at_s, trouble or _missing(found)), refresh=True)
            await asyncio.sleep(interval_s)
            try:
                found, at_s, trouble = await admin.contended(tenant, prefix, limit=limit), time.time(), ""
            except (Unavailable, OutcomeUnknown, Overloaded, Throttled) as error:
                trouble = f"not up to date: {error}"


def _screen(found: ContendedList, at_s: float, trouble: str) -> Group:
    table = Table(box=None, pad_edge=False, header_style="reverse", expand=True)
    for column in _TOP:
        if column in ("name", "holder"):
            table.add_column(column, no_wrap=True, ratio=2 if column == "name" else 3)
        else:
            table.add_column(column, no_wrap=True, justify="right")
    for each in found.locks:
        table.add_row(*(Text(printable(str(cell))) for cell in _row(each)), style="" if each.lock.waiters else "dim")
    title = Text.assemble((found.tenant, "bold"), f": contention in the last minute, {day(int(1000 * at_s))}")
    title.append("  Ctrl-C quits", "dim")
    return Group(
        title, Text(printable(trouble), "red"), table, "" if found.locks or trouble else "No client had to wait."
    )


def _row(each: ContendedLock) -> tuple[object, ...]:
    lock = each.lock
    held_for = holder = "-"
    if lock.holders:
        first = lock.holders[0]
        more = f"(+{lock.holder_count - 1})" if lock.holder_count > 1 else ""
        held_for = duration(first.held_ms)
        words = (first.key_name or first.key, first.address, str(first.process or ""), more, owner_of(first))
        holder = " ".join(filter(None, words))
    return lock.name, lock.waiters, each.waits, duration(each.waited_ms), each.busy, held_for, holder


def _missing(found: ContendedList) -> str:
    groups = ", ".join(map(str, found.missing_groups))
    return groups and f"no response from group {groups}, so locks may be missing: see 'holdfast status'"
