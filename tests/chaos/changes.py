"""The changes that an operator makes during a run: nodes join and leave, replicas are added and slots move."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from holdfast.admin import Admin, connect
from holdfast.errors import HoldfastError
from holdfast.protocol.admin.cluster import ClusterInfo

from .cluster import NODES
from .disk_faults import EXIT_DATA
from .scene import FaultFailed, Scene

T = TypeVar("T")

CHANGE_S: Final = 600.0
"""The time within which a change must be complete, although other faults delay it."""
POLL_S: Final = 0.25
GROUPS: Final = (1, 2, 3, 4)
PINNED_MAX: Final = 64
"""The most slots that may be left to move. The slots of the clients' busiest names are almost always pinned."""
KILL_SHARE: Final = 0.5
"""The fraction of the changes of voters during which a node is killed."""


async def change_groups(scene: Scene) -> None:
    """Change the number of lock groups, and wait until the slots have moved. Nodes have their own faults meanwhile."""
    before = (await _retried(scene, Admin.cluster)).wanted.groups
    groups = scene.chance.choice([count for count in GROUPS if count != before])
    scene.say(f"{before} to {groups} groups")

    def is_done(state: ClusterInfo) -> bool:
        left = sum(max(group.slots - group.wanted_slots, 0) for group in state.groups)
        return sum(group.wanted_slots > 0 for group in state.groups) == groups and left <= PINNED_MAX

    await _retried(scene, lambda admin: admin.set_cluster(groups=groups))
    await _until(scene, is_done)


async def change_replicas(scene: Scene) -> None:
    """Reduce each lock group to one replica, and then restore the others."""
    for replicas in (1, NODES):
        await _retried(scene, lambda admin: admin.set_cluster(replicas=replicas))  # noqa: B023 - it is awaited here
        await _complete(scene, list(scene.cluster.nodes), replicas)


async def replace_node(scene: Scene) -> None:
    """Kill a node and delete its data. A new node joins under its address."""
    lost = await scene.node()
    await scene.end(lost, signal.SIGKILL)
    shutil.rmtree(scene.cluster.data_of(lost))
    await _join(scene, lost)
    await _complete(scene, list(scene.cluster.nodes))


async def add_and_remove_node(scene: Scene) -> None:
    """Let a fourth node join, and then remove one of the others while it runs."""
    leaving = await scene.node()
    await _join(scene, None)
    await scene.pause(0.0, 3.0)

    async def remove(admin: Admin) -> None:
        if any(node.node == leaving for node in (await admin.cluster()).nodes):
            await admin.remove_node(leaving)

    await _retried(scene, remove)
    await _complete(scene, scene.peers(leaving))
    if (code := await scene.ended(leaving)) != EXIT_DATA:
        raise FaultFailed(f"node {leaving} must exit with code {EXIT_DATA} after its removal, got {code}")
    shutil.rmtree(scene.cluster.data_of(leaving))
    scene.cluster.nodes.pop(leaving).kill()
    await scene.ready()


async def _join(scene: Scene, replaces: int | None) -> None:
    token = (await _retried(scene, lambda admin: admin.create_join_token(ttl=CHANGE_S))).token
    new = await asyncio.to_thread(scene.cluster.add_node, token, replaces=replaces, timeout_s=CHANGE_S)
    scene.say(f"node {new} joined")


async def _complete(scene: Scene, nodes: list[int], replicas: int = NODES) -> None:
    """Wait until the cluster consists of ``nodes`` and every group has its voters. Sometimes kill one of them first."""
    if scene.chance.random() < KILL_SHARE:
        victim = scene.chance.choice(nodes)
        await scene.pause(0.0, 1.0)
        scene.say(f"node {victim} killed")
        await scene.end(victim, signal.SIGKILL)
        await scene.pause(0.0, 2.0)
        await asyncio.to_thread(scene.cluster.restart, victim)

    def is_done(state: ClusterInfo) -> bool:
        wanted = [NODES] + [replicas] * (len(state.groups) - 1)
        has_voters = [len(group.voters) for group in state.groups] == wanted
        has_nodes = sorted(node.node for node in state.nodes) == sorted(nodes)
        return has_nodes and has_voters and not any(group.learners for group in state.groups)

    await _until(scene, is_done)


async def _until(scene: Scene, is_done: Callable[[ClusterInfo], bool]) -> None:
    async def check(admin: Admin) -> None:
        if not is_done(state := await admin.cluster()):
            raise FaultFailed(f"the change is not complete: {state}")

    await _retried(scene, check)


async def _retried(scene: Scene, call: Callable[[Admin], Awaitable[T]]) -> T:
    """Repeat an operator's call until it succeeds, because the routers and nodes have faults of their own."""
    deadline = asyncio.get_running_loop().time() + CHANGE_S
    while True:
        try:
            async with connect(scene.cluster.urls, scene.cluster.operator_key) as admin:
                return await call(admin)
        except (HoldfastError, FaultFailed):
            if asyncio.get_running_loop().time() > deadline:
                raise
        await asyncio.sleep(POLL_S)
