"""Tests how ``holdfast status`` reports unhealthy replicas and servers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from holdfast.cluster import ClusterStatus, GroupStatus, NodeStatus
from holdfast.cluster.status import RouterStatus
from holdfast_cli.commands import status
from holdfast_cli.program import run_program
from holdfast_common.protocol.status import MemoryStatus
from holdfast_router.status import redact_for_tenants
from tests.support.large_status import large_status


def cluster(applied: int) -> ClusterStatus:
    leader = GroupStatus(1, "leader", 1, 1, ready=True, commit=9, applied=9)
    follower = GroupStatus(1, "follower", 1, 1, ready=False, commit=applied, applied=applied, digest_index=1)
    nodes = [NodeStatus(1, up=True, groups=[leader]), NodeStatus(2, up=True, groups=[follower])]
    return ClusterStatus(RouterStatus("a:1"), nodes, whole=True)


@pytest.mark.parametrize(
    ("applied", "code", "told"),
    [
        ([9], 0, ""),
        ([5, 7, 9], 0, ""),
        ([5, 7], 1, "node 2 lags in group 1: it has applied 7 of 9 entries"),
        ([5], 1, "node 2 is stuck in group 1: it has applied 5 of 9 entries"),
    ],
)
def test_replica_that_does_not_catch_up_is_reported(
    applied: list[int], code: int, told: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def answers() -> Iterator[ClusterStatus]:
        yield from map(cluster, applied)
        while True:
            yield cluster(applied[-1])

    given, slept_s = answers(), []
    monkeypatch.setattr(status, "time", SimpleNamespace(monotonic=lambda: sum(slept_s), sleep=slept_s.append))
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", f"hf_{'a' * 12}_{'b' * 43}")
    monkeypatch.setattr(status, "fetch_status", lambda *_: next(given))
    monkeypatch.setattr(status, "CATCH_UP_S", 0.1)
    monkeypatch.setattr(status, "LOOK_AGAIN_S", 0.01)
    assert run_program(["status"]) == code
    assert told in capfd.readouterr().err


def told_of(
    given: ClusterStatus, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> tuple[int, str]:
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", f"hf_{'a' * 12}_{'b' * 43}")
    monkeypatch.setattr(status, "fetch_status", lambda *_: given)
    monkeypatch.setattr(status, "CATCH_UP_S", 0)
    return run_program(["status"]), capfd.readouterr().err


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"checkpoints": [(16, "a")]}, ""),
        ({"checkpoints": [(32, "b")]}, ""),
        ({"checkpoints": [(16, "b")]}, "group 1: nodes 1 and 2 differ at index 16"),
        ({"members_diverged": [1]}, "node 1 has lost entries of group 1"),
        ({"applied": 5}, "node 2 is stuck in group 1"),
    ],
)
@pytest.mark.parametrize("led", [True, False])
def test_replicas_are_compared_with_or_without_a_leader(
    changes: dict[str, object], told: str, led: bool, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    first, second = (node.groups for node in given.nodes)
    first[0] = replace(first[0], ready=led, checkpoints=[(16, "a")])
    second[0] = replace(second[0], **changes)
    code, said = told_of(given, monkeypatch, capfd)
    assert code == (0 if led and not told else 1)
    assert told in said


@pytest.mark.parametrize(
    ("field", "limit", "beyond", "told"),
    [
        ("sync_ms", (1, 100), (1, 101), "slow disk"),
        ("loop_late_ms", (1, 250), (1, 251), "slow event loop"),
        ("clock_ahead_s", -1, -1.1, "wrong clock: -1.1 s"),
        ("certificates", {}, {"a": 0}, "certificate that expired on 1970-01-01"),
    ],
)
def test_warnings_do_not_change_exit_code(
    field: str,
    limit: object,
    beyond: object,
    told: str,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    given = cluster(9)
    setattr(given.nodes[1], field, limit)
    assert told_of(given, monkeypatch, capfd) == (0, "")
    setattr(given.nodes[1], field, beyond)
    code, said = told_of(given, monkeypatch, capfd)
    assert code == 0
    assert f"warning: node 2 has a {told}" in said


def test_certificate_is_a_warning_once_its_server_reports_it_as_expiring(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.nodes[1].certificates = {"a": time.time() + 86400}
    assert told_of(given, monkeypatch, capfd) == (0, "")
    given.nodes[1].certificates_expiring = ["a"]
    assert "warning: node 2 has a certificate that expires" in told_of(given, monkeypatch, capfd)[1]


def test_leader_that_is_short_of_cpu_is_a_warning(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    leader, follower = given.nodes[:2]
    leader.cpu_cores, follower.cpu_cores = 0.8, 1.0
    assert told_of(given, monkeypatch, capfd) == (0, "")
    leader.cpu_cores = 0.87
    code, said = told_of(given, monkeypatch, capfd)
    assert code == 0
    assert "warning: node 1 leads groups of pool default and is short of CPU: it has used 87 % of a core" in said
    assert "so add groups or a pool" in said  # Its only replica cannot be divided among further nodes.
    leader.groups.append(replace(leader.groups[0], group=2))
    assert "so add nodes" in told_of(given, monkeypatch, capfd)[1]


def test_router_that_is_short_of_cpu_is_a_warning(monkeypatch, capfd):
    routers = [RouterStatus("a:1", name="a:1", cpu_cores=0.8), RouterStatus("b:1", name="b:1")]
    given = replace(cluster(9), router=routers[0], routers=routers)
    assert told_of(given, monkeypatch, capfd) == (0, "")
    routers[0].cpu_cores, routers[1].cpu_cores = 0.81, 0.97
    code, said = told_of(given, monkeypatch, capfd)
    assert (code, said.count("so add routers")) == (0, 2)
    assert "warning: router b:1 is short of CPU: it has used 97 % of a core for 5 minutes" in said
    assert "cpu" not in str(redact_for_tenants(msgspec.to_builtins(given)))


@pytest.mark.parametrize("options", [[], ["--details"]])
def test_only_a_terminal_gets_the_column_of_cpu_use(options, monkeypatch, capfd):
    given = large_status()
    given.nodes[0].recent_cpu_cores = 0.42
    given.routers[-1].recent_cpu_cores, given.routers[-1].cpu_cores = 0.7, 0.65
    told_of(given, monkeypatch, capfd)
    run_program(["status", *options])
    assert "CPU" not in capfd.readouterr().out
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    run_program(["status", *options])
    lines = capfd.readouterr().out.splitlines()
    assert [line.startswith(("node 1 ", "10.0.0.1 ")) for line in lines if line.endswith("42% / -")] == [True]
    assert ["db3" in line for line in lines if line.endswith("70% / 65%")] == [True]


def test_slow_majority_of_disks_warns_against_restarts(monkeypatch, capfd):
    given = cluster(9)
    given.nodes[0].groups[0].voters = [1, 2, 3]
    for node, warns in zip(given.nodes, (False, True), strict=True):
        node.sync_ms = (1, 101)
        code, said = told_of(given, monkeypatch, capfd)
        assert (code, "restart no node" in said) == (0, warns)


LARGEST = {"shop": 300 << 20, "mail": 3 << 19, "blog": 1 << 20}
SHORTAGE = (
    "warning: node 2 is short of memory, with room for 40 MiB; "
    "largest tenants: shop (about 300.0 MiB), mail (about 1.5 MiB), blog (about 1.0 MiB)"
)


@pytest.mark.parametrize(
    ("paused", "ending"),
    [(0, ""), (1, "; paused: shop"), (3, "; paused: shop, mail, blog"), (5, "; paused: shop, mail, blog and 2 more")],
)
def test_shortage_of_memory_is_a_warning_that_names_the_largest_tenants(
    paused: int, ending: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.nodes[1].memory = MemoryStatus(900 << 20, 50 << 20)
    assert told_of(given, monkeypatch, capfd) == (0, "")
    given.nodes[1].memory = MemoryStatus(40 << 20, 50 << 20, LARGEST, paused)
    code, said = told_of(given, monkeypatch, capfd)
    assert code == 0
    assert said.endswith(f"{SHORTAGE}{ending}\n")


@pytest.mark.parametrize(("count", "messages"), [(1, "1 message"), (2, "2 messages")])
def test_violation_of_the_protocol_is_a_warning(
    count: int, messages: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.nodes[1].groups[0].protocol_violations = count
    code, said = told_of(given, monkeypatch, capfd)
    assert code == 0
    assert f"warning: node 2 has dropped {messages} of group 1 that violated Raft's protocol" in said


def test_tenant_sees_neither_the_largest_tenants_nor_violations(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.nodes[1].memory = MemoryStatus(40 << 20, 50 << 20, LARGEST, 1)
    given.nodes[1].groups[0].protocol_violations = 1
    seen = redact_for_tenants(msgspec.to_builtins(given))
    assert "shop" not in str(seen)
    assert "warning" not in told_of(msgspec.convert(seen, ClusterStatus), monkeypatch, capfd)[1]


def test_group_without_responding_replica_is_reported(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.router.leaders = {"1": 1, "2": 0}
    assert told_of(given, monkeypatch, capfd) == (1, "holdfast: group 2 has no ready leader\n")


def test_leader_that_is_being_moved_is_no_problem(monkeypatch, capfd):
    moving = cluster(9)
    moving.nodes[0].groups[0].ready = False
    assert told_of(moving, monkeypatch, capfd)[0] == 1
    responses = iter([moving, cluster(9)])
    monkeypatch.setattr(status, "fetch_status", lambda *_: next(responses))
    assert run_program(["status"]) == 0


def test_slow_node_is_a_warning_and_details_show_what_the_controller_waits_for(monkeypatch, capfd):
    given = cluster(9)
    given.nodes[0].slow = "its syncs take 200 ms"
    given.nodes[1].controls, given.nodes[1].waiting = True, ["group 1 should leave the slow node 1"]
    warning = "holdfast: warning: node 1 is slow and should lead no group: its syncs take 200 ms\n"
    assert told_of(given, monkeypatch, capfd) == (0, warning)
    run_program(["status", "--details"])
    assert capfd.readouterr().out.splitlines()[-2:] == [
        "The controller runs on node 2. Leaders: 1 on node 1, 0 on node 2.",
        "Waiting: group 1 should leave the slow node 1.",
    ]


def test_piped_output_omits_details_unless_they_are_requested(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    told_of(cluster(9), monkeypatch, capfd)
    run_program(["status"])
    assert [line.split()[0] for line in capfd.readouterr().out.splitlines()] == ["router", "group", "1", "1"]
    run_program(["status", "--details"])
    assert "leader changes" in capfd.readouterr().out


def test_closed_group_of_a_restored_cluster_is_a_warning(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = cluster(9)
    given.nodes[0].groups[0].closed_ms = 41_200
    code, told = told_of(given, monkeypatch, capfd)
    assert code == 0
    assert "group 1 was restored, and grants nothing for another 42 s" in told


@pytest.mark.parametrize("own_voters", [[], [1], [1, 2]])
def test_new_or_removed_replica_is_shown_as_a_non_voter_and_is_no_trouble(own_voters, monkeypatch, capfd):
    given = cluster(0)
    leader, other = (node.groups[0] for node in given.nodes)
    leader.voters, other.voters = [1], own_voters
    if not own_voters:
        other.has_state, other.digest_index, other.digest = False, 0, "empty"
    assert told_of(given, monkeypatch, capfd) == (0, "")
    run_program(["status"])
    assert "non-voter" in capfd.readouterr().out.splitlines()[-1]


def test_zone_with_a_majority_is_a_warning(monkeypatch, capfd):
    given = replace(cluster(9), zone_warnings=["zone a has most voters of group 1"])
    assert told_of(given, monkeypatch, capfd) == (0, "holdfast: warning: zone a has most voters of group 1\n")


def test_routers_on_all_interfaces_are_shown_by_name(monkeypatch, capfd):
    routers = [RouterStatus("[::]:8420", 1, name="a:8420"), RouterStatus("0.0.0.0:8420", 2, name="b:8420")]
    told_of(replace(cluster(9), router=routers[0], routers=routers), monkeypatch, capfd)
    run_program(["status"])
    assert capfd.readouterr().out.splitlines()[0] == "router a:8420 (pid 1); other routers: b:8420 (pid 2)"


def test_tenant_gets_a_verdict_and_in_a_terminal_one_row_for_each_group(monkeypatch, capfd):
    verdict = "holdfast: the cluster is healthy: 2 nodes up, and every group has a leader\n"
    assert told_of(replace(cluster(9), whole=False), monkeypatch, capfd) == (0, verdict)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    run_program(["status"])
    assert [line.split() for line in capfd.readouterr().out.splitlines()[1:]] == [["1", "1", "1,2"]]


@pytest.mark.parametrize(
    ("since_ms", "suffix"), [(0, ""), (1000, ": it has been down at least since 1970-01-01T00:00:01Z")]
)
def test_down_node_is_reported_with_the_time_if_the_router_knows_it(since_ms, suffix, monkeypatch, capfd):
    given = cluster(9)
    given.nodes.append(NodeStatus(3, up=False, down_since_ms=since_ms))
    assert told_of(given, monkeypatch, capfd) == (1, f"holdfast: node 3 does not respond{suffix}\n")


def test_large_cluster_is_summarized_by_machine_only_in_a_terminal(monkeypatch, capfd):
    def lines(*options):
        run_program(["status", *options])
        return [" ".join(line.split()) for line in capfd.readouterr().out.splitlines()]

    assert told_of(large_status(down=6), monkeypatch, capfd)[0] == 1
    replicas = 41 * 3 - 4
    assert len(lines()) == 2 + replicas

    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")
    summary = lines()
    assert len(summary) < 60
    assert {
        "1 5 4, (6) 2 102 25000 12 1.25 / 14.50",
        "10.0.0.1 13 of 13 14 0.50 / 37.00 0.20 / 3.00 -",
        "10.0.0.3 12 of 13 12 0.50 / 39.00 0.20 / 3.00 -",
        "db3:8420 2 of 2 200 - -",
    } <= set(summary)
    assert len(lines("--details")) > replicas


def test_slow_disk_of_several_nodes_of_a_machine_takes_one_line(monkeypatch, capfd):
    given = cluster(9)
    syncs = [("a:1", 150), ("b:1", 120), ("a:2", 300), ("a:3", 5), ("b:2", 5)]
    nodes = [
        replace(given.nodes[0], node=number, address=address, sync_ms=(1, p99))
        for number, (address, p99) in enumerate(syncs, start=1)
    ]
    _, said = told_of(replace(given, nodes=nodes), monkeypatch, capfd)
    assert [line.partition("warning: ")[2] for line in said.splitlines() if "slow disk" in line] == [
        "machine a with nodes 1 and 3 has a slow disk: syncs take 300 ms (p99)",
        "node 2 has a slow disk: syncs take 120 ms (p99)",
    ]


@pytest.mark.parametrize("terminal", ["xterm", "dumb"])
@pytest.mark.parametrize("width", [30, 80])
@pytest.mark.parametrize(("nodes", "options"), [(6, []), (6, ["--details"]), (None, [])])
def test_narrow_terminal_cuts_no_number(nodes, options, width, terminal, monkeypatch, capfd):
    given = large_status()
    told_of(replace(given, nodes=given.nodes[:nodes]), monkeypatch, capfd)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", terminal)
    run_program(["status", *options])
    shown = capfd.readouterr().out
    rows = [line for line in shown.splitlines() if " 25000 " in line]
    assert "…" not in shown
    assert {(len(row) > 80, "@" in row) for row in rows} == {(bool(options), bool(options))}
