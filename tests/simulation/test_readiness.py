"""Readiness, leadership and the controller's changes when routers lack links to nodes, or nodes are far apart."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from holdfast_shard.node.control.eligibility import HAND_OVER_AFTER_S, STALE_DNS_S
from holdfast_shard.node.control.leader_plan import CONNECTED_MIN_S
from tests.simulation.geography import FAR, NEAR, Geography
from tests.simulation.plan import Change, Client, Fault, Plan, Step
from tests.simulation.processes import NodeMachine
from tests.simulation.run import Run, run
from tests.simulation.tables import names_in
from tests.simulation.zone_plans import spaced_plan


class Scene:
    """Three nodes, three groups including the meta group, and no clients."""

    def __init__(self, routers: int, geography: Geography) -> None:
        self.run = Run(Plan(1, groups=2, routers=routers, clients=(), faults=(), geography=geography))
        self.world, self.nodes, self.routers = self.run.world, self.run.nodes, self.run.routers

    def within(self, seconds: float, condition=None) -> bool:
        return self.world.run(self.world.now + seconds, condition)

    def leaders(self) -> list[tuple[int, int]]:
        """Return the node and term of each leader."""
        return [(each.node_id, each.term) for node in self.nodes for each in node.replicas.values() if each.ready]

    def leading_nodes(self) -> list[int]:
        return [node for node, _ in self.leaders()]

    def cut(self, one: str, other: str) -> None:
        self.world.network.cut(one, other)
        self.world.network.cut(other, one)

    def restart(self, machine: NodeMachine) -> None:
        machine.terminate()
        assert self.within(5, lambda: not machine.running)
        machine.start()
        self.within(0.01)

    def is_ready_within(self, seconds: float, machine: NodeMachine) -> bool:
        results, deadline = [], self.world.now + seconds

        async def probe() -> None:
            results.append(await machine.is_ready())

        while not any(results) and self.world.now < deadline:
            machine.process.spawn(probe(), "probe")
            self.within(0.1)
        return any(results)


@contextmanager
def started(routers: int, geography: Geography = NEAR) -> Iterator[Scene]:
    scene = Scene(routers, geography)
    with scene.run.simulated():
        for machine in (*scene.nodes, *scene.routers):
            machine.start()
        assert scene.within(10, lambda: len(scene.leaders()) == 3)
        scene.within(1)
        yield scene
    scene.world.dispose()


def test_restarted_node_is_ready_only_when_the_router_reaches_it() -> None:
    with started(1) as scene:
        scene.cut("router1", "node3")
        scene.restart(scene.nodes[2])
        assert not scene.is_ready_within(3, scene.nodes[2])
        assert not scene.nodes[2].node.is_cluster_down()
        scene.world.network.calm()
        assert scene.is_ready_within(10, scene.nodes[2])


@pytest.mark.parametrize("is_silent", [False, True])
def test_nodes_stay_ready_when_the_only_router_fails(is_silent: bool) -> None:
    with started(1, FAR) as scene:
        scene.within(2)
        if is_silent:
            for node in scene.nodes:
                scene.cut("router1", node.host)
        else:
            scene.routers[0].terminate()
        assert not scene.within(7, lambda: any(each.node.eligibility.why_unreached() for each in scene.nodes))


@pytest.mark.long
def test_one_router_of_two_delays_a_rolling_restart_only_at_its_last_node_and_not_for_ever() -> None:
    with started(2) as scene:
        for node in scene.nodes[:2]:
            scene.cut("router2", node.host)
            scene.restart(node)
            assert scene.is_ready_within(3, node) == (node.number == 1)
        assert not scene.is_ready_within(30, node)
        assert scene.is_ready_within(STALE_DNS_S - 30, node)


@pytest.mark.parametrize("unreached", [0, 1])
def test_stopping_node_hands_over_to_the_node_that_the_router_reaches(unreached: int) -> None:
    with started(1) as scene:
        stopping = scene.nodes[scene.leading_nodes()[0] - 1]
        avoided = [node for node in scene.nodes if node is not stopping][unreached]
        scene.cut("router1", avoided.host)
        scene.restart(avoided)
        scene.within(2)
        stopping.terminate()
        scene.within(1)
        assert scene.leading_nodes() == [*{1, 2, 3} - {stopping.number, avoided.number}] * 3


@pytest.mark.long
@pytest.mark.parametrize("geography", [NEAR, FAR])
def test_node_leads_only_while_the_router_reaches_it(geography: Geography) -> None:
    with started(1, geography) as scene:
        assert scene.within(20, lambda: scene.leading_nodes() == [1, 2, 3])
        scene.cut("router1", "node3")
        scene.within(HAND_OVER_AFTER_S + 10)
        assert scene.leading_nodes() in ([1, 1, 2], [1, 2, 2])
        assert scene.nodes[2].node.status([])["unreached"] == "is reached by 0 of 1 routers"
        assert not scene.within(5, lambda: 3 in scene.leading_nodes())
        scene.world.network.calm()
        assert scene.within(60, lambda: scene.leading_nodes() == [1, 2, 3])


@pytest.mark.long
@pytest.mark.parametrize("middle", [1, 2, 3])
def test_node_between_the_ends_of_a_broken_link_leads_until_the_repair(middle: int) -> None:
    with started(1, FAR) as scene:
        scene.within(25)
        scene.cut(*(node.host for node in scene.nodes if node.number != middle))
        assert scene.within(9, lambda: scene.leading_nodes() == [middle] * 3)
        assert not scene.within(70, lambda: scene.leading_nodes() != [middle] * 3)
        scene.world.network.calm()
        assert scene.within(60, lambda: scene.leading_nodes() == [1, 2, 3])


@pytest.mark.long
def test_no_leader_moves_when_the_only_router_restarts_and_connects_to_one_node_late() -> None:
    with started(1) as scene:
        scene.within(CONNECTED_MIN_S + 5)
        leaders = scene.leaders()
        scene.routers[0].kill()
        scene.within(HAND_OVER_AFTER_S + 1)
        scene.cut("router1", "node3")
        scene.routers[0].start()
        scene.within(2.5)
        scene.world.network.calm()
        scene.within(HAND_OVER_AFTER_S)
        assert scene.leaders() == leaders


def test_cluster_is_down_for_a_node_only_if_no_peer_knows_a_leader_either() -> None:
    with started(1) as scene:
        leader = scene.nodes[scene.leading_nodes()[0] - 1]
        node, other = (each for each in scene.nodes if each is not leader)
        scene.restart(node)
        node.kill()
        scene.cut(node.host, leader.host)
        node.start()
        assert not scene.is_ready_within(2, node)
        assert not node.node.is_cluster_down()
        other.kill()
        assert scene.within(2, node.node.is_cluster_down)


def test_new_controller_of_a_distant_cluster_counts_no_running_node_as_down() -> None:
    scene = Scene(1, FAR)

    def views():
        return [view for each in scene.nodes if each.node and (view := each.node.controller.view)]

    with scene.run.simulated():
        for machine in scene.nodes:
            machine.start()
        assert scene.within(10, lambda: bool(views()))
        assert views()[0].up == (1, 2, 3)
    scene.world.dispose()


@pytest.mark.long
@pytest.mark.parametrize(("what", "state"), [("replace_by_address", "node removed"), ("set_groups", "slots imported")])
def test_change_finishes_over_distant_narrow_links(what: str, state: str) -> None:
    plan = spaced_plan(1, [("sdk", (1,))], [Fault(25.0, "slew")], replace(FAR, bits_per_s=1_000_000), groups=1)
    cycles = (Step("hold", names_in(2)[0], ttl=10.0, wait=5.0, hold=0.03, think=0.01, number=1),) * 40
    clients = (*plan.clients, Client(True, (cycles,)))
    verdict = run(replace(plan, clients=clients, changes=(Change(14.0, what, 2),), narrow=True), trace=True)
    assert verdict.violation == ""
    # The network loses its distance when the plan ends.
    assert float(next(line for line in verdict.trace if state in line).split()[0]) < plan.lasts_s
