"""Faults that kill or pause one process of a service. Its parent must restart that process, and no other."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, cast

import psutil

from holdfast.cluster import ServerProcess
from holdfast_router.processes import SILENT_S_MAX

from .process_faults import STOP_S_MAX
from .scene import READY_S, FaultFailed, Scene
from .service import Service

RESTART_S: Final = SILENT_S_MAX + READY_S
"""The time within which a killed or hung child must listen again."""


async def kill_node_child(scene: Scene) -> None:
    async with _child(scene, scene.cluster.nodes[await scene.node()], is_restarted=True) as pid:
        os.kill(pid, signal.SIGKILL)
        await scene.pause(0.0, 0.0)
    await scene.ready()


async def stop_node_child(scene: Scene) -> None:
    async with _child(scene, scene.cluster.nodes[await scene.node()], is_restarted=False) as pid:
        await _pause(scene, pid)
    await scene.ready()


async def kill_router_child(scene: Scene) -> None:
    async with _child(scene, scene.router(), is_restarted=True) as pid:
        os.kill(pid, signal.SIGKILL)
        await scene.pause(0.0, 0.0)


async def stop_router_child(scene: Scene) -> None:
    async with _child(scene, scene.router(), is_restarted=False) as pid:
        with scene.silent_router():
            await _pause(scene, pid)


async def hang_router_child(scene: Scene) -> None:
    """Pause a router process for good, so that its parent must kill it."""
    with scene.silent_router():
        async with _child(scene, scene.router(), is_restarted=True) as pid:
            os.kill(pid, signal.SIGSTOP)


async def _pause(scene: Scene, pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    try:
        await scene.pause(0.2, STOP_S_MAX)
    finally:
        os.kill(pid, signal.SIGCONT)


@asynccontextmanager
async def _child(scene: Scene, parent: ServerProcess, *, is_restarted: bool) -> AsyncIterator[int]:
    """Choose a child and yield its pid. Then wait for its restart, if any, and check that the others still run."""
    service = cast(Service, parent)
    pids = {number: line["pid"] for number, line in service.children().items()}
    chosen = scene.chance.choice(list(pids))
    scene.say(f"process {chosen}")
    yield pids[chosen]
    if is_restarted:
        async with asyncio.timeout(RESTART_S):
            while (pid := service.children()[chosen]["pid"]) == pids[chosen]:
                await asyncio.sleep(0.05)
        pids[chosen] = pid
    running = {child.pid for child in psutil.Process(service.pid).children()}
    if running != set(pids.values()):
        raise FaultFailed(f"the children of {service.name} must be {sorted(pids.values())}, got {sorted(running)}")
