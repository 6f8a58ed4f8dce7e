"""Faults that slow down or fill a disk, or corrupt a journal.

Only one disk is damaged at a time, and only after the previous node has caught up, because the service is not
guaranteed to survive more.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Final

from holdfast.cluster import ClusterError

from .damage import Flip, fill, flip_synced, small_disk, tear_tail
from .scene import READY_S, FaultFailed, Scene

EXIT_DATA: Final = 3
EXIT_DISK: Final = 4
SLOW_S: Final = (0.05, 0.4)
VERY_SLOW_S: Final = (1.0, 1.4)
"""The ranges of a sync's delay. They end 0.1 s below the two bounds of guarantee 8, because the real sync follows."""


async def slow_disk(scene: Scene) -> None:
    await _delay_syncs(scene, [await scene.node_host()], SLOW_S)


async def slow_all_disks(scene: Scene) -> None:
    await _delay_syncs(scene, scene.cluster.node_hosts, SLOW_S)


async def very_slow_disk(scene: Scene) -> None:
    with scene.silent_router():  # A commit can take longer than an agent has to respond to a recall.
        await _delay_syncs(scene, [await scene.node_host()], VERY_SLOW_S)


async def very_slow_all_disks(scene: Scene) -> None:
    with scene.silent_router():
        await _delay_syncs(scene, scene.cluster.node_hosts, VERY_SLOW_S)


async def _delay_syncs(scene: Scene, hosts: list[int], range_s: tuple[float, float]) -> None:
    delay_s = round(scene.chance.uniform(*range_s), 2)
    scene.say(f"{delay_s} s per sync")
    try:
        for host in hosts:
            scene.cluster.delay_syncs(host, delay_s)
        await scene.pause(2.0, 6.0)
    finally:
        for host in hosts:
            scene.cluster.delay_syncs(host, 0)
    await asyncio.sleep(delay_s)  # The last slow sync ends.
    await scene.ready()


async def fill_disk(scene: Scene) -> None:
    """Fill a node's disk, check the node's exit code, and restart it after freeing the space."""
    node = await scene.node()
    directory = scene.cluster.data_of(node)
    await scene.end(node, signal.SIGTERM)
    with small_disk(directory):
        await scene.restart(node)
        ballast = await asyncio.to_thread(fill, directory)
        async with asyncio.timeout(READY_S):
            while (code := scene.cluster.failure(node)) is None:
                # A node makes room by trimming its audit file and stopping its history.
                await asyncio.gather(asyncio.to_thread(fill, directory), asyncio.sleep(0.1))
        if code != EXIT_DISK:
            raise FaultFailed(f"node {node} ended with code {code}, not {EXIT_DISK}, when its disk was full")
        ballast.unlink()
        await scene.restart(node)
        await scene.end(node, signal.SIGTERM)
    await scene.restart(node)


async def tear_journal(scene: Scene) -> None:
    """Add a torn write after a journal's last record, and check that the node still starts."""
    node = await scene.node()
    await scene.end(node, signal.SIGKILL)
    for directory in scene.cluster.members(node).values():
        tear_tail(directory, scene.chance)
    await scene.restart(node)


async def flip_and_restore(scene: Scene) -> None:
    """Flip a journal byte, check that the node refuses to start, then restore the byte and restart the node."""
    node = await scene.node()
    flip = await flip_journal(scene, node)
    flip.apply()
    await scene.restart(node)


async def flip_journal(scene: Scene, node: int) -> Flip:
    """Kill a node, flip a synced byte of its journal, and check that it refuses to start."""
    await scene.end(node, signal.SIGKILL)
    flip = await asyncio.to_thread(flip_synced, scene.cluster.data_of(node), scene.chance)
    scene.say(f"{flip.path.name}, byte {flip.offset}")
    try:
        await asyncio.to_thread(scene.cluster.restart, node)
    except ClusterError:
        pass  # as it must
    code = scene.cluster.failure(node)
    scene.cluster.kill(node)  # A service would keep its other nodes running.
    if code != EXIT_DATA:
        raise FaultFailed(f"node {node} ended with code {code}, not {EXIT_DATA}, when a synced byte was flipped")
    return flip
