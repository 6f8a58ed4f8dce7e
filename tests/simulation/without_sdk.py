"""Applications that use only HTTP and gRPC."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.simulation.holds import HoldCaller
from tests.simulation.loop import Process
from tests.simulation.plan import Step
from tests.simulation.sessions import SessionCaller
from tests.simulation.workload import Applier, Worker


class _Worker(SessionCaller, HoldCaller):
    """Has a method for each of ``plan.CALLER_STEPS``."""

    _router_starts = 0

    async def do(self, step: Step, number: int) -> None:
        """Do a step. If a router has restarted since the last one, first send it a late copy of an acquire."""
        before, self._router_starts = self._router_starts, sum(router.starts for router in self._routers)
        if self._granted and self._router_starts > before:
            await super().do(replace(step, what="repeat"), number)
        await super().do(step, number)


async def without_sdk(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _Worker(application, process, who)
