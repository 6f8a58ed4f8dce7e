"""Commands of administrators: ``holdfast sessions``, ``holdfast audit``, and what all such commands share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, TypeVar

import typer

import holdfast.admin
from holdfast.errors import Forbidden

from . import credentials
from .durations import moment_ms
from .exits import Exit, Stop
from .output import Json, day, note, print_json, print_rows

T = TypeVar("T")

Tenant = Annotated[str, typer.Option("--tenant", metavar="ID", help="The tenant; by default that of your API key.")]
Named = Annotated[str, typer.Argument(metavar="TENANT")]
Reason = Annotated[str, typer.Option(help="Why; the holder is told, and it is in the audit log.")]

sessions = typer.Typer(no_args_is_help=True, help="Sessions: list, end.")


def ask(question: Callable[[holdfast.admin.Admin], Awaitable[T]], *, as_tenant: bool = False) -> T:
    """With the operator's key where there is one, else with the tenant's. ``as_tenant``: the other way round."""

    async def asked() -> T:
        found = credentials.find(rules=True)
        key = found.api_key if as_tenant and found.api_key else found.operator_key or found.api_key
        async with holdfast.admin.connect(found.url, key) as admin:
            try:
                return await question(admin)
            except Forbidden as error:
                if found.operator_key:
                    raise
                raise Stop(
                    Exit.DENIED,
                    f"{error}. A tenant's key was used: set HOLDFAST_OPERATOR_KEY if you have the operator's",
                ) from None

    return asyncio.run(asked())


def collect(question: Callable[[holdfast.admin.Admin], AsyncIterator[T]], at_most: int | None = None) -> list[T]:
    async def all_of(admin: holdfast.admin.Admin) -> list[T]:
        found: list[T] = []
        async for each in question(admin):
            if at_most is not None and len(found) >= at_most:
                break
            found.append(each)
        return found

    return ask(all_of)


@sessions.command(name="list")
def list_sessions(tenant: Tenant = "", as_json: Json = False) -> int:
    """Show the sessions of a tenant, one row for each group in which a session was used."""
    found = collect(lambda admin: admin.sessions(tenant))
    if as_json:
        print_json(found)
    else:
        rows = [
            (each.session, each.group, f"{each.remaining_ms / 1000:.1f} s", each.held, each.waiting, each.metadata)
            for each in found
        ]
        print_rows(("session", "group", "remaining", "held", "waiting", "owner"), rows)
    return Exit.OK


@sessions.command()
def end(
    session: Annotated[str, typer.Argument(metavar="SESSION", help="32 hexadecimal digits.")],
    tenant: Tenant = "",
    reason: Reason = "",
) -> int:
    """End a session of any process; its locks pass on."""
    ask(lambda admin: admin.end_session(session, tenant, reason=reason))
    note("the owner was told: the locks are free when it lets go, or at the latest when its lease ends")
    return Exit.OK


def audit(
    limit: Annotated[int, typer.Option(min=1, help="How many, newest first.")] = 100,
    tenant: Annotated[str, typer.Option(metavar="ID", help="Records about or by this tenant, even if deleted.")] = "",
    action: Annotated[str, typer.Option(help="Such as key.revoke, or key for all key actions.")] = "",
    target: Annotated[str, typer.Option(help="A lock's name, a session, the id of a tenant or key.")] = "",
    key_id: Annotated[str, typer.Option(metavar="KEY_ID", help="Id of the API key that was used.")] = "",
    since: Annotated[str, typer.Option(metavar="WHEN", help="Start time: 2026-08-01T09:30:00Z, or an age: 2h.")] = "",
    until: Annotated[str, typer.Option(metavar="WHEN", help="Before then.")] = "",
    as_json: Json = False,
) -> int:
    """Show what administrators did: when, who, from where, what, before and after.

    With a tenant's key, what is about that tenant.
    """
    now_ms = int(time.time() * 1000)
    since_ms, until_ms = (moment_ms(text, now_ms) if text else 0 for text in (since, until))
    found = collect(
        lambda admin: admin.audit(
            tenant=tenant, action=action, target=target, key=key_id, since_ms=since_ms, until_ms=until_ms
        ),
        limit,
    )
    if as_json:
        print_json(found)
        return Exit.OK
    rows = [
        (
            record["seq"], day(record["when_ms"]), record["actor"]["tenant"], record["actor"]["key_name"],
            record["address"], record["action"], record["target"], _difference(record["before"], record["after"]),
        )
        for record in found
    ]  # fmt: skip
    print_rows(("seq", "when", "tenant", "key", "from", "action", "target", "change"), rows)
    return Exit.OK


def _difference(before: dict[str, str | int], after: dict[str, str | int]) -> str:
    names = [*before, *(name for name in after if name not in before)]
    return ", ".join(
        f"{name}: {before[name]} -> {after[name]}" if name in before and name in after
        else f"{name}: {after[name]}" if name in after else f"no {name}"
        for name in names
    )  # fmt: skip
