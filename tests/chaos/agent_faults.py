"""Faults that kill, pause, reload or disconnect an agent, or kill a client process whose children keep running."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Iterator
from typing import Final

import holdfast
import holdfast.sync
from holdfast_common.protocol.limits import SETTLE_MS_MAX

from .agents import Agent
from .awaitable import awaitable
from .events import Absent, now
from .forker import TTL_S
from .link_faults import CUT_S, both_ways, deaf, unheard
from .network import HUB
from .process_faults import STOP_S_MAX
from .recorder import Recorder, Wish
from .scene import FaultFailed, Scene
from .worker import TIMEOUT_S
from .workload import LOOK_S

FREED_S: Final = TTL_S / 2
"""The time allowed for freeing a lock: longer than outages caused by other faults, but shorter than the lease."""
ROBBED_TTL_S: Final = 30.0
"""A TTL long enough for an agent's lease to outlast a recall that the agent does not respond to."""
ROBBED_HOLD_S: Final = 0.2
"""A hold time long enough for the agent's first range of tokens to outlast the recall."""


@contextlib.contextmanager
def _absent(scene: Scene) -> Iterator[Agent]:
    """Yield a random agent, and record in the history that it may have been unresponsive during the block."""
    agent, began = scene.agent(), now()
    try:
        yield agent
    finally:
        scene.workers.write(Absent(agent.number, began, now()))


async def _end_agent(scene: Scene, number: signal.Signals) -> None:
    agent, began, exited_at = scene.agent(), now(), 0.0
    try:
        await asyncio.to_thread(agent.end, number)
        began, exited_at = agent.signalled_at, now()
        # Often the next one is there while leases last, so that locks are claimed.
        await scene.pause(0.0, scene.chance.choice((0.0, 3.0)))
        await asyncio.to_thread(agent.start)
    finally:
        scene.workers.write(Absent(agent.number, began, now(), number == signal.SIGKILL, exited_at))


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


@contextlib.contextmanager
def _cut_off(scene: Scene, agent: Agent) -> Iterator[None]:
    with contextlib.ExitStack() as mending:
        way = scene.chance.choice((both_ways, unheard, deaf))
        scene.say(way.__name__)
        for router in agent.routers:
            for link in way(HUB, router):
                agent.links.cut(*link)
                mending.callback(agent.links.mend, *link)
        yield


async def cut_agent_from_routers(scene: Scene) -> None:
    with _absent(scene) as agent, _cut_off(scene, agent):
        await scene.pause(*CUT_S)


async def rob_cut_off_agent(scene: Scene) -> None:
    """Take a lock with ``now`` from an agent that keeps granting it locally, then compete with the agent for it."""
    number, stopping = f"{scene.chance.getrandbits(32):x}", threading.Event()
    wish = Wish(f"robbed/{number}", ttl=ROBBED_TTL_S, wait=1.0)
    async with holdfast.connect(scene.cluster.urls, scene.cluster.api_key, timeout=TIMEOUT_S, lazy=True) as client:
        with _absent(scene) as agent:
            local = Recorder(f"local{number}", scene.workers.write, agent.number)
            robber = Recorder(f"robber{number}", scene.workers.write)
            with holdfast.sync.connect(agent.url, scene.cluster.api_key, timeout=TIMEOUT_S, lazy=True) as blocking:
                cycling = _cycle(awaitable(blocking), local, wish, stopping)
                tasks = [asyncio.create_task(asyncio.to_thread(asyncio.run, cycling))]
                try:
                    await scene.pause(4 * ROBBED_HOLD_S, 6 * ROBBED_HOLD_S)  # From the second grant on it has a range.
                    with _cut_off(scene, agent):
                        with contextlib.suppress(holdfast.HoldfastError):  # Other faults go on.
                            await robber.force(client, wish.name, at_once=True)
                        tasks.append(asyncio.create_task(_cycle(client, robber, wish, stopping)))
                        await scene.pause(0.5, SETTLE_MS_MAX / 1000)
                finally:
                    stopping.set()
                    await asyncio.gather(*tasks)


async def _cycle(client: holdfast.Client, recorder: Recorder, wish: Wish, stopping: threading.Event) -> None:
    while not stopping.is_set():
        with contextlib.suppress(holdfast.HoldfastError):  # It is in the history.
            grant = await recorder.acquire(client, wish)
            await asyncio.sleep(ROBBED_HOLD_S)
            await recorder.release(grant)
        await asyncio.sleep(LOOK_S)


async def kill_parent(scene: Scene) -> None:
    """Kill a process that has forked, and check that its lock is freed while its child keeps its own."""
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
