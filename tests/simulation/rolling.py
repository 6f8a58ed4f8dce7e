"""Restarts servers one after the other, each as soon as the one before reports that it is ready."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.processes import NodeMachine, RouterMachine
    from tests.simulation.world import World

POLL_S = 0.25
STALE_S_MAX = 30.0
"""The longest time for which DNS returns the old address of a server that has restarted."""


def roll(world: World, servers: Sequence[NodeMachine | RouterMachine], until: float, stale_s: float) -> None:
    """Begin a rolling restart, which stops no more servers after ``until``.

    Each server returns with a new address, which the other machines learn within ``stale_s``.
    """

    def pauses() -> Iterator[float]:
        for server in list(servers):
            if world.now > until:
                return
            server.is_rolling = True
            process = server.process
            server.terminate()
            while process is not None and process.alive:
                yield POLL_S
            world.network.change_address(server.host, stale_s)
            yield POLL_S
            if server in servers and not server.running:
                server.start()
            yield POLL_S
            if server.running:
                server.process.spawn(_await_readiness(server), "probe")
            while server.running and server.is_rolling:
                yield POLL_S
        world.count("state: rolling restart finished")

    def advance(steps: Iterator[float]) -> None:
        if (pause_s := next(steps, None)) is not None:
            world.at(world.now + pause_s, advance, steps)

    advance(pauses())


async def _await_readiness(server: NodeMachine | RouterMachine) -> None:
    while not await server.is_ready():
        await asyncio.sleep(POLL_S)
    server.world.note(f"{server.host} is ready after its restart")
    server.is_rolling = False
