"""The cluster and client processes into which faults are injected."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from holdfast.cluster import ServerProcess
from holdfast.errors import HoldfastError
from loadtests.floods.line import Tally

from .agents import Agent
from .cluster import ChaosCluster
from .events import Absent, now
from .network import Links
from .workers import Workers

READY_S: Final = 60.0
SILENT_S: Final = 1.0
"""The shortest router outage that can keep an agent from responding to a recall in time, allowing for TCP
retransmission."""


class FaultFailed(Exception):
    """A fault did not have its required effect, for example because a node started from a corrupted journal."""


@dataclass(slots=True)
class Scene:
    """The targets of faults. ``chance`` makes every random choice, and ``say`` is called with a description of the
    choice."""

    cluster: ChaosCluster
    workers: Workers
    chance: random.Random
    say: Callable[[str], None]
    lasts_s: float = 0.0
    """The minimum length of a pause, and therefore of the fault."""
    flooded: dict[str, list[Tally]] = field(default_factory=dict)
    """The results of the run's floods, by interface."""

    @property
    def links(self) -> Links:
        assert self.cluster.links is not None, "this fault needs links"
        return self.cluster.links

    async def node(self) -> int:
        """Choose either a random node or the leader of a random group. With several processes, choose its machine."""
        number = self.chance.choice(list(self.cluster.nodes))
        if self.chance.random() < 0.7:
            try:
                leaders = await asyncio.to_thread(self.cluster.leaders)
                number = self.chance.choice([leaders[group] for group in sorted(leaders)] or [number])
            except HoldfastError:
                pass  # the router has a fault of its own
        self.say(f"{self.cluster.unit} {number}")
        return number

    def peers(self, node: int) -> list[int]:
        return [number for number in self.cluster.nodes if number != node]

    async def node_host(self) -> int:
        """Choose a node as :meth:`node` does, and return its host."""
        return self.cluster.node_host(await self.node())

    def peer_hosts(self, host: int) -> list[int]:
        return [each for each in self.cluster.node_hosts if each != host]

    def router(self) -> ServerProcess:
        router = self.chance.choice(self.cluster.routers)
        self.say(router.name)
        return router

    def agent(self) -> Agent:
        agent = self.chance.choice(self.workers.agents)
        self.say(agent.process.name)
        return agent

    @contextmanager
    def silent_router(self) -> Iterator[None]:
        """Record that every agent may have been disconnected during the block, since any of them may use the faulty
        router."""
        began = now()
        yield
        if now() - began >= SILENT_S:
            for agent in self.workers.agents:
                self.workers.write(Absent(agent.number, began, now()))

    def slot(self) -> int:
        """Choose the slot of a random client process."""
        slot = self.chance.randrange(len(self.workers.running))
        self.say(self.workers.running[slot].name)
        return slot

    async def pause(self, least_s: float, most_s: float) -> None:
        await asyncio.sleep(max(self.chance.uniform(least_s, most_s), self.lasts_s))

    async def ready(self, *, all_nodes: bool = True) -> None:
        await asyncio.to_thread(self.cluster.ready, READY_S, all_nodes=all_nodes)

    async def end(self, node: int, number: int) -> None:
        """Signal a node and wait until it has ended."""
        self.cluster.kill(node, number)
        await self.ended(node)

    async def ended(self, node: int) -> int:
        """Wait for the node to exit, and return its exit code or the negated number of the signal that killed it."""
        async with asyncio.timeout(READY_S):
            while (code := self.cluster.nodes[node].exit_code()) is None:
                await asyncio.sleep(0.01)
        return code

    async def restart(self, *nodes: int) -> None:
        """Restart nodes that have exited, and wait until the cluster is ready."""
        for node in nodes:
            await asyncio.to_thread(self.cluster.restart, node)
        await self.ready()
