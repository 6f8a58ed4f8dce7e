"""``holdfast pool``: adds and lists pools of shard groups."""

from __future__ import annotations

from typing import Annotated

import typer

from holdfast_cli.confirmation import Yes, has_terminal
from holdfast_cli.exits import Exit
from holdfast_cli.integers import integer
from holdfast_cli.output import Json, note, pluralize, print_json
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.admin.validation import normalize_pool_name
from holdfast_common.protocol.limits import POOL_FIRST_GROUPS_MAX
from holdfast_common.protocol.text.values import clean_input
from holdfast_common.protocol.zones import check_zone

from ._goals import pool_ready
from .admin import ask
from .cluster import TIMEOUT, NoWait, Timeout, apply_change, print_pools

pool = typer.Typer(no_args_is_help=True, help="Add or list pools, which give tenants separate shard groups.")


@pool.command()
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the pool: a-z, 0-9 and hyphens.")],
    groups: Annotated[
        int, typer.Option(metavar="N", parser=integer(1, POOL_FIRST_GROUPS_MAX), help="Number of new shard groups.")
    ],
    zone: Annotated[
        str, typer.Option("--zone", metavar="ZONE", help="Region or zone in which to keep the pool's leaders.")
    ] = "",
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = TIMEOUT,
    as_json: Json = False,
) -> int:
    """Add a pool of new shard groups, and wait until they have leaders. No lock moves.

    A pool cannot be renamed or deleted, so the command asks for confirmation if it runs in a terminal. This requires
    the operator key. The exit code is 1 if the pool is refused, and 75 if it is not ready in time.
    """
    name, zone = normalize_pool_name(name), clean_input(zone)
    check_zone(zone, "--zone")

    def describe(state: ClusterInfo) -> str:
        return (
            f"Cluster {state.cluster} will get the pool {name} with {pluralize(groups, 'new shard group')}.\n"
            "A pool cannot be renamed or deleted."
        )

    asks = has_terminal() and not yes
    apply_change(
        lambda admin: admin.create_pool(name, groups=groups, zone=zone),
        describe if asks else None,
        goal=pool_ready(name),
        no_wait=no_wait,
        timeout=timeout,
        as_json=as_json,
    )
    if not asks:
        note(f"pool {name} cannot be renamed or deleted")
    if not no_wait:
        note(f"pool {name} is ready: add tenants with 'holdfast tenant create ID --pool {name}'")
    return Exit.OK


@pool.command(name="list")
def list_pools(as_json: Json = False) -> int:
    """List the pools with their groups, tenant counts, leader zones and readiness. This requires the operator key."""
    pools = ask(lambda admin: admin.pools())
    if as_json:
        print_json(pools)
    else:
        print_pools(pools)
    return Exit.OK
