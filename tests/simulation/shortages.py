"""Periods in which a node is short of memory, so that the leaders of its groups pause tenants."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from holdfast_shard.node.memory_gauge import Memory
from tests.simulation.failures import NoProgress
from tests.simulation.plan import Plan, Shortage

if TYPE_CHECKING:
    from tests.simulation.processes import NodeMachine
    from tests.simulation.world import World

LIMIT_BYTES = 16 << 20
"""The limit of every node. It is so low that the nodes check their memory as often as they can."""
RESIDENT_BYTES = 16 << 10
"""The memory that a node seems to use. It limits the margin, so that a tenant with a few rows counts as large."""
PAUSES_END_S = 5.0
"""The time after the replicas have settled within which no node may pause a tenant any more."""


def with_shortages(plan: Plan) -> Plan:
    """Add shortages that end with the faults at the latest. Some leave room for the smaller tenants."""
    chance, shortages = random.Random(f"{plan.seed}/memory"), []
    for _ in range(chance.randint(1, 3)):
        at = chance.uniform(0.1, 0.9) * plan.faults_end
        until = min(at + chance.uniform(0.5, 3.0), plan.faults_end)
        free_bytes = chance.choice([0, 0, 0, RESIDENT_BYTES // 2, RESIDENT_BYTES - 1])
        shortages.append(Shortage(round(at, 3), round(until, 3), chance.randint(1, plan.nodes), free_bytes))
    # A node sends its list once on each connection. TCP cannot lose that write and stay open, so noise only repeats it.
    faults = tuple(replace(fault, amount=0.0) if fault.what == "noise" else fault for fault in plan.faults)
    return replace(plan, faults=faults, shortages=tuple(shortages))


class Shortages:
    """Gives the nodes their readings of memory. In a plan without shortages they have none, as outside Linux."""

    def __init__(self, world: World, plan: Plan, nodes: list[NodeMachine]) -> None:
        self._world, self._plan, self._nodes = world, plan, nodes
        for node in nodes if plan.shortages else ():
            node.memory = partial(self._read, node)

    def _read(self, node: NodeMachine) -> Memory:
        now = self._world.now
        free = [
            each.free_bytes for each in self._plan.shortages if each.node == node.number and each.at <= now < each.until
        ]
        return Memory(min(free, default=LIMIT_BYTES), LIMIT_BYTES, RESIDENT_BYTES)

    def _pausing_nodes(self) -> list[int]:
        running = [each for each in self._nodes if each.running and each.node is not None]
        return [each.number for each in running if any(one.paused for one in each.node.engine.services.values())]

    def check_pauses_end(self) -> None:
        """Wait until no node would pause a tenant as a leader."""
        world = self._world
        if self._pausing_nodes() and not world.run(world.now + PAUSES_END_S, lambda: not self._pausing_nodes()):
            raise NoProgress(
                "pauses end", f"nodes {self._pausing_nodes()} still pause tenants after {PAUSES_END_S:g} s"
            )
