"""Applications that use only HTTP and gRPC."""

from __future__ import annotations

from collections.abc import Callable

from tests.simulation.holds import HoldCaller
from tests.simulation.loop import Process
from tests.simulation.sessions import SessionCaller
from tests.simulation.workload import Applier, Worker


class _Worker(SessionCaller, HoldCaller):
    """Has a method for each of ``plan.CALLER_STEPS``."""


async def without_sdk(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _Worker(application, process, who)
