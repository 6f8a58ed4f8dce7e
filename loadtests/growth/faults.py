"""Kills a leader, restarts the router and takes a backup while slots move, and checks that backup."""

from __future__ import annotations

import asyncio
from pathlib import Path

import holdfast
from holdfast.admin import Admin
from holdfast.cluster import LocalCluster
from holdfast_common.protocol.admin.cluster import ClusterInfo
from loadtests.harness.workers import RunFailed
from loadtests.restore import OFFERS_PER_CALL, run_command
from tests.support.restoring import RestoredCluster

from .progress import CALL_S, TIMEOUT_S, await_state


async def await_moves(admin: Admin, before: ClusterInfo, part: float) -> ClusterInfo:
    """Wait until this part of the slots that must move have moved. Raise :class:`RunFailed` if all of them have."""

    def is_reached(state: ClusterInfo) -> bool:
        left = sum(max(each.slots - each.wanted_slots, 0) for each in state.groups)
        moved = sum(max(old.slots - new.slots, 0) for old, new in zip(before.groups, state.groups, strict=False))
        return moved > part * (moved + left) and state.groups[1].leader != 0

    state = await await_state(admin, "moving slots", is_reached)
    if state.settled:
        raise RunFailed("the slots have moved before a fault could hit them")
    return state


async def kill_leader_and_router(cluster: LocalCluster, admin: Admin, before: ClusterInfo) -> None:
    """Kill the leader of the first group, which is giving up slots, and restart the router while its node is down."""
    leader = (await await_moves(admin, before, 0.1)).groups[1].leader
    cluster.kill(leader)
    await await_moves(admin, before, 0.2)
    await asyncio.to_thread(cluster.restart_router, TIMEOUT_S)
    await asyncio.to_thread(cluster.restart, leader, TIMEOUT_S)


async def back_up(file: Path, cluster: LocalCluster, admin: Admin, before: ClusterInfo) -> None:
    await await_moves(admin, before, 0.1)
    await asyncio.to_thread(run_command, cluster, "backup", file)


async def offer_all(client: holdfast.Client, names: list[str]) -> int:
    """Offer the names, and return how many of them were not offered before."""
    return sum([await client.offer(*names[at : at + OFFERS_PER_CALL]) for at in range(0, len(names), OFFERS_PER_CALL)])


def offers_missing_from(backup: Path, names: list[str], operator_key: str, api_key: str) -> int:
    """Restore the backup, and return how many of the offers it lacks."""

    async def count(url: str) -> int:
        async with holdfast.connect(url, api_key, timeout=CALL_S) as client:
            return await offer_all(client, names)

    with RestoredCluster(backup, backup.with_name("restored"), operator_key=operator_key, api_key=api_key) as cluster:
        return asyncio.run(count(cluster.url))
