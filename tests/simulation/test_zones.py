"""Tests that every way to hold a lock survives each single fault in three zones that are 200 ms apart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.geography import FAR
from tests.simulation.network import Network
from tests.simulation.plan import Change, Fault, Plan
from tests.simulation.run import run
from tests.simulation.saved_plans import FOLDER, load
from tests.simulation.tenures import COVERED, EXCUSED, RULE, SURVIVED
from tests.simulation.world import World
from tests.simulation.zone_plans import WAYS, cut, hosts, spaced_plan

AT_S, LASTS_S = 16.0, 11.0
ONE_ROUTER = [(way, (1,)) for way in WAYS]
ALL_ROUTERS = [(way, (1, 2, 3)) for way in WAYS] + [(way, (1, 2, 3)) for way in ("sdk", "agent", "tunnel")] * 3
"""Holders that start at router 1, and enough of those that choose at random for some to be there too."""

LINKS = {
    "router-node": cut(AT_S, LASTS_S, ["router1"], "node2"),
    "router-to-node": cut(AT_S, LASTS_S, ["router1"], "node2", both_ways=False),
    "node-to-router": cut(AT_S, LASTS_S, ["node2"], "router1", both_ways=False),
    "node-node": cut(AT_S, LASTS_S, ["node1"], "node2"),
    "node-to-node": cut(AT_S, LASTS_S, ["node1"], "node2", both_ways=False),
    "zone-zone": Fault(AT_S, "cut_between_zones", first=2, seconds=LASTS_S),
}
ROUTER_FAULTS = {
    "client-router": cut(AT_S, LASTS_S, hosts("client", len(ALL_ROUTERS)), "router1"),
    "zone-cut-off": Fault(AT_S, "cut_zone", seconds=LASTS_S),
    "zone-without-power": Fault(AT_S, "lose_zone", seconds=LASTS_S),
    "router-hangs": Fault(AT_S, "pause_router", seconds=LASTS_S),
    "rolling-restart": Fault(AT_S, "roll_routers", seconds=LASTS_S),
}


def _check_all_kept(plan: Plan, *states: str) -> None:
    verdict = run(plan)
    assert verdict.violation == ""
    assert verdict.counts[COVERED] == len(plan.clients) * plan.groups
    assert verdict.counts[SURVIVED] >= verdict.counts[COVERED]
    assert [state for state in states if not verdict.counts[f"state: {state}"]] == []


@pytest.mark.long
@pytest.mark.parametrize("fault", LINKS.values(), ids=LINKS)
def test_holders_with_one_router_keep_their_locks_when_a_link_is_cut(fault: Fault) -> None:
    _check_all_kept(spaced_plan(1, ONE_ROUTER, [fault]))


@pytest.mark.long
@pytest.mark.parametrize("fault", ROUTER_FAULTS.values(), ids=ROUTER_FAULTS)
def test_holders_keep_their_locks_when_their_router_cannot_serve(fault: Fault) -> None:
    _check_all_kept(spaced_plan(1, ALL_ROUTERS, [fault], groups=2))


@pytest.mark.long
def test_holders_keep_their_locks_when_a_cut_follows_a_long_one() -> None:
    """Node 3 loses its link to the leader, and would need a large snapshot when the next cut makes it necessary."""
    assert run(load(FOLDER / "cut-follows-long-cut.json")).violation == ""


@pytest.mark.long
def test_holders_keep_their_locks_while_they_move_between_healthy_routers() -> None:
    holders = [(way, (1, 2, 3)) for way in ("sdk", "sdk-session", "tunnel", "agent")]
    plan = spaced_plan(1, holders, [ROUTER_FAULTS["zone-cut-off"]], groups=2)
    _check_all_kept(replace(plan, rebalance_s=2.0), "moved between healthy routers")


def test_router_forwards_renewals_to_a_leader_that_it_cannot_reach() -> None:
    _check_all_kept(spaced_plan(1, [("http", (1,))], [LINKS["router-node"]]))


def test_clients_leave_the_router_of_a_zone_that_is_cut_off() -> None:
    _check_all_kept(spaced_plan(1, [("sdk", (1, 2))] * 6, [ROUTER_FAULTS["zone-cut-off"]], groups=1))


@pytest.mark.long
def test_holders_keep_their_locks_when_nodes_restart_in_turn_with_new_addresses() -> None:
    restart = Fault(AT_S, "roll_nodes", seconds=90.0, amount=1.0)
    _check_all_kept(spaced_plan(1, ONE_ROUTER, [restart]), "rolling restart finished")


@pytest.mark.long
@pytest.mark.soak
def test_holders_keep_their_locks_when_a_node_joins_that_no_router_reaches() -> None:
    plan = spaced_plan(1, ONE_ROUTER, [cut(AT_S, 30.0, hosts("router", 3), "node4")])
    _check_all_kept(replace(plan, changes=(Change(AT_S, "join", 1), Change(AT_S, "remove"))), "change settled")


# The check itself.


@pytest.mark.parametrize(
    ("faults", "excuse"),
    [
        ([Fault(AT_S, "isolate_router", seconds=LASTS_S)], "no path to a majority"),
        ([Fault(AT_S, "cut_all", seconds=LASTS_S)], "no path to a majority"),
        ([Fault(AT_S + 0.5 * at, "kill_all") for at in range(22)], "faults too close together"),
        ([Fault(AT_S, "pause_client", seconds=LASTS_S)], "holder or agent failed"),
    ],
)
def test_loss_outside_the_assumptions_is_excused(faults: list[Fault], excuse: str) -> None:
    verdict = run(spaced_plan(1, [("sdk", (1,))], faults, groups=1))
    assert verdict.violation == ""
    assert verdict.counts[f"{EXCUSED}, {excuse}"] == 1


def test_holder_renews_a_lock_that_is_granted_after_its_session_seemed_to_have_expired() -> None:
    """The cut begins between two grants and outlasts the TTL, while the router renews for the silent stream."""
    verdict = run(spaced_plan(1, [("attach", (1,))], [cut(10.0, LASTS_S, ["client1"], "router1")]))
    assert verdict.violation == ""
    assert verdict.counts[f"{EXCUSED}, no path to a majority"] >= 1
    assert verdict.counts[COVERED] >= 1


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_loss_that_no_recorded_fault_explains_fails_the_run(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Network, "cuts", frozenset())
    plan = spaced_plan(1, [(way, (1,))], [Fault(AT_S, "cut_all", seconds=LASTS_S)], groups=1)
    assert run(plan).cause == f"broken guarantee: {RULE}"


def test_writes_between_zones_share_the_bandwidth_and_take_half_a_round_trip() -> None:
    network = World(1).network
    network.place(replace(FAR, bits_per_s=8_000))
    arrivals = [network.path("node1", target).transmit(1000, 0.0) for target in ("node2", "node2", "router1")]
    assert arrivals == pytest.approx([1.1, 2.1, 0.0], abs=0.001)
