"""The changes that the load test makes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import cycle, zip_longest
from typing import Any, Literal, NamedTuple

import holdfast
from holdfast.cluster import Shape
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_shard.machine import META_GROUP
from loadtests.harness.mixed_load import HELD

from .holders import Holders
from .stage import TIMEOUT_S, Stage

Victim = Literal["controller", "source", "target"]
"""The meta group's leader, the leader of the group that changes, or the node that gains or loses its replica.

In a move of slots, the source and the target are the leaders of the two groups.
"""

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
MOVING = ("moving slots", "paused slots", "exported slots", "imported slots", "moved slots")
DOWN_S = 2.0
"""The time for which a killed node stays down. It is long enough for the others to elect new leaders."""
POOL_HELD = 50_000
"""The number of locks that are held while a pool is added."""
POOL_S_MAX = 10.0


class Step(NamedTuple):
    group: int | None
    """The group whose voters change, or None for a move of slots."""
    event: str


class Case(NamedTuple):
    shape: Shape
    run: Callable[[Stage], Awaitable[None]]
    splits_slots: bool = False
    """Whether the case changes the number of groups, after which the pool refuses SDKs of 0.12.0 and earlier."""


async def change_replicas(stage: Stage) -> None:
    for _ in stage.rounds():
        for before, after in ((3, 5), (5, 3)):
            async with stage.change(f"{before} to {after} replicas"):
                await stage.admin.set_cluster(replicas=after)


async def change_groups(stage: Stage) -> None:
    for _ in stage.rounds():
        for before, after in ((2, 8), (8, 2)):
            async with stage.change(f"{before} to {after} groups"):
                await stage.admin.set_cluster(groups=after)


async def add_pool(stage: Stage) -> None:
    """Add a pool while many locks are held, and acquire a lock as its first tenant."""
    title = f"add a pool while {POOL_HELD:,} locks are held"
    holders = await asyncio.to_thread(Holders, stage.cluster, POOL_HELD, ttl_s=15.0, first=HELD)
    try:
        async with stage.change(title):
            await stage.admin.create_pool("added", groups=2)
            await stage.settled()
            key = (await stage.admin.create_tenant("first", pool="added")).api_key
            async with holdfast.connect(stage.cluster.url, key) as client, client.lock("first"):
                pass
    finally:
        lost = POOL_HELD - await asyncio.to_thread(holders.release)
    if lost:
        stage.problems.append(f"{lost:,} of the held locks were lost")
    if (took_s := stage.changing[title][0].seconds) > POOL_S_MAX:
        stage.problems.append(f"a pool must be added within {POOL_S_MAX:g} s, got {took_s:.1f} s")


async def replace_dead_node(stage: Stage) -> None:
    for _ in stage.rounds():
        dead = (await stage.settled()).groups[META_GROUP].leader
        async with stage.change("the controller's node dies", is_planned=False):
            stage.cluster.kill(dead)
            await asyncio.sleep(DOWN_S)
        async with stage.change("replace the dead node", nodes=3):
            await stage.add_node(replaces=dead)


async def change_nodes(stage: Stage) -> None:
    for _ in stage.rounds():
        for nodes in (4, 5, 6):
            async with stage.change("add a node, from 3 to 6", nodes=nodes):
                await stage.add_node()
        for nodes in (5, 4, 3):
            leaving = (await stage.settled()).groups[META_GROUP].leader
            async with stage.change("remove the controller's node, from 6 to 3", nodes=nodes):
                await stage.admin.remove_node(leaving)


async def kill_in_lock_group(victim: Victim, stage: Stage) -> None:
    """Go from 3 to 5 replicas and back, until the victim has been killed at every step."""
    grow, shrink = (partial(stage.admin.set_cluster, replicas=count) for count in (5, 3))
    for adding, removing in zip_longest(ADDING, REMOVING):
        await kill_at(stage, "3 to 5 replicas", grow, victim, Step(1, adding))
        if removing:
            await kill_at(stage, "5 to 3 replicas", shrink, victim, Step(1, removing))
        else:
            await shrink()


async def kill_in_meta_group(victim: Victim, stage: Stage) -> None:
    """Replace one voter of the meta group after another, until the victim has been killed at every step."""
    for event in ADDING:
        await stage.add_node()
        meta = (await stage.settled()).groups[META_GROUP]
        remove = partial(stage.admin.remove_node, min(set(meta.voters) - {meta.leader}))
        await kill_at(stage, "move a meta replica", remove, victim, Step(META_GROUP, event))


async def kill_in_move(victim: Victim, stage: Stage) -> None:
    """Drain and fill the third group in turn, until the victim has been killed at every step."""
    await stage.admin.set_cluster(groups=3)
    for event, groups in zip(MOVING, cycle((2, 3))):
        request = partial(stage.admin.set_cluster, groups=groups)
        await kill_at(stage, f"to {groups} groups", request, victim, Step(None, event))


async def kill_at(
    stage: Stage, title: str, request: Callable[[], Coroutine[Any, Any, object]], victim: Victim, step: Step
) -> None:
    """Request a change, and kill the victim while the node that has logged the step is paused."""
    cluster, before = stage.cluster, await stage.settled()
    cluster.pause_at(*step)
    title = f"{title}, {victim} killed after {step.event!r}"
    async with stage.change(title, is_planned=False), asyncio.TaskGroup() as tasks:
        # The node may pause before the request has its response.
        tasks.create_task(request())
        async with cluster.paused() as record:
            node = node_of(victim, before, cluster.node_with(record["pid"]), record)
            cluster.kill(node)
        await asyncio.sleep(DOWN_S)
        await asyncio.to_thread(cluster.restart, node, TIMEOUT_S)


def node_of(victim: Victim, before: ClusterInfo, paused: int, record: dict[str, Any]) -> int:
    """Return the node that has the victim's role in the step that the node ``paused`` has logged as ``record``."""
    if victim == "controller":
        return before.groups[META_GROUP].leader
    if "move" in record:
        return before.groups[int(record[victim])].leader
    group = before.groups[int(record["group"])]
    if victim == "source":
        return group.leader
    changed = set(record.get("voters", group.voters)) ^ set(group.voters)
    return int(record.get("peer") or record.get("learner") or min(changed, default=paused))


CASES = {
    "replace": Case(Shape(nodes=3, groups=4), replace_dead_node),
    "nodes": Case(Shape(nodes=3, groups=4), change_nodes),
    "replicas": Case(Shape(nodes=5, groups=4), change_replicas),
    "groups": Case(Shape(nodes=3, groups=2), change_groups, splits_slots=True),
    "pool": Case(Shape(nodes=3, groups=2), add_pool),
    "kill-controller": Case(Shape(nodes=5, groups=1), partial(kill_in_lock_group, "controller")),
    "kill-source": Case(Shape(nodes=5, groups=1), partial(kill_in_lock_group, "source")),
    "kill-target": Case(Shape(nodes=5, groups=1), partial(kill_in_lock_group, "target")),
    "kill-meta-leader": Case(Shape(nodes=3, groups=1), partial(kill_in_meta_group, "controller")),
    "kill-meta-target": Case(Shape(nodes=3, groups=1), partial(kill_in_meta_group, "target")),
    "kill-move-controller": Case(Shape(nodes=5, groups=2), partial(kill_in_move, "controller"), splits_slots=True),
    "kill-move-source": Case(Shape(nodes=5, groups=2), partial(kill_in_move, "source"), splits_slots=True),
    "kill-move-target": Case(Shape(nodes=5, groups=2), partial(kill_in_move, "target"), splits_slots=True),
}
