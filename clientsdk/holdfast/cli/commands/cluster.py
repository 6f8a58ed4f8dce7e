"""``holdfast cluster``: shows and changes the shape of a running cluster."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Annotated, Final

import typer

from holdfast._util.arguments import pause_ms_of
from holdfast.admin import Admin
from holdfast.cli.confirmation import Yes, confirm, require_terminal
from holdfast.cli.durations import parse_seconds
from holdfast.cli.exits import CommandError, Exit
from holdfast.cli.integers import integer
from holdfast.cli.output import Json, format_duration, format_time, note, print_json, print_rows, printable
from holdfast.protocol.admin.cluster import ClusterInfo, GroupInfo, NodeInfo, SetCluster, Waiting
from holdfast.protocol.layout import REPLICA_COUNTS
from holdfast.protocol.limits import SLOTS
from holdfast.protocol.messages import META_GROUP
from holdfast.protocol.redact import quoted
from holdfast.protocol.text.values import clean_input
from holdfast.protocol.zones import check_zone

from .admin import ask

TIMEOUT: Final = "10m"
UPDATE_S: Final = 2.0
"""The shortest time between two lines of progress about the same subject."""
OBSTACLES_NAMED_MAX: Final = 3
CONTINUES_HINT: Final = "the cluster continues by itself: follow it with 'holdfast cluster wait'"

Timeout = Annotated[str, typer.Option(metavar="DURATION", help="How long to wait for the cluster to settle.")]
NoWait = Annotated[bool, typer.Option("--no-wait", help="Return once the change is recorded.")]

cluster = typer.Typer(no_args_is_help=True, help="Show or change the shape of a running cluster.")


@cluster.command()
def show(as_json: Json = False) -> int:
    """Show the nodes, the members of each group, the join tokens, and what the controller is waiting for.

    This requires the operator key. It also works while groups have no leader.
    """
    state = ask(lambda admin: admin.cluster())
    if as_json:
        print_json(state)
        return Exit.OK
    print(_summary(state), end="\n\n")
    print_rows(("node", "address", "zone", "state", "health", "replicas", "leads"), map(_node_row, state.nodes))
    print()
    print_rows(("group", "leader", "voters", "learners", "slots"), map(_group_row, state.groups))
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
def wait(timeout: Timeout = TIMEOUT, as_json: Json = False) -> int:
    """Wait until every group has its wanted replicas and slots, and show the progress.

    The exit code is 75 if the cluster has not settled in time.
    """
    _wait_until_settled(_parse_timeout_s(timeout), _ProgressPrinter(), as_json=as_json)
    return Exit.OK


def _parse_replica_count(text: str) -> int:
    if clean_input(text) not in map(str, REPLICA_COUNTS):
        raise typer.BadParameter(f"must be 1, 3 or 5, got {quoted(text)}")
    return int(clean_input(text))


@cluster.command(name="set")
def set_(
    groups: Annotated[
        int | None,
        typer.Option(metavar="N", parser=integer(1, SLOTS), help="Number of lock groups that share the slots."),
    ] = None,
    replicas: Annotated[
        int | None,
        typer.Option(metavar="1|3|5", parser=_parse_replica_count, help="Number of replicas of each lock group."),
    ] = None,
    leader_zone: Annotated[
        str | None, typer.Option(metavar="ZONE", help="Region or zone in which to keep leaders; '' for any.")
    ] = None,
    pause: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="How long a move may postpone acquires in its slots (initially 250ms)."),
    ] = None,
    end_old_claims: Annotated[
        bool, typer.Option("--end-old-claims", help="Move slots even if that cancels waiting claims of SDK 0.4.0.")
    ] = False,
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = TIMEOUT,
    as_json: Json = False,
) -> int:
    """Change the shape of the cluster while it serves, and wait until the change is complete.

    This requires the operator key. The change continues if this command is interrupted. The exit code is 1 if the
    change is refused, and 75 if the cluster has not settled in time.
    """
    pause_s = None if pause is None else parse_seconds(pause, "--pause")
    zone, pause_ms = leader_zone and clean_input(leader_zone), None if pause_s is None else pause_ms_of(pause_s)
    wanted = SetCluster(replicas, zone, groups, pause_ms, end_old_claims or None)
    _check_change(wanted)
    apply_change(
        lambda admin: admin.set_cluster(
            groups=groups, replicas=replicas, leader_zone=zone, pause=pause_s, end_old_claims=wanted.end_old_claims
        ),
        None if yes else lambda state: "\n".join(_describe_change(state, wanted)),
        no_wait=no_wait,
        timeout=timeout,
        as_json=as_json,
    )
    return Exit.OK


def _check_change(wanted: SetCluster) -> None:
    if wanted == SetCluster():
        raise typer.BadParameter(
            "nothing to change: pass --groups, --replicas, --leader-zone, --pause or --end-old-claims"
        )
    check_zone(wanted.leader_zone or "", "--leader-zone")


def _describe_change(state: ClusterInfo, wanted: SetCluster) -> Iterator[str]:
    if wanted.groups is not None:
        yield _describe_group_change(state, wanted.groups)
    if wanted.replicas is not None:
        yield _describe_replica_change(state, wanted.replicas)
    if wanted.leader_zone is not None:
        place = f"move to {wanted.leader_zone}" if wanted.leader_zone else "spread over all zones"
        yield f"The leaders of cluster {state.cluster} will {place}."
    if wanted.pause_ms is not None:
        yield f"An acquire in a moving slot will be postponed by up to {format_duration(wanted.pause_ms)}."
    if wanted.end_old_claims:
        yield "Waiting claims of SDK 0.4.0 will be cancelled after each move, and raise Rejected."


def _describe_group_change(state: ClusterInfo, groups: int) -> str:
    text = f"Cluster {state.cluster} will spread its slots over {_pluralize(groups, 'lock group')}"
    if groups == state.wanted.groups:
        return f"{text}, as before."
    added = groups - (len(state.groups) - 1)
    caveat = (
        f"\nThis adds {_pluralize(added, 'group')}, which can later be drained but not deleted." if added > 0 else ""
    )
    return f"{text} instead of {state.wanted.groups}. A slot moves only while none of its locks is in use.{caveat}"


def _describe_replica_change(state: ClusterInfo, replicas: int) -> str:
    text = f"Each lock group of cluster {state.cluster} will have {_pluralize(replicas, 'replica')}"
    if replicas == state.wanted.replicas:
        return f"{text}, as before."
    tolerance = f"keeps serving without {replicas // 2} of its nodes"
    risk = "stops when its node is down, and is lost with that node's disk"
    return f"{text} instead of {state.wanted.replicas}.\nA group then {tolerance if replicas > 1 else risk}."


def apply_change(
    request: Callable[[Admin], Awaitable[ClusterInfo]],
    consequences: Callable[[ClusterInfo], str] | None,
    *,
    no_wait: bool,
    timeout: str,
    as_json: bool,
) -> ClusterInfo:
    """Make a change, wait until the cluster has settled, and print and return its last state.

    ``consequences`` returns the text that the user must confirm first. With None, nobody is asked.
    """
    timeout_s = _parse_timeout_s(timeout)
    if consequences is not None:
        require_terminal()
        confirm(consequences(ask(lambda admin: admin.cluster())))
    state = ask(request)
    if no_wait:
        _print_result(state, as_json=as_json)
        return state
    return _wait_until_settled(timeout_s, _ProgressPrinter(state), as_json=as_json)


def _parse_timeout_s(text: str) -> float:
    return max(parse_seconds(text, "--timeout"), 0.001)  # With 0, the cluster is checked once.


def _wait_until_settled(timeout_s: float, progress: _ProgressPrinter, *, as_json: bool) -> ClusterInfo:
    try:
        state = ask(lambda admin: admin.wait_until_settled(timeout_s, on_progress=progress.show))
    except KeyboardInterrupt:
        note(CONTINUES_HINT)
        raise
    _print_result(state, as_json=as_json)
    if not state.settled:
        worst_first = sorted(state.waiting, key=lambda each: each.reason == "catching_up")
        obstacles = "".join(f"{_format_obstacle(each)}; " for each in worst_first[:OBSTACLES_NAMED_MAX])
        if len(worst_first) > OBSTACLES_NAMED_MAX:
            obstacles += f"'holdfast cluster show' lists {len(worst_first) - OBSTACLES_NAMED_MAX} more; "
        raise CommandError(
            Exit.TIMED_OUT, f"not settled after {format_duration(timeout_s * 1000)}: {obstacles}{CONTINUES_HINT}"
        )
    return state


class _ProgressPrinter:
    """Prints on standard error what has changed since the previous state of the cluster."""

    def __init__(self, initial: ClusterInfo | None = None) -> None:
        self._voters = {group.group: group.voters for group in initial.groups} if initial else {}
        self._last_lines: dict[object, tuple[float, str]] = {}
        """The last line about each subject, with the time at which it was printed."""

    def show(self, state: ClusterInfo) -> None:
        """Print changed voters, the number of slots still to move, and what the controller is waiting for."""
        for group in state.groups:
            if group.voters != self._voters.get(group.group, group.voters):
                note(f"{_group_name(group.group)} now has the voters {_format_nodes(group.voters)}")
            self._voters[group.group] = group.voters
        if slots_left := sum(max(group.slots - group.wanted_slots, 0) for group in state.groups):
            self._print_if_changed("slots", f"{_pluralize(slots_left, 'slot')} left to move")
        # That count already covers the groups that merely wait for their next move.
        moving = {group.group for group in state.groups if group.slots != group.wanted_slots and not group.learners}
        for obstacle in state.waiting:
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
        for node in state.nodes:
            if not node.up:
                note(f"warning: node {node.node} at {printable(node.address)} does not respond")
        _print_warnings(state)


def _print_warnings(state: ClusterInfo) -> None:
    for warning in state.warnings:
        note(f"warning: {printable(warning)}")


def _summary(state: ClusterInfo) -> str:
    wanted = state.wanted
    shape = f"{_pluralize(wanted.groups, 'lock group')} with {_pluralize(wanted.replicas, 'replica')}"
    leaders = f", leaders in {printable(wanted.leader_zone)}" if wanted.leader_zone else ""
    return (
        f"cluster {state.cluster} {'is settled' if state.settled else 'is not settled yet'}: "
        f"{_pluralize(len(state.nodes), 'node')}, {shape}{leaders}, level {state.level}"
    )


def _node_row(node: NodeInfo) -> tuple[object, ...]:
    """Return a node's table row, which ends with the numbers of replicas it hosts and of groups it leads."""
    health = "down" if not node.up else "slow" if node.slow else "up"
    return node.node, node.address, node.zone or "-", node.state, health, node.replicas, node.leads


def _group_row(group: GroupInfo) -> tuple[object, ...]:
    slots = str(group.slots) if group.slots == group.wanted_slots else f"{group.slots} -> {group.wanted_slots}"
    name, slots = ("meta", "-") if group.group == META_GROUP else (str(group.group), slots)
    return name, group.leader or "-", _format_nodes(group.voters), _format_nodes(group.learners), slots


def _format_obstacle(obstacle: Waiting) -> str:
    """Return the text of one reason why the cluster has not settled yet."""
    return printable(obstacle.detail)


def _group_name(group: int) -> str:
    return "the meta group" if group == META_GROUP else f"group {group}"


def _format_nodes(nodes: Iterable[int]) -> str:
    return ",".join(map(str, nodes)) or "-"


def _pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
