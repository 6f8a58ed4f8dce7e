"""The changes that an operator makes during a run: nodes join and leave, replicas and pools are added, slots move."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

import holdfast
from holdfast.admin import Admin, connect
from holdfast.errors import Conflict, HoldfastError
from holdfast.fencing import TokenTooOld
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.layout import meta_replicas, slots_due_to_leave
from holdfast_common.protocol.tenants import DEFAULT_POOL_NAME, KeyRole

from .cluster import NODES, ChaosCluster
from .disk_faults import EXIT_DATA, flip_journal
from .scene import FaultFailed, Scene

T = TypeVar("T")

CHANGE_S: Final = 600.0
"""The time within which a change must be complete, although other faults delay it."""
POLL_S: Final = 0.25
GROUPS: Final = (1, 2, 3, 4)
POOLS_MAX: Final = 4
GATES: Final = tuple(f"gate-{number}" for number in range(20))
KILL_SHARE: Final = 0.5
"""The fraction of the changes of voters during which a node is killed."""


async def change_groups(scene: Scene) -> None:
    """Change the number of a pool's groups, and wait until the slots have moved. Nodes have faults meanwhile."""
    pool = scene.chance.choice((await _retried(scene.cluster, Admin.pools))[:2])  # Only these have clients.
    await _set_groups(scene, pool.name, scene.chance.choice([each for each in GROUPS if each != pool.wanted_groups]))


async def _set_groups(scene: Scene, pool: str, count: int) -> None:
    scene.say(f"pool {pool} to {count} groups")

    def is_done(state: ClusterInfo) -> bool:
        groups = [group for group in state.groups if (group.pool or DEFAULT_POOL_NAME) == pool]
        left = sum(slots_due_to_leave(group.slots, group.wanted_slots) for group in groups)
        return sum(group.wanted_slots > 0 for group in groups) == count and not left

    # A router that a fault has stopped cannot report that it has no old client.
    await _retried(scene.cluster, lambda admin: admin.set_cluster(groups=count, pool=pool, refuse_old_clients=True))
    await _until(scene, is_done)


async def add_pool(scene: Scene) -> None:
    """Add a pool with a tenant, and let it grow. The tenant's gate must keep its token, whichever group has it."""
    pools = await _retried(scene.cluster, Admin.pools)
    if len(pools) >= POOLS_MAX:
        await change_groups(scene)
        return
    name = f"pool-{len(pools)}"
    api_key = await create_pool_with_tenant(scene.cluster, name, groups=1)

    async def count_passed(token: int) -> int:
        async with holdfast.connect(scene.cluster.urls, api_key) as client:
            passed = 0
            for gate in GATES:
                with suppress(TokenTooOld):
                    await client.gate(gate, token)
                    passed += 1
            return passed

    await _until_answered(lambda: count_passed(2))
    await _set_groups(scene, name, 2)
    if passed := await _until_answered(lambda: count_passed(1)):
        raise FaultFailed(f"{passed} gates of pool {name} have passed an old token after it has grown")


async def create_pool_with_tenant(cluster: ChaosCluster, name: str, groups: int) -> str:
    """Create a pool and a tenant with this name, and return an admin key of the tenant."""

    async def create(admin: Admin) -> str:
        with suppress(Conflict):  # An earlier attempt has succeeded.
            await admin.create_pool(name, groups=groups)
        with suppress(Conflict):  # The same, or the pool is not ready, so that the next call fails.
            await admin.create_tenant(name, plan="unlimited", pool=name)
        return (await admin.create_key(tenant=name, role=KeyRole.ADMIN)).api_key

    return await _retried(cluster, create)


async def change_replicas(scene: Scene) -> None:
    """Reduce each lock group to one replica, and then restore the others."""
    for replicas in (1, NODES):
        await _retried(scene.cluster, lambda admin: admin.set_cluster(replicas=replicas))  # noqa: B023 - it is awaited here
        await _complete(scene, list(scene.cluster.nodes), replicas)


async def replace_node(scene: Scene) -> None:
    """Kill a node and delete its data. A new node joins under its address."""
    lost = await scene.node()
    await scene.cluster.until_spread()
    await scene.end(lost, signal.SIGKILL)
    await _replace_disk(scene, lost)


async def flip_and_replace(scene: Scene) -> None:
    """Corrupt a node's journal, and then replace its disk as ``docs/operations/recovery.md`` describes."""
    lost = await scene.node()
    await scene.cluster.until_spread()
    await flip_journal(scene, lost)
    await _replace_disk(scene, lost)


async def _replace_disk(scene: Scene, lost: int) -> None:
    """Erase the data of a node that has ended, and let a new node join under its address."""
    shutil.rmtree(scene.cluster.data_of(lost))
    await _join(scene, lost)
    await _complete(scene, list(scene.cluster.nodes))


async def add_and_remove_node(scene: Scene) -> None:
    """Let a fourth node join, and then remove one of the others while it runs."""
    leaving = await scene.node()
    await _join(scene, None)
    await scene.pause(0.0, 3.0)

    async def remove(admin: Admin) -> None:
        for node in (await admin.cluster()).nodes:
            if node.node in scene.cluster.members(leaving):
                await admin.remove_node(node.node)

    await _retried(scene.cluster, remove)
    await _complete(scene, scene.peers(leaving))
    if (code := await scene.ended(leaving)) != EXIT_DATA:
        raise FaultFailed(f"node {leaving} must exit with code {EXIT_DATA} after its removal, got {code}")
    shutil.rmtree(scene.cluster.data_of(leaving))
    scene.cluster.nodes.pop(leaving).kill()
    await scene.ready()


async def _join(scene: Scene, replaces: int | None) -> None:
    token = (await _retried(scene.cluster, lambda admin: admin.create_join_token(ttl=CHANGE_S))).token
    new = await asyncio.to_thread(scene.cluster.add_node, token, replaces=replaces, timeout_s=CHANGE_S)
    scene.say(f"{scene.cluster.unit} {new} joined")


async def _complete(scene: Scene, nodes: list[int], replicas: int = NODES) -> None:
    """Wait until the cluster consists of ``nodes`` and every group has its voters. Sometimes kill one of them first."""
    if scene.chance.random() < KILL_SHARE:
        victim = scene.chance.choice(nodes)
        await scene.pause(0.0, 1.0)
        scene.say(f"{scene.cluster.unit} {victim} killed")
        await scene.end(victim, signal.SIGKILL)
        await scene.pause(0.0, 2.0)
        await asyncio.to_thread(scene.cluster.restart, victim)

    members = sorted(member for node in nodes for member in scene.cluster.members(node))

    def is_done(state: ClusterInfo) -> bool:
        wanted = [meta_replicas(len(members))] + [replicas] * (len(state.groups) - 1)
        has_voters = [len(group.voters) for group in state.groups] == wanted
        has_nodes = sorted(node.node for node in state.nodes) == members
        return has_nodes and has_voters and not any(group.learners for group in state.groups)

    await _until(scene, is_done)
    await scene.cluster.until_spread()


async def _until(scene: Scene, is_done: Callable[[ClusterInfo], bool]) -> None:
    async def check(admin: Admin) -> None:
        if not is_done(state := await admin.cluster()):
            raise FaultFailed(f"the change is not complete: {state}")

    await _retried(scene.cluster, check)


async def _retried(cluster: ChaosCluster, call: Callable[[Admin], Awaitable[T]]) -> T:
    """Repeat an operator's call until it succeeds."""

    async def attempt() -> T:
        async with connect(cluster.urls, cluster.operator_key) as admin:
            return await call(admin)

    return await _until_answered(attempt)


async def _until_answered(attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until it succeeds, because the routers and nodes have faults of their own."""
    deadline = asyncio.get_running_loop().time() + CHANGE_S
    while True:
        try:
            return await attempt()
        except (HoldfastError, FaultFailed):
            if asyncio.get_running_loop().time() > deadline:
                raise
        await asyncio.sleep(POLL_S)
