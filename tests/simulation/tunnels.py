"""Applications whose SDK reaches the routers through the tunnel of an agent, as recipes and sessions do."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from holdfast._transport.url import Address
from holdfast.errors import Unavailable
from holdfast_agent.tunnel import Routers, TunnelEnd
from tests.simulation.processes import ClientMachine

if TYPE_CHECKING:
    from tests.simulation.loop import Process

AGENT_PORT = 8419
"""The port that stands in for the agent's Unix socket."""


class TunnelMachine(ClientMachine):
    """A client machine with an agent that pauses and dies with its application, and can also be restarted alone."""

    def boot(self) -> Process:
        process = super().boot()
        self._routers = Routers(super().address, None)
        self._ends: dict[TunnelEnd, None] = {}
        self._down_until = 0.0
        self.world.network.listen(process, self._accept, self.host, AGENT_PORT)
        return process

    @property
    def address(self) -> Address:
        return Address(((self.host, AGENT_PORT),), tls=False)

    def restart_agent(self, seconds: float) -> None:
        """Close all tunnels, and keep closing new ones for ``seconds``."""
        if self.process is not None and self.running:
            self._down_until = self.world.now + seconds
            self.disturb(seconds)
            self.world.count("state: tunnel ended by its agent")
            for end in self._ends:
                self.process.call(end.transport.abort)

    def _accept(self) -> TunnelEnd:
        near = _NearEnd(lambda: self._ends.pop(near, None))
        near.other = TunnelEnd(lambda: None)
        near.other.other = near
        self._ends[near] = None
        assert self.process is not None
        self.process.spawn(self._connect(near, near.other), "tunnel")
        return near

    async def _connect(self, near: TunnelEnd, far: TunnelEnd) -> None:
        try:
            if self.world.now >= self._down_until:
                await self._routers.connect(far)
        except Unavailable:
            pass
        finally:
            if near.is_closed or far.is_closed:
                near.close()
                far.close()
            else:
                self.world.count("state: tunnel opened")
                near.transport.resume_reading()


class _NearEnd(TunnelEnd):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Read nothing until a router has accepted the other end."""
        super().connection_made(transport)
        self.transport.pause_reading()
