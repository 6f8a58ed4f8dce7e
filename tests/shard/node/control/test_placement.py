"""Where the controller puts replicas when nodes join and leave, on a model of the cluster."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from holdfast_common.protocol.changes import RemoveNode, SetCluster
from holdfast_common.protocol.layout import genesis_layout, meta_replicas
from holdfast_shard.formation import new_formation
from holdfast_shard.node.control.placement import MOVES_MAX, place_replicas
from tests.shard.node.control.model_cluster import ModelCluster

THREE = (1, 2, 3)


def three_nodes(groups=2, joining=0):
    cluster = ModelCluster(3, *[THREE] * (groups + 1))
    for _ in range(joining):
        join(cluster)
    return cluster


def join(cluster, at=""):
    return cluster.meta.join(cluster.meta.token(), f"new-{cluster.layout.last_node}", at=at, down=cluster.down)


def loads(cluster):
    counts = Counter(node for voters in cluster.voters[1:] for node in voters)
    return {each.node: counts[each.node] for each in cluster.layout.nodes}


@pytest.mark.parametrize(("nodes", "replicas"), [(4, 3), (5, 1), (5, 3), (6, 3), (7, 5), (12, 3)])
def test_new_cluster_needs_no_move(nodes, replicas, monkeypatch):
    monkeypatch.setattr("holdfast_shard.formation.place_slots", lambda _: [1] * 4096)
    for groups in range(1, 2 * nodes):
        formation = new_formation([f"host:{node}" for node in range(1, nodes + 1)], groups, replicas, 0).formation
        layout = genesis_layout(formation.nodes, formation.groups)
        assert place_replicas(layout, layout.remaining_nodes, (), {}) == {
            each.group: set(each.members) for each in formation.groups
        }


def test_new_nodes_get_their_share_with_the_fewest_copies():
    cluster = three_nodes(groups=8, joining=3)
    assert cluster.run() == {}
    assert loads(cluster) == dict.fromkeys(range(1, 7), 4)
    assert sum(len(group.history) for group in cluster.groups[1:]) == 2 * 12
    assert {len(voters) for group in cluster.groups[1:] for voters in group.history} == {3, 4}
    assert len(cluster.voters[0]) == 5
    assert {each.state for each in cluster.layout.nodes} == {"active"}


def test_added_groups_start_on_the_nodes_with_the_fewest():
    cluster = ModelCluster(6, (1, 2, 3, 4, 5), THREE, (4, 5, 6))
    cluster.meta.make(SetCluster(groups=MOVES_MAX + 4))
    assert cluster.run() == {}
    assert loads(cluster) == dict.fromkeys(range(1, 7), 10)
    assert not any(group.history for group in cluster.groups)


def test_group_is_added_only_with_all_its_replicas():
    cluster = three_nodes()
    cluster.down.add(3)
    cluster.meta.make(SetCluster(groups=4))
    assert (cluster.run(), len(cluster.groups)) == ({3: "node_down"}, 3)
    assert cluster.plan().waiting[0].detail == "group 3 needs 3 nodes to be added, but node 3 does not respond"


def test_groups_are_added_one_at_a_time():
    cluster = three_nodes()
    cluster.meta.make(SetCluster(groups=12))
    assert len(cluster.plan().records) == 1
    assert (cluster.run(), len(cluster.groups)) == ({}, 13)


def test_drained_groups_do_not_count_for_evenness():
    cluster = ModelCluster(2, (1,), (1,), (1,), (2,), (2,))
    cluster.meta.make(SetCluster(groups=2))
    assert cluster.run() == {}
    assert (sorted(cluster.voters[1:3]), cluster.voters[3:]) == ([(1,), (2,)], [(2,), (2,)])


def test_limited_number_of_groups_moves_at_once():
    cluster = three_nodes(groups=4 * MOVES_MAX, joining=1)
    for _ in range(3):
        plan = cluster.step(copies=False)
    assert len(plan.changing_groups) == MOVES_MAX
    assert cluster.layout.node(4).state == "joining"


def test_no_replica_moves_for_evenness_while_a_node_is_down():
    cluster = three_nodes(joining=1)
    cluster.down.add(1)
    assert (cluster.run(), loads(cluster)[4]) == ({}, 0)
    cluster.down.clear()
    assert (cluster.run(), loads(cluster)[4]) == ({}, 1)


def test_cluster_is_not_settled_until_a_joining_node_responds():
    cluster = three_nodes(joining=1)
    cluster.down.add(4)
    assert cluster.run() == {0: "node_down"}
    assert cluster.plan().waiting[0].detail.endswith("start it, or run 'holdfast node remove 4'")
    assert "firewall" in cluster.plan().waiting[0].detail
    cluster.meta.make(RemoveNode(4))
    assert cluster.run() == {}


def test_dead_voter_is_removed_before_its_replacement_votes():
    cluster = three_nodes()
    cluster.down.add(1)
    join(cluster, at="host-1:7001")
    assert cluster.run() == {}
    assert [group.history for group in cluster.groups] == [[(2, 3), (2, 3, 4)]] * 3
    assert cluster.layout.is_removed(1)


@pytest.mark.parametrize("rounds", range(1, 12))
def test_groups_keep_their_leaders_whenever_the_replacement_of_a_dead_node_dies(rounds):
    cluster = three_nodes(groups=1)
    cluster.down.add(3)
    join(cluster, at="host-3:7001")
    for _ in range(rounds):
        cluster.step()
    cluster.down.add(4)
    cluster.run()
    assert cluster.plan().leaders.keys() == {0, 1}
    join(cluster, at="host-3:7001")
    assert (cluster.run(), cluster.voters) == ({}, [(1, 2, 5)] * 2)


def test_unreached_newcomer_stays_joining_and_replaces_only_a_dead_voter():
    cluster = three_nodes(groups=1, joining=1)
    cluster.unreached[4] = "is reached by 0 of 2 routers"
    cluster.meta.make(RemoveNode(3))
    assert (cluster.run(), cluster.voters) == ({0: "unreached", 1: "unreached"}, [THREE] * 2)
    cluster.down.add(3)
    assert (cluster.run(), cluster.voters) == ({0: "unreached"}, [(1, 2, 4)] * 2)
    assert cluster.plan().waiting[0].detail.startswith("node 4 is joining, but is reached by 0 of 2 routers")
    cluster.unreached.clear()
    assert (cluster.run(), cluster.layout.node(4).state) == ({}, "active")


def test_leaving_leader_hands_over_only_to_a_node_that_routers_reach():
    cluster = three_nodes(joining=1)
    cluster.unreached = dict.fromkeys([2, 3], "is reached by 0 of 2 routers")
    cluster.meta.make(RemoveNode(1))
    assert (cluster.run(), {group.leader for group in cluster.groups}) == ({}, {4})


def test_two_dead_voters_of_five_are_replaced_one_after_the_other():
    cluster = ModelCluster(5, *[(1, 2, 3, 4, 5)] * 2)
    cluster.down.update([1, 2])
    for node in (1, 2):
        join(cluster, at=f"host-{node}:7001")
    assert cluster.run() == {}
    assert [len(voters) for voters in cluster.groups[1].history] == [4, 5, 4, 5]


@pytest.mark.parametrize("members", [(1,), THREE])
def test_leaving_voter_stays_until_its_replacement_is_up(members):
    cluster = ModelCluster(4, THREE, members)
    cluster.meta.make(RemoveNode(1))
    cluster.down.update([4] if members == THREE else [2, 3, 4])
    assert cluster.run()[1] == "node_down"
    assert cluster.voters == [THREE, members]
    cluster.down.clear()
    assert (cluster.run(), list(loads(cluster))) == ({}, [2, 3, 4])


def test_cancelled_removal_withdraws_the_replacements():
    cluster = ModelCluster(4, THREE, THREE)
    cluster.meta.make(RemoveNode(3))
    cluster.step()
    cluster.meta.make(RemoveNode(3, cancel=True))
    assert cluster.run() == {}
    assert (cluster.voters, cluster.groups_of(4)) == ([THREE, THREE], [])


def test_meta_group_counts_nodes_that_are_down_but_not_those_that_leave():
    cluster = ModelCluster(5, (1, 2, 3, 4, 5), THREE)
    cluster.down.add(4)
    assert (cluster.run(), len(cluster.voters[0])) == ({}, 5)
    cluster.meta.make(RemoveNode(5))
    assert (cluster.run(), cluster.voters[0]) == ({}, THREE)


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60))])
def test_cluster_settles_evenly_after_random_changes(seed):
    rng = random.Random(seed)
    cluster = three_nodes(groups=rng.randint(1, 7))
    sent = []
    for _ in range(100):
        nodes = [each.node for each in cluster.layout.nodes]
        match rng.randrange(25):
            case 0:
                cluster.meta.make(SetCluster(rng.choice([1, 3, 5])))
            case 1 | 2:
                join(cluster)
            case 3 | 4 | 5:
                cluster.meta.make(RemoveNode(rng.choice(nodes), cancel=rng.random() < 0.4))
            case 6 | 7 | 8:
                cluster.down = set(rng.sample(nodes, rng.choice([0, 0, 1])))
        sent = cluster.step_unreliably(rng, sent)
    cluster.down.clear()
    assert cluster.run() == {}
    layout, counts = cluster.layout, loads(cluster).values()
    assert {each.state for each in layout.nodes} == {"active"}
    assert len(cluster.voters[0]) == meta_replicas(len(layout.nodes))
    assert {len(voters) for voters in cluster.voters[1:]} == {layout.replicas}
    assert max(counts) - min(counts) <= 1
