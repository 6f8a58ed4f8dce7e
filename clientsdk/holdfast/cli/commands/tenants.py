"""``holdfast tenant`` and ``holdfast key``: manage tenants, their quotas and their API keys."""

from __future__ import annotations

import time
from typing import Annotated, Final

import typer
from msgspec.structs import asdict

from holdfast.admin import Admin
from holdfast.cli.durations import seconds
from holdfast.cli.exits import Exit
from holdfast.cli.output import Json, day, note, print_json, print_rows
from holdfast.protocol.admin.requests import KeyInfo, KeyUsage, TenantInfo
from holdfast.protocol.errors import Conflict, OutcomeUnknown, Overloaded, Throttled, Unavailable
from holdfast.protocol.redact import quoted
from holdfast.protocol.tenants import DEFAULT_PLAN, PLANS, KeyRole, Quotas
from holdfast.protocol.text.values import cleaned, typed_integer

from .admin import Named, Tenant, ask, collect
from .recover import recover

_EXPIRY_WARNING_MS: Final = 14 * 24 * 3600 * 1000

tenant = typer.Typer(no_args_is_help=True, help="Manage tenants and their quotas.")
key = typer.Typer(no_args_is_help=True, help="Create, list, rotate or revoke API keys, or recover the operator key.")

Display = Annotated[str | None, typer.Option(help="Human-readable name of the tenant.")]
PlanName = Annotated[str | None, typer.Option(help=f"Plan that sets the weight and quotas: {', '.join(PLANS)}.")]
Weight = Annotated[
    int | None, typer.Option(help="The tenant's share of a busy group relative to other tenants, from 1 to 1,000.")
]
QuotaValues = Annotated[
    list[str] | None,
    typer.Option("--quota", metavar="NAME=N", help=f"Set a quota (repeatable): {', '.join(Quotas.__struct_fields__)}."),
]
Shown = Annotated[str, typer.Argument(metavar="[TENANT]", help="Same as --tenant.", show_default=False)]
KeyId = Annotated[
    str, typer.Argument(metavar="KEY_ID", help="Key id (the middle part of hf_ID_SECRET), or the whole key.")
]


@tenant.command(name="create")
def create_tenant(
    name: Named,
    display: Display = None,
    plan: PlanName = None,
    weight: Weight = None,
    quota: QuotaValues = None,
    as_json: Json = False,
) -> int:
    """Create a tenant and its first API key, which has the admin role. The key is shown only once."""
    numbers = _quotas(quota)
    made = ask(
        lambda admin: admin.create_tenant(
            name, display=display or "", plan=plan or DEFAULT_PLAN, weight=weight, **numbers
        )
    )
    if as_json:
        print_json(made)
    else:
        _print_new_key(made.api_key, f"tenant {made.tenant.id}")
    return Exit.OK


@tenant.command(name="list")
def list_tenants(as_json: Json = False) -> int:
    """List all tenants. A tenant's key lists only its own tenant."""
    found = collect(lambda admin: admin.tenants())
    if as_json:
        print_json(found)
    else:
        rows = [(each.id, each.state, each.plan, each.weight, len(each.keys), each.display) for each in found]
        print_rows(("tenant", "state", "plan", "weight", "keys", "name"), rows)
    return Exit.OK


@tenant.command(name="show")
def show_tenant(name: Shown = "", as_json: Json = False, option: Tenant = "") -> int:
    """Show a tenant, its quotas and its keys."""
    name = _one_tenant(name, option)
    if as_json:
        print_json(ask(lambda admin: admin.tenant(name)))
    else:
        _print(*ask(lambda admin: _with_usage(admin, name)), as_json=False)
    return Exit.OK


@tenant.command(name="set")
def set_tenant(
    name: Named,
    display: Display = None,
    plan: PlanName = None,
    weight: Weight = None,
    quota: QuotaValues = None,
    as_json: Json = False,
) -> int:
    """Change a tenant. Routers apply the change within a second. Lowering a quota does not revoke existing holds."""
    numbers = _quotas(quota)
    if display is None and plan is None and weight is None and not numbers:
        raise typer.BadParameter("nothing to change: pass --display, --plan, --weight or --quota")
    changed = ask(lambda admin: admin.set_tenant(name, display=display, plan=plan, weight=weight, **numbers))
    _print(changed, {}, as_json=as_json)
    return Exit.OK


@tenant.command()
def suspend(name: Named) -> int:
    """Reject all requests of a tenant and close its connections. Its locks expire with their leases."""
    ask(lambda admin: admin.suspend_tenant(name))
    return Exit.OK


@tenant.command()
def resume(name: Named) -> int:
    """Resume a suspended tenant."""
    ask(lambda admin: admin.resume_tenant(name))
    return Exit.OK


@tenant.command()
def delete(name: Named) -> int:
    """Delete a suspended tenant and its keys."""
    ask(lambda admin: admin.delete_tenant(name))
    return Exit.OK


@key.command(name="create")
def create_key(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Human-readable name that describes the key's purpose.")],
    owner: Annotated[
        str,
        typer.Option(
            "--tenant",
            metavar="ID",
            help="Tenant that owns the new key. Defaults to your own, which is 'operator' with the operator key.",
        ),
    ] = "",
    role: Annotated[KeyRole, typer.Option(help="Role of the key. Each role includes the roles listed before it.")] = (
        KeyRole.LOCKS
    ),
    prefix: Annotated[str, typer.Option(help="Restrict the key to lock names that start with this prefix.")] = "",
    expires: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Lifetime of the key, such as 90d. Unlimited by default.")
    ] = None,
    as_json: Json = False,
) -> int:
    """Create an API key. The key is shown only once; the cluster stores only a salted hash."""
    lifetime_s = None if expires is None else seconds(expires, "--expires")
    if not owner and not as_json:
        # The default depends on the key in the environment, which may be the operator's, so the message names it. This
        # is a separate call: if both were repeated together, the first would use up the rate that the second waits for.
        owner = ask(lambda admin: admin.tenant()).id
    made = ask(lambda admin: admin.create_key(owner, name=name, role=role, prefix=prefix, expires=lifetime_s))
    if as_json:
        print_json(made)
    else:
        _print_new_key(made.api_key, f"key {made.key.id} for tenant {owner}{_expiry_clause(made.key)}")
    return Exit.OK


@key.command(name="list")
def list_keys(
    owner: Shown = "",
    revoked: Annotated[bool, typer.Option("--revoked", help="Include the most recently used revoked keys.")] = False,
    as_json: Json = False,
    option: Tenant = "",
) -> int:
    """List a tenant's keys, without secrets, with their request counts, time of last use and client addresses."""
    owner = _one_tenant(owner, option)
    found, used = ask(lambda admin: _with_usage(admin, owner))
    keys = found.keys + [KeyInfo(each.key, "", "revoked", "", 0) for each in used.values() if revoked and each.revoked]
    if as_json:
        print_json([{**asdict(each), "usage": used.get(each.id)} for each in keys])
    else:
        _print_keys(keys, used)
    return Exit.OK


def _one_tenant(argument: str, option: str) -> str:
    if argument and option and argument != option:
        raise typer.BadParameter(f"TENANT and --tenant must be the same, got {quoted(argument)} and {quoted(option)}")
    return argument or option


async def _with_usage(admin: Admin, owner: str) -> tuple[TenantInfo, dict[str, KeyUsage]]:
    """Return a tenant and the usage of its keys. The usage is empty if it is unavailable."""
    found = await admin.tenant(owner)
    try:
        return found, {each.key: each for each in await admin.key_usage(owner)}
    except (Conflict, OutcomeUnknown, Overloaded, Throttled, Unavailable) as error:
        note(f"key usage is not available: {error}")
        return found, {}


@key.command()
def rotate(
    key_id: KeyId,
    as_json: Json = False,
    overlap: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Keep the old key valid this long, such as 1h, unless it expires sooner."
        ),
    ] = "0s",
    expires: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Lifetime of the new key. Defaults to the old key's original lifetime."),
    ] = None,
) -> int:
    """Replace a key with a new one of the same name, role and prefix. Without --overlap, the old key ends at once.

    The new key cannot outlive the key that runs this command, if both belong to one tenant. A key that rotates itself
    therefore keeps its expiry date. To get a later one, use an admin key that does not expire.
    """
    overlap_s = seconds(overlap, "--overlap")
    lifetime_s = None if expires is None else seconds(expires, "--expires")
    made = ask(lambda admin: admin.rotate_key(key_id, overlap=overlap_s, expires=lifetime_s))
    if as_json:
        print_json(made)
    else:
        _print_new_key(made.api_key, f"key {made.key.id}{_expiry_clause(made.key)}")
    return Exit.OK


@key.command()
def revoke(key_id: KeyId) -> int:
    """Revoke a key. Within a second, all routers reject it and close the connections that use it."""
    ask(lambda admin: admin.revoke_key(key_id))
    return Exit.OK


key.command()(recover)


def _quotas(given: list[str] | None) -> dict[str, int]:
    found: dict[str, int] = {}
    for text in given or []:
        name, _, number = cleaned(text).partition("=")
        name = name.strip().lower().replace("-", "_")
        if name not in Quotas.__struct_fields__ or not number:
            raise typer.BadParameter(
                f"--quota must be NAME=N with NAME one of {', '.join(Quotas.__struct_fields__)}, got {quoted(text)}"
            )
        try:
            found[name] = typed_integer(number)
        except ValueError as error:
            raise typer.BadParameter(f"--quota must be NAME=N, and N {error}") from None
    return found


def _expiry_clause(info: KeyInfo) -> str:
    return "" if info.expires_ms is None else f", which expires at {day(info.expires_ms)}"


def _print_new_key(text: str, what: str) -> None:
    """Print only the key on standard output, so that a script can capture it."""
    note(f"created {what}; save the API key now, because it cannot be shown again")
    print(text)


def _print(shown: TenantInfo, used: dict[str, KeyUsage], *, as_json: bool) -> None:
    if as_json:
        print_json(shown)
        return
    head = (("tenant", shown.id), ("name", shown.display), ("state", shown.state), ("plan", shown.plan))
    rest = (("weight", shown.weight), ("created", day(shown.created_ms)), ("changed", day(shown.changed_ms)))
    print_rows(("", ""), (*head, *rest, *shown.quotas.items()))
    _print_keys(shown.keys, used)


def _print_keys(keys: list[KeyInfo], used: dict[str, KeyUsage]) -> None:
    more = ("last used", "reads", "writes", "admin", "refused", "from") if used else ()
    expires = ("expires",) if any(each.expires_ms for each in keys) else ()
    rows = [
        (
            each.id,
            each.name,
            each.role,
            each.prefix,
            day(each.created_ms) if each.created_ms else "",
            *([day(each.expires_ms) if each.expires_ms else "-"] if expires else []),
            *_use(used.get(each.id)),
        )
        for each in keys
    ]
    print_rows(("key", "name", "role", "prefix", "created", *expires, *more), rows)
    for each in keys:
        _warn_of_expiry(each)


def _warn_of_expiry(info: KeyInfo) -> None:
    now_ms = time.time() * 1000
    if info.expires_ms is None or info.expires_ms > now_ms + _EXPIRY_WARNING_MS:
        return
    event = f"{'expired' if info.expires_ms <= now_ms else 'expires'} at {day(info.expires_ms)}"
    if info.replaced:
        note(f"key {info.id} was replaced and {event}")
    else:
        note(f"key {info.id} {event}: replace it with 'holdfast key rotate {info.id} --overlap 1h'")


def _use(used: KeyUsage | None) -> tuple[object, ...]:
    if used is None:
        return ()
    last = day(used.last_used_ms) if used.last_used_ms else "never"
    addresses = ",".join(each.address for each in used.addresses)
    return last, used.reads, used.writes, used.administration, used.refused, addresses
