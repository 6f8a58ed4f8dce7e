"""``holdfast node remove`` and ``holdfast node token``: let nodes leave and join a running cluster."""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated

import typer

from holdfast.admin import Admin
from holdfast_cli.confirmation import Yes
from holdfast_cli.durations import parse_seconds
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.integers import integer
from holdfast_cli.output import Json, format_time, note, print_json
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.limits import JOIN_TTL_MS_DEFAULT
from holdfast_common.protocol.machines import host_of
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.text.addresses import parse_host
from holdfast_common.protocol.text.values import clean_input
from holdfast_common.protocol.zones import format_numbers

from ._consequences import describe_machine_shortage, describe_removal
from ._goals import nodes_decided
from .admin import ask
from .cluster import TIMEOUT, NoWait, Timeout, apply_change


def remove(
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="N|HOST",
            help="Numbers of nodes, as in 'holdfast cluster show', or the host in the addresses of a machine's nodes.",
        ),
    ],
    cancel: Annotated[bool, typer.Option("--cancel", help="Keep nodes that are still leaving.")] = False,
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = TIMEOUT,
    as_json: Json = False,
) -> int:
    """Move all replicas off some nodes or a whole machine, and remove them from the cluster for good.

    The nodes may be running or down. Several nodes or a host are refused if fewer machines than replicas would remain.
    This requires the operator key. The removal continues if this command is interrupted. The exit code is 1 if it is
    refused, and 75 if the nodes have not left in time.
    """
    parsed = [_parse_target(text) for text in targets]
    is_one_number = len(parsed) == 1 and isinstance(parsed[0], int)
    nodes = [int(parsed[0])] if is_one_number else _choose_nodes(parsed, cancel=cancel)

    async def request(admin: Admin) -> ClusterInfo:
        for node in nodes:
            state = await admin.remove_node(node, cancel=cancel)
        if yes and not cancel and (shortage := describe_machine_shortage(state, nodes)):
            note(f"warning: {shortage}")
        return state

    state = apply_change(
        request,
        None if yes else partial(describe_removal, nodes, cancel=cancel),
        goal=nodes_decided(nodes),
        no_wait=no_wait,
        timeout=timeout,
        as_json=as_json,
    )
    staying = sorted(each.node for each in state.nodes if each.node in nodes)
    if left := sorted(set(nodes).difference(staying)):
        verb, disks = ("has", "its disk, which still holds") if len(left) == 1 else ("have", "their data, which holds")
        note(f"{format_numbers('node', left)} {verb} left the cluster: erase {disks} the cluster's secret")
    if staying and not (cancel or no_wait):
        reason = "stays, because its" if len(staying) == 1 else "stay, because their"
        raise CommandError(
            Exit.NO,
            f"{format_numbers('node', staying)} {reason} removal was cancelled: see 'holdfast audit --action node'",
        )
    return Exit.OK


def _parse_target(text: str) -> int | str:
    """Parse a node number or a host."""
    try:
        host = parse_host(text)
    except ValueError:
        host = ""
    if re.fullmatch(r"[0-9_]*(\.[0-9]*)?", host):  # A resolver would accept "3" and "1.5" as IPv4 addresses.
        try:
            return integer(1)(text)
        except typer.BadParameter as error:
            raise typer.BadParameter(error.message, param_hint="'N'") from None
    return host


def _choose_nodes(targets: list[int | str], *, cancel: bool) -> list[int]:
    """Return the numbers of the nodes to remove or keep. Refuse a removal that would leave too few machines."""
    state = ask(lambda admin: admin.cluster())
    hosts = {each.node: host_of(each.address) for each in state.nodes}
    nodes = {target for target in targets if isinstance(target, int)}
    for target in targets:
        if isinstance(target, str) and target not in hosts.values():
            raise typer.BadParameter(
                f"must be a node's number or host, got {quoted(target)}: 'holdfast cluster show' lists the nodes",
                param_hint="'N|HOST'",
            )
    nodes.update(node for node, host in hosts.items() if host in targets)
    staying = [each for each in state.nodes if each.state != "leaving" and each.node not in nodes]
    if not cancel and (shortage := describe_machine_shortage(state, nodes)):
        raise CommandError(Exit.NO, f"{shortage}: let another machine join first")
    if not cancel and len(staying) < state.wanted.replicas:
        raise CommandError(
            Exit.NO,
            f"without {format_numbers('node', sorted(nodes))}, the cluster would have fewer nodes ({len(staying)}) "
            f"than replicas ({state.wanted.replicas}): let other nodes join first",
        )
    # The cluster rejects a number that it has never given, and should do so before anything has changed.
    return sorted(nodes, key=lambda node: (node in hosts, -node))


def token(
    ttl: Annotated[
        str | None,
        typer.Option(metavar="DURATION|never", help="How long the token is valid (default: 1h).", show_default=False),
    ] = None,
    revoke: Annotated[str | None, typer.Option(metavar="ID", help="Revoke this token instead of creating one.")] = None,
    as_json: Json = False,
) -> int:
    """Create a token with which new nodes join the cluster. The token is shown only once.

    Pass it to 'holdfast node run --join' in HOLDFAST_NODE_JOIN_TOKEN. It serves any number of nodes, and is as
    sensitive as formation.json. This requires the operator key. 'holdfast cluster show' lists the valid tokens.
    """
    if revoke is not None:
        if ttl is not None:
            raise typer.BadParameter("--ttl cannot be combined with --revoke")
        revoked = ask(lambda admin: admin.revoke_join_token(revoke))
        if as_json:
            print_json({"id": revoked})
        else:
            note(f"revoked join token {revoked}; nodes that have joined with it stay in the cluster")
        return Exit.OK
    ttl_s = _parse_ttl_s(ttl)
    created = ask(lambda admin: admin.create_join_token(ttl=ttl_s))
    if as_json:
        print_json(created)
    else:
        expiry = "never expires" if created.expires_ms is None else f"expires at {format_time(created.expires_ms)}"
        note(f"created join token {created.id}, which {expiry}; it cannot be shown again")
        print(created.token)
    return Exit.OK


def _parse_ttl_s(text: str | None) -> float | None:
    if text is None:
        return JOIN_TTL_MS_DEFAULT / 1000
    return None if clean_input(text).lower() == "never" else parse_seconds(text, "--ttl")
