"""Tests clusters whose nodes share machines: failures of whole machines, their clocks, readiness and hand-overs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from holdfast_common.protocol.levels import stamp_of
from holdfast_shard.node.telemetry.readiness import VOTERS_STABLE_S
from tests.simulation.changes import Changes
from tests.simulation.faults import Nemesis
from tests.simulation.machine_plans import MACHINE_FAULTS, machine_plan
from tests.simulation.plan import Fault, Plan
from tests.simulation.processes import NodeMachine
from tests.simulation.run import Run, run
from tests.simulation.tenures import COVERED, SURVIVED
from tests.simulation.zone_plans import WAYS

pytestmark = pytest.mark.timeout(600)  # These runs use simulated time, and much CPU time beside other tests.

DAY_S = 86_400


def _check_all_kept(plan: Plan) -> None:
    verdict = run(plan)
    assert verdict.violation == ""
    assert verdict.counts[SURVIVED] >= verdict.counts[COVERED] == len(plan.clients) * plan.groups


def test_holder_keeps_its_locks_when_the_machine_that_founded_its_groups_loses_power() -> None:
    fault = Fault(14.0, "power_machine", 1, seconds=11.0)
    _check_all_kept(machine_plan(1, (1, 1, 1, 2, 3), [("sdk", (1, 2, 3))], [fault], groups=1))


@pytest.mark.long
@pytest.mark.parametrize(
    "what", [pytest.param(each, marks=[] if each == "power_machine" else pytest.mark.soak) for each in MACHINE_FAULTS]
)
def test_every_way_to_hold_survives_the_failure_of_a_machine(what: str) -> None:
    holders = [(way, (1, 2, 3)) for way in WAYS]
    _check_all_kept(machine_plan(1, (1, 1, 2, 2, 3, 3), holders, [Fault(14.0, what, 1, seconds=11.0)]))


class Scene:
    """A cluster with three shard groups and no clients, which records each list of voters."""

    def __init__(self, machines: tuple[int, ...]) -> None:
        plan = Plan(1, groups=3, routers=1, clients=(), faults=(), nodes=len(machines), replicas=3, machines=machines)
        self.run = Run(plan)
        self.world, self.nodes, self.membership = self.run.world, self.run.nodes, self.run.logs.membership
        self.nemesis = Nemesis(self.world, self.nodes, self.run.routers, [])
        self.nemesis.on_removed = self.membership.stopped_as_removed
        self.changes = Changes(self.world, plan, self.run.operator, self.nemesis, self.run.logs, self.nodes)
        self.machines = dict(enumerate(machines, start=1))
        self.voter_lists: set[tuple[int, ...]] = set()

    def within(self, seconds: float, condition: Callable[[], bool] = bool) -> bool:
        def is_done() -> bool:
            self.voter_lists.update(map(self.membership.voters, range(4)))
            return condition()

        return self.world.run(self.world.now + seconds, is_done)

    def settle(self) -> None:
        assert self.within(60, self._is_settled)
        self.machines |= {node.number: node.machine for node in self.nodes}

    def _is_settled(self) -> bool:
        views = [node.node.controller.view for node in self.nodes if node.running and node.node is not None]
        numbers = tuple(sorted(node.number for node in self.nodes))
        return any(
            view and view.settled and view.up == numbers and len(view.layout.nodes) == len(numbers) for view in views
        )

    def on(self, machine: int) -> list[NodeMachine]:
        return [node for node in self.nodes if node.machine == machine]

    def operate(self, work) -> None:
        self.run.operator.spawn(work, "test")

    def exposed(self) -> list[tuple[int, ...]]:
        """Return the odd lists of voters that have had their majority on one machine."""
        odd = [voters for voters in self.voter_lists if len(voters) % 2]
        return [each for each in odd if 2 * max(Counter(map(self.machines.get, each)).values()) > len(each)]


@contextmanager
def settled(*machines: int) -> Iterator[Scene]:
    scene = Scene(machines)
    with scene.run.simulated():
        for machine in (*scene.nodes, *scene.run.routers, scene.run.operator):
            machine.start()
        scene.settle()
        scene.voter_lists.clear()
        yield scene
    scene.world.dispose()


def test_raised_machines_never_get_a_majority_and_are_ready_only_after_the_last_move() -> None:
    with settled(1, 2, 3) as scene:
        for machine, meta_size in ((1, 3), (2, 5)):
            count, ready_at = len(scene.nodes) + 2, []
            scene.operate(scene.changes.raise_machine(machine, 2))
            assert scene.within(10, lambda count=count: sum(each.node is not None for each in scene.nodes) == count)
            scene.settle()
            assert len(scene.membership.voters(0)) == meta_size
            settled_at, node = scene.world.now, scene.nodes[-1]

            async def probe(node: NodeMachine = node, ready_at: list[float] = ready_at) -> None:
                if await node.is_ready():
                    ready_at.append(scene.world.now)

            while not ready_at and scene.world.now < settled_at + 10:
                node.process.spawn(probe(), "probe")
                scene.within(0.1)
            assert VOTERS_STABLE_S / 2 < ready_at[0] - settled_at < 2 * VOTERS_STABLE_S
        assert scene.exposed() == []


def test_wiped_machine_gives_no_other_machine_a_majority() -> None:
    with settled(1, 2, 3, 1, 2, 3) as scene:
        scene.operate(scene.changes.wipe_machine(3))
        assert scene.within(30, lambda: [node.number for node in scene.on(3)] in ([7, 8], [8, 7]))
        scene.settle()
        assert scene.exposed() == []


def test_wrong_clock_of_the_largest_machine_does_not_enter_the_tokens() -> None:
    with settled(1, 1, 1, 2, 3) as scene:
        for node in scene.on(1):
            node.kill()
            node.set_wall(DAY_S)
            node.start()
        scene.within(5)
        stamps: list[int] = []
        for node in scene.nodes:
            node.process.call(lambda node=node: stamps.append(stamp_of(node.node.clocks.unix_s())))
        scene.within(0.01)
        assert stamps == pytest.approx([stamp_of(scene.on(2)[0].process.wall_s())] * 5, abs=2)


def test_stopping_node_hands_its_groups_to_other_machines() -> None:
    with settled(1, 1, 1, 2, 2, 2) as scene:  # With two machines, each group has two voters on one of them.
        for _ in range(6):
            scene.within(2)
            leader = next(node for node in scene.nodes if 0 in node.replicas and node.replicas[0].ready)
            leader.terminate()
            assert scene.within(0.5, lambda leader=leader: not leader.running)
            scene.within(0.1)
            successor = next(node for node in scene.nodes if 0 in node.replicas and node.replicas[0].ready)
            assert successor.machine != leader.machine
            leader.start()
