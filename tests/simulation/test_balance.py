"""The controller in the simulator: leaders spread and leave a slow node, and callers notice nothing."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

import holdfast
from holdfast_shard.node.control.messages import History, Steps, Transfer
from tests.simulation.plan import Plan
from tests.simulation.processes import ClientMachine, NodeMachine, forever_connect
from tests.simulation.run import KEY, Run

GROUPS = 5
EVEN = {1: 2, 2: 2, 3: 2}
TTL_S = 4.0


class Scene:
    """Three nodes, and a client that holds locks and runs cycles. Any error of the client fails the run."""

    def __init__(self, seed: int) -> None:
        self.run = Run(Plan(seed, groups=GROUPS, routers=1, clients=(), faults=()))
        self.world, self.nodes = self.run.world, self.run.nodes
        self.held: list[holdfast.Lock] = []
        self.cycles = 0
        self.slow: set[NodeMachine] = set()

    def begin(self) -> None:
        for machine in (*self.nodes, *self.run.routers):
            machine.start()
        client = ClientMachine(self.world, "client1", self.run.routers, KEY)
        process = client.boot()
        self.run.watch.client_started(process)

        async def work() -> None:
            sdk = await forever_connect(client, process)
            self.held = [await sdk.lock(f"held-{number}", ttl=TTL_S).acquire() for number in range(8)]
            while True:
                async with sdk.lock(f"cycle-{self.cycles}"):
                    self.cycles += 1
                await asyncio.sleep(0.25)

        process.spawn(work(), "work")
        assert self.within(10, lambda: self.cycles > 0)
        self._stall()

    def _stall(self) -> None:
        """Let the slow nodes run only every 100 ms."""
        for machine in self.slow:
            machine.process.pause(0.099)
        self.world.at(self.world.now + 0.1, self._stall)

    def within(self, seconds: float, condition=lambda: False) -> bool:
        return self.world.run(self.world.now + seconds, condition)

    def replicas(self):
        return [each for machine in self.nodes if machine.node for each in machine.node.engine.host.replicas.values()]

    def led(self) -> Counter[int]:
        return Counter(replica.node_id for replica in self.replicas() if replica.ready)

    def terms(self) -> list[int]:
        return [replica.term for replica in self.replicas()]

    def controller(self) -> NodeMachine:
        return next(machine for machine in self.nodes if machine.node.controller.is_active)

    def settle(self) -> None:
        assert self.within(60, lambda: self.led() == EVEN), self.led()
        self.within(11)


@pytest.fixture(params=[1])
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    scene = Scene(request.param)
    with scene.run.simulated():
        scene.begin()
        yield scene
        cycles = scene.cycles
        assert scene.within(2, lambda: scene.cycles > cycles)
        assert all(lock.held for lock in scene.held)
    scene.world.dispose()


@pytest.mark.long
def test_leaders_are_even_within_a_minute_of_a_rolling_restart_and_then_stay(scene: Scene) -> None:
    for machine in scene.nodes:
        machine.terminate()
        assert scene.within(5, lambda machine=machine: not machine.running)
        machine.start()
        scene.within(2)
    assert scene.led()[3] == 0
    scene.settle()
    terms = scene.terms()
    scene.within(10)
    assert scene.terms() == terms


@pytest.mark.long
def test_slow_controller_hands_over_everything_and_leads_again_a_minute_after_it_recovers(scene: Scene) -> None:
    scene.settle()
    slow = scene.controller()
    scene.slow = {slow}
    assert scene.within(6, lambda: scene.led()[slow.number] == 0 and scene.led().total() == GROUPS + 1)
    assert "event loop" in slow.node.status([])["slow"]
    scene.slow = set()
    assert not scene.within(55, lambda: scene.led()[slow.number] > 0)
    assert not slow.node.status([])["slow"]
    assert f"node {slow.number} has been slow" in scene.controller().node.status([])["waiting"][0]
    assert scene.within(20, lambda: scene.led() == EVEN)


@pytest.mark.long
def test_no_leader_moves_if_all_nodes_are_slow(scene: Scene) -> None:
    scene.settle()
    terms = scene.terms()
    scene.slow = set(scene.nodes)
    scene.within(20)
    assert scene.terms() == terms


def test_late_or_repeated_transfer_has_no_effect(scene: Scene) -> None:
    scene.within(1)
    replica = next(each for each in scene.replicas() if each.group == 1 and each.ready)
    machine, term, target = scene.nodes[replica.node_id - 1], replica.term, replica.peers[0]

    def order(term: int) -> None:
        machine.process.call(
            machine.node.executor.execute, Steps((Transfer(1, term, replica.node_id, target, "balance"),))
        )
        scene.within(0.5)

    order(term - 1)
    assert (replica.leader, replica.term) == (replica.node_id, term)
    for _ in range(2):
        order(term)
        assert (replica.leader, replica.term) == (target, term + 1)


def test_next_controller_continues_with_the_history_of_the_last(scene: Scene) -> None:
    first = scene.controller()
    first.process.call(first.node.executor.execute, Steps(history=History({2: 30.0}, {1: 20.0})))
    scene.within(1.5)
    first.kill()
    scene.within(2.5)
    survivors = [machine.node for machine in scene.nodes if machine is not first]
    assert any(node.controller.is_active for node in survivors)
    for node in survivors:
        history = node.executor.history()
        assert (round(history.slow_s[2]), round(history.moved_s[1])) == (34, 24)


def test_transfers_do_not_extend_a_lease(scene: Scene) -> None:
    """The group clock, by which leases expire, loses only the time of the elections."""
    group, readings = scene.run.watch.group_of("held-0"), []
    for _ in range(6):
        scene.within(0.45)
        replica = next(each for each in scene.replicas() if each.group == group and each.ready)
        machine = scene.nodes[replica.node_id - 1]
        elapsed_ms = replica.elapsed_ms(machine.process.clock_s())
        readings.append(scene.world.now - machine.node.engine.machines[group].clock_at(elapsed_ms) / 1000)
        transfer = Transfer(group, replica.term, replica.node_id, replica.peers[0], "balance")
        machine.process.call(machine.node.executor.execute, Steps((transfer,)))
    assert readings[-1] - readings[0] < 0.25


@pytest.mark.long
def test_balance_waits_after_elections_that_the_controller_did_not_plan(scene: Scene) -> None:
    scene.settle()
    target = scene.controller().number
    for replica in [each for each in scene.replicas() if each.ready and each.node_id != target]:
        machine = scene.nodes[replica.node_id - 1]
        machine.process.call(machine.node.engine.transfer, replica.group, target)
    scene.within(9)
    assert scene.led() == {target: GROUPS + 1}
    assert scene.within(5, lambda: len(scene.led()) > 1)
