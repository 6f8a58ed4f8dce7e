"""Aims faults at the steps of a change or a raise, which are too short for faults at random times to hit."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_shard.machine import META_GROUP
from tests.simulation.plan import Fault, Plan

if TYPE_CHECKING:
    from tests.simulation.faults import Nemesis
    from tests.simulation.processes import NodeMachine
    from tests.simulation.world import World


class Ambushes:
    def __init__(self, world: World, plan: Plan, nemesis: Nemesis, nodes: list[NodeMachine]) -> None:
        self._world = world
        self._nemesis = nemesis
        self._nodes = nodes
        self._ends = plan.faults_end
        self._skips = {ambush: ambush.skips for ambush in plan.ambushes}
        """The number of moments that each ambush still lets pass."""

    def on_moment(self, moment: str, group: int, subject: int) -> None:
        now = self._world.now
        for ambush, skips in list(self._skips.items()):
            if ambush.moment != moment or now >= self._ends:
                continue
            victims = [at for at, node in enumerate(self._nodes) if _is_victim(ambush.victim, node, group, subject)]
            if skips:
                self._skips[ambush] -= 1
            elif victims:
                del self._skips[ambush]
                self._world.count(f"state: ambush: {moment}")
                seconds = min(ambush.seconds, self._ends - now)
                self._nemesis.schedule(tuple(Fault(now, ambush.how, at, ambush.skips, seconds, 0.5) for at in victims))


def _is_victim(victim: str, node: NodeMachine, group: int, subject: int) -> bool:
    if victim == "subject":
        return node.number in (subject, 0)  # A newcomer learns its number later than the meta group.
    replica = node.replicas.get(META_GROUP if victim == "controller" else group)
    return victim == "all" or (replica is not None and replica.leading)
