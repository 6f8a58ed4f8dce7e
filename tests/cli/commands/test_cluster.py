"""Tests the output, prompts and exit codes of the commands that change a cluster, against a scripted router."""

import io
import json

import pytest
from msgspec.structs import replace

from holdfast import admin
from holdfast.errors import Conflict, OutcomeUnknown, Unavailable
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.cluster import (
    ClusterInfo,
    CreateJoinToken,
    GroupInfo,
    JoinTokenInfo,
    JoinTokenMade,
    NodeInfo,
    PoolInfo,
    SetCluster,
    ShowCluster,
    Waiting,
    WantedInfo,
)
from holdfast_common.protocol.admin.requests import Done
from holdfast_common.protocol.changes import RemoveNode, RevokeJoinToken
from tests.support.tenants import TENANT_KEY

NODES = [NodeInfo(number, f"10.0.0.{number}:7001", "", "active", number != 3, False, 2, 1) for number in (1, 2, 3)]
GROUPS = [GroupInfo(0, 1, [1, 2, 3], [], 0, 0, stragglers=0), GroupInfo(1, 2, [1, 2, 3], [], 4096, 4096, stragglers=7)]
SETTLED = ClusterInfo("c1", 5, True, WantedInfo(1, 3, ""), NODES, GROUPS, [], [], [])
GROWING = replace(
    SETTLED,
    settled=False,
    groups=[GROUPS[0], replace(GROUPS[1], voters=[1, 2], learners=[3])],
    waiting=[Waiting(1, "node_down", "group 1 needs node 3")],
)


class Router:
    """Gives its responses in order, and then repeats the last one."""

    def __init__(self):
        self.responses = [SETTLED]
        self.requests = []

    async def respond(self, request, kind):
        self.requests.append(request)
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if isinstance(response, BaseException):
            raise response
        return response


@pytest.fixture
def router(monkeypatch):
    async def connected(self):
        pass

    router = Router()
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", TENANT_KEY)
    monkeypatch.setattr(admin.Admin, "open", connected)
    monkeypatch.setattr(admin.Admin, "_request", router.respond)
    monkeypatch.setattr(admin, "POLL_S", 0)
    return router


def type_in_terminal(monkeypatch, text):
    stdin = io.StringIO(text)
    stdin.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", stdin)


def test_show_prints_nodes_groups_and_obstacles(router, capfd):
    router.responses = [replace(GROWING, join_tokens=[JoinTokenInfo("ab12", None)], warnings=["a \x1b[31m warning"])]
    assert run_program(["cluster", "show"]) == 0
    out, err = capfd.readouterr()
    lines = [" ".join(line.split()) for line in out.splitlines()]
    assert lines[0] == "cluster c1 is not settled yet: 3 nodes, 1 lock group with 3 replicas, level 5"
    assert {"3 10.0.0.3:7001 - active down 2 1", "meta 1 1,2,3 - - -", "1 2 1,2 3 4096 7", "ab12 never"} <= set(lines)
    assert lines[-1] == "group 1 needs node 3"
    assert err == "holdfast: warning: a \ufffd[31m warning\n"


def test_json_has_the_documented_fields(router, capfd):
    router.responses = [GROWING]
    assert run_program(["cluster", "show", "--json"]) == 0
    shown = json.loads(capfd.readouterr().out)
    assert " ".join(shown) == "cluster level settled wanted nodes groups waiting join_tokens warnings"
    assert " ".join(shown["wanted"]) == "groups replicas leader_zone"
    assert " ".join(shown["nodes"][0]) == "node address zone state up slow replicas leads"
    assert " ".join(shown["groups"][0]) == "group leader voters learners slots wanted_slots stragglers"
    assert " ".join(shown["waiting"][0]) == "group reason detail"


def test_set_shows_each_step_once_and_outlasts_a_failing_router(router, capfd):
    router.responses = [GROWING, GROWING, OutcomeUnknown("lost"), Unavailable("down"), GROWING, SETTLED]
    assert run_program(["cluster", "set", "--replicas", "3", "--yes", "--json"]) == 0
    out, err = capfd.readouterr()
    assert json.loads(out)["settled"]
    assert err.splitlines() == [
        "holdfast: group 1 needs node 3",
        "holdfast: group 1 now has the voters 1,2,3",
    ]
    assert router.requests == [SetCluster(3), *[ShowCluster()] * 5]


def test_wait_warns_of_a_node_that_is_down_in_a_settled_cluster(router, capfd):
    assert run_program(["cluster", "wait"]) == 0
    out, err = capfd.readouterr()
    assert out.startswith("cluster c1 is settled")
    assert err == "holdfast: warning: node 3 at 10.0.0.3:7001 does not respond\n"


def test_no_wait_returns_once_the_change_is_recorded(router):
    router.responses = [GROWING]
    assert run_program(["cluster", "set", "--replicas", "3", "--yes", "--no-wait"]) == 0
    assert router.requests == [SetCluster(3)]


@pytest.mark.parametrize(
    ("response", "code", "message"),
    [
        (GROWING, 75, "group 1 needs node 3; the cluster continues by itself"),
        (
            replace(GROWING, waiting=[*[Waiting(1, "catching_up", "busy")] * 4, *GROWING.waiting]),
            75,
            "3; busy; busy; '",
        ),
        (Unavailable("no router responded"), 69, "no router responded"),
        (KeyboardInterrupt(), 130, "follow it with 'holdfast cluster wait'"),
    ],
)
def test_wait_that_ends_early_says_why(router, capfd, response, code, message):
    router.responses = [response]
    assert run_program(["cluster", "wait", "--timeout", "0"]) == code
    assert message in capfd.readouterr().err


def test_refused_change_exits_with_1(router, capfd):
    router.responses = [Conflict("add 2 nodes first")]
    assert run_program(["cluster", "set", "--replicas", "5", "--yes"]) == 1
    assert "add 2 nodes first" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--yes"], "nothing to change"),
        (["--replicas", "2", "--yes"], "must be 1, 3 or 5, got '2'"),
        (["--replicas", "many", "--yes"], "must be 1, 3 or 5, got 'many'"),
        (["--groups", "0", "--yes"], "must be an integer from 1 to 4096, got '0'"),
        (["--groups", "1.5", "--yes"], "must be an integer from 1 to 4096, got '1.5'"),
        (["--replicas", "3", "--yes", "--timeout", "soon"], "not a duration"),
        (["--leader-zone", "eu/a/1", "--yes"], "--leader-zone must be NAME or REGION/NAME"),
        (["--groups", "0", "--yes"], "--groups"),
        (["--groups", "4097", "--yes"], "--groups"),
        (["--pause", "4001ms", "--yes"], "pause must be"),
        (["--pool", "eu", "--yes"], "--pool must be combined with --groups or --leader-zone"),
        (["--pool", "eu", "--groups", "2", "--replicas", "3", "--yes"], "--replicas applies to all pools"),
        (["--pool", "EU", "--groups", "2", "--yes"], "did you mean 'eu'?"),
        (["--pool", "", "--groups", "2", "--yes"], "a pool's name must consist of"),
        (["--new-tenant-pool", "x" * 64, "--yes"], "at most 63 characters, got 64"),
        (["--replicas", "3"], "confirm with --yes"),
    ],
)
def test_bad_usage_sends_no_request(router, capfd, arguments, message):
    assert run_program(["cluster", "set", *arguments]) == 64
    assert message in capfd.readouterr().err
    assert not router.requests


@pytest.mark.parametrize(("typed", "is_changed"), [("y\n", True), ("\n", False)])
def test_change_is_made_only_if_the_user_confirms_it(router, monkeypatch, capfd, typed, is_changed):
    type_in_terminal(monkeypatch, typed)
    assert (run_program(["cluster", "set", "--replicas", "1"]) == 0) == is_changed
    assert "1 replica instead of 3.\nA group then stops when its node is down" in capfd.readouterr().err
    assert (SetCluster(1) in router.requests) == is_changed


@pytest.mark.parametrize(("options", "question"), [([], "will leave"), (["--cancel"], "will stay")])
def test_node_remove_names_the_node_before_it_asks(router, monkeypatch, capfd, options, question):
    type_in_terminal(monkeypatch, "y\n")
    router.responses = [SETTLED, GROWING, SETTLED if options else replace(SETTLED, nodes=NODES[:2])]
    assert run_program(["node", "remove", "3", *options]) == 0
    err = capfd.readouterr().err
    assert f"Node 3 at 10.0.0.3:7001, which is down, {question}" in err
    assert ("erase its disk" in err) == (not options)
    assert RemoveNode(3, cancel=bool(options)) in router.requests


@pytest.mark.parametrize(("state", "code"), [(GROWING, 75), (SETTLED, 1)])
def test_unfinished_or_cancelled_removal_is_not_reported_as_done(router, capfd, state, code):
    router.responses = [state]
    assert run_program(["node", "remove", "3", "--yes", "--timeout", "0"]) == code
    assert "has left" not in capfd.readouterr().err


def on_machines(*hosts, down=""):
    """Return a settled cluster with a node on each of the hosts 10.0.0.N. Those on host 4 have no replica."""
    nodes = [
        NodeInfo(node, f"10.0.0.{host}:{7000 + node}", "", "active", host != down, False, int(host != 4), 0)
        for node, host in enumerate(hosts, start=1)
    ]
    return replace(SETTLED, nodes=nodes)


@pytest.mark.parametrize("targets", [["10.0.0.3"], ["3", "4"], ["4", "10.0.0.3"]])
def test_node_remove_asks_once_for_a_whole_machine(router, monkeypatch, capfd, targets):
    type_in_terminal(monkeypatch, "y\n")
    before = on_machines(1, 2, 3, 3, 4)
    router.responses = [*[before] * 4, replace(before, nodes=[each for each in before.nodes if each.node in (1, 2, 5)])]
    assert run_program(["node", "remove", *targets]) == 0
    assert {each.node for each in router.requests if isinstance(each, RemoveNode)} == {3, 4}
    assert "nodes 3 and 4 have left" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("targets", "code", "message"),
    [
        (["10.0.0.3"], 1, "fewer machines (2) than replicas (3)"),
        (["1", "2", "3", "4"], 1, "fewer nodes (1) than replicas (3)"),
        (["1", "10.0.0.9"], 64, "must be a node's number or host"),
        (["0"], 64, "got '0'"),
    ],
)
def test_refused_removal_of_several_nodes_removes_none(router, capfd, targets, code, message):
    router.responses = [on_machines(1, 1, 2, 3, 3)]
    assert run_program(["node", "remove", *targets, "--yes"]) == code
    assert message in capfd.readouterr().err
    assert not any(isinstance(each, RemoveNode) for each in router.requests)


def test_one_number_removes_the_last_node_of_a_needed_machine_with_a_warning(router, capfd):
    router.responses = [on_machines(1, 1, 2, 3)]
    assert run_program(["node", "remove", "4", "--yes", "--no-wait"]) == 0
    assert "warning: without node 4, the cluster has fewer machines (2)" in capfd.readouterr().err
    assert router.requests == [RemoveNode(4, cancel=False)]


def test_dead_machine_takes_one_line_and_its_idle_replacement_is_named(router, capfd):
    router.responses = [on_machines(1, 2, 3, 3, 4, down=3)]
    assert run_program(["cluster", "show"]) == run_program(["cluster", "wait"]) == 0
    out, err = capfd.readouterr()
    assert "has nodes 3,4 down and node 5 without replicas, but its shape is settled" in out
    assert err.count("does not respond") == err.count("machine 10.0.0.3 with nodes 3 and 4 does not respond") == 1


@pytest.mark.parametrize(("options", "ttl_ms"), [([], 3_600_000), (["--ttl", "1s"], 1000), (["--ttl", "Never"], None)])
def test_node_token_prints_only_the_token_on_standard_output(router, capfd, options, ttl_ms):
    router.responses = [JoinTokenMade("ab12", "hfj_whole", ttl_ms)]
    assert run_program(["node", "token", *options]) == 0
    assert (capfd.readouterr().out, router.requests) == ("hfj_whole\n", [CreateJoinToken(ttl_ms)])
    assert run_program(["node", "token", "--json", *options]) == 0
    assert json.loads(capfd.readouterr().out) == {"id": "ab12", "token": "hfj_whole", "expires_ms": ttl_ms}


def test_node_token_revokes_and_rejects_bad_options(router):
    for options in (["--ttl", "0"], ["--ttl", "2y"], ["--ttl", "400d"], ["--ttl", "1h", "--revoke", "ab12"]):
        assert run_program(["node", "token", *options]) == 64
    router.responses = [Done("ab12")]
    assert run_program(["node", "token", "--revoke", "ab12"]) == 0
    assert router.requests == [RevokeJoinToken("ab12")]


@pytest.mark.parametrize(("zone", "question"), [("eu/a", "will move to eu/a"), ("", "will spread over all zones")])
def test_leader_zone_is_set_or_cleared(router, monkeypatch, capfd, zone, question):
    type_in_terminal(monkeypatch, "y\n")
    assert run_program(["cluster", "set", "--leader-zone", zone]) == 0
    assert question in capfd.readouterr().err
    assert SetCluster(leader_zone=zone) in router.requests


def test_more_groups_are_confirmed_as_lasting_and_the_moves_are_counted_down(router, monkeypatch, capfd):
    def moved(slots):
        groups = [GROUPS[0], replace(GROUPS[1], slots=4096 - slots, wanted_slots=2048)]
        waiting = [Waiting(1, "catching_up", "some left to move"), Waiting(1, "pinned", "group 1 is pinned")]
        return replace(SETTLED, settled=False, groups=groups, waiting=waiting)

    type_in_terminal(monkeypatch, "y\n")
    monkeypatch.setattr("holdfast_cli.commands.cluster.UPDATE_S", 3600)
    router.responses = [SETTLED, moved(0), moved(32), moved(64), SETTLED]
    assert run_program(["cluster", "set", "--groups", "2", "--pause", "4s"]) == 0
    assert SetCluster(groups=2, pause_ms=4000) in router.requests
    err = capfd.readouterr().err
    assert "This adds 1 group, which can later be drained but not deleted" in err
    assert (err.count("left to move"), "2016 slots left to move" in err) == (1, True)
    assert "group 1 is pinned" in err


@pytest.mark.parametrize(
    ("level", "message"), [(10, "keeps its whole slot from moving"), (11, "0.12.0 cannot connect after this change")]
)
def test_change_of_groups_is_announced_and_refuses_old_clients_only_with_its_own_option(router, capfd, level, message):
    router.responses = [replace(SETTLED, level=level)]
    assert run_program(["cluster", "set", "--groups", "4", "--yes"]) == 0
    err = capfd.readouterr().err
    assert "3072 slots must move" in err
    assert message in err
    assert run_program(["cluster", "set", "--groups", "4", "--yes", "--refuse-old-clients"]) == 0
    assert run_program(["cluster", "set", "--replicas", "3", "--yes", "--refuse-old-clients"]) == 64
    assert [each.refuse_old_clients for each in router.requests if isinstance(each, SetCluster)] == [False, True]


@pytest.mark.parametrize(
    ("left", "waiting", "code"), [(1, [], 0), (2, [], 75), (1, [Waiting(2, "pinned", "group 2 is pinned")], 75)]
)
def test_drain_is_complete_at_one_slot_unless_the_controller_waits_for_it(router, left, waiting, code):
    groups = [GROUPS[0], replace(GROUPS[1], slots=4096 - left), GroupInfo(2, 1, [1, 2, 3], [], left, 0)]
    unrelated = Waiting(0, "node_down", "node 5 is joining, but does not respond")
    router.responses = [replace(SETTLED, settled=False, groups=groups, waiting=[unrelated, *waiting])]
    assert run_program(["cluster", "set", "--groups", "1", "--yes", "--timeout", "0"]) == code


def with_second_pool(*waiting, ready=True):
    """Return a cluster whose pool ``eu`` is as wanted, apart from ``waiting``, while ``default`` moves slots."""
    groups = [
        GROUPS[0],
        GroupInfo(1, 1, [1, 2, 3], [], 4000, 2048, "default"),
        GroupInfo(2, 1, [1, 2, 3], [], 96, 2048, "default"),
        GroupInfo(3, 1, [1, 2, 3], [], 4096, 4096, "eu"),
    ]
    pools = [
        PoolInfo("default", [1, 2], 2, "", 1, True, False, True),
        PoolInfo("eu", [3], 1, "", 0, ready, True, False),
    ]
    moving = Waiting(1, "catching_up", "group 1 moves", "default")
    return replace(SETTLED, settled=False, nodes=NODES[:2], groups=groups, waiting=[moving, *waiting], pools=pools)


COPYING = with_second_pool(Waiting(3, "catching_up", "group 3 is being copied", "eu"))
DEAD_NEWCOMER = with_second_pool(Waiting(0, "node_down", "node 5 is joining, but does not respond"))


@pytest.mark.parametrize(
    ("line", "state", "code"),
    [
        ("cluster wait", with_second_pool(), 75),
        ("cluster set --groups 2 --yes", with_second_pool(), 75),
        ("cluster set --groups 1 --pool eu --yes", DEAD_NEWCOMER, 0),
        ("cluster set --groups 2 --pool eu --yes", with_second_pool(), 75),
        ("cluster set --groups 1 --pool eu --yes", COPYING, 75),
        ("cluster set --replicas 3 --yes", DEAD_NEWCOMER, 0),
        ("cluster set --replicas 1 --yes", with_second_pool(), 75),
        ("cluster set --leader-zone eu --yes", COPYING, 0),
        ("cluster set --pause 1s --new-tenant-pool eu --yes", COPYING, 0),
        ("node remove 3 --yes", DEAD_NEWCOMER, 0),
        ("node remove 3 --yes", COPYING, 75),
        ("node remove 3 --yes", replace(GROWING, nodes=NODES[:2]), 75),
        ("node remove 3 --yes", replace(with_second_pool(), waiting=[]), 75),
        ("pool create eu --groups 1", COPYING, 0),
        ("pool create eu --groups 1", with_second_pool(ready=False), 75),
    ],
)
def test_command_waits_only_for_its_own_change(router, line, state, code):
    router.responses = [state]
    assert run_program([*line.split(), "--timeout", "0"]) == code


def test_pool_is_not_created_if_the_user_declines_in_a_terminal(router, monkeypatch, capfd):
    type_in_terminal(monkeypatch, "\n")
    assert run_program(["pool", "create", "eu", "--groups", "2"]) != 0
    assert "cannot be renamed or deleted" in capfd.readouterr().err
    assert router.requests == [ShowCluster()]


def test_show_names_a_down_node_before_it_says_settled(router, capfd):
    router.responses = [SETTLED, replace(SETTLED, nodes=NODES[:2])]
    for start in ("cluster c1 has node 3 down, but its shape is settled: 3 nodes", "cluster c1 is settled: 2 nodes"):
        assert run_program(["cluster", "show"]) == 0
        assert capfd.readouterr().out.startswith(start)
