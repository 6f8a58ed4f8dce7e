"""``holdfast cluster``: shows and changes the shape of a running cluster."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Annotated, Final

import typer

from holdfast._util.arguments import pause_ms_of
from holdfast.admin import Admin, ClusterEvent
from holdfast_cli.confirmation import Yes, confirm, require_terminal
from holdfast_cli.durations import Since, Until, parse_range_ms, parse_seconds
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.integers import integer
from holdfast_cli.output import Json, format_duration, format_time, note, pluralize, print_json, print_rows, printable
from holdfast_common.protocol.admin.cluster import ClusterInfo, GroupInfo, NodeInfo, PoolInfo, SetCluster, Waiting
from holdfast_common.protocol.admin.validation import normalize_pool_name
from holdfast_common.protocol.errors import NotFound
from holdfast_common.protocol.layout import REPLICA_COUNTS
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import META_GROUP
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME
from holdfast_common.protocol.text.values import clean_input
from holdfast_common.protocol.zones import check_zone
from holdfast_common.servers.health import find_down_nodes

from ._consequences import ONE_REPLICA_RISK, describe_change, describe_moves
from ._goals import SETTLED, Goal, count_slots_left, pool_of, settings_applied
from .admin import ask, fetch_all

TIMEOUT: Final = "10m"
UPDATE_S: Final = 2.0
"""The shortest time between two lines of progress about the same subject."""
OBSTACLES_NAMED_MAX: Final = 3
CONTINUES_HINT: Final = "the cluster continues by itself: follow it with 'holdfast cluster wait'"

Timeout = Annotated[str, typer.Option(metavar="DURATION", help="How long to wait for the change to finish.")]
NoWait = Annotated[bool, typer.Option("--no-wait", help="Return once the change is recorded.")]

cluster = typer.Typer(no_args_is_help=True, help="Show or change the groups and replicas of a running cluster.")


@cluster.command()
def show(as_json: Json = False) -> int:
    """Show the nodes, the members of each group, the join tokens, and what the controller is waiting for.

    A cluster is settled when no replica or slot is due to move. Voters are the replicas that count towards a group's
    majority, and learners are new replicas that still receive their copy. A slot is a share of the lock names.
    Stragglers are names that were in use when their slots left the group. They follow when they are free.

    This requires the operator key. It also works while groups have no leader.
    """
    state = ask(lambda admin: admin.cluster())
    if as_json:
        print_json(state)
        return Exit.OK
    print(_summary(state, down=[node.node for node in state.nodes if not node.up]), end="\n\n")
    print_rows(("node", "address", "zone", "state", "health", "replicas", "leads"), map(_node_row, state.nodes))
    print()
    columns = ("group", "leader", "voters", "learners", "slots", "stragglers")
    if state.pools:
        print_pools(state.pools)
        print()
        print_rows((*columns, "pool"), ((*_group_row(each), each.pool or "-") for each in state.groups))
    else:
        print_rows(columns, map(_group_row, state.groups))
    if state.join_tokens:
        print()
        rows = [
            (each.id, "never" if each.expires_ms is None else format_time(each.expires_ms))
            for each in state.join_tokens
        ]
        print_rows(("join token", "expires"), rows)
    if state.waiting:
        print("", *map(_format_obstacle, state.waiting), sep="\n")
    _print_warnings(state)
    return Exit.OK


@cluster.command()
def events(since: Since = "", until: Until = "", as_json: Json = False) -> int:
    """List failures, leader changes, upgrades and other events, oldest first and by default for the last week.

    This requires the operator key. The list reaches back 400 days.
    """
    since_ms, until_ms = parse_range_ms(since, until)
    found = fetch_all(lambda admin: admin.events(since_ms=since_ms, until_ms=until_ms))[::-1]
    if as_json:
        print_json(found)
    else:
        print_rows(("from", "to", "kind", "event"), map(_event_row, found))
    return Exit.OK


def _event_row(event: ClusterEvent) -> tuple[str, ...]:
    end = "ongoing" if event.to_ms is None else "-" if event.to_ms == event.from_ms else format_time(event.to_ms)
    text = event.text if event.count == 1 else f"{event.count} times, most recently: {event.text}"
    return format_time(event.from_ms), end, event.kind, text


@cluster.command()
def wait(timeout: Timeout = TIMEOUT, as_json: Json = False) -> int:
    """Wait until every group has its wanted replicas and slots and the history is copied, and show the progress.

    The exit code is 75 if the cluster has not settled in time.
    """
    _wait_for(SETTLED, _parse_timeout_s(timeout), None, as_json=as_json)
    return Exit.OK


def _parse_replica_count(text: str) -> int:
    if clean_input(text) not in map(str, REPLICA_COUNTS):
        raise typer.BadParameter(f"must be 1, 3 or 5, got {quoted(text)}")
    return int(clean_input(text))


@cluster.command(name="set")
def set_(
    groups: Annotated[
        int | None,
        typer.Option(metavar="N", parser=integer(1, SLOTS), help="Number of shard groups that share the slots."),
    ] = None,
    replicas: Annotated[
        int | None,
        typer.Option(metavar="1|3|5", parser=_parse_replica_count, help="Number of replicas of each shard group."),
    ] = None,
    leader_zone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="Region or zone in which to keep leaders; '' for any.")
    ] = None,
    pause: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="How long a move may postpone acquires in its slots (initially 250ms)."),
    ] = None,
    pool: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Pool to which --groups and --leader-zone apply, if not 'default'."),
    ] = None,
    new_tenant_pool: Annotated[
        str | None, typer.Option(metavar="NAME", help="Pool for tenants that are created without --pool.")
    ] = None,
    refuse_old_clients: Annotated[
        bool,
        typer.Option(
            "--refuse-old-clients", help="Change --groups even if connected SDKs or agents of 0.12.0 lose their locks."
        ),
    ] = False,
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = TIMEOUT,
    as_json: Json = False,
) -> int:
    """Change the groups, replicas or leader zone while the cluster serves, and wait until the change is complete.

    A change of --groups shuts out SDKs and agents of 0.12.0 for good, and is refused while any are connected. The
    command does not wait for other changes, and its own continues if it is interrupted. This requires the operator key.
    The exit code is 1 if the change is refused, and 75 if it is not complete in time.
    """
    pause_s = None if pause is None else parse_seconds(pause, "--pause")
    zone, pause_ms = leader_zone and clean_input(leader_zone), None if pause_s is None else pause_ms_of(pause_s)
    pool, new_tenant_pool = (None if name is None else normalize_pool_name(name) for name in (pool, new_tenant_pool))
    wanted = SetCluster(replicas, zone, groups, pause_ms, pool, new_tenant_pool, refuse_old_clients)
    _check_change(wanted)

    async def request(admin: Admin) -> ClusterInfo:
        if yes and groups is not None:
            for line in describe_moves(await _fetch_before(admin, wanted), pool or DEFAULT_POOL_NAME, groups):
                note(line)
        if yes and replicas == 1:
            note(f"warning: with one replica, a group {ONE_REPLICA_RISK}")
        return await admin.set_cluster(
            groups=groups,
            replicas=replicas,
            leader_zone=zone,
            pause=pause_s,
            pool=pool,
            new_tenant_pool=new_tenant_pool,
            refuse_old_clients=refuse_old_clients,
        )

    apply_change(
        request,
        None if yes else lambda state: "\n".join(describe_change(state, wanted)),
        fetch=lambda admin: _fetch_before(admin, wanted),
        goal=settings_applied(wanted),
        no_wait=no_wait,
        timeout=timeout,
        as_json=as_json,
    )
    return Exit.OK


def _check_change(wanted: SetCluster) -> None:
    if wanted.refuse_old_clients and wanted.groups is None:
        raise typer.BadParameter("--refuse-old-clients must be combined with --groups")
    if wanted == SetCluster():
        raise typer.BadParameter("nothing to change: pass --groups, --replicas, --leader-zone or --pause")
    if wanted.pool is not None and wanted.replicas is not None:
        raise typer.BadParameter("--replicas applies to all pools: set it in a command without --pool")
    if wanted.pool is not None and wanted.groups is None and wanted.leader_zone is None:
        raise typer.BadParameter("--pool must be combined with --groups or --leader-zone")
    check_zone(wanted.leader_zone or "", "--leader-zone")


async def _fetch_before(admin: Admin, wanted: SetCluster) -> ClusterInfo:
    """Return the state that a change starts from, after checking that its pools exist."""
    if names := {wanted.pool, wanted.new_tenant_pool} - {None}:
        for name in names - {each.name for each in await admin.pools()}:
            raise NotFound(f"there is no pool {name}: 'holdfast pool list' lists the pools")
    return await admin.cluster()


def apply_change(
    request: Callable[[Admin], Awaitable[ClusterInfo]],
    consequences: Callable[[ClusterInfo], str] | None,
    *,
    fetch: Callable[[Admin], Awaitable[ClusterInfo]] = Admin.cluster,
    goal: Goal = SETTLED,
    no_wait: bool,
    timeout: str,
    as_json: bool,
) -> ClusterInfo:
    """Make a change, wait until it has reached ``goal``, and print and return the cluster's last state.

    ``consequences`` turns the result of ``fetch`` into the text that the user must confirm. With None, there is no
    prompt.
    """
    timeout_s = _parse_timeout_s(timeout)
    if consequences is not None:
        require_terminal()
        confirm(consequences(ask(fetch)))
    state = ask(request)
    if no_wait:
        _print_result(state, as_json=as_json)
        return state
    return _wait_for(goal, timeout_s, state, as_json=as_json)


def _parse_timeout_s(text: str) -> float:
    return max(parse_seconds(text, "--timeout"), 0.001)  # With 0, the cluster is checked once.


def _wait_for(goal: Goal, timeout_s: float, initial: ClusterInfo | None, *, as_json: bool) -> ClusterInfo:
    progress = _ProgressPrinter(goal, initial)
    try:
        state = ask(lambda admin: admin.wait_until(goal.is_reached, timeout_s, on_progress=progress.show))
    except KeyboardInterrupt:
        note(CONTINUES_HINT)
        raise
    _print_result(state, as_json=as_json)
    if not goal.is_reached(state):
        worst_first = sorted(goal.obstacles(state) or state.waiting, key=lambda each: each.reason == "catching_up")
        obstacles = "".join(f"{_format_obstacle(each)}; " for each in worst_first[:OBSTACLES_NAMED_MAX])
        if len(worst_first) > OBSTACLES_NAMED_MAX:
            obstacles += f"'holdfast cluster show' lists {len(worst_first) - OBSTACLES_NAMED_MAX} more; "
        raise CommandError(
            Exit.TIMED_OUT, f"not settled after {format_duration(timeout_s * 1000)}: {obstacles}{CONTINUES_HINT}"
        )
    if not state.settled:
        note("this change is complete: 'holdfast cluster show' lists what else the cluster is waiting for")
    return state


class _ProgressPrinter:
    """Prints on standard error what has changed since the previous state of the cluster."""

    def __init__(self, goal: Goal, initial: ClusterInfo | None) -> None:
        self._goal = goal
        self._voters = {group.group: group.voters for group in initial.groups} if initial else {}
        self._last_lines: dict[object, tuple[float, str]] = {}
        """The last line about each subject, with the time at which it was printed."""

    def show(self, state: ClusterInfo) -> None:
        """Print changed voters, the number of slots still to move, and what the controller is waiting for."""
        for group in state.groups:
            if group.voters != self._voters.get(group.group, group.voters):
                note(f"{_group_name(group.group)} now has the voters {_format_nodes(group.voters)}")
            self._voters[group.group] = group.voters
        groups = [group for group in state.groups if self._goal.moves_slots(pool_of(group))]
        if slots_left := count_slots_left(groups):
            self._print_if_changed("slots", f"{pluralize(slots_left, 'slot')} left to move")
        # That count already covers the groups that merely wait for their next move.
        moving = {group.group for group in state.groups if group.slots != group.wanted_slots and not group.learners}
        for obstacle in self._goal.obstacles(state):
            if obstacle.reason != "catching_up" or obstacle.group not in moving:
                self._print_if_changed((obstacle.group, obstacle.reason), _format_obstacle(obstacle))

    def _print_if_changed(self, subject: object, line: str) -> None:
        now = time.monotonic()
        printed_at, last_line = self._last_lines.get(subject, (-math.inf, ""))
        if line != last_line and now - printed_at >= UPDATE_S:
            self._last_lines[subject] = now, line
            note(line)


def _print_result(state: ClusterInfo, *, as_json: bool) -> None:
    if as_json:
        print_json(state)
    else:
        print(_summary(state))
        # "Settled" says nothing about health, and would otherwise suggest that a lost node has been replaced.
        addresses = {node.node: node.address for node in state.nodes}
        for finding in find_down_nodes(addresses, [node.node for node in state.nodes if not node.up]):
            note(f"warning: {printable(finding.text)}")
        _print_warnings(state)


def _print_warnings(state: ClusterInfo) -> None:
    for warning in state.warnings:
        note(f"warning: {printable(warning)}")


def _summary(state: ClusterInfo, down: Sequence[int] = ()) -> str:
    """Describe the cluster in one line. The nodes in ``down`` come before "settled", which is not about health."""
    # Scripts may match the words that a pipe gets.
    group, at_rest = (
        ("shard group", "no replica or slot is due to move")
        if sys.stdout.isatty()
        else ("lock group", "its shape is settled")
    )
    verdict = "is settled" if state.settled else "is not settled yet"
    if down and state.settled:
        idle = [node.node for node in state.nodes if node.up and not node.replicas]
        also = f" and {_name_nodes(idle)} without replicas" if idle else ""
        verdict = f"has {_name_nodes(down)} down{also}, but {at_rest}"
    wanted = state.wanted
    groups = pluralize(sum(each.wanted_groups for each in state.pools) or wanted.groups, group)
    pools = f" in {len(state.pools)} pools" if state.pools else ""
    shape = f"{groups}{pools} with {pluralize(wanted.replicas, 'replica')}"
    leaders = f", leaders in {printable(wanted.leader_zone)}" if wanted.leader_zone and not state.pools else ""
    return (
        f"cluster {state.cluster} {verdict}: "
        f"{pluralize(len(state.nodes), 'node')}, {shape}{leaders}, level {state.level}"
    )


def print_pools(pools: Iterable[PoolInfo]) -> None:
    print_rows(("pool", "groups", "tenants", "zone", "ready", "settled", "new tenants"), map(_pool_row, pools))


def _pool_row(pool: PoolInfo) -> tuple[object, ...]:
    flags = ("yes" if flag else "no" for flag in (pool.ready, pool.settled, pool.for_new_tenants))
    return pool.name, pool.wanted_groups, pool.tenants, pool.leader_zone or "-", *flags


def _node_row(node: NodeInfo) -> tuple[object, ...]:
    """Return a node's table row, which ends with the numbers of replicas it hosts and of groups it leads."""
    health = "down" if not node.up else "slow" if node.slow else "up"
    return node.node, node.address, node.zone or "-", node.state, health, node.replicas, node.leads


def _group_row(group: GroupInfo) -> tuple[object, ...]:
    slots = str(group.slots) if group.slots == group.wanted_slots else f"{group.slots} -> {group.wanted_slots}"
    name, slots = ("meta", "-") if group.group == META_GROUP else (str(group.group), slots)
    stragglers = "-" if group.group == META_GROUP or group.stragglers is None else group.stragglers
    return name, group.leader or "-", _format_nodes(group.voters), _format_nodes(group.learners), slots, stragglers


def _format_obstacle(obstacle: Waiting) -> str:
    """Return the text of one reason why the cluster has not settled yet."""
    return printable(f"pool {obstacle.pool}: {obstacle.detail}" if obstacle.pool else obstacle.detail)


def _group_name(group: int) -> str:
    return "the meta group" if group == META_GROUP else f"group {group}"


def _name_nodes(nodes: Sequence[int]) -> str:
    return f"{'node' if len(nodes) == 1 else 'nodes'} {_format_nodes(nodes)}"


def _format_nodes(nodes: Iterable[int]) -> str:
    return ",".join(map(str, nodes)) or "-"
