"""How the controller keeps a group's majority off any one machine, on a model of the cluster."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from holdfast_common.protocol.changes import RemoveNode, SetCluster
from holdfast_common.protocol.machines import Machines
from holdfast_common.protocol.zones import placement_warnings
from holdfast_shard.node.control import placement
from tests.shard.node.control.model_cluster import ModelCluster
from tests.shard.node.control.test_placement import join

THREE, FIVE = (1, 2, 3), (1, 2, 3, 4, 5)


def cluster_on(hosts, *members):
    """Return a cluster with a node for each letter, which is its host."""
    cluster = ModelCluster(len(hosts), *members)
    cluster.addresses = {node: f"{host}:{7000 + node}" for node, host in enumerate(hosts, start=1)}
    return cluster


def add_node(cluster, host):
    node = join(cluster)
    cluster.addresses[node] = f"{host}:{7000 + node}"
    return node


def hosts_of(cluster, voters):
    return "".join(sorted(cluster.addresses[node][0] for node in voters))


def is_exposed(cluster, voters):
    return 2 * max(Counter(hosts_of(cluster, voters)).values()) > len(voters)


def exposures(cluster):
    """Return each odd set of voters that a group has had with its majority on one machine."""
    history = [voters for group in cluster.groups for voters in group.history]
    return [hosts_of(cluster, voters) for voters in history if len(voters) % 2 and is_exposed(cluster, voters)]


def settled_on(hosts, groups):
    cluster = cluster_on(hosts, *[THREE] * (groups + 1))
    assert cluster.run() == {}
    for group in cluster.groups:
        group.history.clear()
    return cluster


def warnings(cluster):
    return placement_warnings(cluster.layout, cluster.machines, cluster.up)


@pytest.mark.parametrize("zones", ["", "z z z z z z", "a - - b c -", "x y z z z z"])
def test_voters_are_spread_over_machines_whatever_the_zones(zones):
    cluster = cluster_on("aabbcc", FIVE, *[THREE] * 4)
    cluster.zones = {node: zone.strip("-") for node, zone in enumerate(zones.split(), start=1)}
    assert cluster.run() == {}
    assert {hosts_of(cluster, voters) for voters in cluster.voters[1:]} == {"abc"}
    assert not is_exposed(cluster, cluster.voters[0])


def test_node_without_a_zone_is_in_the_zone_of_its_machine():
    cluster = cluster_on("aabcd", FIVE, (2, 3, 4))
    cluster.zones = {1: "x", 3: "x", 4: "y", 5: "z"}
    assert cluster.run() == {}
    assert {4, 5} < set(cluster.voters[1])


@pytest.mark.parametrize("hosts", ["aaaaaa", "abcdef"])
def test_nodes_on_one_host_or_on_one_each_are_their_own_machines(hosts):
    cluster, plain = cluster_on(hosts, *[THREE] * 5), ModelCluster(6, *[THREE] * 5)
    assert cluster.run() == plain.run() == {}
    assert cluster.groups == plain.groups
    assert warnings(cluster) == []


def test_node_and_its_replacement_at_the_same_address_share_no_machine():
    assert Machines({1: "a:1", 2: "b:1", 3: "[::1]:1", 4: "[::1]:1"}).shared == {}
    assert Machines({1: "a:1", 2: "b:1", 3: "[::1]:1", 4: "[::1]:2"}).shared == {3: "::1", 4: "::1"}


@pytest.mark.parametrize(("hosts", "size"), [("aaabc", 3), ("aabbc", 5), ("aaabcd", 5), ("aaabb", 5), ("aabc", 3)])
def test_meta_group_has_five_voters_unless_only_three_can_be_spread(hosts, size):
    assert len(settled_on(hosts, 1).voters[0]) == size


def test_raising_one_machine_after_the_other_never_gives_one_a_majority():
    cluster = settled_on("abc", 9)
    for host, meta_size in zip("abc", (3, 5, 5), strict=True):
        for _ in range(2):
            add_node(cluster, host)
            cluster.step()
        assert cluster.run() == {}
        assert len(cluster.voters[0]) == meta_size
    assert exposures(cluster) == []
    assert set(Counter(node for voters in cluster.voters[1:] for node in voters).values()) == {3}


def test_groups_of_a_wiped_machine_wait_for_its_new_nodes():
    cluster = settled_on("abcabcabc", 9)
    cluster.down = {3, 6, 9}
    for old in (3, 6, 9):
        cluster.down.add(add_node(cluster, "c"))
        cluster.meta.make(RemoveNode(old))
    assert set(cluster.run().values()) == {"node_down"}
    cluster.down = {3, 6, 9}
    assert cluster.run() == {}
    assert exposures(cluster) == []
    assert [each.node for each in cluster.layout.nodes] == [1, 2, 4, 5, 7, 8, 10, 11, 12]


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 30))])
def test_no_machine_gets_a_majority_while_nodes_come_and_go_and_messages_are_lost(seed):
    rng = random.Random(seed)
    cluster, sent = settled_on("abc" + "".join(rng.choices("abc", k=rng.randrange(7))), 4), []
    for _ in range(6):
        host = rng.choice("abc")
        nodes = [node for node in cluster.layout.remaining_nodes if cluster.addresses[node][0] == host]
        what = rng.choice(("raise", "lower", "wipe", "fail"))
        if what == "wipe":  # In the middle of a move, a machine may have half of a group's voters.
            assert cluster.run() == {}
        added = [add_node(cluster, host) for _ in range({"raise": 2, "wipe": len(nodes)}.get(what, 0))]
        for node in {"lower": nodes[1:], "wipe": nodes}.get(what, ()):
            cluster.meta.make(RemoveNode(node))
        lost = set(nodes) if what == "wipe" else set()
        cluster.down |= {*lost, *added, *(nodes if what == "fail" else ())}
        for node in [*added, *(nodes if what == "fail" else ()), 0]:
            for _ in range(rng.randrange(12)):
                sent = cluster.step_unreliably(rng, sent)
            cluster.down.discard(node)
        if lost:
            assert cluster.run() == {}
    assert cluster.run() == {}
    assert exposures(cluster) == []


def test_five_replicas_shrink_to_three_on_different_machines():
    cluster = settled_on("aabbcc", 3)
    for replicas in (5, 3):
        cluster.meta.make(SetCluster(replicas))
        assert cluster.run() == {}
    assert exposures(cluster) == []


def test_dead_voter_is_removed_first_if_the_group_needs_all_running_ones():
    cluster = cluster_on("aabcd", FIVE, (1, 3, 4))
    cluster.down = {4, 5}
    cluster.meta.make(RemoveNode(5))
    assert cluster.run() == {}
    assert hosts_of(cluster, cluster.voters[0]) == "abc"


def test_two_machines_get_a_warning_and_all_replicas():
    cluster = settled_on("aab", 1)
    assert warnings(cluster) == [
        (
            "machine a has most voters of groups 0 and 1, so the cluster would not survive its failure: "
            "run nodes on more machines"
        )
    ]


@pytest.mark.parametrize(("hosts", "added", "names"), [("abcabc", 2, "c"), ("abc", 1, "3")])
def test_new_nodes_beside_a_dead_machine_get_a_warning_that_suggests_its_removal(hosts, added, names):
    cluster = settled_on(hosts, 4)
    cluster.down = {node for node, host in enumerate(hosts, start=1) if host == "c"}
    for _ in range(added):
        add_node(cluster, "d")
    assert cluster.run() == {}
    (warning,) = warnings(cluster)
    assert "no replica" in warning
    assert f"'holdfast node remove {names}'" in warning


def test_nodes_that_outnumber_the_groups_get_a_warning():
    assert warnings(settled_on("abcaa", 1)) == [
        "nodes 4 and 5 have no replica: add groups with 'holdfast cluster set --groups', or run fewer nodes"
    ]


def test_placement_on_unequal_machines_does_not_try_every_pair_of_nodes(monkeypatch):
    hosts = "a" * 25 + "b" * 13 + "c"
    cluster = cluster_on(hosts, (1, 2, 26, 27, 39), *[(1 + group % 25, 26 + group % 13, 39) for group in range(40)])
    crowding, calls = placement._crowding_of, []
    monkeypatch.setattr(placement, "_crowding_of", lambda *sites: calls.append(sites) or crowding(*sites))
    assert cluster.plan().waiting == []
    assert len(calls) < 1000
