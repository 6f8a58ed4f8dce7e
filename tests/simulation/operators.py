"""The simulated operator, who breaks the locks of dead applications and upgrades the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import holdfast
from tests.simulation.lines import Call, Fields, Http, NoAnswer, Refused, ask
from tests.simulation.processes import ClientMachine, forever_connect

if TYPE_CHECKING:
    from tests.simulation.idle import Idle
    from tests.simulation.loop import Process

LOOK_S = 0.5
UPGRADE_S = (1.0, 8.0)
"""The range of times at which the upgrade is first requested."""
AGAIN_S = 0.3
PATIENCE_S = 10.0


class Operator:
    def __init__(self, machine: ClientMachine, idle: Idle, key: str, *, upgrades: bool) -> None:
        """Create an operator that uses the API key ``key``. The machine's own key is the tenant's."""
        self.machine = machine
        self._idle = idle
        self._front = Http(key)
        self.upgrades = upgrades
        """Whether an upgrade is still to be completed."""
        self.raised_groups: range | None = None
        """The groups after which an upgrade is interrupted, or None if it is not."""
        self.refusal = ""
        """The last error that a request got."""

    def start(self) -> None:
        process = self.machine.boot()
        process.spawn(self._break(process), "breaking")
        if self.upgrades:
            process.spawn(self._upgrade(), "upgrade")

    def may_raise(self, group: int) -> bool:
        return self.raised_groups is None or group in self.raised_groups

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        assert self.machine.process is not None
        self.machine.process.spawn(work, name)

    async def insist(self, fields: Fields, unless: str = "") -> Any:
        """Repeat an administrative request through any router until it succeeds, and return its result.

        Return None instead if it is refused with the code ``unless``.
        """
        request = self._front.request("admin", fields, "")
        while True:
            router = self.machine.chance.choice(self.machine.routers)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    came = await ask(Call(), router.host, self._front.port, request)
                return self._front.answer("admin", came)["result"]
            except (Refused, NoAnswer, TimeoutError) as error:
                if isinstance(error, Refused) and error.code == unless:
                    return None
                self.refusal = repr(error)
                await asyncio.sleep(AGAIN_S)

    async def _break(self, process: Process) -> None:
        client = await forever_connect(self.machine, process)
        while True:
            for name, token in self._idle.left():
                try:
                    await client.force_release(name, token=token, now=True, reason="left behind")
                    self.machine.world.count("state: broken by the operator")
                except holdfast.HoldfastError:
                    pass  # it is over, or will be found again
            await asyncio.sleep(LOOK_S)

    async def _upgrade(self) -> None:
        """Retry the upgrade until it succeeds. It needs every server to be up, and resumes after an interruption."""
        await asyncio.sleep(self.machine.chance.uniform(*UPGRADE_S))
        await self.insist({"type": "cluster.upgrade"})
        self.upgrades = False
        self.machine.world.count("state: upgraded")
