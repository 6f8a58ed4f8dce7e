"""The operator's commands that change the cluster, and the check that the cluster settles after the last fault."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

from holdfast.protocol.cluster import ClusterInfo
from tests.simulation.plan import Change
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.membership import Membership
    from tests.simulation.operators import Operator
    from tests.simulation.processes import NodeMachine
    from tests.simulation.world import World

SETTLED_S = 30.0
"""The time after the last call within which the cluster must be as the operator wants it."""
LOOK_S = 0.25
RULE = "the cluster settles"


class Changes:
    """Gives each command as soon as it is due and the one before it was accepted, whether that has finished or not."""

    def __init__(self, world: World, operator: Operator, membership: Membership, nodes: list[NodeMachine]) -> None:
        self._world = world
        self._operator = operator
        self._membership = membership
        self._nodes = nodes
        self._waits_for = ""
        """The reason why the operator has not finished."""

    def start(self, changes: tuple[Change, ...]) -> None:
        self._operator.spawn(self._give(changes), "changes")

    async def _give(self, changes: tuple[Change, ...]) -> None:
        for change in changes:
            self._waits_for = f"{change} is not accepted"
            await asyncio.sleep(change.at - self._world.now)
            await getattr(self, change.what)(change)
            self._world.note(f"{change} is accepted")
        while not (info := await self._show()).settled:
            self._waits_for = f"cluster show reports {info.waiting}"
            await asyncio.sleep(LOOK_S)
        if any(len(each.voters) != info.wanted.replicas or each.learners for each in info.groups[1:]):
            self._world.violate(Violation(RULE, f"cluster show reports it too early: {info}"))
        self._waits_for = ""

    async def _show(self) -> ClusterInfo:
        return msgspec.convert((await self._operator.insist({"type": "cluster.show"}))["result"], ClusterInfo)

    async def set_replicas(self, change: Change) -> None:
        await self._operator.insist({"type": "cluster.set", "replicas": change.number})

    def check(self) -> None:
        """Wait until the cluster has settled, both in fact and by its own report."""
        world = self._world
        deadline = world.now + SETTLED_S
        while why := "; ".join(filter(None, (self._waits_for, self._membership.unsettled(self._nodes)))):
            if world.now >= deadline:
                raise Violation(RULE, f"after {SETTLED_S:g} s, {why}; last refusal: {self._operator.refusal}")
            world.run(world.now + LOOK_S)
        world.count("state: change settled")
