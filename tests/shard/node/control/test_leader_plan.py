"""The controller's choice of steps, and the medians on which it rests."""

from __future__ import annotations

import random
from collections import Counter, deque

import pytest
from msgspec.structs import replace

from holdfast_shard.node.control.executor import RecentMedian
from holdfast_shard.node.control.leader_plan import choose_steps
from holdfast_shard.node.control.messages import History, NodeReport, ReplicaReport, Steps, Transfer
from holdfast_shard.raft.voters import VoterList

ALL = (1, 2, 3)


def reports_of(leaders, members=None):
    """Return the reports of healthy nodes. ``leaders`` and ``members`` are lists by group number."""
    members = members or [ALL] * len(leaders)
    nodes = sorted({node for each in members for node in each})
    return {
        node: NodeReport(
            tuple(
                ReplicaReport(group, 7, 1000, 1000, leads=leader == node, streaming=tuple(members[group]))
                for group, leader in enumerate(leaders)
                if node in members[group]
            ),
            {peer: 100.0 for peer in nodes if peer != node},
            0.001,
            0.001,
            lost_peers=(),
        )
        for node in nodes
    }


def with_replicas(report, **changes):
    return replace(report, replicas=tuple(replace(each, **changes) for each in report.replicas))


def settle(leaders, members=None):
    """Run one round per second until nothing moves. Return the transfers of each round that had any, by second."""
    history, rounds = History(), {}
    for second in range(600):
        steps = choose_steps(reports_of(leaders, members), history)
        if not steps.transfers and not steps.history.moved_s:
            return rounds
        for transfer in steps.transfers:
            leaders[transfer.group] = transfer.target
            rounds.setdefault(second, []).append(transfer)
        history = History({}, {group: age_s + 1 for group, age_s in steps.history.moved_s.items()})
    raise AssertionError("the leaders never settle")


def test_leaders_move_into_the_leader_zone_and_spread_only_there():
    leaders, history = [1] * 6, History()
    for _ in range(10):
        steps = choose_steps(reports_of(leaders), history, preferred={2, 3})
        assert len(steps.transfers) <= 1
        for transfer in steps.transfers:
            assert transfer.reason == "zone"
            leaders[transfer.group] = transfer.target
    assert (Counter(leaders), steps) == ({2: 3, 3: 3}, Steps())


def test_groups_without_an_eligible_voter_in_the_leader_zone_spread_outside():
    steps = choose_steps(reports_of([1, 1, 1]), History(slow_s={3: 1.0}), preferred={3})
    assert [(each.target, each.reason) for each in steps.transfers] == [(2, "balance")]
    assert "group 0 should move into the leader zone, but node 3 has been slow within the last 60 s" in steps.waiting


@pytest.mark.parametrize(("preferred", "targets"), [({1, 3}, [3, 3]), ({1}, [2, 3])])
def test_groups_of_a_slow_node_stay_in_the_leader_zone_if_they_can(preferred, targets):
    reports = reports_of([1, 1])
    reports[1] = replace(reports[1], sync_s=0.2)
    assert [each.target for each in choose_steps(reports, History(), preferred=preferred).transfers] == targets


def test_drained_groups_do_not_count_for_balance():
    steps = choose_steps(reports_of([1, 1, 1, 2, 2, 3, 3]), History(), drained=range(3, 7))
    assert [(each.group, each.source) for each in steps.transfers] == [(2, 1)]


def test_group_whose_voters_are_changing_does_not_move_for_balance():
    steps = choose_steps(reports_of([1, 1, 1]), History(), changing={0, 2})
    assert [each.group for each in steps.transfers] == [1]
    assert choose_steps(reports_of([1, 1, 1]), History(), changing={0, 1, 2}) == Steps()


@pytest.mark.parametrize("groups", [2, 3, 4, 9, 25])
def test_groups_of_one_leader_spread_evenly_with_the_fewest_transfers(groups):
    leaders = [1] * groups
    rounds = settle(leaders)
    counts = [leaders.count(node) for node in ALL]
    assert max(counts) - min(counts) <= 1
    assert leaders[0] == 1, "the meta group stays if another group can move"
    assert list(rounds) == list(range(groups - max(counts)))
    assert all(len(transfers) == 1 for transfers in rounds.values())


def test_meta_leader_takes_a_shard_group_from_a_node_that_leads_two():
    leaders = [1, 2, 2, 3]
    settle(leaders)
    assert sorted(leaders[1:]) == [1, 2, 3]


def test_leaders_spread_through_a_chain_if_the_idle_node_shares_no_group_with_the_busy_one():
    leaders = [1, 1, 2, 3]
    settle(leaders, [(1, 2, 3), (1, 2, 3), (2, 3, 4), (2, 3, 4)])
    assert sorted(leaders) == [1, 2, 3, 4]


@pytest.mark.parametrize("seed", range(3))
def test_leaders_of_six_nodes_become_even_with_one_transfer_per_node_and_round(seed):
    chance = random.Random(seed)
    members = [tuple((group + at) % 6 + 1 for at in range(3)) for group in range(12)]
    leaders = [chance.choice(each) for each in members]
    for transfers in settle(leaders, members).values():
        assert max(Counter(node for each in transfers for node in (each.source, each.target)).values()) == 1
    assert set(Counter(leaders).values()) == {2}


def test_group_moves_for_balance_at_most_once_a_minute():
    reports = reports_of([1, 1])
    steps = choose_steps(reports, History(moved_s={0: 59.0, 1: 59.0}))
    assert not steps.transfers
    assert steps.waiting == ("group 1 should move from node 1 to node 2, but the group has moved within the last 60 s",)
    assert choose_steps(reports, History(moved_s={0: 60.0, 1: 59.0})).transfers == (Transfer(0, 7, 1, 2, "balance"),)


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize(
    "flaw", ["no vote", "old term", "behind", "probed", "new link", "no link", "late", "was slow", "keeps leaders"]
)
def test_ineligible_node_takes_over_nothing(flaw, is_slow):
    reports = reports_of([1, 1, 1, 1, 3])
    changes = {"no vote": {"votes": False}, "old term": {"term": 6}, "behind": {"applied": 500}}.get(flaw, {})
    reports[2] = replace(with_replicas(reports[2], **changes), keeps_leaders=flaw == "keeps leaders")
    connected_s = {"new link": {2: 9.9, 3: 100.0}, "no link": {3: 100.0}}.get(flaw, reports[1].connected_s)
    reports[1] = replace(reports[1], connected_s=connected_s, sync_s=0.2 if is_slow else 0.001)
    if flaw == "probed":
        reports[1] = with_replicas(reports[1], streaming=(3,))
    steps = choose_steps(reports, History({2: 59.0} if flaw == "was slow" else {}), [2] if flaw == "late" else [])
    assert {each.target for each in steps.transfers} == {3}


@pytest.mark.parametrize("preferred", [(), (2,)])
def test_unreached_node_gets_no_group_and_later_hands_over_its_own(preferred):
    reports = reports_of([1, 1, 1, 1, 2])
    reports[2] = with_replicas(reports[2], obstacle="is reached by 0 of 1 routers")
    assert choose_steps(reports, History(), preferred=preferred).transfers == (Transfer(3, 7, 1, 3, "balance"),)
    reports[2] = replace(reports[2], must_hand_over=True)
    assert choose_steps(reports, History(), preferred=preferred).transfers == (Transfer(4, 7, 2, 3, "unreached"),)


def cut_link(reports, one, other):
    for node, peer in ((one, other), (other, one)):
        connected_s = {each: age_s for each, age_s in reports[node].connected_s.items() if each != peer}
        reports[node] = replace(reports[node], connected_s=connected_s, lost_peers=(*reports[node].lost_peers, peer))
    return reports


@pytest.mark.parametrize("preferred", [(), (2,)])
def test_groups_move_to_the_node_that_reaches_all_voters_and_stay_there(preferred):
    steps = choose_steps(cut_link(reports_of([1, 2, 3]), 2, 3), History(), preferred=preferred, since_fault_s=0)
    assert steps.transfers == (Transfer(1, 7, 2, 1, "link"), Transfer(2, 7, 3, 1, "link"))
    steps = choose_steps(cut_link(reports_of([1, 1, 1]), 2, 3), History(), preferred=preferred)
    assert not steps.transfers
    assert "node 2 has no stable link to node 3" in steps.waiting[0]


@pytest.mark.parametrize("connected_s", [{2: 100.0}, {2: 100.0, 3: 1.0}], ids=["dead", "restarted"])
def test_group_stays_if_no_follower_has_a_stable_link_to_the_lost_voter(connected_s):
    reports = cut_link(reports_of([1, 2]), 2, 3)
    reports[1] = replace(reports[1], connected_s=connected_s)
    assert not choose_steps(reports, History()).transfers


def test_group_stays_if_its_leader_has_lost_only_a_node_of_other_groups():
    reports = cut_link(reports_of([2, 4], [(1, 2, 3), (2, 3, 4)]), 1, 4)
    assert not choose_steps(reports, History()).transfers


def test_controller_moves_if_it_cannot_survey_the_leader_of_another_group():
    reports = cut_link(reports_of([1, 4], [(1, 2, 3), (1, 2, 4)]), 1, 4)
    del reports[4]
    meta, other = reports[2].replicas
    reports[2] = replace(reports[2], replicas=(meta, replace(other, committed=VoterList((1, 2, 4), 0, 0))))
    assert choose_steps(reports, History()).transfers == (Transfer(0, 7, 1, 2, "link"),)


def test_groups_do_not_return_to_a_link_that_has_just_been_repaired():
    reports = reports_of([1, 1, 1])
    reports[2].connected_s[3] = reports[3].connected_s[2] = 0.1
    assert not choose_steps(reports, History(), preferred={2}).transfers


def test_controller_explains_why_a_leader_stays_at_a_broken_link():
    steps = choose_steps(cut_link(reports_of([1, 2]), 2, 3), History({1: 5.0}))
    assert not steps.transfers
    assert "which does not reach node 3, but node 1 has been slow" in steps.waiting[0]


def test_balance_waits_for_a_node_that_has_just_started():
    reports = reports_of([1, 1, 1])
    reports[1] = replace(reports[1], connected_s={2: 100.0, 3: 5.0})
    reports[3] = replace(reports[3], connected_s={1: 5.0, 2: 5.0})
    steps = choose_steps(reports, History())
    assert not steps.transfers
    assert "node 3 has been connected for less than 10 s" in steps.waiting[0]


@pytest.mark.parametrize("measure", ["sync_s", "late_s"])
def test_slow_node_hands_over_everything_at_once_and_the_meta_group_first(measure):
    reports = reports_of([1, 1, 1, 2])
    reports[1] = replace(reports[1], **{measure: 0.026})
    steps = choose_steps(reports, History(moved_s={0: 1.0, 1: 1.0, 2: 1.0}))
    assert [(each.group, each.target) for each in steps.transfers] == [(0, 3), (1, 2), (2, 3)]
    assert list(steps.slow) == [1]
    assert steps.history.slow_s == {1: 0.0}


@pytest.mark.parametrize("times_s", [(0.024, 0.001, 0.001), (0.3, 0.1, 0.08), (0.2, 0.2, 0.001), (0.2, None, None)])
def test_node_is_not_slow_below_the_threshold_or_if_the_others_are_not_much_faster(times_s):
    reports = reports_of([1, 2, 3])
    reports = {node: replace(reports[node], sync_s=at, late_s=at) for node, at in zip(ALL, times_s, strict=True)}
    steps = choose_steps(reports, History())
    assert (steps.slow, steps.transfers) == ({}, ())


def test_slow_node_keeps_its_groups_if_all_other_nodes_were_slow_too():
    reports = reports_of([1])
    reports[1] = replace(reports[1], sync_s=0.2)
    steps = choose_steps(reports, History({2: 5.0, 3: 30.0}))
    assert not steps.transfers
    assert steps.waiting[0].startswith("group 0 should leave the slow node 1, but node 2 has been slow")


def test_group_that_overloads_each_of_its_leaders_does_not_gather_all_groups_on_one_node():
    leaders, history, moves = [1, 1, 2, 2, 3, 3], History(), 0
    for _ in range(300):
        reports = reports_of(leaders)
        reports[leaders[1]] = replace(reports[leaders[1]], late_s=0.04)
        steps = choose_steps(reports, history)
        for transfer in steps.transfers:
            leaders[transfer.group] = transfer.target
            moves += transfer.group == 1
        assert len(set(leaders)) > 1
        ages = steps.history.slow_s, steps.history.moved_s
        history = History(*({key: age_s + 1 for key, age_s in each.items()} for each in ages))
    assert moves <= 5, "at most once a minute"


def test_slow_disk_hands_over_although_another_node_was_slow_before():
    reports = reports_of([1])
    reports[1] = replace(reports[1], sync_s=0.2, late_s=0.2)
    assert choose_steps(reports, History({2: 5.0})).transfers == (Transfer(0, 7, 1, 3, "slow"),)


def test_median_follows_a_slowdown_within_three_seconds_and_ignores_single_samples():
    recent, count = deque(maxlen=256), 0
    median = RecentMedian(recent)

    def after(now, samples):
        nonlocal count
        recent.extend(samples)
        count += len(samples)
        return median.read(count, now)

    assert [after(now, [0.001] * 1000) for now in range(4)] == [None, None, None, 0.001]
    assert [after(now, [0.2] * 5) for now in range(4, 7)] == [0.001, 0.001, 0.2]
    assert [after(7, []), after(8, []), after(9, [0.5])] == [0.2, 0.2, None]
    assert after(60, [0.2] * 100) is None, "samples from before a long gap may be of any age"
