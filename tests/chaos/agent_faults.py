"""Agents that end, stop, are reloaded or cut off; and a process of theirs that is outlived by its children."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Iterator
from typing import Final

import holdfast

from .agents import Agent
from .events import Absent, now
from .forker import TTL_S
from .link_faults import CUT_S, both_ways, deaf, unheard
from .network import HUB
from .process_faults import STOP_S_MAX
from .scene import FaultFailed, Scene

FREED_S: Final = TTL_S / 2
"""Longer than other faults keep the service from answering, and too short for the lease to run out."""


@contextlib.contextmanager
def _absent(scene: Scene, *, killed: bool = False) -> Iterator[Agent]:
    """An agent at random. The history says that it may not have answered meanwhile."""
    agent, began = scene.agent(), now()
    try:
        yield agent
    finally:
        scene.workers.write(Absent(agent.number, began, now(), killed))


async def _end_agent(scene: Scene, number: signal.Signals) -> None:
    with _absent(scene, killed=number == signal.SIGKILL) as agent:
        await asyncio.to_thread(agent.end, number)
        # Often the next one is there while leases last, so that locks are claimed.
        await scene.pause(0.0, scene.chance.choice((0.0, 3.0)))
        await asyncio.to_thread(agent.start)


async def kill_agent(scene: Scene) -> None:
    await _end_agent(scene, signal.SIGKILL)


async def term_agent(scene: Scene) -> None:
    await _end_agent(scene, signal.SIGTERM)


async def stop_agent(scene: Scene) -> None:
    with _absent(scene) as agent:
        agent.process.signal(signal.SIGSTOP)
        try:
            await scene.pause(0.2, STOP_S_MAX)
        finally:
            agent.process.signal(signal.SIGCONT)


async def reload_agent(scene: Scene) -> None:
    with _absent(scene) as agent:
        if not await asyncio.to_thread(agent.reload):
            scene.say("went on as before")


async def cut_agent_from_routers(scene: Scene) -> None:
    with _absent(scene) as agent, contextlib.ExitStack() as mending:
        way = scene.chance.choice((both_ways, unheard, deaf))
        scene.say(way.__name__)
        for router in agent.routers:
            for link in way(HUB, router):
                agent.links.cut(*link)
                mending.callback(agent.links.mend, *link)
        await scene.pause(*CUT_S)


async def kill_parent(scene: Scene) -> None:
    """Its lock is free although its sockets stay open, and what its child holds is not."""
    family = await asyncio.to_thread(scene.workers.start_family, scene.agent())
    try:
        await scene.pause(0.2, 1.0)
        family.parent.kill()
        await _await_free(scene, family.held)
        await scene.pause(0.2, 1.0)
    finally:
        scene.workers.kill_family(family)


async def _await_free(scene: Scene, name: str) -> None:
    ends = now() + FREED_S
    async with holdfast.connect(scene.cluster.urls, scene.cluster.api_key, lazy=True) as client:
        while now() < ends:
            with contextlib.suppress(holdfast.HoldfastError):  # other faults go on
                if not (await client.get(name)).held:
                    return
            await asyncio.sleep(0.1)
    raise FaultFailed(f"{name!r} was not seen free within {FREED_S:g} s after its holder was killed")
