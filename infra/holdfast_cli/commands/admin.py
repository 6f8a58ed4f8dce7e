"""``holdfast sessions``, ``holdfast audit``, and the helpers that all administrative commands share."""

from __future__ import annotations

import asyncio
import string
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, Any, Final, TypeVar

import typer

import holdfast.admin
from holdfast._util.throttling import retry_throttled
from holdfast.errors import Forbidden
from holdfast_cli import credentials
from holdfast_cli.durations import parse_range_ms
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.integers import integer
from holdfast_cli.output import Json, format_time, note, print_json, printable
from holdfast_cli.tables import print_fitted
from holdfast_common.protocol.admin.requests import HolderDetail, PastHoldDetail, SessionDetail, WaiterDetail
from holdfast_common.protocol.limits import SESSION_ID_BYTES, SHORT_ID_CHARS
from holdfast_common.protocol.text.metadata import metadata_bytes

from ._parameters import Reason, tenant_option

T = TypeVar("T")
RATE_LIMIT_WAIT_S = 10.0
"""The longest time that a command waits for the tenant's rate limit."""
_AUDIT_COLUMNS: Final = ("seq", "when", "tenant", "key", "from", "action", "target", "of tenant", "by key", "change")
_TIME_FIELDS: Final = frozenset({"expires_ms", "old_key_expires_ms", "taken_ms"})
"""The fields of audit records that are Unix times. Other fields that end with ``_ms`` are durations."""

Tenant = Annotated[
    str, typer.Option("--tenant", metavar="ID", help="Tenant to act on. Defaults to the tenant of your API key.")
]
TenantArgument = Annotated[str, typer.Argument(metavar="TENANT")]

sessions = typer.Typer(no_args_is_help=True, help="List or end the sessions of a tenant.")


def ask(operation: Callable[[holdfast.admin.Admin], Awaitable[T]], *, as_tenant: bool = False) -> T:
    """Call ``operation`` with a connected admin client and return its result.

    The client uses the operator key if one is set, and the tenant's key otherwise. ``as_tenant`` reverses that
    preference.
    """
    creds = credentials.find(allow_operator=True)
    key = creds.api_key if as_tenant and creds.api_key else creds.operator_key or creds.api_key

    async def call() -> T:
        async with holdfast.admin.connect(creds.url, key) as admin:
            try:
                return await retry_throttled(lambda: operation(admin), RATE_LIMIT_WAIT_S)
            except Forbidden as error:
                if creds.operator_key:
                    raise
                raise CommandError(
                    Exit.DENIED,
                    f"{error}. A tenant's key was used: set HOLDFAST_OPERATOR_KEY to use the operator key",
                ) from None

    with credentials.explain_key_errors(creds, key):
        return asyncio.run(call())


def fetch_all(
    operation: Callable[[holdfast.admin.Admin], AsyncIterator[T]], limit: int | None = None, *, as_tenant: bool = False
) -> list[T]:
    """Connect an admin client, and collect up to ``limit`` of the items that ``operation`` yields."""

    async def read_items(admin: holdfast.admin.Admin) -> list[T]:
        items: list[T] = []
        async for item in operation(admin):
            if limit is not None and len(items) >= limit:
                break
            items.append(item)
        return items

    return ask(read_items, as_tenant=as_tenant)


def format_owner(detail: HolderDetail | WaiterDetail | PastHoldDetail | SessionDetail) -> str:
    """Return the metadata for the "owner" column of a table."""
    return printable(metadata_bytes(detail.metadata, detail.metadata_base64))


@sessions.command(name="list")
def list_sessions(tenant: Tenant = "", as_json: Json = False) -> int:
    """List the sessions of a tenant, with one row for each group that a session has used."""
    details = sorted(_fetch_sessions(tenant), key=lambda each: (each.session, each.group))
    if as_json:
        print_json(details)
    else:
        rows = [
            (
                each.session,
                each.group,
                f"{each.remaining_ms / 1000:.1f} s",
                each.held,
                each.waiting,
                each.process or "",
                format_owner(each),
            )
            for each in details
        ]
        columns = ("session", "group", "remaining", "held", "waiting", "process", "owner")
        print_fitted(columns, rows, ("group", "waiting", "remaining", "process", "owner"))
    return Exit.OK


@sessions.command()
def end(
    session: Annotated[str, typer.Argument(metavar="SESSION", help="Session id, or at least its first 8 digits.")],
    tenant: Tenant = "",
    reason: Reason = "",
) -> int:
    """End a session, whichever process owns it. Its locks pass to the next waiters."""
    if SHORT_ID_CHARS <= len(session) < 2 * SESSION_ID_BYTES and set(session) <= set(string.hexdigits):
        session = _complete_session_id(session.lower(), tenant)
    ask(lambda admin: admin.end_session(session, tenant, reason=reason), as_tenant=not tenant)
    note("the session's owner was notified: the locks are free once it releases them or its lease expires")
    return Exit.OK


def _fetch_sessions(tenant: str) -> list[SessionDetail]:
    return fetch_all(lambda admin: admin.sessions(tenant), as_tenant=not tenant)


def _complete_session_id(start: str, tenant: str) -> str:
    """Return the id of the only session that starts with these digits."""
    ids = {each.session for each in _fetch_sessions(tenant) if each.session.startswith(start)}
    if not ids:
        raise CommandError(Exit.NO, f"no session's id starts with {start}")
    if len(ids) > 1:
        advice = f"see 'holdfast sessions list{tenant_option(tenant)}'"
        raise CommandError(Exit.USAGE, f"{len(ids)} sessions' ids start with {start}: {advice}")
    return ids.pop()


def audit(
    limit: Annotated[
        int, typer.Option(metavar="N", parser=integer(1), help="Maximum number of records to show, newest first.")
    ] = 100,
    tenant: Annotated[
        str, typer.Option(metavar="ID", help="Show only records about or by this tenant, which may have been deleted.")
    ] = "",
    action: Annotated[str, typer.Option(help="Show only this action (key.revoke) or family of actions (key).")] = "",
    target: Annotated[
        str, typer.Option(help="Show only records about this lock name, session id, tenant id, key id or key name.")
    ] = "",
    key_id: Annotated[str, typer.Option(metavar="KEY_ID", help="Show only actions made with this API key.")] = "",
    since: Annotated[
        str,
        typer.Option(
            metavar="WHEN",
            help="Show records from this time on: 2026-08-01 (UTC), 2026-08-01T09:30:00Z, or an age such as 2h.",
        ),
    ] = "",
    until: Annotated[
        str, typer.Option(metavar="WHEN", help="Show records before this time, in the format of --since.")
    ] = "",
    as_json: Json = False,
) -> int:
    """Show the audit log of administrative actions.

    Each record shows the time, the caller and its address, the action, its target and the target's tenant, the id of
    the caller's key, and the values before and after. A tenant's key shows only the records about that tenant.
    """
    since_ms, until_ms = parse_range_ms(since, until)
    records = fetch_all(
        lambda admin: admin.audit(
            tenant=tenant, action=action, target=target, key=key_id, since_ms=since_ms, until_ms=until_ms
        ),
        limit,
    )
    if tenant and not records and not fetch_all(lambda admin: admin.audit(tenant=tenant), 1):
        ask(lambda admin: admin.tenant(tenant))  # Raises NotFound for a mistyped id.
    if as_json:
        print_json(records)
        return Exit.OK
    print_fitted(_AUDIT_COLUMNS, map(_audit_row, records), ("seq", "from", "by key", "change", "key", "of tenant"))
    if not records and any((tenant, action, target, key_id, since, until)):
        note("no record matches these filters")
    return Exit.OK


def _audit_row(record: dict[str, Any]) -> tuple[object, ...]:
    actor, owner = record["actor"], record["target_tenant"]
    change = format_changes(_with_readable_times(record["before"]), _with_readable_times(record["after"]))
    return (
        record["seq"], format_time(record["when_ms"]), actor["tenant"], actor["key_name"], record["address"],
        record["action"], record["target"], owner or "-", actor["key"] or "-", change,
    )  # fmt: skip


def _with_readable_times(fields: dict[str, str | int]) -> dict[str, str | int]:
    readable: dict[str, str | int] = {}
    for name, value in fields.items():
        if name in _TIME_FIELDS:
            readable[name.removesuffix("_ms")] = format_time(value) if isinstance(value, int) else value
        else:
            readable[name] = value
    return readable


def format_changes(before: dict[str, str | int], after: dict[str, str | int]) -> str:
    names = [*before, *(name for name in after if name not in before)]
    return ", ".join(
        f"{name}: {before[name]} -> {after[name]}" if name in before and name in after
        else f"{name}: {after[name]}" if name in after else f"{name} before: {before[name]}"
        for name in names
    )  # fmt: skip
