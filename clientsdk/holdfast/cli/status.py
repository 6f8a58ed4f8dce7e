"""``holdfast status``: every node, group and replica."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import msgspec
from rich.console import Console
from rich.table import Table

from holdfast.cluster import ClusterStatus, GroupStatus, NodeStatus, fetch_status
from holdfast.cluster.status import Percentiles, RouterStatus

from . import credentials
from .exits import Exit
from .output import Json, note, print_json

META_GROUP = 0
CATCH_UP_S = 2.0
LOOK_AGAIN_S = 0.15
"""More than routers keep what nodes said."""
COLUMNS = (
    *("group", "node", "pid", "role", "leader", "term", "epoch", "commit", "applied"),
    *("slots", "held", "waiters", "digest"),
)
TIMING_COLUMNS = ("group", "leader", "leader changes", "commit ms", "apply ms")
SERVER_COLUMNS = ("server", "sync ms", "loop late ms", "clock ahead s", "certificate ends")
# The thresholds of the alerts in infra/monitoring/rules.yaml.
SLOW_SYNC_MS = 100
SLOW_LOOP_MS = 250
CLOCK_WRONG_S = 1
CERTIFICATE_DAYS = 30


def status(as_json: Json = False) -> int:
    """Show nodes, groups and leaders.

    Of each replica: role, leader, term, epoch, log position, lock counts and digest of the state. Of each group: leader
    changes, commit and apply times. Of each server: disk, event loop, clock and certificates. A tenant's key shows
    who leads and what is up; the rest is the operator's to see (HOLDFAST_OPERATOR_KEY).

    Exit code 1 when a node does not answer, a group has no leader that serves, or a replica is behind or differs.
    A slow disk or event loop, a wrong clock and a certificate near its end are warnings: the exit code stays 0.
    """
    found = credentials.find(rules=True)
    fetch = partial(fetch_status, credentials.address_of(found), found.operator_key or found.api_key)
    cluster = fetch()
    troubles = [*_troubles(cluster), *_behind(cluster, fetch)]
    warnings = list(_warnings(cluster))
    if as_json:
        print_json({**msgspec.to_builtins(cluster), "troubles": troubles, "warnings": warnings})
    else:
        _print(cluster)
        for warning in warnings:
            note(f"warning: {warning}")
        for trouble in troubles:
            note(trouble)
    return Exit.NO if troubles else Exit.OK


def _troubles(cluster: ClusterStatus) -> list[str]:
    down = [f"node {node.node}{_at(node)} does not answer" for node in cluster.nodes if not node.up]
    groups = {group.group for node in cluster.nodes for group in node.groups}
    groups.update(map(int, cluster.router.leaders))  # also those of which no replica answers
    headless = sorted(groups - cluster.leaders().keys())
    lost = [
        f"node {member} has lost entries of group {group} that it had acknowledged: replace its disk"
        for (group, _), replica in _replicas(cluster).items()
        for member in replica.members_diverged
    ]
    return [*down, *(f"group {group} has no leader that serves" for group in headless), *cluster.diverged(), *lost]


def _warnings(cluster: ClusterStatus) -> Iterator[str]:
    up = {node.node for node in cluster.nodes if node.up}
    for node in cluster.nodes:
        for member in sorted(up & {member for group in node.groups for member in group.members_away}):
            yield f"node {node.node} is not connected with node {member}"
        if node.sync_ms and node.sync_ms[1] > SLOW_SYNC_MS:
            yield f"node {node.node} has a slow disk: syncs take {node.sync_ms[1]:.0f} ms (p99)"
        if node.clock_ahead_s and abs(node.clock_ahead_s) > CLOCK_WRONG_S:
            yield f"node {node.node} has a wrong clock: {node.clock_ahead_s:+.1f} s from most nodes"
        yield from _server_warnings(f"node {node.node}", node)
    yield from _server_warnings("the router", cluster.router)


def _server_warnings(name: str, server: NodeStatus | RouterStatus) -> Iterator[str]:
    if server.loop_late_ms and server.loop_late_ms[1] > SLOW_LOOP_MS:
        yield f"{name} has a slow event loop: it runs {server.loop_late_ms[1]:.0f} ms late (p99)"
    for file, end in server.certificates.items():
        left_s = end - time.time()
        if left_s < CERTIFICATE_DAYS * 86400:
            yield f"{name} has a certificate that {'ends' if left_s > 0 else 'ended'} on {_day(end)}: replace {file}"


def _behind(cluster: ClusterStatus, fetch: Callable[[], ClusterStatus]) -> list[str]:
    """Replicas that do not apply in ``CATCH_UP_S`` what was committed. For a moment any may be behind."""
    deadline = time.monotonic() + CATCH_UP_S
    replicas = _replicas(cluster)
    goals: dict[int, int] = {}
    for (group, _), replica in replicas.items():
        goals[group] = max(goals.get(group, 0), replica.commit)
    applied = {at: replica.applied for at, replica in replicas.items()}
    late = [at for at in sorted(applied) if applied[at] < goals[at[0]]]
    now = applied
    while late and time.monotonic() < deadline:
        time.sleep(LOOK_AGAIN_S)
        now = {at: replica.applied for at, replica in _replicas(fetch()).items()}
        late = [at for at in late if at in now and now[at] < goals[at[0]]]
    return [
        f"node {node} {'is stuck' if now[group, node] == applied[group, node] else 'lags'} in group {group}: it has "
        f"applied {now[group, node]} of {goals[group]} entries"
        for group, node in late
    ]


def _replicas(cluster: ClusterStatus) -> dict[tuple[int, int], GroupStatus]:
    return {(group.group, node.node): group for node in cluster.nodes for group in node.groups}


def _at(node: NodeStatus) -> str:
    return f" at {node.address}" if node.address else ""


def _print(cluster: ClusterStatus) -> None:
    # Piped output is for programs that read lines: never folded to the width of a terminal that is not there.
    console = Console() if sys.stdout.isatty() else Console(width=200)
    pid = f" (pid {cluster.router.pid})" if cluster.whole else ""
    console.print(f"router {cluster.router.address}{pid}", highlight=False)
    rows = [(group, node) for node in cluster.nodes for group in node.groups]
    rows.sort(key=lambda row: (row[0].group, row[1].node))
    console.print(_table(COLUMNS, (_row(group, node, whole=cluster.whole) for group, node in rows)))
    if cluster.whole:
        console.print("", _table(TIMING_COLUMNS, _timing_rows(cluster)))
        console.print("", _table(SERVER_COLUMNS, _server_rows(cluster)))
        console.print("\nTimes are p50 / p99 of the latest measurements.", highlight=False)


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, justify="left" if column in ("role", "digest", "server") else "right", no_wrap=True)
    for row in rows:
        table.add_row(*row)
    return table


def _timing_rows(cluster: ClusterStatus) -> Iterator[tuple[str, ...]]:
    replicas, leaders = _replicas(cluster), cluster.leaders()
    for group in sorted({group for group, _ in replicas}):
        # Each node counts from its own start.
        changes = [one.leader_changes for one in replicas.values() if one.group == group]
        most = max((count for count in changes if count is not None), default="-")
        leader = replicas.get((group, leaders.get(group, 0)))
        times = (leader.commit_ms, leader.apply_ms) if leader else (None, None)
        yield _group_name(group), str(leaders.get(group, "-")), str(most), *map(_times, times)


def _server_rows(cluster: ClusterStatus) -> Iterator[tuple[str, ...]]:
    for node in cluster.nodes:
        ahead = "-" if node.clock_ahead_s is None else f"{node.clock_ahead_s:+z.2f}"
        yield f"node {node.node}", _times(node.sync_ms), _times(node.loop_late_ms), ahead, _first_end(node)
    yield "router", "-", _times(cluster.router.loop_late_ms), "-", _first_end(cluster.router)


def _times(percentiles: Percentiles) -> str:
    return "{:.2f} / {:.2f}".format(*percentiles) if percentiles else "-"


def _first_end(server: NodeStatus | RouterStatus) -> str:
    return _day(min(server.certificates.values())) if server.certificates else "-"


def _day(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(unix_s))


def _group_name(group: int) -> str:
    return "meta" if group == META_GROUP else str(group)


def _row(group: GroupStatus, node: NodeStatus, *, whole: bool) -> tuple[str, ...]:
    def told(value: object) -> str:
        return str(value) if whole else "-"

    role = group.role if group.role != "leader" or group.ready else "leader, not ready"
    return (
        _group_name(group.group),
        str(node.node),
        told(node.pid),
        role,
        str(group.leader or "-"),
        str(group.term),
        told(group.epoch),
        told(group.commit),
        told(group.applied),
        told(group.slots),
        told(group.held),
        told(group.waiters),
        told(f"{group.digest[:8]}@{group.digest_index}"),
    )
