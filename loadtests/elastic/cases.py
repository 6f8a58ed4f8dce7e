"""The changes that the load test makes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

from holdfast.cluster import Shape
from holdfast.protocol.cluster import ClusterInfo

from .stage import TIMEOUT_S, Stage

Victim = Literal["controller", "source", "target"]
"""The meta group's leader, the leader of the group that changes, or the node that gains or loses its replica."""

ADDING = (
    "wanting a replica",
    "created a replica",
    "adding a learner",
    "received a snapshot",
    "changing the voters",
    "recorded the voters",
)
"""The events that nodes log at the steps of adding a voter."""
REMOVING = ("changing the voters", "recorded the voters", "deleted a replica")
DOWN_S = 2.0
"""The time for which a killed node stays down. It is long enough for the others to elect new leaders."""


class Case(NamedTuple):
    shape: Shape
    run: Callable[[Stage], Awaitable[None]]


async def change_replicas(stage: Stage) -> None:
    for before, after in ((3, 5), (5, 3)):
        async with stage.change(f"{before} to {after} replicas"):
            await stage.admin.set_cluster(replicas=after)


async def kill_at_each_step(victim: Victim, stage: Stage) -> None:
    for adding, removing in zip_longest(ADDING, REMOVING):
        await kill_at(stage, victim, adding, replicas=5)
        if removing:
            await kill_at(stage, victim, removing, replicas=3)
        else:
            await stage.admin.set_cluster(replicas=3)


async def kill_at(stage: Stage, victim: Victim, event: str, replicas: int) -> None:
    """Change the number of replicas, and kill the victim while the node that has logged the event is paused."""
    cluster, before = stage.cluster, await stage.settled()
    cluster.pause_at(event)
    title = f"to {replicas} replicas, {victim} killed after {event!r}"
    async with stage.change(title, is_planned=False), asyncio.TaskGroup() as tasks:
        # The node may pause before the request has its response.
        tasks.create_task(stage.admin.set_cluster(replicas=replicas))
        async with cluster.paused() as (paused, record):
            node = node_of(victim, before, paused, record)
            cluster.kill(node)
        await asyncio.sleep(DOWN_S)
        await asyncio.to_thread(cluster.restart, node, TIMEOUT_S)


def node_of(victim: Victim, before: ClusterInfo, paused: int, record: dict[str, Any]) -> int:
    """Return the node that has the victim's role in the step that the node ``paused`` has logged as ``record``."""
    group = before.groups[record["group"]]
    if victim != "target":
        return (group if victim == "source" else before.groups[0]).leader
    changed = set(record.get("voters", group.voters)) ^ set(group.voters)
    return int(record.get("peer") or record.get("learner") or min(changed, default=paused))


CASES = {
    "replicas": Case(Shape(nodes=5, groups=4), change_replicas),
    "kill-controller": Case(Shape(nodes=5, groups=1), partial(kill_at_each_step, "controller")),
    "kill-source": Case(Shape(nodes=5, groups=1), partial(kill_at_each_step, "source")),
    "kill-target": Case(Shape(nodes=5, groups=1), partial(kill_at_each_step, "target")),
}
